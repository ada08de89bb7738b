//! Measures how long log writes and commits take.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::metrics::Metrics;
use crate::core::Core;
use crate::results::status::Counters;

/// The total durations since the start, and the entries that wait for a quorum.
#[derive(Debug, Default)]
pub(crate) struct Timings {
    log_writes: Duration,
    commits: u64,
    commit_time: Duration,
    /// On the leader, the uncommitted entries of each turn. The limit on unapplied entries also
    /// limits this queue.
    uncommitted: VecDeque<Batch>,
}

/// The entries that the leader has appended in one turn.
#[derive(Debug)]
struct Batch {
    last_index: u64,
    commands: u64,
    appended_at: Instant,
}

impl Timings {
    /// Records a write to the log that has just ended.
    pub(crate) fn log_written(&mut self, duration: Duration, metrics: &Metrics) {
        self.log_writes += duration;
        metrics.write_time.record(duration);
    }

    /// Measures the leader's latency from append to commit. Call this after each iteration of the
    /// event loop.
    pub(crate) fn turn_ended(&mut self, core: &Core, now: Instant, metrics: &Metrics) {
        if !core.is_leader() {
            self.uncommitted.clear();
            return;
        }

        // Start the clock for the new entries.
        let last_index = core.last().index;
        let commit = core.commit();
        let tracked_index = self.uncommitted.back().map_or(commit, |batch| batch.last_index);
        if last_index > tracked_index {
            let commands = core.commands_between(tracked_index, last_index);
            self.uncommitted.push_back(Batch { last_index, commands, appended_at: now });
        }

        // Record the latency of each committed command.
        while let Some(batch) = self.uncommitted.pop_front_if(|batch| batch.last_index <= commit) {
            let latency = now.saturating_duration_since(batch.appended_at);
            self.commits += batch.commands;
            self.commit_time += latency * u32::try_from(batch.commands).unwrap_or(u32::MAX);
            metrics.commit_time.record_many(latency, batch.commands);
        }
    }

    /// Drops spare capacity.
    pub(crate) fn free_memory(&mut self) {
        self.uncommitted.shrink_to_fit();
    }

    pub(crate) fn publish(&self, counters: &mut Counters) {
        counters.log_write_time = self.log_writes;
        counters.commits = self.commits;
        counters.commit_time = self.commit_time;
    }
}
