//! A wrapper around a snapshot store that reports the content of new snapshots to the checker. Most
//! snapshots are replaced before a server restores them.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use bytes::Buf as _;
use futures::io::AsyncWrite;
use futures::{TryStreamExt as _, stream};
use kontiki::runtime::ByteReader;
use kontiki::storage::{SnapshotMeta, SnapshotSink, SnapshotStore, StorageError};
use kontiki::{LogId, NodeId};

use crate::application::check_readable;
use crate::checker::Checker;
use crate::failing_disk::{DiskFailures, is_full};
use crate::own_id::OwnId;

pub(crate) struct WatchedSnapshots {
    pub(crate) inner: Arc<dyn SnapshotStore>,
    pub(crate) id: OwnId,
    pub(crate) checker: Checker,
    pub(crate) failures: Arc<DiskFailures>,
    /// `true` if the release of the server can read marks.
    pub(crate) knows_marks: bool,
}

/// What a snapshot contains.
pub(crate) struct SnapshotContent {
    /// The position of the snapshot.
    pub(crate) log_id: LogId,
    /// The position of the last command, and a hash of all commands up to it.
    pub(crate) last_command: u64,
    pub(crate) chain: u64,
    /// The entry that created the membership.
    pub(crate) membership: u64,
}

impl SnapshotContent {
    /// Reads a snapshot of a watched state machine. `docs/formats.md` describes what precedes the
    /// state. Returns `None` if the state is unreadable on purpose.
    fn read(meta: &SnapshotMeta, mut bytes: &[u8]) -> Option<Self> {
        let sessions = usize::try_from(bytes.try_get_u64_le().ok()?).ok()?;
        let mut state = bytes.get(sessions..)?;
        check_readable(state).ok()?;
        let last_command = state.try_get_u64_le().ok()?;
        let chain = state.try_get_u64_le().ok()?;

        // The version of the format comes first.
        let membership = meta.system.get(1..)?.try_get_u64_le().ok()?;
        Some(Self { log_id: meta.log_id, last_command, chain, membership })
    }
}

impl fmt::Debug for WatchedSnapshots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WatchedSnapshots").field(&self.inner).finish()
    }
}

#[async_trait]
impl SnapshotStore for WatchedSnapshots {
    async fn create(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotSink>, StorageError> {
        let log_id = meta.log_id;
        let inner = self.inner.create(meta).await?;
        Ok(Box::new(WatchedSink {
            inner,
            log_id,
            written: Vec::new(),
            id: self.id.get(),
            checker: self.checker.clone(),
            failures: Arc::clone(&self.failures),
            knows_marks: self.knows_marks,
        }))
    }

    async fn list(&self) -> Result<Vec<SnapshotMeta>, StorageError> {
        self.inner.list().await
    }

    async fn open(&self, meta: &SnapshotMeta, from: u64) -> Result<ByteReader, StorageError> {
        if self.failures.is_damaged(meta.log_id) {
            self.checker.sometimes("a damaged snapshot was read");
            let damage = io::Error::new(io::ErrorKind::InvalidData, "the snapshot is damaged");
            return Ok(Box::pin(stream::iter([Err::<Vec<u8>, _>(damage)]).into_async_read()));
        }
        self.inner.open(meta, from).await
    }

    async fn drop_cache(&self, meta: &SnapshotMeta) {
        self.inner.drop_cache(meta).await;
    }

    async fn remove(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        self.inner.remove(meta).await
    }

    async fn remove_older(&self, newest: LogId) -> Result<(), StorageError> {
        self.inner.remove_older(newest).await
    }
}

struct WatchedSink {
    inner: Box<dyn SnapshotSink>,
    log_id: LogId,
    written: Vec<u8>,
    id: NodeId,
    checker: Checker,
    failures: Arc<DiskFailures>,
    knows_marks: bool,
}

#[async_trait]
impl SnapshotSink for WatchedSink {
    async fn commit(self: Box<Self>) -> Result<SnapshotMeta, StorageError> {
        let Self { inner, log_id, written, id, checker, failures, knows_marks } = *self;
        checker.file_commit_begun(id, log_id);
        let result = inner.commit().await;
        if result.as_ref().is_err_and(is_full) {
            checker.file_did_not_fit(id, log_id);
        }

        let meta = result?;
        failures.written(meta.log_id);
        checker.stored_file(id, meta.log_id, &written, knows_marks);
        if let Some(content) = SnapshotContent::read(&meta, &written) {
            checker.stored(id, &content);
        }
        Ok(meta)
    }

    async fn read_back(&mut self, from: u64) -> Result<Option<ByteReader>, StorageError> {
        self.inner.read_back(from).await
    }
}

impl AsyncWrite for WatchedSink {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.inner).poll_write(cx, bytes))?;
        self.written.extend_from_slice(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}
