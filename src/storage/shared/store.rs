//! The store of one group.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use futures::channel::mpsc::UnboundedSender;

use super::logs::{GroupLog, LogChange, Logs};
use super::writer::QueuedChange;
use crate::common::oneshot;
use crate::runtime::Files;
use crate::storage::{LogReader, LogStore, Maintenance, Recovered, StorageError, WriteBatch};

/// Sends changes to the task that writes.
pub(super) struct WriterHandle {
    pub(super) logs: Arc<Logs>,
    pub(super) requests: UnboundedSender<QueuedChange>,
}

impl WriterHandle {
    /// Returns when a change is durable.
    pub(super) async fn request(
        &self,
        log: &Arc<GroupLog>,
        change: LogChange,
    ) -> Result<(), StorageError> {
        let (done, result) = oneshot::channel();
        // If the task has ended, this drops the request, and the result is an error.
        let _ = self.requests.unbounded_send(QueuedChange { log: Arc::clone(log), change, done });
        result.await.unwrap_or_else(|_| Err(self.logs.failure()))
    }
}

pub(super) struct Store {
    pub(super) log: Arc<GroupLog>,
    pub(super) client: WriterHandle,
    pub(super) files: Weak<dyn Files>,
    pub(super) failed: bool,
}

#[async_trait]
impl LogStore for Store {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        // An earlier store of this log may have been dropped during a write. This request follows
        // it, and writes nothing.
        self.client.request(&self.log, LogChange::Batch(WriteBatch::default())).await?;
        self.log.recover().await
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::Poisoned);
        }
        // Stays set if this future is dropped before the write ends.
        self.failed = true;
        self.client.request(&self.log, LogChange::Batch(batch)).await?;
        self.failed = false;
        Ok(())
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::clone(&self.log) as _
    }

    fn is_full(&self) -> bool {
        self.client.logs.is_full()
    }

    fn directory(&self) -> Option<Arc<dyn Files>> {
        self.files.upgrade()
    }

    fn maintenance(&self) -> Option<Maintenance> {
        Some(self.client.logs.maintenance.for_node(Arc::clone(&self.log.reader), true))
    }
}
