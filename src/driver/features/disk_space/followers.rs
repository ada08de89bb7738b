//! What a leader does about full followers. The model of health knows which they are
//! (`src/core/health/space.rs`).

use std::time::Instant;

use crate::common::id::{NodeId, RaftId};
use crate::core::FullDisk;
use crate::driver::context::NodeContext;
use crate::driver::leadership::obstacle::Obstacle;
use crate::transport::probe::SpaceMessage;

/// Finds out when full disks call for another leader.
#[derive(Default)]
pub(super) struct Succession {
    next_transfer: Option<Instant>,
    /// Since when full followers have kept this leader from committing.
    blocked_since: Option<Instant>,
}

/// Whether the leader itself counts towards a quorum with space.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Leader {
    Full,
    HasSpace,
}

impl Succession {
    /// Returns an obstacle if full followers keep this leader from committing.
    pub(super) fn find_obstacle(&mut self, node: &NodeContext) -> Option<Obstacle> {
        let is_blocked = node.core.is_leader()
            && !quorum_has_space(node, Leader::HasSpace)
            && (!node.core.can_serve() || has_unstorable_entry(node));
        // The wait counts only while enough followers respond, because they need the time to store
        // the rest of the log.
        if !is_blocked || !node.is_replaceable() {
            self.blocked_since = None;
            return None;
        }

        let since = *self.blocked_since.get_or_insert(node.now);
        if node.now < since + BLOCKED_TIMEOUTS * node.env.config.election_timeout {
            return None;
        }
        self.blocked_since = None;
        Some(Obstacle::FollowersFull)
    }

    /// Returns the best voter with space, if such voters are a quorum.
    pub(super) fn successor(&mut self, node: &NodeContext) -> Option<NodeId> {
        let core = &node.core;
        // A new leader may not have heard of all full disks yet.
        let knows_followers = core.can_serve() && !core.is_new_leader();
        let is_due = self.next_transfer.is_none_or(|at| at <= node.now);
        if !knows_followers || !is_due {
            return None;
        }
        if !node.is_replaceable() || !quorum_has_space(node, Leader::Full) {
            return None;
        }

        self.next_transfer = Some(node.now + TRANSFER_TIMEOUTS * node.env.config.election_timeout);
        core.successor(|voter| core.health().full_disk(voter.id.to_raft()).is_none())
    }
}

/// Returns whether this leader has an entry that no other voter has, and that no quorum will have
/// space for. It blocks each cleanup and membership change, and the next leader would discard it.
fn has_unstorable_entry(node: &NodeContext) -> bool {
    let core = &node.core;
    let lacks_entry = |id: RaftId| core.progress(id).is_some_and(|it| it.matched <= core.commit());
    let mut others = core.membership().voters().map(|voter| voter.id.to_raft());
    core.last().index > core.commit()
        && others.all(|id| id == core.raft_id() || lacks_entry(id))
        && !quorum_will_have_space(node, Leader::HasSpace)
        && spare_bytes_of_quorum(node) == 0
}

/// Sends entries again to a follower whose shortage has ended.
pub(super) fn resume(node: &mut NodeContext, follower: NodeId) {
    let id = follower.to_raft();
    if node.core.health().full_disk(id).is_some() {
        node.core.resume_appends(id);
    }
    node.core.observe().handle_space_available(id);
}

/// Asks a full follower to store the rest of the log, if that fits. Otherwise, the last
/// commands could stay uncommitted, and after the next election no server could serve reads.
pub(super) fn complete_log(node: &mut NodeContext, follower: NodeId, spare_bytes: u64) {
    let missing = node.core.missing_bytes(follower.to_raft());
    if node.core.is_leader() && missing.is_some_and(|bytes| bytes < spare_bytes) {
        node.send_probe(follower, SpaceMessage::Needed { last: node.core.last() });
        node.core.resume_appends(follower.to_raft());
    }
}

/// Tells a full `Host` that lags behind this catalog which replicas it can delete.
pub(super) fn name_discarded_replicas(node: &mut NodeContext, follower: NodeId) {
    let core = &node.core;
    let id = follower.to_raft();
    let is_stuck = core.can_serve()
        && core.health().full_disk(id).is_some_and(|disk| disk.is_lasting)
        && core.progress(id).is_some_and(|known| known.matched < core.applied().index);
    let Some(groups) = node.env.server.groups().filter(|_| is_stuck) else { return };

    let replicas = groups.discarded_on(follower);
    if !replicas.is_empty() {
        node.send_probe(follower, SpaceMessage::Discarded { replicas });
    }
}

/// Calls [`complete_log`] for each full follower, without waiting for its next report.
pub(super) fn complete_all_logs(node: &mut NodeContext) {
    let members: Vec<NodeId> =
        node.core.membership().all_members().map(|member| member.id).collect();
    for member in members {
        if let Some(disk) = node.core.health().full_disk(member.to_raft()) {
            complete_log(node, member, disk.details.spare_bytes);
        }
    }
}

/// Returns how many bytes of further entries the followers can store for a quorum, if the full ones
/// use their spare bytes.
pub(super) fn spare_bytes_of_quorum(node: &NodeContext) -> u64 {
    let membership = node.core.membership();
    let fits_quorum = |bytes: &u64| membership.has_majority(|id| unused_bytes(node, id) >= *bytes);
    let candidates = membership.all_members().map(|member| unused_bytes(node, member.id.to_raft()));
    candidates.filter(fits_quorum).max().unwrap_or(0)
}

/// Returns the spare bytes that a member has left after it has stored the present log.
fn unused_bytes(node: &NodeContext, id: RaftId) -> u64 {
    let core = &node.core;
    let Some(disk) = core.health().full_disk(id) else {
        let is_witness = core.membership().witness() == Some(id);
        let counts = id == core.raft_id() || is_witness || core.responds(id);
        return if counts { u64::MAX } else { 0 };
    };

    let has_whole_log = core.progress(id).is_some_and(|known| known.matched >= core.last().index);
    match core.missing_bytes(id) {
        Some(missing) => disk.details.spare_bytes.saturating_sub(missing),
        None if has_whole_log => disk.details.spare_bytes,
        None => 0,
    }
}

/// Returns `false` if full disks prevent a quorum.
pub(super) fn quorum_has_space(node: &NodeContext, leader: Leader) -> bool {
    let all_have_space = leader == Leader::HasSpace && !node.core.health().has_full_peer();
    all_have_space || has_quorum(node, leader, |_| false)
}

/// Like [`quorum_has_space`], after the pending compactions.
pub(super) fn quorum_will_have_space(node: &NodeContext, leader: Leader) -> bool {
    has_quorum(node, leader, |disk| disk.details.is_compacting)
}

/// Returns whether a quorum can store commands. `counts` decides this for each full follower.
fn has_quorum(node: &NodeContext, leader: Leader, counts: fn(FullDisk) -> bool) -> bool {
    let core = &node.core;
    let witness = core.membership().witness();
    core.membership().has_majority(|id| {
        if id == core.raft_id() {
            return leader == Leader::HasSpace;
        }
        match core.health().full_disk(id) {
            Some(disk) => counts(disk),
            // A witness stores no commands.
            None => core.responds(id) || Some(id) == witness,
        }
    })
}

/// The election timeouts that a new leader leaves to [`complete_log`].
const BLOCKED_TIMEOUTS: u32 = 3;
/// The election timeouts between two attempts of a full leader to find a successor.
const TRANSFER_TIMEOUTS: u32 = 3;
