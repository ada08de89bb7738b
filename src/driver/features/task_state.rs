//! What the features remember in the state machine's task.

use std::sync::Arc;

use super::restore::uploads::Uploads;
use super::save_check::StateTests;
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::core::Core;
use crate::driver::sessions::table::SessionTable;
use crate::driver::shared::SharedNode;
use crate::membership::Membership;
use crate::state::machine::{Fingerprinter, StateMachine};
use crate::state::time::LogTime;

pub(crate) struct TaskFeatures {
    pub(super) uploads: Uploads,
    pub(super) callbacks: Callbacks,
    pub(super) fingerprints: Fingerprints,
    pub(super) state_tests: StateTests,
    /// The last empty entry, and its term.
    pub(super) last_empty: Option<(EntryIndex, u64)>,
}

impl TaskFeatures {
    pub(crate) fn new(
        machine: &dyn StateMachine,
        sessions: &mut SessionTable,
        core: &Core,
        shared: &SharedNode,
    ) -> Self {
        let snapshot_position = core.snapshot().map_or(0, |meta| meta.log_id.index);
        shared.skipped_positions.set_start(snapshot_position);
        sessions.comparisons.started(core.raft_id(), snapshot_position);
        shared.fence.set_closed(sessions.comparisons.fenced_since().is_some());

        Self {
            uploads: Uploads::default(),
            callbacks: Callbacks::default(),
            fingerprints: Fingerprints::new(machine),
            state_tests: StateTests::new(core.snapshot().map_or(0, |meta| meta.size_bytes)),
            last_empty: None,
        }
    }
}

/// The membership changes and the deadline of the state machine. The task remembers them, because
/// it cannot call the state machine during the check of a backup.
#[derive(Debug, Default)]
pub(super) struct Callbacks {
    /// The changes of which the state machine is not informed yet.
    pub(super) changes: Vec<(LogId, Membership)>,
    /// Whether the event loop knows of such changes.
    pub(super) are_deferred: bool,
    /// The last result of `next_deadline`.
    pub(super) deadline: Option<LogTime>,
    /// The deadline for which `expire` was called last.
    pub(super) expired_deadline: Option<LogTime>,
    /// The number of consecutive calls for that deadline.
    pub(super) expire_calls: u32,
}

/// What the task needs for comparisons, apart from the record, which is stored with the sessions.
pub(super) struct Fingerprints {
    pub(super) source: Option<FingerprintSource>,
    /// Whether the state has changed since the last comparison.
    pub(super) has_state_changed: bool,
    /// Whether the event loop has an outdated copy of the record.
    pub(super) has_record_changed: bool,
}

/// What provides the bytes that are equal for equal states.
#[derive(Clone)]
pub(super) enum FingerprintSource {
    Fingerprinter(Arc<dyn Fingerprinter>),
    Snapshots,
}

impl Fingerprints {
    fn new(machine: &dyn StateMachine) -> Self {
        let source = match machine.fingerprinter() {
            Some(fingerprinter) => Some(FingerprintSource::Fingerprinter(fingerprinter)),
            None => machine.has_comparable_snapshots().then_some(FingerprintSource::Snapshots),
        };
        Self { source, has_state_changed: false, has_record_changed: false }
    }
}
