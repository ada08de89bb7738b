//! The state machine. At the end of a turn, the event loop gives `queue.rs` the next work:
//! committed entries or a snapshot. `applier.rs`, the task that owns the state machine, executes it
//! and responds to callers. `dispatch.rs` passes the result to the methods here. Internal entries
//! let `state_replacement.rs` restore a backup, and `state_comparison.rs` compare the states of the
//! servers. `state_test.rs` tests whether the state can be saved. `replay.rs` is part of the start,
//! and `stalled.rs` watches the task in each tick. `disk_failure.rs` classifies its errors.

pub(super) mod applier;
mod disk_failure;
pub(super) mod queue;
mod replay;
mod stalled;
pub(super) mod state_comparison;
pub(super) mod state_replacement;
pub(super) mod state_test;

use self::state_comparison::ComparisonResult;
use super::Driver;
use super::internal_entry::InternalEntry;
use super::messages::{AppliedEntries, ApplyTask, ProposeCaller, Responder, StateDigest};
use crate::common::id::LogId;
use crate::error::StopReason;
use crate::results::event::EventKind;
use crate::storage::{EntryKind, StorageError};

impl Driver {
    /// Passes the next work to the state machine's task, if it is free.
    pub(super) fn start_apply(&mut self) {
        // Entries behind a snapshot cannot be applied before it is restored.
        let must_wait =
            self.apply_queue.has_restore() && self.snapshot_schedule.must_wait(self.now);
        if self.apply_queue.is_busy() || must_wait {
            return;
        }
        if let Some(meta) = self.apply_queue.pending_restore.take() {
            return self.apply_queue.start(ApplyTask::Restore(meta));
        }
        if let Some(meta) = self.due_snapshot() {
            return self.apply_queue.start(ApplyTask::Capture(meta));
        }
        if let Some(responder) = self.upload_checks.pop() {
            return self.apply_queue.start(ApplyTask::CheckUpload(responder));
        }
        let Some(job) = self.core.take_apply() else { return };
        let keep_responses = self.requests.has_commands();
        let callers = self.commands.start_applying(&job, keep_responses);
        self.group_commit.responses_sent(callers);
        self.apply_queue.start_entries(ApplyTask::Apply { job, keep_responses }, self.now);
    }

    pub(super) fn applied(&mut self, entries: AppliedEntries) {
        let timeout = self.env.config.request_timeout;
        self.state_replacement.applied(&entries, self.now, timeout);
        self.log_clock.set_step(entries.time_step);
        self.apply_queue.entries_applied(self.now);
        let before = self.core.applied().index;
        self.core.count_commands(before, entries.last.index, entries.count);
        self.core.handle_applied(entries.last);
        self.shared.count(|counters| counters.entries_applied += entries.count);
        self.commands.applied(self.core.applied().index, entries.responses, &self.shared);
        self.send_confirmed();
    }

    /// Handles entries that were compacted before the state machine could read them. This is an
    /// error unless a snapshot of the leader replaces them.
    pub(super) fn entries_compacted(&mut self, error: StorageError) {
        self.apply_queue.finished();
        self.commands.entries_compacted();
        if !self.core.is_installing() && !self.apply_queue.has_restore() {
            self.shutdown.fail(error.into());
        }
    }

    pub(super) fn restored(&mut self, log_id: LogId) {
        self.apply_queue.finished();
        self.apply_queue.receive_permit = None;
        self.snapshot_schedule.store_succeeded();
        self.core.handle_applied(log_id);
        // Responses to commands in the snapshot are not available.
        self.commands.skip_to(log_id.index, log_id.index);
        self.complete_snapshot_requests();
        self.send_confirmed();
    }

    /// Appends an entry that this leader itself has decided on. If this fails, another one follows
    /// later.
    pub(super) fn append_internal(&mut self, entry: &InternalEntry) {
        let _ = self.core.handle_proposal(EntryKind::System, vec![entry.encode()]);
    }

    /// Ends the upload of a state whose sender has failed. It would prevent snapshots.
    pub(super) fn cancel_upload(&mut self) {
        let timeout = self.env.config.request_timeout;
        if self.core.can_serve() && self.state_replacement.must_cancel(self.now, timeout) {
            self.append_internal(&InternalEntry::Cancel { upload: None });
        }
    }

    /// Starts to compare the states of all servers, except during a restoration.
    pub(super) fn compare_states(&mut self) {
        let interval = self.env.config.compare_states_every;
        if self.core.can_serve()
            && !self.state_replacement.blocks_snapshots()
            && self.state_comparison.is_due(self.now, interval)
        {
            self.append_internal(&InternalEntry::CompareStates);
        }
    }

    /// Appends the digest of the own state to the log. If this fails, the next comparison is
    /// complete.
    pub(super) fn report_state(&mut self, at: u64, digest: StateDigest) {
        if self.env.config.version() != self.core.membership().version() {
            // During an upgrade, releases may encode equal states differently.
            return;
        }
        let entry = InternalEntry::ReportState { server: self.core.raft_id(), at, digest };
        let Ok(permit) = self.shared.budget.take(0) else { return };
        let caller = ProposeCaller {
            responder: Responder::None,
            deadline: Some(self.now + self.env.config.request_timeout),
            permit,
            kind: EntryKind::System,
            may_take_long: false,
            continues_unit: false,
            has_entry_index: false,
        };
        self.commands.enqueue(entry.encode(), caller);
    }

    /// Stops the node if its state differs from that of a majority.
    pub(super) fn state_reported(&mut self, server: u64, at: u64, digest: StateDigest) {
        let (own, membership) = (self.core.raft_id(), self.core.membership());
        let result = self.state_comparison.add((server, at, digest), own, membership);
        if server == own {
            self.shared.count(|counters| counters.state_comparisons += 1);
        }
        match result {
            ComparisonResult::Consistent => {}
            ComparisonResult::Undecided => {
                self.shared.record(EventKind::StatesDiffer { at });
                self.shared.count(|counters| counters.state_differences += 1);
            }
            ComparisonResult::Wrong => self.shutdown.fail(StopReason::DifferentState { at }),
        }
    }
}
