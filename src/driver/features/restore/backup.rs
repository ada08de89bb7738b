//! Checks and loads a backup that was uploaded through the log.

use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use bytes::{BufMut as _, BytesMut};
use futures::{TryStreamExt as _, stream};

use super::uploads::Upload;
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::driver::apply::applier::Applier;
use crate::driver::apply::disk_failure::{disk_failed, is_disk_failure};
use crate::driver::features::events::UploadEvent;
use crate::driver::internal_entry::InternalEntry;
use crate::driver::jobs::call_application;
use crate::driver::responder::{CheckResult, Responder};
use crate::driver::snapshots::save::read_sessions;
use crate::error::StopReason;
use crate::results::event::EventKind;
use crate::results::status::RestoreStep;
use crate::runtime::ByteReader;
use crate::state::machine::{BoxError, LocalFailure, StateMachine};
use crate::storage::{Entry, EntryKind, LogReader, SnapshotMeta, StorageError};

/// Returns the reason for the stop if a backup in the log cannot be restored.
fn not_restored(position: LogId, error: &BoxError) -> StopReason {
    let problem = format!("the backup at {position} cannot be restored: {}", Chain(&**error));
    if is_disk_failure(&**error) {
        return disk_failed(&problem);
    }
    if error.is::<LocalFailure>() {
        return StopReason::StateMachine(problem.into());
    }

    let reason = format!(
        "{problem}; start a fixed release, or keep the old state with \
         `kontiki data recover --skip {position}`"
    );
    StopReason::StateMachine(reason.into())
}

impl Applier {
    /// Replaces the state and the client sessions by a backup that was uploaded through the log in
    /// parts. `end` is the index of the entry that completes the upload, and `position` is the log
    /// id that the state machine sees for that entry.
    pub(crate) async fn replace_state(
        &mut self,
        upload: Upload,
        end: EntryIndex,
        position: LogId,
    ) -> Result<(), StopReason> {
        // `parts` streams the backup from the log, and stores a read error in `log_failure`.
        let log_failure = LogFailure::default();
        let mut parts = self.read_parts(&upload, end, &log_failure);
        let meta = SnapshotMeta { log_id: position, ..SnapshotMeta::default() };

        // A background job validates the backup while it holds this lock, so this waits for its
        // result. A state machine that has accepted the backup may load it without reading it
        // again.
        let mut machine = self.machine.lock().await;
        let is_accepted = self.features.uploads.accepted.is(upload.id);

        // The backup begins with the sessions, and the state machine reads the rest.
        let restored = match read_sessions(&mut parts).await {
            Ok(sessions) => {
                self.sessions = sessions;
                let load = load(&mut **machine, &meta, parts, is_accepted);
                call_application(self.node.shared.applying.restore(load)).await
            }
            Err(error) => Err(error.into()),
        };

        // If the log could not be read, report that, because neither the backup nor the state
        // machine is at fault.
        restored.map_err(|error| match log_failure.get() {
            Some(log_error) => log_error.clone().into(),
            None => not_restored(position, &error),
        })
    }

    /// Starts a job in which the state machine validates a backup before it replaces the state. The
    /// backup was uploaded through the log, in parts before the entry `end`. The job holds the lock
    /// of the state machine, and sends its result to `responder`.
    pub(crate) async fn start_check(&mut self, end: EntryIndex, responder: Responder<CheckResult>) {
        self.features.uploads.mark_checked();
        let Some(upload) = self.features.uploads.current() else {
            // The upload was interrupted and will never be loaded, so there is nothing to reject.
            responder.respond_locally(Ok(()));
            return;
        };
        let id = upload.id;
        let parts = self.read_parts(upload, end, &LogFailure::default());

        // An earlier check may hold the lock. It ends soon, because its upload has ended.
        let mut machine = self.machine.lock_owned().await;
        // This shared cell tells the later restore which upload has passed the validation.
        let accepted = self.features.uploads.accepted.clone();
        accepted.set(None);

        self.node.spawn_job(async move {
            let result = check(&mut **machine, parts).await;
            if result.is_ok() {
                accepted.set(Some(id));
            }
            drop(machine);
            responder.respond_locally(result.map_err(|error| Chain(&*error).to_string()));
            UploadEvent::CheckEnded.into()
        });
    }

    /// Cancels the current upload, if there is one, because a command follows its parts.
    pub(crate) fn cancel_upload_by_command(&mut self) {
        if let Some(first) = self.features.uploads.cancel() {
            self.report_restore(RestoreStep::Cancelled, first);
        }
    }

    /// Shows the `step` to which the log `entry` has brought a restore.
    pub(crate) fn report_restore(&self, step: RestoreStep, entry: EntryIndex) {
        let shared = &self.node.shared;
        if self.progress.is_appended_since_start(entry) {
            shared.show(|status| status.restore = Some(step));
            shared.record(EventKind::Restore(step));
        } else {
            // A restart replays old restores, which are no news unless one is still running.
            let is_running = step == RestoreStep::Replacing;
            shared.show(|status| status.restore = is_running.then_some(step));
        }
    }

    /// Reads the parts of an upload before the entry `end` from the log. Membership changes may be
    /// between them. An error of the log is also stored in `failure`.
    fn read_parts(&self, upload: &Upload, end: EntryIndex, failure: &LogFailure) -> ByteReader {
        let reader = PartReader {
            log: Arc::clone(&self.node.log),
            failure: Arc::clone(failure),
            upload: upload.id,
            upload_alive: Arc::downgrade(&upload.alive),
            unread: upload.first.0..end.0,
        };
        let chunks = Box::pin(stream::try_unfold(reader, PartReader::read_next));
        Box::pin(chunks.into_async_read())
    }
}

/// Reads the parts of an upload from the log.
struct PartReader {
    log: Arc<dyn LogReader>,
    failure: LogFailure,
    upload: u64,
    upload_alive: Weak<()>,
    /// The indexes of the remaining entries.
    unread: Range<u64>,
}

impl PartReader {
    /// Returns the next bytes of the upload and the reader for the rest, or `None` at the end.
    async fn read_next(mut self) -> io::Result<Option<(BytesMut, Self)>> {
        if self.unread.is_empty() {
            return Ok(None);
        }
        if self.upload_alive.strong_count() == 0 {
            return Err(io::Error::other("the restore was interrupted"));
        }

        let entries = match self.log.read(self.unread.clone(), READ_BYTES).await {
            Ok(entries) => entries,
            Err(error) => {
                let text = Chain(&error).to_string();
                let _ = self.failure.set(error);
                return Err(io::Error::other(text));
            }
        };

        let last = entries.last().ok_or(io::ErrorKind::UnexpectedEof)?;
        self.unread.start = last.log_id().index + 1;
        Ok(Some((data_of(&entries, self.upload), self)))
    }
}

/// Loads an uploaded state. If the state machine has accepted it in a check, the state machine may
/// have kept it, and need not read the parts again.
async fn load(
    machine: &mut dyn StateMachine,
    meta: &SnapshotMeta,
    parts: ByteReader,
    is_accepted: bool,
) -> Result<(), BoxError> {
    if is_accepted {
        let is_restored = machine.restore_checked(meta).await?;
        if is_restored {
            return Ok(());
        }
    }
    machine.restore(meta, parts).await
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

const READ_BYTES: u64 = 1 << 20;
