//! Publishes the status of the node, and logs its changes.

use std::time::Instant;

use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::core::Core;
use crate::driver::context::NodeContext;
use crate::driver::shared::SharedNode;
use crate::driver::shared::node_state::NodeState;
use crate::membership::{LostDisk, Membership, Role};
use crate::results::event::{EventKind, StepDownReason};
use crate::results::status::{RaftRole, Status};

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
    pub(crate) lost_disks: Vec<(Source, LostDisk)>,
}

/// The progress of a restarted server; see `catch_up.rs`.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    pub(super) is_done: bool,
    /// The commit index of the leader.
    pub(super) target: Option<u64>,
    pub(super) last_request: Option<CommitRequest>,
}

/// A request for the commit index of the leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommitRequest {
    pub(super) term: u64,
    /// The time at which the next request is due in this term.
    pub(super) retry_at: Tick,
}

/// The component that reports some of the lost disks.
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
        let has_changed = leadership != self.leadership;
        self.leadership = leadership;
        has_changed
    }

    /// Returns whether the membership has changed since the last call.
    pub(crate) fn has_membership_changed(&mut self, core: &Core) -> bool {
        let index = core.membership().index();
        let has_changed = index != self.membership_index;
        self.membership_index = index;
        has_changed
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
        let term = core.term();
        let current = leader.map(|leader| (leader, term));
        if current == self.leader {
            return;
        }
        let previous = std::mem::replace(&mut self.leader, current);

        if let Some((old_leader, old_term)) = previous {
            self.report_leadership_end(old_leader, old_term, core, shared);
        }
        if let Some(leader) = leader {
            self.report_leadership_start(leader, term, shared);
        }
    }

    /// Records that this server has stepped down, or has lost its leader and knows no new one.
    ///
    /// A leader that hands over to this server does not count as lost, because this server starts
    /// the election itself.
    fn report_leadership_end(
        &mut self,
        old_leader: NodeId,
        old_term: u64,
        core: &Core,
        shared: &SharedNode,
    ) {
        if old_leader == shared.id() {
            let reason = self.step_down_reason(old_term, core);
            shared.record(EventKind::SteppedDown { term: old_term, reason });
        } else if self.leader.is_none() && self.transferred_by.is_none() {
            let is_replaced = core.term() > old_term;
            shared.record(EventKind::LeaderLost { leader: old_leader, is_replaced });
        }
    }

    /// Records that this server was elected, or follows a new leader.
    fn report_leadership_start(&mut self, leader: NodeId, term: u64, shared: &SharedNode) {
        let transfer = self.transferred_by.take();
        if leader == shared.id() {
            // A transfer explains only the election of the very next term.
            let transferred_by = match transfer {
                Some((old_leader, old_term)) if old_term + 1 == term => Some(old_leader),
                _ => None,
            };
            shared.record(EventKind::Elected { term, transferred_by });
        } else {
            shared.record(EventKind::Following { term, leader });
        }
    }

    /// Returns why the leadership of `old_term` has ended, and clears the recorded causes.
    fn step_down_reason(&mut self, old_term: u64, core: &Core) -> StepDownReason {
        let transfer = self.transferred_to.take();
        let is_disk_stalled = std::mem::take(&mut self.is_disk_stalled);
        let is_replaced = core.term() > old_term;
        let is_voter = core.membership().voters().any(|voter| voter.id.to_raft() == core.raft_id());

        if is_disk_stalled {
            StepDownReason::DiskStalled
        } else if let Some((to, term)) = transfer
            && term == old_term
            && is_replaced
        {
            StepDownReason::Transferred { to }
        } else if !is_voter {
            StepDownReason::NoVoter
        } else if is_replaced {
            StepDownReason::Replaced
        } else {
            StepDownReason::NoMajority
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

/// Copies the state of the Raft core to the state that handles read (`node`), and to the status
/// that users see. `newly_malformed` counts the malformed messages since the last call.
///
/// If the membership is new, returns the members that have left or changed.
pub(crate) fn publish_status(
    context: &NodeContext,
    leader: Option<NodeId>,
    newly_malformed: u64,
) -> Option<Vec<NodeId>> {
    let NodeContext { core, now, shared, .. } = context;
    let mut changed_members = None;
    let mut change_summary = String::new();
    shared.status.publish(|node, status| {
        let watched_before = WatchedFields::of(node, status);

        copy_leadership(core, leader, *now, node, status);
        copy_log_positions(core, node, status);
        node.applied = context.readable();
        node.cluster = shared.local().cluster;
        status.counters.elections = core.elections();
        status.counters.malformed += newly_malformed;

        // Publish a membership only when this server would remember it after a restart.
        let is_membership_new = node.membership.index() != core.membership().index();
        if is_membership_new && core.is_membership_durable() {
            let old = std::mem::replace(&mut node.membership, core.membership().clone());
            changed_members = Some(removed_or_changed(&old, &node.membership));
            change_summary = differences(&old, &node.membership);
        }
        node.update_joined();

        // Return whether to notify watchers. Progress of the log alone does not wake them.
        changed_members.is_some() || watched_before != WatchedFields::of(node, status)
    });

    if changed_members.is_some() {
        shared.record_with(membership_changed(core.membership()), change_summary);
    }
    changed_members
}

/// The fields whose changes notify the watchers of the status.
#[derive(PartialEq)]
struct WatchedFields {
    role: RaftRole,
    term: u64,
    leader: Option<NodeId>,
    can_serve: bool,
    has_joined: bool,
}

impl WatchedFields {
    fn of(node: &NodeState, status: &Status) -> Self {
        Self {
            role: status.role,
            term: node.term,
            leader: node.leader,
            can_serve: node.can_serve,
            has_joined: node.has_joined,
        }
    }
}

fn copy_leadership(
    core: &Core,
    leader: Option<NodeId>,
    now: Instant,
    node: &mut NodeState,
    status: &mut Status,
) {
    status.role = core.role();
    node.term = core.term();
    node.leader = leader;
    node.can_serve = core.can_serve();

    if leader.is_some() {
        status.no_leader_since = None;
    } else {
        status.no_leader_since.get_or_insert(now);
    }
}

fn copy_log_positions(core: &Core, node: &mut NodeState, status: &mut Status) {
    status.positions = core.positions();
    status.base = core.base();
    status.last = core.last();
    status.log_bytes = core.log_bytes();

    node.commit = core.commit();
    node.lag = core.lag();

    if let Some(meta) = core.snapshot() {
        node.snapshot = meta.log_id;
        status.snapshot_bytes = meta.size_bytes;
    }
}

/// Returns the members of `old` that are missing or different in `new`.
fn removed_or_changed(old: &Membership, new: &Membership) -> Vec<NodeId> {
    old.all_members()
        .filter(|&before| !new.all_members().any(|member| member == before))
        .map(|member| member.id)
        .collect()
}

/// Describes how the members have changed, for example "added n4, updated n1".
fn differences(old: &Membership, new: &Membership) -> String {
    let mut changes = Vec::new();
    for member in old.members() {
        if new.member(member.id).is_none() {
            changes.push(format!("removed {}", member.label()));
        }
    }

    for member in new.members() {
        let verb = match old.member(member.id) {
            None => "added",
            Some(before) if before.role != member.role => match member.role {
                Role::Learner => "demoted",
                Role::Voter => "promoted",
            },
            Some(before) if before != member => "updated",
            Some(_) => continue,
        };
        changes.push(format!("{verb} {}", member.label()));
    }

    if old.voting_witness() != new.voting_witness() {
        let verb = match (old.voting_witness(), new.voting_witness()) {
            (None, _) => "added",
            (_, None) => "removed",
            (Some(_), Some(_)) => "replaced",
        };
        changes.push(format!("{verb} the witness"));
    }
    changes.join(", ")
}
