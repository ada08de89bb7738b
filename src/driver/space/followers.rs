//! What a leader knows about the disks of its followers. Releases up to 0.1.3 report nothing, and
//! count as having space.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::common::id::NodeId;
use crate::driver::context::NodeContext;
use crate::transport::probe::SpaceMessage;

#[derive(Default)]
pub(super) struct FullFollowers {
    /// By the Raft ids of members.
    reports: BTreeMap<u64, Report>,
    next_transfer: Option<Instant>,
    /// Since when this leader has had no commit in its term, and no quorum with space.
    blocked_since: Option<Instant>,
}

struct Report {
    is_compacting: bool,
    expires_at: Instant,
}

impl FullFollowers {
    pub(super) fn add(&mut self, node: &NodeContext, from: NodeId, is_compacting: bool) {
        if node.core.membership().by_raft_id(from.raft_id()).is_some() {
            let expires_at = node.now + node.env.config.election_timeout;
            self.reports.insert(from.raft_id(), Report { is_compacting, expires_at });
        }
    }

    pub(super) fn has_space(&mut self, node: &mut NodeContext, from: NodeId) {
        if self.reports.remove(&from.raft_id()).is_some() {
            node.core.resume_appends(from.raft_id());
        }
    }

    pub(super) fn expire(&mut self, node: &NodeContext) {
        self.reports.retain(|_, report| node.now < report.expires_at);
    }

    /// Asks a full follower to store the rest of the log, if that fits. Otherwise, the last
    /// commands could stay uncommitted, and after the next election no server could serve reads.
    pub(super) fn complete_log(node: &mut NodeContext, follower: NodeId, spare_bytes: u64) {
        let missing = node.core.missing_bytes(follower.raft_id());
        if node.core.is_leader() && missing.is_some_and(|bytes| bytes < spare_bytes) {
            node.send_probe(follower, SpaceMessage::Needed { last: node.core.last() });
            node.core.resume_appends(follower.raft_id());
        }
    }

    /// Steps down if full followers cannot store the end of this leader's log. It could never
    /// commit in its term, and so no server could serve reads. A successor replaces those entries.
    pub(super) fn step_down_if_blocked(&mut self, node: &mut NodeContext) {
        let is_blocked = node.core.is_leader()
            && !node.core.can_serve()
            && !self.quorum_has_space(node, true)
            && !self.reports.is_empty()
            && node.is_replaceable();
        self.blocked_since = is_blocked.then(|| self.blocked_since.unwrap_or(node.now));
        let max_wait = BLOCKED_TIMEOUTS * node.env.config.election_timeout;
        if self.blocked_since.take_if(|since| *since + max_wait <= node.now).is_some() {
            node.core.hand_over();
        }
    }

    /// Returns the best voter with space, if such voters are a quorum.
    pub(super) fn successor(&mut self, node: &NodeContext) -> Option<NodeId> {
        let core = &node.core;
        // A new leader may not have heard of all full disks yet.
        let knows_followers = core.can_serve() && !core.is_new_leader();
        let is_due = self.next_transfer.is_none_or(|at| at <= node.now);
        if !knows_followers
            || !is_due
            || !node.is_replaceable()
            || !self.quorum_has_space(node, false)
        {
            return None;
        }
        self.next_transfer = Some(node.now + 3 * node.env.config.election_timeout);
        core.successor(|voter| !self.reports.contains_key(&voter.id.raft_id()))
    }

    /// Returns `false` if full disks prevent a quorum.
    pub(super) fn quorum_has_space(&self, node: &NodeContext, leader_has_space: bool) -> bool {
        leader_has_space && self.reports.is_empty()
            || self.has_quorum(node, leader_has_space, |_| false)
    }

    /// Like [`quorum_has_space`](Self::quorum_has_space), after the pending compactions.
    pub(super) fn quorum_will_have_space(&self, node: &NodeContext, leader_will: bool) -> bool {
        self.has_quorum(node, leader_will, |report| report.is_compacting)
    }

    pub(super) fn has_priority_above(&self, node: &NodeContext, priority: i32) -> bool {
        let mut full = self.reports.keys().filter_map(|id| node.core.membership().by_raft_id(*id));
        full.any(|member| member.priority > priority)
    }

    fn has_quorum(
        &self,
        node: &NodeContext,
        with_leader: bool,
        counts: fn(&Report) -> bool,
    ) -> bool {
        let (core, witness) = (&node.core, node.core.membership().witness());
        core.membership().has_majority(|id| match self.reports.get(&id) {
            _ if id == core.raft_id() => with_leader,
            Some(report) => counts(report),
            // A witness stores no commands.
            None => core.responds(id) || Some(id) == witness,
        })
    }
}

/// The election timeouts that a new leader leaves to [`FullFollowers::complete_log`].
const BLOCKED_TIMEOUTS: u32 = 3;
