//! Publishes the status of the node, and logs its changes.

use std::time::Instant;

use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::core::Core;
use crate::driver::shared::SharedNode;
use crate::driver::shared::node_state::NodeState;
use crate::membership::{LostDisk, Member, Membership, Role};
use crate::results::event::{EventKind, StepDownReason};
use crate::results::status::Status;

/// Compares the state of the core with that at the end of the last turn.
#[derive(Debug, Default)]
pub(crate) struct Reporter {
    /// The last known term and leader.
    leadership: (u64, Option<RaftId>),
    /// The index of the last known membership.
    membership_index: u64,
    /// The leader of the last reported event, and its term.
    leader: Option<(NodeId, u64)>,
    /// The server that has transferred its leadership to this one, and its term.
    transferred_by: Option<(NodeId, u64)>,
    /// The server to which this leader transfers its leadership, and its own term.
    transferred_to: Option<(NodeId, u64)>,
    /// Whether this leader steps down because its disk does not respond.
    is_disk_stalled: bool,
    pub(crate) catch_up: CatchUp,
    pub(super) lost_disks: Vec<(Source, LostDisk)>,
}

/// The progress of a restarted server; see `catch_up.rs`.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    pub(super) is_done: bool,
    /// The commit index of the leader.
    pub(super) target: Option<u64>,
    /// The term of the last request, and the tick at which the next one is due in this term.
    pub(super) asked: Option<(u64, Tick)>,
}

/// The feature that reports some of the lost disks.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Source {
    Directory,
    Forming,
    Members,
}

impl Reporter {
    /// Returns whether the term or the leader has changed since the last call.
    pub(crate) fn has_leader_changed(&mut self, core: &Core) -> bool {
        let leadership = (core.term(), core.leader());
        std::mem::replace(&mut self.leadership, leadership) != leadership
    }

    /// Returns whether the membership has changed since the last call.
    pub(crate) fn has_membership_changed(&mut self, core: &Core) -> bool {
        let index = core.membership().index();
        std::mem::replace(&mut self.membership_index, index) != index
    }

    /// Records that the leader `from` wants this server to replace it.
    pub(crate) fn leadership_received(&mut self, from: NodeId, term: u64) {
        self.transferred_by = Some((from, term));
    }

    pub(crate) fn transfer_started(&mut self, to: NodeId, term: u64) {
        self.transferred_to = Some((to, term));
    }

    pub(crate) fn transfer_failed(&mut self) {
        self.transferred_to = None;
    }

    pub(crate) fn disk_stalled(&mut self) {
        self.is_disk_stalled = true;
    }

    /// Reports a new leader or the loss of the last one.
    pub(crate) fn report_leader(
        &mut self,
        leader: Option<NodeId>,
        core: &Core,
        shared: &SharedNode,
    ) {
        let (own, term) = (shared.id(), core.term());
        let new = leader.map(|leader| (leader, term));
        if new == self.leader {
            return;
        }
        match std::mem::replace(&mut self.leader, new) {
            Some((id, old_term)) if id == own => {
                let reason = self.step_down_reason(old_term, core);
                shared.record(EventKind::SteppedDown { term: old_term, reason });
            }
            // This server itself starts the election.
            Some(_) if self.transferred_by.is_some() => {}
            Some((leader, old_term)) if new.is_none() => {
                let is_replaced = term > old_term;
                shared.record(EventKind::LeaderLost { leader, is_replaced });
            }
            _ => {}
        }
        let Some((leader, _)) = new else { return };
        let transferred_by = self.transferred_by.take();
        shared.record(if leader == own {
            let is_last = |(_, old_term): &(NodeId, u64)| old_term + 1 == term;
            let transferred_by = transferred_by.filter(is_last).map(|(id, _)| id);
            EventKind::Elected { term, transferred_by }
        } else {
            EventKind::Following { term, leader }
        });
    }

    fn step_down_reason(&mut self, old_term: u64, core: &Core) -> StepDownReason {
        let is_replaced = core.term() > old_term;
        let transferred_to = self.transferred_to.take().filter(|(_, term)| *term == old_term);
        let is_voter = core.membership().voters().any(|one| one.id.to_raft() == core.raft_id());
        match transferred_to {
            _ if std::mem::take(&mut self.is_disk_stalled) => StepDownReason::DiskStalled,
            Some((to, _)) if is_replaced => StepDownReason::Transferred { to },
            _ if !is_voter => StepDownReason::NoVoter,
            _ if is_replaced => StepDownReason::Replaced,
            _ => StepDownReason::NoMajority,
        }
    }
}

fn membership_changed(membership: &Membership) -> EventKind {
    let count = |role| membership.members().filter(|member| member.role == role).count();
    EventKind::MembershipChanged {
        index: membership.index(),
        voters: count(Role::Voter),
        learners: count(Role::Learner),
        version: membership.version(),
    }
}

/// Publishes the status. If the membership is new, returns the members that have left or changed.
pub(crate) fn publish_status(
    core: &Core,
    leader: Option<NodeId>,
    malformed: u64,
    now: Instant,
    shared: &SharedNode,
) -> Option<Vec<NodeId>> {
    let (mut changed, mut details) = (None, String::new());
    let observed = |node: &NodeState, status: &Status| {
        (status.role, node.term, node.leader, node.can_serve, node.has_joined)
    };
    shared.status.publish(|node, status| {
        let before = observed(node, status);
        status.role = core.role();
        node.term = core.term();
        node.leader = leader;
        status.no_leader_since =
            if leader.is_some() { None } else { status.no_leader_since.or(Some(now)) };
        node.can_serve = core.can_serve();
        status.positions = core.positions();
        (status.base, status.last, status.log_bytes) = (core.base(), core.last(), core.log_bytes());
        node.commit = core.commit();
        node.applied = shared.readable(core.applied().index);
        node.lag = core.lag();
        if let Some(meta) = core.snapshot() {
            (node.snapshot, status.snapshot_bytes) = (meta.log_id, meta.size_bytes);
        }
        node.cluster = shared.local().cluster;
        status.counters.elections = core.elections();
        status.counters.malformed += malformed;
        let is_new = node.membership.index() != core.membership().index();
        if is_new && core.is_membership_durable() {
            let old = std::mem::replace(&mut node.membership, core.membership().clone());
            let is_current =
                |old: &&Member| node.membership.all_members().any(|member| member == *old);
            let left = old.all_members().filter(|member| !is_current(member));
            changed = Some(left.map(|member| member.id).collect());
            details = differences(&old, &node.membership);
        }
        node.update_joined();
        changed.is_some() || before != observed(node, status)
    });
    if changed.is_some() {
        shared.record_with(membership_changed(core.membership()), details);
    }
    changed
}

/// Describes how the members have changed, for example "added n4, updated n1".
fn differences(old: &Membership, new: &Membership) -> String {
    let removed = old.members().filter(|member| new.member(member.id).is_none());
    let removed = removed.map(|member| ("removed", member));
    let others = new.members().filter_map(|member| match old.member(member.id) {
        None => Some(("added", member)),
        Some(before) if before.role != member.role => Some(match member.role {
            Role::Learner => ("demoted", member),
            Role::Voter => ("promoted", member),
        }),
        Some(before) => (before != member).then_some(("updated", member)),
    });
    let all = removed.chain(others).map(|(verb, member)| format!("{verb} {}", member.label()));
    let witness = match (old.voting_witness(), new.voting_witness()) {
        (old, new) if old == new => None,
        (None, _) => Some("added the witness"),
        (_, None) => Some("removed the witness"),
        _ => Some("replaced the witness"),
    };
    all.chain(witness.map(str::to_owned)).collect::<Vec<_>>().join(", ")
}
