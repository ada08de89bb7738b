//! Replaces the state of the cluster by a backup, which is sent through the log.
//!
//! The server that reads the backup proposes its parts, and then an entry that puts them into
//! force. Every state machine restores the same parts from its own log when it applies this entry.
//! If the upload ends early, the old state stays. The alternative is a snapshot that the leader
//! sends to all others. The leader would have to install it too, which the engine does not support.
//!
//! Before the last entry, all state machines check the parts, which may take minutes. Meanwhile,
//! internal entries are applied, so that reads of the old state succeed.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::TryStreamExt as _;
use futures::stream;

use super::applier::{Applier, Upload};
use super::disk_failure::{disk_failed, is_disk_failure};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::driver::internal_entry::InternalEntry;
use crate::driver::jobs::{call_application, spawn_job};
use crate::driver::messages::{AppliedEntries, CheckResult, JobDone, Responder, UploadEvent};
use crate::driver::snapshots::save::read_sessions;
use crate::error::StopReason;
use crate::runtime::ByteReader;
use crate::state::machine::{BoxError, LocalFailure, StateMachine};
use crate::storage::{Entry, EntryKind, SnapshotMeta, StorageError};

/// Returns the reason for the stop if a backup in the log cannot be restored.
fn not_restored(at: LogId, error: &BoxError) -> StopReason {
    let problem = format!("the backup at {at} cannot be restored: {}", Chain(&**error));
    if is_disk_failure(&**error) {
        return disk_failed(&problem);
    }
    if error.is::<LocalFailure>() {
        return StopReason::StateMachine(problem.into());
    }
    let reason = format!(
        "{problem}; start a fixed release, or keep the old state with \
         `kontiki data recover --skip {at}`"
    );
    StopReason::StateMachine(reason.into())
}

impl Applier {
    /// Replaces the state by the parts of an upload before the entry `end`, whose position is `at`.
    pub(super) async fn replace_state(
        &mut self,
        upload: Upload,
        end: EntryIndex,
        at: LogId,
    ) -> Result<(), StopReason> {
        let failure = LogFailure::default();
        let mut parts = self.read_parts(&upload, end, &failure);
        let meta = SnapshotMeta { log_id: at, ..SnapshotMeta::default() };
        // Waits for the end of the check.
        let mut machine = self.machine.lock().await;
        let is_accepted = self.accepted_upload.load(Ordering::Relaxed) == upload.id;
        let restored = match read_sessions(&mut parts).await {
            Ok(sessions) => {
                self.sessions = sessions;
                let restoring = async {
                    if is_accepted && machine.restore_checked(&meta).await? {
                        return Ok(());
                    }
                    machine.restore(&meta, parts).await
                };
                call_application(restoring).await
            }
            Err(error) => Err(error.into()),
        };
        restored.map_err(|error| match failure.get() {
            Some(failure) => failure.clone().into(),
            None => not_restored(at, &error),
        })
    }

    /// Starts to check whether the state machine accepts the current upload, whose parts are before
    /// the entry `end`. Does not wait for the result.
    pub(super) async fn start_check(&mut self, end: EntryIndex, responder: Responder<CheckResult>) {
        if let Some(upload) = &mut self.upload {
            upload.is_checked = true;
        }
        let Some(upload) = &self.upload else {
            // The upload was interrupted, so it will have no effect.
            return responder.respond_locally(Ok(()));
        };
        let (id, accepted) = (upload.id, Arc::clone(&self.accepted_upload));
        let parts = self.read_parts(upload, end, &LogFailure::default());
        // An earlier check ends soon, because its upload has ended.
        let mut machine = Arc::clone(&self.machine).lock_owned().await;
        accepted.store(0, Ordering::Relaxed);
        spawn_job(&*self.runtime, &self.shared, async move {
            let result = check(&mut **machine, parts).await;
            accepted.store(if result.is_ok() { id } else { 0 }, Ordering::Relaxed);
            drop(machine);
            responder.respond_locally(result.map_err(|error| Chain(&*error).to_string()));
            JobDone::Upload(UploadEvent::CheckEnded)
        });
    }

    /// Reads the parts of an upload before the entry `end` from the log. Membership changes may be
    /// between them. An error of the log is also stored in `failure`.
    fn read_parts(&self, upload: &Upload, end: EntryIndex, failure: &LogFailure) -> ByteReader {
        let (id, current) = (upload.id, Arc::downgrade(&upload.current));
        let begin = (Arc::clone(&self.reader), Arc::clone(failure), upload.first.0..end.0);
        let parts = stream::try_unfold(begin, move |(log, failure, rest)| {
            let is_current = current.strong_count() > 0;
            async move {
                if rest.is_empty() {
                    return Ok(None);
                }
                if !is_current {
                    return Err(io::Error::other("the restore was interrupted"));
                }
                let entries = log.read(rest.clone(), READ_BYTES).await.map_err(|error| {
                    let text = Chain(&error).to_string();
                    let _ = failure.set(error);
                    io::Error::other(text)
                })?;
                let last = entries.last().ok_or(io::ErrorKind::UnexpectedEof)?;
                let next = last.log_id().index + 1;
                Ok(Some((data_of(&entries, id), (log, failure, next..rest.end))))
            }
        });
        Box::pin(Box::pin(parts).into_async_read())
    }
}

/// Returns an error if the state machine does not accept an uploaded state.
async fn check(machine: &mut dyn StateMachine, mut parts: ByteReader) -> Result<(), BoxError> {
    read_sessions(&mut parts).await?;
    call_application(machine.check(parts)).await
}

/// Returns the parts of an upload that these entries contain.
fn data_of(entries: &[Entry], upload: u64) -> BytesMut {
    let mut bytes = BytesMut::new();
    for entry in entries.iter().filter(|entry| entry.kind == EntryKind::System) {
        if let Some(InternalEntry::Part { upload: id, data }) =
            InternalEntry::decode(entry.payload().clone())
            && id == upload
        {
            bytes.put_slice(&data);
        }
    }
    bytes
}

/// The error of the log, if it could not be read. The state machine returns it in another form.
type LogFailure = Arc<OnceLock<StorageError>>;

/// Tracks an upload in the driver.
///
/// The leader rejects commands during an upload. Otherwise, they would end it, and commands that
/// were made for the old state could change the new one.
#[derive(Debug, Default)]
pub(crate) struct StateReplacement {
    /// The last upload that this leader has begun.
    upload: Option<u64>,
    /// The upload whose parts the state machine has received, but not the entry that puts them into
    /// force.
    applied: Option<u64>,
    /// The first entry of that upload, and the time at which entries were last applied.
    progress: Option<(EntryIndex, Instant)>,
    /// The last upload for which the state machine's task has kept the old state of a database.
    pub(super) has_old_state: Option<u64>,
    /// The leader rejects commands until then.
    reject_until: Option<Instant>,
    /// The time at which the leader ends the upload, unless another part arrives.
    cancel_at: Option<Instant>,
}

impl StateReplacement {
    /// Records an internal entry that this leader is about to propose.
    pub(crate) fn proposed(&mut self, entry: &Bytes, now: Instant, timeout: Duration) {
        let (upload, reject_until) = match InternalEntry::decode(entry.clone()) {
            Some(InternalEntry::Begin { upload }) => {
                self.upload = Some(upload);
                (Some(upload), self.reject_until.max(Some(now + timeout)))
            }
            // The servers may still load the state of an earlier upload.
            Some(InternalEntry::Part { upload, .. }) => {
                (Some(upload), self.reject_until.max(Some(now + timeout)))
            }
            // The new state may be large. All servers restore it, and the leader waits for itself.
            Some(InternalEntry::Replace { upload }) => (Some(upload), Some(now + MAX_RESTORE_TIME)),
            Some(InternalEntry::Cancel { upload }) => (upload, None),
            _ => return,
        };
        let current = self.upload.or(self.applied);
        if current.is_some() && upload.is_some() && upload != current {
            // It has no effect, because another upload has begun since.
            return;
        }
        self.reject_until = reject_until;
        self.cancel_at = self.reject_until;
    }

    /// Returns whether this leader must reject commands.
    pub(crate) fn rejects_commands(&self, now: Instant) -> bool {
        self.reject_until.is_some_and(|until| now < until)
    }

    /// Records the progress of the state machine.
    pub(super) fn applied(&mut self, entries: &AppliedEntries, now: Instant, timeout: Duration) {
        self.set_applied(entries.upload, now);
        if entries.has_upload_ended {
            // Another upload may have begun.
            self.reject_until = entries.upload.map(|_| now + timeout);
            self.cancel_at = self.reject_until;
        }
    }

    /// Records the upload whose parts the state machine has received.
    pub(crate) fn set_applied(&mut self, upload: Option<(u64, EntryIndex)>, now: Instant) {
        self.applied = upload.map(|(id, _)| id);
        self.progress = upload.map(|(_, first)| (first, now));
    }

    /// Returns the first entry of an upload if the state before it is needed: the task has kept it
    /// for a file, or the upload can neither continue nor end, because nothing is committed.
    pub(super) fn export_before(&self, now: Instant, timeout: Duration) -> Option<EntryIndex> {
        let is_kept = self.has_old_state == self.applied;
        self.progress.filter(|(_, at)| is_kept || now >= *at + timeout).map(|(first, _)| first)
    }

    pub(crate) fn handle_leader_change(&mut self) {
        (self.upload, self.reject_until, self.cancel_at) = (None, None, None);
    }

    /// Returns whether snapshots must wait. A snapshot would not contain the parts, and would
    /// remove them from the log.
    pub(crate) fn blocks_snapshots(&self) -> bool {
        self.applied.is_some()
    }

    /// Returns whether the leader must end an upload, because its sender has failed. Call this once
    /// per tick.
    pub(crate) fn must_cancel(&mut self, now: Instant, timeout: Duration) -> bool {
        if self.applied.is_none() || now < *self.cancel_at.get_or_insert(now + timeout) {
            return false;
        }
        self.cancel_at = None;
        true
    }
}

const READ_BYTES: u64 = 1 << 20;
const MAX_RESTORE_TIME: Duration = Duration::from_secs(24 * 3600);
