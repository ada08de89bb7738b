//! The pause before a snapshot is sent again to a follower whose disk is full.
//!
//! Raft requests another transfer with the next heartbeat. A full follower would reject each one,
//! perhaps only after it has stored most of the bytes.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::common::id::RaftId;
use crate::driver::context::NodeContext;

/// The followers whose last transfer has failed recently.
#[derive(Default)]
pub(crate) struct Backoff {
    /// The end of the pause, by the Raft ids of the followers.
    retry_at: BTreeMap<RaftId, Instant>,
}

impl Backoff {
    pub(super) fn transfer_failed(&mut self, node: &NodeContext, follower: RaftId) {
        self.retry_at.retain(|_, retry_at| node.now < *retry_at);

        let pause = PAUSE_TIMEOUTS * node.env.config.election_timeout;
        self.retry_at.insert(follower, node.now + pause);
    }

    /// Returns whether the next transfer must wait. The pause ends when the follower has space.
    pub(crate) fn must_wait(&self, node: &NodeContext, follower: RaftId) -> bool {
        let has_failed = self.retry_at.get(&follower).is_some_and(|retry_at| node.now < *retry_at);
        has_failed && node.core.health().full_disk(follower).is_some()
    }
}

/// The pause in election timeouts. It cannot be much longer: a follower reports that it is full
/// only for ten of them after a rejected snapshot, and a database needs two attempts to start over.
const PAUSE_TIMEOUTS: u32 = 2;
