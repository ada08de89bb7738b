//! Writes backups of a running cluster.

use std::sync::Arc;

use futures::future::try_join_all;
use futures::io::AsyncWrite;

use super::Raft;
use super::guarded_reader::GuardedReader;
use crate::backup::{BackupError, archive};
use crate::common::id::LogId;
use crate::driver::{Call, Export};
use crate::results::operations::{ReadError, SnapshotError};
use crate::runtime::ByteReader;
use crate::storage::SnapshotMeta;

impl Raft {
    /// Writes a backup of the state to `to`. It contains every command that was acknowledged before
    /// this call. Returns the last log entry that it includes.
    ///
    /// Every server can write a backup, and continues to serve requests. The server first takes a
    /// [`snapshot`](Self::snapshot). The format is that of HashiCorp Nomad.
    ///
    /// ```no_run
    /// use futures::io::AllowStdIo;
    /// use kontiki::Raft;
    ///
    /// /// Writes a backup to a new file, which gets its name when it is complete.
    /// async fn back_up(raft: &Raft, path: &str) -> Result<(), kontiki::Error> {
    ///     let unfinished = format!("{path}.unfinished");
    ///     let mut options = std::fs::File::options();
    ///     // A backup contains the whole state, so other users must not read it.
    ///     #[cfg(unix)]
    ///     std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    ///     let file = options.write(true).create_new(true).open(&unfinished)?;
    ///
    ///     let write = async {
    ///         raft.backup(&mut AllowStdIo::new(&file)).await?;
    ///         file.sync_all()?;
    ///         std::fs::rename(&unfinished, path)?;
    ///         // The new name survives a power failure only after an fsync of its directory.
    ///         #[cfg(unix)]
    ///         std::fs::File::open(std::path::Path::new(path).with_file_name("."))?.sync_all()?;
    ///         Ok(())
    ///     };
    ///     // Otherwise, a full disk would stay full.
    ///     write.await.inspect_err(|_| drop(std::fs::remove_file(&unfinished)))
    /// }
    /// ```
    ///
    /// `AllowStdIo` blocks its thread while it writes. On tokio, pass `&mut file.compat_write()`
    /// instead, with a `tokio::fs::File` and the trait `TokioAsyncWriteCompatExt` of `tokio-util`
    /// (feature `compat`).
    ///
    /// To take backups on a schedule, call `back_up` from a timer loop in
    /// [`spawn_while_leading`](Self::spawn_while_leading). A leader change cancels the task, which
    /// can leave an `.unfinished` file, and starts the task on the new leader. The two tasks may
    /// overlap briefly, so use unique file names.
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
                    // If this backup has the turn, its readers keep other backups waiting.
                    let hold_turn =
                        |reader| Box::pin(GuardedReader { reader, _guard: turn.clone() }) as _;
                    return Ok((meta, readers.map(hold_turn)));
                }
                // A newer snapshot may have replaced this one, so retry.
                Err(_) if self.node_state().snapshot > meta.log_id => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}
