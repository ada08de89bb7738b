//! Backups of a running cluster.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::try_join_all;
use futures::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, Cursor};
use futures::lock::OwnedMutexGuard;
use futures::stream::{self, Stream, TryStreamExt as _};

use super::commands::TimeLimit;
use super::{Peers, Raft};
use crate::backup::{ArchiveError, BackupError, RestoreError, archive};
use crate::common::id::LogId;
use crate::driver::{Call, EFFECTIVE, Export, InternalEntry, Responder};
use crate::results::operations::{Applied, ProposeError, ReadError, SnapshotError};
use crate::runtime::ByteReader;
use crate::storage::{EntryKind, SnapshotMeta};

impl Raft {
    /// Writes a backup of the state to `to`. It contains every command that was acknowledged before
    /// this call. Returns the last log entry that it includes.
    ///
    /// Every server can write a backup, and continues to serve requests. The server first takes a
    /// [`snapshot`](Self::snapshot). The format is that of HashiCorp Nomad.
    ///
    /// # Errors
    ///
    /// See [`BackupError`]. What was written is then incomplete.
    pub async fn backup(
        &self,
        to: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<LogId, BackupError> {
        self.catch_up().await?;
        let (meta, [state]) = self.open_snapshot().await?;
        let now = self.runtime().wall_clock();
        archive::write(&meta, state, now, to).await.map_err(Arc::new)?;
        Ok(meta.log_id)
    }

    /// Like [`ensure_linearizable`](Self::ensure_linearizable), but waits as long as the state
    /// machine needs for the earlier entries. One of them may load a large state. Fails if a
    /// command hangs.
    pub(crate) async fn catch_up(&self) -> Result<u64, ReadError> {
        loop {
            self.check_fence()?;
            match self.read_barrier().await {
                Err(ReadError::TimedOut) if self.node_state().stalled_at.is_none() => {}
                result => return result,
            }
        }
    }

    /// Takes a snapshot, and opens it `N` times. The readers stay valid if it is removed.
    pub(crate) async fn open_snapshot<const N: usize>(
        &self,
    ) -> Result<(SnapshotMeta, [ByteReader; N]), BackupError> {
        let store = self.shared().snapshots();
        let store = store.ok_or_else(|| BackupError::Read(self.stop_reason().into()))?;

        loop {
            self.check_fence()?;
            let min_position = self.node_state().applied;
            let has_file = match self.snapshot().await {
                Ok(_) => true,
                // The node streams its state instead.
                Err(SnapshotError::Storage(error)) if error.is_disk_full() => false,
                Err(error) => return Err(error.into()),
            };

            // Each backup without a file needs a copy of the state in memory, so they take turns.
            let turn = match has_file {
                true => None,
                false => Some(Arc::new(Arc::clone(&self.shared().backup_turn).lock_owned().await)),
            };

            // A state machine in a database has no snapshot file, and captures its live state for
            // each reader. Other snapshots are opened in the snapshot store.
            let export = |responder| Call::Export(N, responder);
            let overloaded = |limit| SnapshotError::Overloaded { limit };
            let mut exported = self.call(export, overloaded).await;
            if matches!(&exported, Err(SnapshotError::Storage(error)) if error.is_disk_full()) {
                // The copy of a database did not fit, so the next attempt streams it.
                exported = self.call(export, overloaded).await;
            }

            let (meta, open_result) = match exported? {
                Export::Live(captures) => (captures.meta, Ok(captures.readers)),
                // The node no longer streams, and this file may lack acknowledged commands.
                Export::Stored(meta) if !has_file && meta.log_id.index < min_position => continue,
                Export::Stored(meta) => {
                    let offset = 0;
                    let open_result = try_join_all((0..N).map(|_| store.open(&meta, offset))).await;
                    (meta, open_result)
                }
            };

            self.check_fence()?;
            match open_result {
                Ok(readers) => {
                    let Ok(readers) = <[ByteReader; N]>::try_from(readers) else {
                        unreachable!("each call has returned a reader");
                    };
                    let hold_turn = |reader| Box::pin(InTurn { reader, _turn: turn.clone() }) as _;
                    return Ok((meta, readers.map(hold_turn)));
                }
                // A newer snapshot may have replaced this one, so retry.
                Err(_) if self.node_state().snapshot > meta.log_id => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Replaces the state of the running cluster by that of a backup. Returns the position in the
    /// log from which the new state is in force.
    ///
    /// The members and the version of the cluster stay the same. The backup passes through the log,
    /// so all servers replace their state at the same position. Until then, they serve reads from
    /// the old state, and reject commands with [`ProposeError::StateReplaced`].
    ///
    /// The call takes as long as this server needs to read and load the state.
    /// [`Config::request_timeout`](crate::Config::request_timeout) limits only the time until the
    /// cluster accepts each part.
    ///
    /// # Errors
    ///
    /// See [`RestoreError`]. The old state stays, unless the error is [`ProposeError::Unknown`].
    pub async fn restore(&self, backup: ByteReader) -> Result<LogId, RestoreError> {
        let backup = archive::ArchiveReader::new(backup).await?;
        let taken = backup.log_id();
        let restored = self.restore_archive(backup).await?;

        if taken.index >= restored.index || taken.term > restored.term {
            tracing::warn!(
                node = %self.id(),
                "the backup was taken at {taken}, but this cluster continues at {restored}, so \
                 fencing tokens that are based on positions or terms can repeat; to prevent that, \
                 create the new cluster with `kontiki data restore`"
            );
        }
        Ok(restored)
    }

    /// Replaces the state by that of a backup whose beginning has been read.
    pub(crate) async fn restore_archive(
        &self,
        backup: archive::ArchiveReader,
    ) -> Result<LogId, RestoreError> {
        self.ensure_versions(backup.version()?).await?;

        let next_part = |mut backup: archive::ArchiveReader| async move {
            Ok(backup.next().await?.map(|bytes| (bytes, backup)))
        };
        self.upload_state(stream::try_unfold(backup, next_part)).await
    }

    /// Replaces the sessions and the state by the content of a snapshot.
    async fn upload_state(&self, content: impl Content) -> Result<LogId, RestoreError> {
        // The id must not be 0, which means "any upload" in the encoding of `Cancel`.
        let upload = self.runtime().random() | 1;
        let replaced = self.replace_state(upload, content).await;

        if replaced.is_err() {
            // If the cancellation fails too, the leader ends the upload after a timeout.
            let cancel = InternalEntry::Cancel { upload: Some(upload) };
            let sent = self.send_entry(EntryKind::System, cancel.encode(), TimeLimit::UntilApplied);
            if let Ok(response) = sent {
                let _ = response.await;
            }
        }
        replaced
    }

    /// Replaces the state of all servers by `content`, which is replicated through the log. Returns
    /// the log id from which the new state is in force.
    ///
    /// `upload` is the id that all these entries carry. The leader cancels an idle upload, so
    /// `keep_alive` sends empty parts during long waits.
    async fn replace_state(
        &self,
        upload: u64,
        content: impl Content,
    ) -> Result<LogId, RestoreError> {
        // Upload the state in parts that fit into log entries.
        let mut content = pin!(content);
        let max_part_bytes = self.shared().max_command_bytes.div_ceil(2);
        self.propose_long(&InternalEntry::Begin { upload }).await?;
        while let Some(bytes) = self.keep_alive(upload, content.try_next()).await?? {
            for part in bytes.chunks(max_part_bytes) {
                self.send_part(upload, Bytes::copy_from_slice(part)).await?;
            }
        }

        self.validate_upload(upload).await?;

        self.continue_upload(&InternalEntry::Replace { upload }).await
    }

    /// Lets the local state machine check a complete upload before it replaces the old state.
    async fn validate_upload(&self, upload: u64) -> Result<(), RestoreError> {
        let (responder, local_check) = Responder::local();
        let overloaded = |limit| ProposeError::Overloaded { limit };
        self.send(Call::CheckUpload(responder), overloaded)?;

        // This entry lets the other servers load the state while the local check runs.
        self.propose_long(&InternalEntry::Check { upload }).await?;

        let Ok(verdict) = self.keep_alive(upload, local_check).await? else {
            return Err(ProposeError::Stopped(self.stop_reason()).into());
        };
        if let Err(reason) = verdict {
            // The check also fails if the upload was interrupted. In that case, sending a further,
            // empty part fails with `Interrupted`, which is the more accurate error.
            self.send_part(upload, Bytes::new()).await?;
            return Err(RestoreError::Rejected { reason });
        }
        Ok(())
    }

    async fn send_part(&self, upload: u64, data: Bytes) -> Result<LogId, RestoreError> {
        self.continue_upload(&InternalEntry::Part { upload, data }).await
    }

    /// Proposes an entry that has an effect only if the upload was not interrupted.
    async fn continue_upload(&self, entry: &InternalEntry) -> Result<LogId, RestoreError> {
        let Applied { log_id, response } = self.propose_long(entry).await?;
        if response == EFFECTIVE { Ok(log_id) } else { Err(RestoreError::Interrupted) }
    }

    /// Awaits `work`. Sends empty parts in the meantime, because the leader would otherwise cancel
    /// the upload.
    async fn keep_alive<T>(
        &self,
        upload: u64,
        work: impl Future<Output = T>,
    ) -> Result<T, RestoreError> {
        let mut work = pin!(work);
        loop {
            let pause = self.deadline().saturating_duration_since(self.runtime().now()) / 3;
            let next_part_at = self.runtime().now() + pause;
            if let Some(output) = self.until(next_part_at, work.as_mut()).await {
                return Ok(output);
            }

            match self.send_part(upload, Bytes::new()).await {
                Ok(_) => {}
                // The leader may have failed. The next part shows whether the upload continues.
                Err(RestoreError::Propose(ProposeError::Superseded | ProposeError::Unknown)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Proposes an internal entry, and waits as long as the state machine needs to apply it.
    async fn propose_long(&self, entry: &InternalEntry) -> Result<Applied, ProposeError> {
        let response =
            self.send_entry(EntryKind::System, entry.encode(), TimeLimit::UntilCommitted)?;
        self.advise(response.await.unwrap_or(Err(ProposeError::Unknown)))
    }
}

impl Peers {
    /// Replaces the state of the running cluster by `state`, which has the format of the state
    /// machine's snapshots. All sessions expire. Otherwise like [`Raft::restore`].
    ///
    /// # Errors
    ///
    /// See [`RestoreError`].
    pub async fn replace_state(&self, state: ByteReader) -> Result<LogId, RestoreError> {
        let next_part = |mut content: ByteReader| async move {
            let mut bytes = Vec::new();
            let read = (&mut content).take(PART_BYTES).read_to_end(&mut bytes).await;
            match read.map_err(ArchiveError::from)? {
                0 => Ok(None),
                _ => Ok(Some((bytes, content))),
            }
        };

        let content: ByteReader = Box::pin(Cursor::new(InternalEntry::no_sessions()).chain(state));
        self.raft.upload_state(stream::try_unfold(content, next_part)).await
    }
}

/// A reader of the state, which keeps other backups waiting if it has the turn.
struct InTurn {
    reader: ByteReader,
    _turn: Option<Arc<OwnedMutexGuard<()>>>,
}

impl AsyncRead for InTurn {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.reader.as_mut().poll_read(cx, into)
    }
}

/// The content of a snapshot, in parts.
trait Content: Stream<Item = Result<Vec<u8>, RestoreError>> {}

impl<T: Stream<Item = Result<Vec<u8>, RestoreError>>> Content for T {}

/// The same size as the parts of a backup.
const PART_BYTES: u64 = 512 << 10;
