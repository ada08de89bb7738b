//! How far the state machine's task has applied the log, and what that has cost.

use std::ops::Range;
use std::time::Duration;

use super::task::CommandWork;
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::core::Core;
use crate::driver::snapshots::results::Cost;

pub(crate) struct Progress {
    /// The last entry that this task has applied.
    applied: EntryIndex,
    /// The last entry of the log when the node started.
    last_at_start: EntryIndex,
    /// The term of that entry.
    last_term_at_start: u64,
    /// The positions whose commands this task applies. A state on disk can contain the beginning of
    /// an entry, which must not be repeated.
    range: Range<u64>,
    work: Work,
}

/// What the current job has applied.
#[derive(Default)]
pub(crate) struct Work {
    /// The number of commands and other entries.
    pub(crate) count: u64,
    /// What they have cost, and would cost again after a restart.
    pub(crate) cost: Cost,
    pub(crate) commands: CommandWork,
}

impl Progress {
    pub(crate) fn new(core: &Core) -> Self {
        let positions = core.positions();
        Self {
            applied: positions.entry(core.applied().index),
            last_at_start: positions.entry(core.last().index),
            last_term_at_start: core.last().term,
            range: 0..u64::MAX,
            work: Work::default(),
        }
    }

    /// Lets the task skip all commands outside of `positions`.
    pub(crate) fn apply_only(&mut self, positions: Range<u64>) {
        self.range = positions;
    }

    /// Counts the commands of the entry that ends at `position`.
    pub(crate) fn count(&mut self, position: LogId, commands: u64) {
        if self.should_apply(position) {
            self.work.count += commands;
        }
    }

    pub(crate) fn add_bytes(&mut self, bytes: usize) {
        self.work.cost.bytes += bytes as u64;
    }

    pub(crate) fn add_time(&mut self, time: Duration) {
        self.work.cost.time += time;
    }

    /// Records a call in which the state machine has applied commands.
    pub(crate) fn add_call(&mut self, commands: usize, time: Duration) {
        self.add_time(time);
        self.work.commands.count += commands;
        self.work.commands.time += time;
    }

    /// Ends a job at the entry `last`, and returns what the job has applied.
    pub(crate) fn finish_job(&mut self, last: EntryIndex) -> Work {
        self.applied = last;
        std::mem::take(&mut self.work)
    }

    pub(crate) fn should_apply(&self, position: LogId) -> bool {
        self.range.contains(&position.index)
    }

    pub(crate) fn next_entry(&self) -> EntryIndex {
        self.applied.next()
    }

    /// Returns whether an entry is beyond the log with which the node has started. This server may
    /// have executed the checks of earlier entries before its restart.
    pub(crate) fn is_appended_since_start(&self, entry: EntryIndex) -> bool {
        entry > self.last_at_start
    }

    /// Returns whether that log may have had this entry. One of a later term has replaced its end.
    pub(crate) fn was_stored_at_start(&self, entry: EntryIndex, term: u64) -> bool {
        !self.is_appended_since_start(entry) && term <= self.last_term_at_start
    }
}
