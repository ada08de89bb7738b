//! Replaces the state of the cluster by a backup, which is sent through the log.
//!
//! The server that reads the backup proposes its parts, and then an entry that puts them into
//! force. Every state machine restores the same parts from its own log when it applies this entry.
//! If the upload ends early, the old state stays. The alternative is a snapshot that the leader
//! sends to all others. The leader would have to install it too, which the engine does not support.
//!
//! Before the last entry, all state machines check the parts, and may already load them. That may
//! take minutes. Meanwhile, internal entries are applied, so that reads of the old state succeed.
//!
//! `src/handle/restore` *uploads* the backup, which means that it proposes the parts. This file is
//! the part of the event loop. The state machine's task tracks the upload in `uploads.rs`, checks
//! and loads the backup in `backup.rs`, and serves lagging followers with `old_state.rs`.
//!
//! The leader cancels an upload that is idle for `Config::request_timeout`. A client that stalls
//! while it sends the backup meets the timeout of the HTTP server (`src/http/server_config.rs`).
//!
//! `src/recovery/restore.rs` creates a new cluster from a backup instead.

use std::time::{Duration, Instant};

use bytes::Bytes;

mod backup;
mod old_state;
pub(crate) mod uploads;

use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::driver::context::NodeContext;
use crate::driver::features::events::{AppliedFacts, FeatureTask, UploadEvent};
use crate::driver::internal_entry::InternalEntry;
use crate::driver::responder::{CheckResult, Responder};

/// Tracks an upload in the event loop.
///
/// The leader rejects commands during an upload. Otherwise, they would end it, and commands that
/// were made for the old state could change the new one.
#[derive(Debug, Default)]
pub(crate) struct Restore {
    /// The last upload that this leader has begun.
    upload: Option<u64>,
    /// The upload whose parts the state machine has received, but not the entry that puts them into
    /// force.
    applied: Option<AppliedUpload>,
    /// The last upload for which the state machine's task has kept the old state of a database.
    old_state_upload: Option<u64>,
    /// The leader rejects commands until then.
    reject_until: Option<Instant>,
    /// The time at which the leader ends the upload, unless another part arrives.
    cancel_at: Option<Instant>,
    /// Callers that wait for a check of the uploaded state.
    upload_checks: Vec<Responder<CheckResult>>,
    /// A check has ended, so the state machine can learn of deferred membership changes.
    has_check_ended: bool,
}

#[derive(Clone, Copy, Debug)]
struct AppliedUpload {
    id: u64,
    first_entry: EntryIndex,
    /// The time at which entries were last applied.
    last_progress: Instant,
}

impl Restore {
    /// Updates how long this leader rejects commands, before it proposes the internal `entry`.
    ///
    /// A backup is restored by an *upload*: the entries `Begin`, many `Part`s, and `Replace`. A
    /// command in between would abort it, so commands are rejected meanwhile. If no further part
    /// arrives within `timeout`, the leader cancels the upload and accepts commands again.
    pub(crate) fn proposed(&mut self, entry: &Bytes, now: Instant, timeout: Duration) {
        let (upload, reject_until) = match InternalEntry::decode(entry.clone()) {
            Some(InternalEntry::Begin { upload }) => {
                self.upload = Some(upload);
                (Some(upload), self.extended_rejection(now + timeout))
            }
            Some(InternalEntry::Part { upload, .. }) => {
                (Some(upload), self.extended_rejection(now + timeout))
            }
            // Loading a large backup takes long. The rejection ends earlier than this limit, as
            // soon as this leader has applied the entry.
            Some(InternalEntry::Replace { upload }) => (Some(upload), Some(now + MAX_RESTORE_TIME)),
            // Accept commands again. A `Cancel` without an id applies to any upload.
            Some(InternalEntry::Cancel { upload }) => (upload, None),
            _ => return,
        };

        // Ignore the entries of a superseded upload. The current upload is the last one that this
        // leader has begun, or else the one that its state machine has seen in the log.
        let applied_upload = self.applied.map(|applied| applied.id);
        if let Some(current) = self.upload.or(applied_upload)
            && upload.is_some_and(|id| id != current)
        {
            return;
        }

        self.reject_until = reject_until;
        self.cancel_at = self.reject_until;
    }

    /// Returns the end of the rejection of commands, extended to at least `until`. It must not
    /// become earlier, because the servers may still be loading the state of an earlier upload.
    fn extended_rejection(&self, until: Instant) -> Option<Instant> {
        self.reject_until.max(Some(until))
    }

    /// Returns whether this leader must reject commands.
    pub(crate) fn rejects_commands(&self, now: Instant) -> bool {
        self.reject_until.is_some_and(|until| now < until)
    }

    /// Records the progress of the state machine.
    pub(crate) fn applied(&mut self, facts: &AppliedFacts, now: Instant, timeout: Duration) {
        self.set_applied(facts.upload, now);
        if facts.has_upload_ended {
            // Another upload may have begun.
            self.reject_until = facts.upload.map(|_| now + timeout);
            self.cancel_at = self.reject_until;
        }
    }

    /// Records the upload whose parts the state machine has received.
    pub(crate) fn set_applied(&mut self, upload: Option<(u64, EntryIndex)>, now: Instant) {
        self.applied =
            upload.map(|(id, first_entry)| AppliedUpload { id, first_entry, last_progress: now });
    }

    /// Returns the first entry of an upload if the state before it is needed: the task has kept it
    /// for a file, or the upload can neither continue nor end, because nothing is committed.
    fn export_before(&self, now: Instant, timeout: Duration) -> Option<EntryIndex> {
        let upload = self.applied?;
        let is_kept = self.old_state_upload == Some(upload.id);
        let is_stalled = now >= upload.last_progress + timeout;
        (is_kept || is_stalled).then_some(upload.first_entry)
    }

    pub(crate) fn handle_leader_change(&mut self) {
        self.upload = None;
        self.reject_until = None;
        self.cancel_at = None;
    }

    /// Returns whether an upload is open. Snapshots must wait then: one would not contain the
    /// parts, and would remove them from the log.
    pub(crate) fn is_running(&self) -> bool {
        self.applied.is_some()
    }

    /// Lets the state machine check the uploaded backup when its task is free.
    pub(crate) fn request_upload_check(&mut self, responder: Responder<CheckResult>) {
        self.upload_checks.push(responder);
    }

    /// Handles what the task reports about an upload. Returns whether the task has kept the state
    /// from before the upload, which must be written to a file.
    pub(crate) fn handle_upload(&mut self, node: &mut NodeContext, event: &UploadEvent) -> bool {
        match *event {
            UploadEvent::ChangeDeferred(position) => node.hidden_from = Some(position),
            UploadEvent::ChangesReported => node.hidden_from = None,
            UploadEvent::CheckEnded => self.has_check_ended = true,
            UploadEvent::OldStateKept(upload) => self.old_state_upload = Some(upload),
        }
        matches!(event, UploadEvent::OldStateKept(_))
    }

    /// Returns the next work for an upload, apart from its entries.
    pub(crate) fn take_upload_task(&mut self) -> Option<FeatureTask> {
        if self.has_check_ended {
            self.has_check_ended = false;
            return Some(FeatureTask::ReportChanges);
        }
        self.upload_checks.pop().map(FeatureTask::CheckUpload)
    }

    /// Ends the upload of a state whose sender has failed. An open upload prevents snapshots. Call
    /// this once per tick.
    pub(crate) fn cancel_upload(&mut self, node: &mut NodeContext) {
        if !node.core.can_serve() || self.applied.is_none() {
            return;
        }

        let cancel_at = *self.cancel_at.get_or_insert(node.now + node.env.config.request_timeout);
        if node.now >= cancel_at {
            self.cancel_at = None;
            node.append_internal(&InternalEntry::Cancel { upload: None });
        }
    }

    /// Returns the position at which the state may be captured for a follower or a backup.
    ///
    /// A follower that starts in the middle of the upload of a backup would miss the first parts,
    /// and would silently keep the old state. But the upload cannot end if the quorum needs this
    /// follower. It then gets the position before the first part, because no command was applied
    /// since.
    pub(crate) fn export_position(&self, node: &NodeContext) -> Option<LogId> {
        if !self.is_running() {
            return Some(node.core.applied());
        }

        let timeout = node.env.config.request_timeout;
        let first_entry = self.export_before(node.now, timeout)?;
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
    pub(crate) fn is_removed_during_upload(&self, node: &NodeContext) -> bool {
        if !self.is_running() {
            return false;
        }

        let is_removed = node.shared.check_member().is_err();
        let has_applied_all = node.core.applied().index >= node.core.commit();
        is_removed && has_applied_all && node.core.leader().is_none()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.is_running() || !self.upload_checks.is_empty()
    }
}

const MAX_RESTORE_TIME: Duration = Duration::from_secs(24 * 3600);
