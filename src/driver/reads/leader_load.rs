//! What the responses to a follower's reads show about the load of its leader.

use std::time::{Duration, Instant};

use crate::driver::context::NodeContext;
use crate::transport::{Rejection, Reply};

#[derive(Debug, Default)]
pub(super) struct LeaderLoad {
    /// The limit with which the leader has rejected the last request.
    limit: Option<usize>,
    has_timed_out: bool,
    /// Whether responses wait behind the commands in a full link.
    is_slow: bool,
    /// The round whose duration is being measured, and its start.
    sample: Option<(u64, Instant)>,
}

impl LeaderLoad {
    pub(super) fn round_started(&mut self, round: u64, now: Instant) {
        self.sample.get_or_insert((round, now));
    }

    pub(super) fn handle_response(
        &mut self,
        node: &NodeContext,
        round: u64,
        result: &Result<Reply, Rejection>,
    ) {
        if let Some((_, began)) = self.sample.take_if(|(sampled, _)| *sampled <= round)
            && node.now < began + node.env.config.election_timeout / 2
        {
            self.is_slow = false;
        }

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
    pub(super) fn handle_late_response(&mut self) {
        if self.has_timed_out {
            self.is_slow = true;
        }
    }

    /// Returns the time after which a request is repeated. Normally it is short, because a replaced
    /// leader may have lost the request.
    pub(super) fn patience(&self, node: &NodeContext) -> Duration {
        let config = &node.env.config;
        if self.is_slow {
            config.election_timeout.max(config.request_timeout * 2 / 3)
        } else {
            config.election_timeout
        }
    }

    pub(super) fn limit(&self) -> Option<usize> {
        self.limit
    }
}
