//! What the responses to a follower's reads show about the load of its leader.

use std::time::{Duration, Instant};

use crate::driver::context::NodeContext;
use crate::transport::{Rejection, Reply};

#[derive(Debug, Default)]
pub(super) struct LeaderLoad {
    /// The limit with which the leader has rejected the last request.
    limit: Option<usize>,
    has_timed_out: bool,
    /// Until when responses are expected to wait behind the commands in a full link.
    slow_until: Option<Instant>,
}

impl LeaderLoad {
    pub(super) fn handle_response(&mut self, result: &Result<Reply, Rejection>) {
        self.has_timed_out = false;
        self.limit = match result {
            Err(Rejection::Overloaded { limit }) => Some(*limit),
            _ => None,
        };
    }

    pub(super) fn handle_timeout(&mut self) {
        self.has_timed_out = true;
        self.limit = None;
    }

    /// Handles a response after its deadline, which shows that requests are slow, and not lost.
    pub(super) fn handle_late_response(&mut self, node: &NodeContext) {
        if self.has_timed_out {
            self.slow_until = Some(node.now + SLOW_TIMEOUTS * node.env.config.request_timeout);
        }
    }

    /// Returns the time after which a request is repeated. Normally it is short, because a replaced
    /// leader may have lost the request.
    pub(super) fn patience(&self, node: &NodeContext) -> Duration {
        let config = &node.env.config;
        if self.slow_until.is_some_and(|until| node.now < until) {
            config.election_timeout.max(config.request_timeout * 2 / 3)
        } else {
            config.election_timeout
        }
    }

    pub(super) fn limit(&self) -> Option<usize> {
        self.limit
    }
}

/// The request timeouts after which a follower expects quick responses again.
const SLOW_TIMEOUTS: u32 = 2;
