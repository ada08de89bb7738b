//! What admission and load shedding know about a node. They read nothing else, so their decisions
//! can be tested without one.

use std::time::{Duration, Instant};

/// The state of the node at one moment, and its settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measurements {
    pub(super) now: Instant,
    pub(super) is_leader: bool,
    /// The number of commands that are in the log of this server, but not applied.
    pub(super) backlog: usize,
    pub(super) max_append_bytes: u64,
    pub(super) request_timeout: Duration,
    pub(super) tick: Duration,
}

/// How far the log has come. This costs more to measure, so only ticks do.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogProgress {
    pub(super) applied: u64,
    pub(super) commit: u64,
    pub(super) last: u64,
    /// On a leader: the number of commands by which the slowest healthy member is behind.
    pub(super) slowest_lag: Option<usize>,
    /// The age that the report of a member may have.
    pub(super) report_age: Duration,
}

#[cfg(test)]
impl Measurements {
    /// Returns those of an idle leader with a request timeout of 16 s, so that a job takes 1 s.
    pub(super) fn idle() -> Self {
        use crate::runtime::Runtime as _;

        Self {
            now: crate::runtime::sim::Sim::new(1).process(1).now(),
            is_leader: true,
            backlog: 0,
            max_append_bytes: 1 << 20,
            request_timeout: Duration::from_secs(16),
            tick: Duration::from_millis(10),
        }
    }
}
