//! Backups over HTTP.

use std::collections::VecDeque;
use std::io::{self, Read as _};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use digest_io::IoWrapper;
use futures::io::{AllowStdIo, AsyncRead};
use sha2::{Digest as _, Sha256};

use super::OperatorApi;
use super::call::{ApiReply, Operation};
use super::download::Download;
use super::nomad::ApiError;
use crate::backup::archive;
use crate::common::error_chain::Chain;
use crate::common::lock::lock;
use crate::driver::Inspect;
use crate::http::Body;
use crate::results::operations::ReadError;
use crate::runtime::{BoxFuture, ByteReader};

impl OperatorApi {
    /// Waits until this server has applied everything that the leader had committed. Returns `None`
    /// on a timeout.
    pub(super) async fn catch_up(
        &self,
        operation: &Operation,
        mut deadline: Instant,
    ) -> Option<Result<u64, ReadError>> {
        if !matches!(operation, Operation::RestoreBackup | Operation::SaveBackup) {
            return self.raft.until(deadline, self.raft.read_barrier()).await;
        }

        // For backups, extend the deadline while the state machine is still applying entries, for
        // example an earlier restore.
        loop {
            let read = self.raft.until(deadline, self.raft.catch_up()).await;
            let status = self.raft.status();
            let is_catching_up = status.leader.is_some() && status.applied < status.commit;
            if read.is_some() || !is_catching_up {
                return read;
            }
            deadline = self.deadline();
        }
    }

    /// Returns a backup of the state, and its hash.
    ///
    /// The hash is sent in a header, before the body. To avoid buffering the backup in memory or on
    /// disk, the archive is created twice from the same snapshot.
    pub(super) async fn save(&self) -> Result<ApiReply, ApiError> {
        let (meta, [reader_for_hash, reader_for_body]) =
            self.raft.open_snapshot().await.map_err(|error| ApiError::backup(&error))?;
        let now = self.raft.runtime().wall_clock();

        // First pass: compute the hash of the archive.
        let mut hash = AllowStdIo::new(IoWrapper(Sha256::new()));
        let written = archive::write(&meta, reader_for_hash, now, &mut hash).await;
        written.map_err(|error| {
            ApiError::internal(format!("reading the snapshot: {}", Chain(&error)))
        })?;
        let digest = format!("sha-256={}", STANDARD.encode(hash.into_inner().0.finalize()));

        // Second pass: `writing` produces the archive into a buffer. The body of the response polls
        // it whenever the client has emptied that buffer.
        let buffer = Buffer::default();
        let shared = buffer.clone();
        let mut writer = Inspect(move |_: &mut Context<'_>, bytes: &[u8]| shared.poll_write(bytes));
        let writing =
            Box::pin(async move { archive::write(&meta, reader_for_body, now, &mut writer).await });
        let archive = Box::pin(TaskOutput { writing: Some(writing), buffer });
        let body = Download::start(self.raft.shared_runtime(), archive);
        Ok(ApiReply::Archive { digest, body })
    }

    pub(super) async fn restore(&self, backup: Body) -> Result<ApiReply, ApiError> {
        let backup: ByteReader = match backup {
            Body::Full(bytes) => Box::pin(futures::io::Cursor::new(bytes)),
            Body::Stream(stream) => stream,
        };
        self.raft.restore(backup).await.map_err(|error| ApiError::restore(&error))?;

        let notice = self.raft.with_status(|status| status.restore_notice.clone());
        Ok(notice.map_or(ApiReply::Empty, ApiReply::Notice))
    }
}

/// Everything that a task writes, as a stream. The task runs only while the stream is read.
struct TaskOutput {
    /// `None` once the task has ended.
    writing: Option<BoxFuture<'static, io::Result<()>>>,
    buffer: Buffer,
}

/// Written bytes that were not read yet. Accepts further ones only when it is empty.
#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<VecDeque<u8>>>);

impl AsyncRead for TaskOutput {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if into.is_empty() {
            return Poll::Ready(Ok(0));
        }

        loop {
            let read = lock(&self.buffer.0).read(into)?;
            if read > 0 {
                return Poll::Ready(Ok(read));
            }

            // The buffer is empty, so poll the future that fills it. Once that future has
            // completed, an empty buffer is the end of the data.
            let Some(writing) = &mut self.writing else { return Poll::Ready(Ok(0)) };
            if let Poll::Ready(done) = writing.as_mut().poll(cx) {
                self.writing = None;
                done?;
            } else if lock(&self.buffer.0).is_empty() {
                return Poll::Pending;
            }
        }
    }
}

impl Buffer {
    fn poll_write(&self, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut buffer = lock(&self.0);
        if !buffer.is_empty() {
            // The reader polls the task again when it has read the buffer.
            return Poll::Pending;
        }
        buffer.extend(bytes);
        Poll::Ready(Ok(bytes.len()))
    }
}
