//! Notices reads of the log that hang.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use async_trait::async_trait;

use crate::common::lock::lock;
use crate::runtime::Runtime;
use crate::storage::{Entry, LogReader, StorageError};

/// Reads entries for followers and for the state machine, and knows which reads are pending.
pub(super) struct TimedReader {
    inner: Arc<dyn LogReader>,
    runtime: Arc<dyn Runtime>,
    /// The beginning of each pending read. The core limits their number.
    pending: Mutex<Vec<Instant>>,
}

impl TimedReader {
    pub(super) fn new(inner: Arc<dyn LogReader>, runtime: Arc<dyn Runtime>) -> Self {
        Self { inner, runtime, pending: Mutex::default() }
    }

    pub(super) fn oldest_read(&self) -> Option<Instant> {
        lock(&self.pending).iter().min().copied()
    }
}

#[async_trait]
impl LogReader for TimedReader {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let read = PendingRead { reader: self, began: self.runtime.now() };
        lock(&self.pending).push(read.began);
        self.inner.read(indexes, max_bytes).await
    }
}

/// Ends a read, also if it is cancelled.
struct PendingRead<'a> {
    reader: &'a TimedReader,
    began: Instant,
}

impl Drop for PendingRead<'_> {
    fn drop(&mut self) {
        let mut pending = lock(&self.reader.pending);
        if let Some(offset) = pending.iter().position(|began| *began == self.began) {
            pending.swap_remove(offset);
        }
    }
}
