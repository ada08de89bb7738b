//! Passes the stores of a stopped server to a node.

use std::sync::{Arc, PoisonError};

use async_trait::async_trait;

use super::{StoppedLog, StoppedServer};
use crate::storage::{LogReader, LogStore, Recovered, SnapshotStore, StorageError, WriteBatch};

impl StoppedServer {
    /// Returns the stores, on which a node can start. Only `kontiki-conformance` uses it, with a
    /// copy of the data. Not part of the API.
    #[doc(hidden)]
    #[must_use]
    pub fn into_stores(self) -> (Box<dyn LogStore>, Arc<dyn SnapshotStore>) {
        let log = self.log.into_inner().unwrap_or_else(PoisonError::into_inner);
        (Box::new(RecoveredLog { log, recovered: Some(self.recovered) }), self.snapshots)
    }
}

/// A log with the result of its recovery, which a store returns only once.
struct RecoveredLog {
    log: StoppedLog,
    recovered: Option<Recovered>,
}

#[async_trait]
impl LogStore for RecoveredLog {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        self.recovered.take().ok_or(StorageError::Poisoned)
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        self.log.store().write(batch).await
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        match &self.log {
            StoppedLog::Custom(log) => log.reader(),
            #[cfg(feature = "storage-file")]
            StoppedLog::Files(log) => log.reader(),
        }
    }
}
