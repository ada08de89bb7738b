//! Writes captured states to the snapshot store. Distinguishes failures of the store from states
//! that cannot be written or read back. The node takes another snapshot later in both cases.
//!
//! For a state in a database, the file is only a [`Checkpoint`].

use std::cmp::Reverse;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::checked_write::write_checked;
use super::live::read_captured;
use super::read_back::check_written;
use super::results::{Captures, Cost, SaveError, SnapshotKind, TakenSnapshot};
use crate::common::codec::{Encoder, read, read_version};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::call_application;
use crate::driver::sessions::table::SessionTable;
use crate::driver::shared::SharedNode;
use crate::runtime::ByteReader;
use crate::state::machine::{BoxError, Snapshot};
use crate::storage::{SnapshotMeta, SnapshotSink, SnapshotStore, StorageError};

/// The content of a snapshot file without the state. Together with the database, it lets a node
/// restart without the earlier log.
#[derive(Debug)]
pub(crate) struct Checkpoint {
    /// The last position at which the database has changed. The database has fsynced it. The
    /// checkpoint itself may have a later position, if internal entries follow.
    pub(crate) last_change: LogId,
    /// The encoded sessions.
    pub(crate) sessions: Bytes,
}

/// Writes a captured state to a new snapshot, which is durable when this returns, and removes old
/// snapshots. `sessions` are the encoded sessions.
pub(crate) async fn write_snapshot(
    store: &dyn SnapshotStore,
    shared: &SharedNode,
    meta: SnapshotMeta,
    sessions: Bytes,
    state: Box<dyn Snapshot>,
    kind: SnapshotKind,
) -> Result<TakenSnapshot, SaveError> {
    let sessions_len = (sessions.len() as u64).to_le_bytes();
    let head = [Bytes::copy_from_slice(&sessions_len), sessions];
    write_file(store, shared, meta, head, Some(state), kind).await
}

/// Like [`write_snapshot`], for a checkpoint.
pub(crate) async fn write_checkpoint(
    store: &dyn SnapshotStore,
    shared: &SharedNode,
    meta: SnapshotMeta,
    checkpoint: &Checkpoint,
) -> Result<TakenSnapshot, SaveError> {
    let mut fields = Encoder::default();
    fields
        .put(&IS_CHECKPOINT)
        .put(&CHECKPOINT_VERSION)
        .put(&checkpoint.last_change)
        .put(&checkpoint.sessions.len());
    let head = [fields.into_bytes(), checkpoint.sessions.clone()];
    write_file(store, shared, meta, head, None, SnapshotKind::Checkpoint).await
}

/// Turns point-in-time views of a database into streams in the format of a snapshot file, for a
/// follower or a backup. Writes a snapshot file instead if their size is unknown.
///
/// Each view can be read only once, so `views` has one for each reader, and at least one.
pub(crate) async fn export(
    store: &dyn SnapshotStore,
    shared: &SharedNode,
    mut meta: SnapshotMeta,
    sessions: Bytes,
    mut views: Vec<Box<dyn Snapshot>>,
) -> JobDone {
    // A stream must announce its size in advance.
    let size = match size_until_stop(shared, &mut *views[0]).await {
        Ok(Some(size)) => size,
        Ok(None) => {
            // The size is unknown, so write a file. All readers can share that file, so keep one
            // view, and release the others now.
            let view = views.swap_remove(0);
            drop(views);
            let kind = SnapshotKind::Copy;
            let written = write_snapshot(store, shared, meta, sessions, view, kind).await;
            return JobDone::SnapshotTaken(written);
        }
        Err(error) => {
            let reason = Chain(&*error).to_string();
            return JobDone::SnapshotTaken(Err(SaveError::State(reason)));
        }
    };

    // Like a snapshot file, each stream begins with the sessions.
    let mut head = Encoder::default();
    head.put(&sessions.len()).raw(&sessions);
    let head = head.into_bytes();
    meta.size_bytes = size.saturating_add(head.len() as u64);

    let readers = views
        .into_iter()
        .map(|view| read_captured(head.clone(), view, meta.size_bytes, shared.snapshot_decoder()))
        .collect();
    JobDone::Exported(Captures { meta, readers })
}

/// Returns the size of a state, which may have to be read for this. That counts as progress of the
/// snapshot, and a shutdown does not wait for it.
async fn size_until_stop(
    shared: &SharedNode,
    state: &mut dyn Snapshot,
) -> Result<Option<u64>, BoxError> {
    let mut size = pin!(call_application(state.size()));
    let watched = poll_fn(|cx| {
        shared.note_store_call(false);
        match shared.stop_reason() {
            Some(reason) => Poll::Ready(Err(reason.into())),
            None => size.as_mut().poll(cx),
        }
    });
    watched.await
}

/// Writes and commits a snapshot file, and then removes the snapshots that are no longer needed.
///
/// `head` is the header and the client sessions. `state` is `None` for a checkpoint, whose state
/// stays in the state machine's database.
async fn write_file(
    store: &dyn SnapshotStore,
    shared: &SharedNode,
    meta: SnapshotMeta,
    head: [Bytes; 2],
    state: Option<Box<dyn Snapshot>>,
    kind: SnapshotKind,
) -> Result<TakenSnapshot, SaveError> {
    let inner = shared.watch_store(store.create(meta)).await?;
    let mut sink = WatchedSink { inner, shared, failure: None };

    // Write the content. The sink records its first I/O error, which is checked at the end.
    let head_bytes = head.iter().map(|part| part.len() as u64).sum();
    for part in head {
        let _ = sink.write_all(&part).await;
    }
    if let Some(state) = state
        && sink.failure.is_none()
    {
        sink.write_state(state, head_bytes).await?;
        let _ = sink.flush().await;
    }
    if let Some(error) = sink.failure {
        let with_context = StorageError::io("writing a snapshot");
        return Err(with_context(error).into());
    }

    // Make the snapshot durable before any older one is removed.
    let meta = shared.watch_store(sink.inner.commit()).await?;

    let files_to_keep = shared.with_config(|config| kind.files_to_keep(config.snapshots_to_keep));
    let oldest_kept = prune(store, shared, meta.log_id, files_to_keep).await;
    let cost = Cost { bytes: meta.size_bytes.saturating_sub(head_bytes), ..Cost::default() };
    Ok(TakenSnapshot { meta, oldest: oldest_kept, kind, cost, pause: Duration::ZERO })
}

/// Reads the sessions at the beginning of a snapshot. The state of the state machine follows.
pub(crate) async fn read_sessions(snapshot: &mut ByteReader) -> io::Result<SessionTable> {
    match read_head(snapshot).await? {
        (sessions, None) => Ok(sessions),
        // A reader that accepted a checkpoint would create a backup or a server without data.
        (_, Some(_)) => Err(invalid("the snapshot is only a checkpoint, and contains no state")),
    }
}

/// Reads the client sessions at the beginning of a snapshot file.
///
/// The file may be a checkpoint, whose state stays in the state machine's database. Only then is a
/// log id returned: the last change that this database must contain.
pub(crate) async fn read_head(
    snapshot: &mut ByteReader,
) -> io::Result<(SessionTable, Option<LogId>)> {
    let mut prefix = [0; 8];
    snapshot.read_exact(&mut prefix).await?;
    let mut sessions_len = u64::from_le_bytes(prefix);

    // A snapshot begins with the length of the sessions. A checkpoint has a marker there, followed
    // by a format version, the log id, and then that length.
    let mut last_change = None;
    if sessions_len == IS_CHECKPOINT {
        let mut fields = vec![0; CHECKPOINT_FIELDS_BYTES];
        snapshot.read_exact(&mut fields).await?;
        let mut fields = Bytes::from(fields);
        read_version(&mut fields, CHECKPOINT_VERSION).map_err(invalid)?;
        last_change = Some(read(&mut fields).map_err(invalid)?);
        sessions_len = read(&mut fields).map_err(invalid)?;
    }

    let mut encoded = Vec::new();
    snapshot.as_mut().take(sessions_len).read_to_end(&mut encoded).await?;
    if (encoded.len() as u64) < sessions_len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let sessions = SessionTable::decode(encoded.into()).map_err(invalid)?;
    Ok((sessions, last_change))
}

/// Returns the cost of a snapshot that contained these sessions, and was restored in `time`.
pub(in crate::driver) fn restore_cost(
    meta: &SnapshotMeta,
    sessions: &SessionTable,
    time: Duration,
) -> Cost {
    Cost { bytes: meta.size_bytes.saturating_sub(sessions.encode().len() as u64), time }
}

fn invalid(error: impl Into<BoxError>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Removes all snapshots except the newest `keep` ones. If this fails, the next snapshot causes
/// another attempt. Returns the position of the oldest snapshot that stays.
pub(crate) async fn prune(
    store: &dyn SnapshotStore,
    shared: &SharedNode,
    newest: LogId,
    keep: usize,
) -> LogId {
    if shared.keeps_all_snapshots.load(Ordering::Relaxed) {
        return LogId::default();
    }

    let oldest = match keep {
        1 => Ok(newest),
        _ => store.list().await.map(|stored| oldest_to_keep(&stored, newest, keep)),
    };

    let removed = match &oldest {
        Ok(oldest) => store.remove_older(*oldest).await,
        Err(error) => Err(error.clone()),
    };
    if let Err(error) = removed {
        let error = Chain(&error);
        tracing::warn!(%error, "cannot delete old snapshots; retrying after the next snapshot");
        shared.count_snapshot_failure();
    }

    // If the snapshots could not be listed, return position 0, so that the whole log stays.
    oldest.unwrap_or_default()
}

/// Returns the position of the oldest of the `keep` snapshots before and including `newest`.
fn oldest_to_keep(stored: &[SnapshotMeta], newest: LogId, keep: usize) -> LogId {
    let is_earlier = |at: &LogId| at.index <= newest.index && at.term <= newest.term;
    let mut earlier: Vec<LogId> =
        stored.iter().map(|meta| meta.log_id).filter(is_earlier).collect();
    earlier.sort_by_key(|at| Reverse(*at));
    earlier.truncate(keep);
    earlier.last().copied().unwrap_or(newest)
}

/// Records the first failure of a sink. An error that [`Snapshot::write_to`] returns does not show
/// whether the sink or the state machine failed.
struct WatchedSink<'a> {
    inner: Box<dyn SnapshotSink>,
    shared: &'a SharedNode,
    failure: Option<io::Error>,
}

impl WatchedSink<'_> {
    /// Writes the state, which begins at byte `from` of the file. If the application has a decoder,
    /// also checks that the written bytes can be decoded.
    ///
    /// If a write to the sink fails, this returns `Ok`, and the caller must check `self.failure`.
    async fn write_state(&mut self, state: Box<dyn Snapshot>, from: u64) -> Result<(), SaveError> {
        // Prefer to decode after the write, if the store can read an uncommitted file. Decoding
        // during the write needs a second CPU core, and memory for a third copy of the state beside
        // the live one and the one being written.
        let mut concurrent_decoder = None;
        let mut later_decoder = None;
        if let Some(decoder) = self.shared.snapshot_decoder() {
            let can_read_back =
                self.shared.watch_store(self.inner.read_back(from)).await?.is_some();
            if can_read_back {
                later_decoder = Some(decoder);
            } else {
                concurrent_decoder = Some(decoder);
            }
        }

        // If the sink has failed, the state is not at fault. The caller reports the sink's error.
        let written = write_checked(state, self, concurrent_decoder).await;
        if self.failure.is_some() {
            return Ok(());
        }
        written.map_err(SaveError::State)?;

        let Some(decoder) = later_decoder else { return Ok(()) };
        let Some(state) = self.shared.watch_store(self.inner.read_back(from)).await? else {
            let error = io::ErrorKind::Unsupported.into();
            return Err(StorageError::io("checking a snapshot")(error).into());
        };
        check_written(state, &*decoder, self.shared).await
    }

    /// Records the result of a call of the sink. Keeps the first error, and returns a copy of it.
    fn watch<T>(&mut self, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        self.shared.note_store_call(result.is_pending());
        let Poll::Ready(Err(error)) = result else { return result };

        let copy = io::Error::new(error.kind(), error.to_string());
        if error.kind() != io::ErrorKind::Interrupted {
            self.failure.get_or_insert(error);
        }
        Poll::Ready(Err(copy))
    }
}

impl AsyncWrite for WatchedSink<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // A shutdown does not wait for the write of a large state.
        if self.shared.stop_reason().is_some() {
            return self.watch(Poll::Ready(Err(io::Error::other("the node is shutting down"))));
        }

        let written = match Pin::new(&mut *self.inner).poll_write(cx, bytes) {
            Poll::Ready(Ok(0)) if !bytes.is_empty() => {
                Poll::Ready(Err(io::ErrorKind::WriteZero.into()))
            }
            written => written,
        };
        if let Poll::Ready(Ok(len)) = written {
            self.shared.written_bytes.fetch_add(len as u64, Ordering::Relaxed);
        }
        self.watch(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut *self.inner).poll_flush(cx);
        self.watch(flushed)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut *self.inner).poll_close(cx);
        self.watch(closed)
    }
}

/// A checkpoint begins with this number, where a snapshot has the length of its sessions.
const IS_CHECKPOINT: u64 = u64::MAX;
const CHECKPOINT_VERSION: u8 = 1;
/// The version, the position, and the length of the sessions.
const CHECKPOINT_FIELDS_BYTES: usize = 1 + 16 + 8;
