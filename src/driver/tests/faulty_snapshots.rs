//! A snapshot store that fails at a step that the test selects.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures::io::AsyncWrite;

use super::gate::{Gate, lock};
use crate::runtime::ByteReader;
use crate::storage::{
    MemorySnapshotStore, SnapshotMeta, SnapshotSink, SnapshotStore, StorageError,
};

/// The step at which the store fails.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Step {
    Commit,
    Create,
    Flush,
    List,
    Open,
    Remove,
    Write,
}

/// Keeps snapshots in memory. One step can fail, and its attempts are counted.
#[derive(Clone, Debug, Default)]
pub(super) struct Faulty {
    pub(super) store: MemorySnapshotStore,
    /// Blocks the creation of snapshots.
    pub(super) creating: Gate,
    fault: Arc<Mutex<(Option<Step>, usize)>>,
}

impl Faulty {
    pub(super) fn set(&self, step: Option<Step>) {
        *lock(&self.fault) = (step, 0);
    }

    pub(super) fn attempts(&self) -> usize {
        lock(&self.fault).1
    }

    /// Returns the number of clones of the store and of snapshots that are being written.
    pub(super) fn references(&self) -> usize {
        Arc::strong_count(&self.fault)
    }

    fn check(&self, step: Step) -> std::io::Result<()> {
        let mut fault = lock(&self.fault);
        if fault.0 != Some(step) {
            return Ok(());
        }
        fault.1 += 1;
        Err(std::io::Error::other("too many open files"))
    }

    fn check_store(&self, step: Step) -> Result<(), StorageError> {
        self.check(step).map_err(StorageError::io("using a snapshot"))
    }
}

#[async_trait]
impl SnapshotStore for Faulty {
    async fn create(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotSink>, StorageError> {
        self.creating.wait().await;
        self.check_store(Step::Create)?;
        Ok(Box::new(FaultySink(self.store.create(meta).await?, self.clone())))
    }

    async fn list(&self) -> Result<Vec<SnapshotMeta>, StorageError> {
        self.check_store(Step::List)?;
        self.store.list().await
    }

    async fn open(&self, meta: &SnapshotMeta, from: u64) -> Result<ByteReader, StorageError> {
        self.check_store(Step::Open)?;
        self.store.open(meta, from).await
    }

    async fn remove(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        self.check_store(Step::Remove)?;
        self.store.remove(meta).await
    }
}

struct FaultySink(Box<dyn SnapshotSink>, Faulty);

#[async_trait]
impl SnapshotSink for FaultySink {
    async fn commit(self: Box<Self>) -> Result<SnapshotMeta, StorageError> {
        self.1.check_store(Step::Commit)?;
        self.0.commit().await
    }
}

mod sink {
    use std::io;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use super::{AsyncWrite, FaultySink, Step};

    impl AsyncWrite for FaultySink {
        fn poll_write(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.1.check(Step::Write)?;
            Pin::new(&mut *self.0).poll_write(cx, bytes)
        }

        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.1.check(Step::Flush)?;
            Pin::new(&mut *self.0).poll_flush(cx)
        }

        fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.poll_flush(cx)
        }
    }
}
