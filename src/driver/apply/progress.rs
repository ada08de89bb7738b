//! What the state machine's task remembers between two operations, with one type for each job.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::task::CommandWork;
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::core::Core;
use crate::driver::snapshots::results::Cost;
use crate::driver::snapshots::save::Checkpoint;
use crate::membership::Membership;
use crate::state::machine::{Fingerprinter, StateMachine};
use crate::state::time::LogTime;
use crate::storage::SnapshotMeta;

/// How far the task has applied the log.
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
    /// The last empty entry, and its term.
    last_empty: Option<(EntryIndex, u64)>,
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
            last_empty: None,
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

    /// Records an empty entry, and returns whether it is one of the several entries of one term
    /// with which a stored log can skip positions. A leader begins its term with only one.
    pub(crate) fn note_empty(&mut self, entry: EntryIndex, term: u64) -> bool {
        let previous = self.last_empty.replace((entry, term));
        previous.is_some_and(|(last, last_term)| last.next() == entry && last_term == term)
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

/// The membership changes and the deadline of the state machine. The task remembers them, because
/// it cannot call the state machine during the check of a backup.
#[derive(Debug, Default)]
pub(crate) struct Callbacks {
    /// The changes of which the state machine is not informed yet.
    changes: Vec<(LogId, Membership)>,
    /// Whether the event loop knows of such changes.
    are_deferred: bool,
    /// The last result of `next_deadline`.
    pub(crate) deadline: Option<LogTime>,
    /// The deadline for which `expire` was called last.
    expired_deadline: Option<LogTime>,
    /// The number of consecutive calls for that deadline.
    expire_calls: u32,
}

impl Callbacks {
    pub(crate) fn push_change(&mut self, position: LogId, membership: Membership) {
        self.changes.push((position, membership));
    }

    pub(crate) fn take_changes(&mut self) -> Vec<(LogId, Membership)> {
        std::mem::take(&mut self.changes)
    }

    /// Marks the pending changes as deferred. Returns the position of the first one, unless they
    /// were deferred already.
    pub(crate) fn defer_changes(&mut self) -> Option<LogId> {
        if self.are_deferred {
            return None;
        }
        let (first, _) = self.changes.first()?;
        self.are_deferred = true;
        Some(*first)
    }

    /// Returns whether changes were deferred, and clears that mark.
    pub(crate) fn take_deferred(&mut self) -> bool {
        std::mem::take(&mut self.are_deferred)
    }

    /// Records the deadline that has passed, if any. Returns how often in a row it has passed.
    pub(crate) fn count_expiration(&mut self, deadline: Option<LogTime>) -> u32 {
        let is_repeated = deadline.is_some() && deadline == self.expired_deadline;
        self.expired_deadline = deadline;
        self.expire_calls = if is_repeated { self.expire_calls.saturating_add(1) } else { 1 };
        self.expire_calls
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }
}

/// What the task knows about a state in a database.
#[derive(Debug, Default)]
pub(crate) struct Database {
    /// The last command that the state machine has received since the start.
    pub(crate) last_command: LogId,
    pub(crate) has_owner: bool,
    /// A checkpoint that waits for a sync in the background. A newer one does not replace it,
    /// because the sync might never catch up with the commands.
    pub(crate) pending_checkpoint: Option<(SnapshotMeta, Checkpoint)>,
}

/// What the task needs for comparisons, apart from the record, which is stored with the sessions.
pub(crate) struct Fingerprints {
    pub(crate) source: Option<FingerprintSource>,
    /// Whether the state has changed since the last comparison.
    pub(crate) has_state_changed: bool,
    /// Whether the event loop has an outdated copy of the record.
    pub(crate) has_record_changed: bool,
}

/// What provides the bytes that are equal for equal states.
#[derive(Clone)]
pub(crate) enum FingerprintSource {
    Fingerprinter(Arc<dyn Fingerprinter>),
    Snapshots,
}

impl Fingerprints {
    pub(crate) fn new(machine: &dyn StateMachine) -> Self {
        let source = match machine.fingerprinter() {
            Some(fingerprinter) => Some(FingerprintSource::Fingerprinter(fingerprinter)),
            None => machine.has_comparable_snapshots().then_some(FingerprintSource::Snapshots),
        };
        Self { source, has_state_changed: false, has_record_changed: false }
    }
}
