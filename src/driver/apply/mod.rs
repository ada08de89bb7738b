//! The state machine. At the end of a turn, the event loop gives `queue.rs` the next work:
//! committed entries or a snapshot. `applier.rs`, the task that owns the state machine, executes it
//! and responds to callers. `dispatch.rs` passes the result to [`Machine`].
//!
//! The task keeps its state in the types of `access.rs`, `task_state.rs` and `uploads.rs`. Its work
//! is divided as follows:
//!
//! - `entries.rs` applies the log, with `commands.rs` and `internal_entries.rs`.
//! - `callbacks.rs` informs the state machine of deadlines and membership changes.
//! - `snapshots.rs` captures and restores the state. `database.rs` handles a state in a database.
//!   `counted.rs` finds the size of a state that is streamed.
//! - `state_replacement.rs` restores a backup, and `save_check.rs` tests whether the state can be
//!   saved.
//! - `state_comparison.rs` computes fingerprints, and `outvoted_state.rs` keeps a state that
//!   differs from that of a quorum.
//! - `replay.rs` rebuilds the sessions when the node starts.
//! - `disk_failure.rs` classifies the errors of the state machine, `advice.rs` says what helps, and
//!   `call_times.rs` reports slow calls.

use std::sync::atomic::Ordering;

mod access;
mod advice;
pub(super) mod applier;
mod buffered;
mod call_times;
mod callbacks;
mod commands;
mod counted;
mod database;
mod disk_failure;
mod entries;
mod internal_entries;
mod outvoted_state;
pub(super) mod queue;
pub(super) mod recent_responses;
mod replay;
mod save_check;
mod snapshots;
mod state_comparison;
mod state_replacement;
pub(super) mod task;
mod task_state;
mod uploads;

use self::queue::ApplyQueue;
use self::state_replacement::StateReplacement;
use self::task::{AppliedEntries, ApplyTask};
use super::context::NodeContext;
use super::features::events::UploadEvent;
use super::internal_entry::InternalEntry;
use super::responder::{CheckResult, Responder};
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::storage::{SnapshotMeta, StorageError};

pub(super) struct Machine {
    pub(super) queue: ApplyQueue,
    pub(super) replacement: StateReplacement,
    /// Callers that wait for a check of the uploaded state.
    upload_checks: Vec<Responder<CheckResult>>,
    /// A check has ended, so the state machine can learn of deferred membership changes.
    has_check_ended: bool,
}

impl Machine {
    pub(super) fn new(queue: ApplyQueue) -> Self {
        Self {
            queue,
            replacement: StateReplacement::default(),
            upload_checks: Vec::new(),
            has_check_ended: false,
        }
    }

    /// Lets the state machine check the uploaded backup when its task is free.
    pub(super) fn request_upload_check(&mut self, responder: Responder<CheckResult>) {
        self.upload_checks.push(responder);
    }

    /// Records that the task has applied entries, and informs the core.
    pub(super) fn applied(&mut self, node: &mut NodeContext, entries: &AppliedEntries) {
        let timeout = node.env.config.request_timeout;
        self.replacement.applied(entries, node.now, timeout);
        self.queue.entries_applied(node.now);

        let previous_position = node.core.applied().index;
        node.core.count_commands(previous_position, entries.last.index, entries.count);
        node.core.handle_applied(entries.last);
        node.shared.count(|counters| counters.entries_applied += entries.count);
    }

    /// Handles what the task reports about an upload. Returns whether the task has kept the state
    /// from before the upload, which must be written to a file.
    pub(super) fn handle_upload(&mut self, node: &NodeContext, event: &UploadEvent) -> bool {
        match *event {
            UploadEvent::ChangeDeferred(position) => node.shared.defer_reads_from(Some(position)),
            UploadEvent::ChangesReported => node.shared.defer_reads_from(None),
            UploadEvent::CheckEnded => self.has_check_ended = true,
            UploadEvent::OldStateKept(upload) => self.replacement.old_state_upload = Some(upload),
        }
        matches!(event, UploadEvent::OldStateKept(_))
    }

    /// Returns the next work for an upload, apart from its entries.
    pub(super) fn take_upload_task(&mut self) -> Option<ApplyTask> {
        if self.has_check_ended {
            self.has_check_ended = false;
            return Some(ApplyTask::ReportChanges);
        }
        self.upload_checks.pop().map(ApplyTask::CheckUpload)
    }

    /// Handles entries that were compacted before the state machine could read them. This is an
    /// error unless a snapshot of the leader replaces them.
    pub(super) fn entries_compacted(&mut self, node: &mut NodeContext, error: StorageError) {
        self.queue.finished();
        if !node.core.is_installing() && !self.queue.has_restore() {
            node.shutdown.fail(error.into());
        }
    }

    pub(super) fn restored(&mut self, node: &mut NodeContext, log_id: LogId) {
        self.queue.finished();
        self.queue.receive_permit = None;
        // The snapshot contains the deferred membership changes.
        node.shared.defer_reads_from(None);
        node.core.handle_applied(log_id);
    }

    /// Keeps a snapshot that could not be opened for the next attempt.
    pub(super) fn restore_failed(&mut self, meta: SnapshotMeta) {
        self.queue.finished();
        // A newer snapshot may have been installed since.
        self.queue.pending_restore.get_or_insert(meta);
    }

    /// Ends the upload of a state whose sender has failed. An open upload prevents snapshots.
    pub(super) fn cancel_upload(&mut self, node: &mut NodeContext) {
        if !node.core.can_serve() {
            return;
        }

        let has_timed_out = self.replacement.must_cancel(node.now, node.env.config.request_timeout);
        if has_timed_out {
            node.append_internal(&InternalEntry::Cancel { upload: None });
        }
    }

    /// Returns the position at which the state may be captured for a follower or a backup.
    ///
    /// A follower that starts in the middle of the upload of a backup would miss the first parts,
    /// and would silently keep the old state. But the upload cannot end if the quorum needs this
    /// follower. It then gets the position before the first part, because no command was applied
    /// since.
    pub(super) fn export_position(&self, node: &NodeContext) -> Option<LogId> {
        if !self.replacement.blocks_snapshots() {
            return Some(node.core.applied());
        }

        let timeout = node.env.config.request_timeout;
        let first_entry = self.replacement.export_before(node.now, timeout)?;
        let index = node.core.positions().of(EntryIndex(first_entry.0 - 1));
        let is_compacted = index < node.core.base().index;
        if is_compacted {
            return None;
        }
        Some(LogId { term: node.core.term_of(index), index })
    }

    /// Returns whether this server was removed during an upload, whose end it does not receive.
    ///
    /// Even this server must not take a snapshot. If it is added again, a leader sends the rest of
    /// the upload, which has no effect without the beginning.
    pub(super) fn is_removed_during_upload(&self, node: &NodeContext) -> bool {
        if !self.replacement.blocks_snapshots() {
            return false;
        }

        let is_removed = node.shared.check_member().is_err();
        let has_applied_all = node.core.applied().index >= node.core.commit();
        is_removed && has_applied_all && node.core.leader().is_none()
    }

    pub(super) fn is_busy(&self, node: &NodeContext) -> bool {
        self.queue.is_busy()
            || self.queue.has_restore()
            || self.queue.receive_permit.is_some()
            || self.replacement.blocks_snapshots()
            || !self.upload_checks.is_empty()
            || node.shared.store_users.load(Ordering::Relaxed) > IDLE_TASKS
    }
}

/// The event loop, and the task of the state machine.
const IDLE_TASKS: usize = 2;
