//! Receives a backup into a temporary file, and verifies it, while commands continue.
//!
//! The cluster rejects commands as soon as the first part of a backup is in its log. Without the
//! file, a slow client or a corrupt archive would cause an outage for a restore that fails.

use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{Either, select};
use futures::io::AsyncWriteExt as _;

use crate::backup::RestoreError;
use crate::backup::archive::ArchiveReader;
use crate::common::error_chain::Chain;
use crate::driver::Call;
use crate::handle::Raft;
use crate::handle::guarded_reader::GuardedReader;
use crate::results::event::EventKind;
use crate::results::operations::ProposeError;
use crate::results::status::RestoreStep;
use crate::storage::{SnapshotMeta, SnapshotSink, StorageError};

/// A restore that has begun on this server. If it is dropped before the upload through the log has
/// begun, it reports the restore as cancelled.
pub(super) struct Reception<'a> {
    raft: &'a Raft,
    /// The temporary file: a snapshot that is never committed.
    file: Option<Box<dyn SnapshotSink>>,
    /// The reason for a cancellation, or empty if it is not known.
    failure: String,
}

/// The verified state of a backup. Dropping it discards its file.
type ReceivedState = GuardedReader<Box<dyn SnapshotSink>>;

impl<'a> Reception<'a> {
    /// Creates the file for a backup whose state has `size_bytes`. Returns `None` if it does not
    /// fit, or if the snapshot store cannot hold it. The caller must then upload the backup while
    /// it arrives.
    pub(super) async fn begin(raft: &'a Raft, size_bytes: u64) -> Option<Self> {
        if !has_space(raft, size_bytes).await {
            return None;
        }

        let shared = raft.shared();
        let meta = SnapshotMeta { size_bytes, ..SnapshotMeta::default() };
        let mut file = shared.snapshots()?.create(meta).await.ok()?;
        let can_read_back = matches!(file.read_back(0).await, Ok(Some(_)));
        if !can_read_back {
            return None;
        }

        // If another backup already passes through the log, that matters more to an operator.
        shared.show(|status| {
            if status.restore != Some(RestoreStep::Replacing) {
                status.restore = Some(RestoreStep::Receiving);
            }
        });
        let details = format!("its state has {size_bytes} bytes");
        shared.record_with(EventKind::Restore(RestoreStep::Receiving), details);
        Some(Self { raft, file: Some(file), failure: String::new() })
    }

    /// Reads `backup` to its end, and verifies its checksums. Call this once.
    pub(super) async fn receive(
        &mut self,
        backup: ArchiveReader,
    ) -> Result<ReceivedState, RestoreError> {
        let file = self.file.take().expect("a backup is received once");

        // The file keeps the data directory locked, so a stalled client must not outlast the node.
        let received = match select(pin!(copy(backup, file)), pin!(self.raft.stopped())).await {
            Either::Left((received, _)) => received,
            Either::Right((reason, _)) => Err(ProposeError::Stopped(reason).into()),
        };
        received.inspect_err(|error| self.failure = Chain(error).to_string())
    }
}

impl Drop for Reception<'_> {
    fn drop(&mut self) {
        // Once the upload has begun, the state machine's task reports the further steps.
        let shared = self.raft.shared();
        let mut is_cancelled = false;
        shared.show(|status| {
            is_cancelled = status.restore == Some(RestoreStep::Receiving);
            if is_cancelled {
                status.restore = Some(RestoreStep::Cancelled);
            }
        });

        if is_cancelled {
            let failure = std::mem::take(&mut self.failure);
            shared.record_with(EventKind::Restore(RestoreStep::Cancelled), failure);
        }
    }
}

/// Returns whether the disk has space for all copies of a state of `size_bytes`.
async fn has_space(raft: &Raft, size_bytes: u64) -> bool {
    let shared = raft.shared();
    let free_bytes = || shared.load.free_bytes.load(Ordering::Relaxed).max(0).unsigned_abs();

    // The measurement does not include what was written in the last second, such as the snapshot
    // for a backup that was just taken. If that could change the answer, wait for the next one.
    if free_bytes() / AMPLE_COPIES < size_bytes {
        // An idle group of a `Host` has no ticks, at which it would report the measurement.
        let _ = shared.calls.push(Call::Wake);
        let pause = MEASUREMENT_AGE + shared.with_config(|config| config.tick);
        raft.runtime().timer(raft.runtime().now() + pause).await;
    }
    free_bytes() / COPIES >= size_bytes
}

/// Writes the state in `backup` to `file`, and opens the file for reading.
async fn copy(
    mut backup: ArchiveReader,
    mut file: Box<dyn SnapshotSink>,
) -> Result<ReceivedState, RestoreError> {
    while let Some(bytes) = backup.next().await? {
        file.write_all(&bytes).await.map_err(StorageError::io(STORING))?;
    }

    let reader = file.read_back(0).await?;
    let unsupported = || StorageError::io(STORING)(io::ErrorKind::Unsupported.into());
    Ok(ReceivedState { reader: reader.ok_or_else(unsupported)?, _guard: file })
}

/// The copies of the state that must fit: the temporary file, and the two that the restore itself
/// needs, in the log and in the next snapshot or the database.
const COPIES: u64 = 3;
/// With space for so many copies, an old measurement is good enough.
const AMPLE_COPIES: u64 = 4 * COPIES;
/// The log store measures the free space once a second.
const MEASUREMENT_AGE: Duration = Duration::from_millis(1_500);
const STORING: &str = "storing the received backup";
