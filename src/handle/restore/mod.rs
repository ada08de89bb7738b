//! Restores a backup in a running cluster. `reception.rs` first receives and verifies the backup,
//! and this file then uploads its state through the log.

use std::pin::pin;

use bytes::Bytes;
use futures::io::{AsyncRead, AsyncReadExt as _, Cursor};
use futures::stream::{self, Stream, TryStreamExt as _};

mod reception;

use self::reception::Reception;
use super::{Peers, Raft};
use crate::backup::archive::ArchiveReader;
use crate::backup::{ArchiveError, RestoreError};
use crate::common::id::LogId;
use crate::driver::{Call, EFFECTIVE, FeatureCall, InternalEntry, Responder};
use crate::results::operations::{Applied, ProposeError};
use crate::runtime::ByteReader;

impl Raft {
    /// Replaces the state of the running cluster by that of a backup. Returns the position in the
    /// log from which the new state is in force.
    ///
    /// This server first receives and verifies the whole backup, if its disk has space for three
    /// copies of the state, and its snapshot store can read back what it writes, which the one in
    /// memory cannot. Then the backup passes through the log, so all servers replace their state at
    /// the same position. During that second step, they serve reads from the old state, and reject
    /// commands with [`ProposeError::StateReplaced`]. The members and the version of the cluster
    /// stay the same. [`Status::restore`](crate::Status::restore) shows the current step.
    ///
    /// A custom [`StateMachine`](crate::StateMachine) should implement
    /// [`check`](crate::StateMachine::check), because all servers stop if they cannot restore the
    /// state. Without [`restore_checked`](crate::StateMachine::restore_checked), it then loads the
    /// state a second time, and linearizable reads wait until then.
    ///
    /// The call takes as long as this server needs to read and load the state.
    /// [`Config::request_timeout`](crate::Config::request_timeout) limits only the time until the
    /// cluster accepts each part.
    ///
    /// ```no_run
    /// use futures::io::AllowStdIo;
    /// use kontiki::Raft;
    ///
    /// async fn restore(raft: &Raft, path: &str) -> Result<(), kontiki::Error> {
    ///     let at = raft.restore(Box::pin(AllowStdIo::new(std::fs::File::open(path)?))).await?;
    ///     println!("restored at {at}");
    ///     Ok(())
    /// }
    /// ```
    ///
    /// `AllowStdIo` blocks its thread while it reads. On tokio, pass `Box::pin(file.compat())`
    /// instead, with a `tokio::fs::File` and the trait `TokioAsyncReadCompatExt` of `tokio-util`
    /// (feature `compat`).
    ///
    /// # Errors
    ///
    /// See [`RestoreError`]. The old state stays, unless the error is [`ProposeError::Unknown`].
    pub async fn restore(&self, backup: ByteReader) -> Result<LogId, RestoreError> {
        let backup = ArchiveReader::new(backup).await?;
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
        backup: ArchiveReader,
    ) -> Result<LogId, RestoreError> {
        self.ensure_versions(backup.version()?).await?;

        let Some(mut reception) = Reception::begin(self, backup.state_bytes()).await else {
            return self.upload_state(parts_of_archive(backup)).await;
        };
        let state = reception.receive(backup).await?;
        self.upload_state(parts_of(state)).await
    }

    /// Replaces the sessions and the state by the content of a snapshot.
    async fn upload_state(&self, content: impl Content) -> Result<LogId, RestoreError> {
        // The id must not be 0, which means "any upload" in the encoding of `Cancel`.
        let upload = self.runtime().random() | 1;
        let replaced = self.replace_state(upload, content).await;

        if replaced.is_err() {
            // If the cancellation fails too, the leader ends the upload after a timeout.
            let cancel = InternalEntry::Cancel { upload: Some(upload) };
            let _ = self.propose_internal(&cancel).await;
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
        self.send(Call::Feature(FeatureCall::CheckUpload(responder)), overloaded)?;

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
}

impl Peers {
    /// Replaces the state of the running cluster by `state`, which has the format of the state
    /// machine's snapshots. All sessions expire. Otherwise like [`Raft::restore`].
    ///
    /// # Errors
    ///
    /// See [`RestoreError`].
    pub async fn replace_state(&self, state: ByteReader) -> Result<LogId, RestoreError> {
        let content = Cursor::new(InternalEntry::no_sessions()).chain(state);
        self.raft.upload_state(parts_of(content)).await
    }
}

fn parts_of_archive(backup: ArchiveReader) -> impl Content {
    stream::try_unfold(backup, |mut backup| async move {
        Ok(backup.next().await?.map(|bytes| (bytes, backup)))
    })
}

/// Splits `content` into parts, and drops it after the last one.
fn parts_of(content: impl AsyncRead + Unpin) -> impl Content {
    stream::try_unfold(content, |mut content| async move {
        let mut bytes = Vec::new();
        let read = (&mut content).take(PART_BYTES).read_to_end(&mut bytes).await;
        match read.map_err(ArchiveError::from)? {
            0 => Ok(None),
            _ => Ok(Some((bytes, content))),
        }
    })
}

/// The content of a snapshot, in parts.
trait Content: Stream<Item = Result<Vec<u8>, RestoreError>> {}

impl<T: Stream<Item = Result<Vec<u8>, RestoreError>>> Content for T {}

/// The same size as the parts of a backup.
const PART_BYTES: u64 = 512 << 10;
