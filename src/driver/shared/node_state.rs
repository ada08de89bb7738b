//! What code outside the event loop may know about a node, and base its decisions on.

use crate::common::id::{ClusterId, LogId, NodeId};
use crate::core::Core;
use crate::error::{Removed, StopReason};
use crate::membership::{Membership, WitnessStatus};
use crate::results::status::Status;

/// The state of a node as of its last turn, for handles, multi-group servers and the tasks of the
/// transport.
///
/// The public [`Status`] is derived from this state, and is only an output. So a change of what
/// users see cannot change what the node does. A field without a comment means the same as in
/// `Status`.
#[derive(Clone, Debug)]
pub(crate) struct NodeState {
    pub(crate) id: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) term: u64,
    pub(crate) leader: Option<NodeId>,
    pub(crate) can_serve: bool,
    /// The newest membership that this server still knows to be committed after a restart. The core
    /// may already use a newer one.
    pub(crate) membership: Membership,
    /// The newest membership whose commit a quorum knows, as far as this server can tell. It is
    /// never a joint one, is updated at each tick, and is 0 after a start.
    pub(in crate::driver) confirmed_membership: u64,
    pub(crate) commit: u64,
    pub(crate) applied: u64,
    /// At most this many commands are committed, but not applied.
    pub(crate) lag: u64,
    pub(crate) snapshot: LogId,
    /// The command from which the state machine has not returned for long, for whatever reason.
    pub(crate) stalled_at: Option<LogId>,
    /// The same, unless the state machine has announced long work.
    pub(crate) hangs_at: Option<LogId>,
    /// On the leader: the members that respond, store and apply.
    pub(crate) working_members: Vec<NodeId>,
    /// The members that have lost their disks, and cannot be replaced before the groups of the
    /// `Host` can do without them.
    pub(crate) waiting_for_groups: Vec<NodeId>,
    pub(crate) witness: Option<WitnessStatus>,
    pub(crate) removed: Option<Removed>,
    pub(crate) has_joined: bool,
    pub(crate) is_catching_up: bool,
    /// Whether this server had caught up before it began to catch up again.
    pub(in crate::driver) has_served_before: bool,
    /// Whether this server still delays its readiness if its cluster has the first version.
    pub(in crate::driver) may_await_activation: bool,
    /// Increases while this server is cut off.
    pub(crate) interruptions: u64,
    pub(crate) is_asleep: bool,
    pub(crate) is_disk_full: bool,
    pub(crate) has_corrupt_files: bool,
    pub(in crate::driver) has_diverged: bool,
    pub(crate) stop_reason: Option<StopReason>,
}

impl NodeState {
    /// Returns the state of a server without data.
    pub(in crate::driver) fn new(id: NodeId, cluster: ClusterId) -> Self {
        Self {
            id,
            cluster,
            term: 0,
            leader: None,
            can_serve: false,
            membership: Membership::default(),
            confirmed_membership: 0,
            commit: 0,
            applied: 0,
            lag: 0,
            snapshot: LogId::default(),
            stalled_at: None,
            hangs_at: None,
            working_members: Vec::new(),
            waiting_for_groups: Vec::new(),
            witness: None,
            removed: None,
            has_joined: false,
            is_catching_up: false,
            has_served_before: false,
            may_await_activation: true,
            interruptions: 0,
            is_asleep: false,
            is_disk_full: false,
            has_corrupt_files: false,
            has_diverged: false,
            stop_reason: None,
        }
    }

    /// Returns the state of a server whose core has just started, without the positions of its log.
    pub(in crate::driver) fn at_start(id: NodeId, cluster: ClusterId, core: &Core) -> Self {
        let mut state = Self {
            term: core.term(),
            membership: core.membership().clone(),
            applied: core.applied().index,
            ..Self::new(id, cluster)
        };
        state.update_joined();
        state
    }

    /// Records whether the stored data shows that this server was a member before its start.
    pub(in crate::driver) fn note_start(&mut self, was_member: bool) {
        if was_member {
            self.has_joined = true;
        }
        self.is_catching_up = self.has_joined;
    }

    /// Updates whether this server has received the state of the cluster.
    pub(in crate::driver) fn update_joined(&mut self) {
        if self.has_joined {
            return;
        }

        let is_member = self.membership.member(self.id).is_some();
        self.has_joined = is_member && self.applied >= self.membership.index();
    }

    /// Returns whether the server `id` must not learn of its removal yet.
    ///
    /// A server that the leader has removed gives up its data and its vote as soon as it knows. If
    /// only the leader knew of the commit, and failed then, the other two of four voters would wait
    /// for that vote.
    pub(in crate::driver) fn withholds_removal(&self, id: NodeId) -> bool {
        self.membership.removal(id).is_some_and(|removed| {
            removed.by_autopilot && removed.index > self.confirmed_membership
        })
    }

    /// Returns whether [`withholds_removal`](Self::withholds_removal) holds for any server.
    pub(in crate::driver) fn withholds_any_removal(&self) -> bool {
        self.membership.index() > self.confirmed_membership
            && self.membership.last_removal_by_autopilot() > self.confirmed_membership
    }

    /// Returns whether this server has been up to date at any time since its start.
    pub(in crate::driver) fn has_served(&self) -> bool {
        self.has_served_before || (self.has_joined && !self.is_catching_up)
    }

    /// Returns whether the cluster is new, and is about to activate its usual version.
    pub(crate) fn is_activating(&self) -> bool {
        self.may_await_activation && self.membership.awaits_first_activation()
    }

    /// Copies the fields that users see to `status`.
    pub(in crate::driver) fn show(&self, status: &mut Status) {
        status.cluster = self.cluster;
        status.term = self.term;
        status.leader = self.leader;
        status.can_serve = self.can_serve;
        if status.membership.index() != self.membership.index() {
            status.membership = self.membership.clone();
            status.pending_expiry = self.membership.explain_stopped_clock();
        }
        status.commit = self.commit;
        status.applied = self.applied;
        status.snapshot = self.snapshot;
        status.stalled_at = self.hangs_at;
        status.is_busy_for_long = self.stalled_at.is_some();
        status.witness.clone_from(&self.witness);
        status.removed = self.removed;
        status.has_joined = self.has_joined;
        status.is_catching_up = self.is_catching_up;
        status.has_diverged = self.has_diverged;
        status.is_asleep = self.is_asleep;
        status.stop_reason.clone_from(&self.stop_reason);
    }
}
