//! Notices changes of the leader, and records them as events.

use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::core::Core;
use crate::driver::shared::SharedNode;
use crate::membership::LostDisk;
use crate::results::event::{EventKind, StepDownReason};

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
