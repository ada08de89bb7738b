//! One log for many groups, and one directory for their snapshots.
//!
//! Groups that write at the same time share one write and one fsync. The stores send their batches
//! to one task (`writer.rs`), which puts all pending ones into one record. The segments are those
//! of [`FileLogStore`](super::FileLogStore), with different records (`format.rs`).
//!
//! Each segment begins with the state of all logs and the segment of each entry. Therefore, a
//! start reads only the last segment, and older ones with entries that are still needed. All
//! others can be removed, also in the middle of the log. If little of a segment is needed, the
//! task copies this part to the current one. So a group with little traffic does not keep the
//! files of the others, not even if its node has failed.

use std::sync::{Arc, Mutex, Weak};

use futures::channel::mpsc::{self, UnboundedSender};

mod files;
mod format;
mod key;
mod logs;
mod recovery;
mod store;
#[cfg(test)]
mod tests;
mod usage;
mod writer;

pub(crate) use self::files::SharedFiles;
pub(crate) use self::key::LogKey;
use self::logs::{LogChange, Logs};
use self::store::{Store, WriterHandle};
use self::writer::{QueuedChange, SharedWriter};
use super::file::UnfinishedSnapshots;
use super::{
    FileSnapshotStore, FileStoreConfig, HardState, LogStore, MemoryLogStore, Recovered,
    StorageError, lock_directory,
};
use crate::common::lock::lock;
use crate::common::oneshot;
use crate::runtime::{Files, Runtime};

/// One log for all groups of a server. Clones share the same log.
#[derive(Clone)]
pub(crate) struct SharedLog {
    /// The queue needs no limit, because each store has at most one pending batch.
    requests: UnboundedSender<QueuedChange>,
    /// `None` after the log was closed.
    state: Arc<Mutex<Option<OpenLog>>>,
    snapshots: UnfinishedSnapshots,
    /// Weak, so that handles do not keep the directory locked.
    files: Weak<dyn Files>,
}

struct OpenLog {
    logs: Arc<Logs>,
    /// Completes when the task that writes has ended.
    end: oneshot::Receiver<()>,
}

impl SharedLog {
    /// Opens the log that all Raft groups of a server share, and locks its directory for this
    /// process. Repairs an incomplete last write.
    ///
    /// Returns the same errors as [`FileLogStore::open`](super::FileLogStore::open).
    pub(crate) async fn open(
        files: Arc<dyn Files>,
        config: FileStoreConfig,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Self, StorageError> {
        config.check()?;
        lock_directory(&*files, "opening the log's directory").await?;
        let (requests, queue) = mpsc::unbounded();

        // A new log numbers its records from a random value on, so that clients cannot forge
        // records. The shift leaves room to count up.
        let first_sequence = runtime.random() >> 2;

        // The handle gets only a weak reference, so that it does not keep the directory locked.
        let weak_files = Arc::downgrade(&files);
        let (segment_writer, logs, usage) = recovery::open(files, config, first_sequence).await?;
        let snapshots = segment_writer.maintenance.snapshots.clone();
        let logs = Arc::new(logs);

        // The previous process may have left segments that no group needs.
        let mut writer = SharedWriter::new(queue, Arc::clone(&logs), segment_writer, usage);
        let is_compaction = false;
        writer.release_unused(is_compaction).await?;

        // One task writes for all groups. `close` waits for its end.
        let (end_sender, end_receiver) = oneshot::channel();
        runtime.spawn(Box::pin(async move {
            writer.run().await;
            end_sender.send(());
        }));

        let state = Arc::new(Mutex::new(Some(OpenLog { logs, end: end_receiver })));
        Ok(Self { requests, state, snapshots, files: weak_files })
    }

    /// Reads one log in a locked directory that has segments, without a task that writes.
    pub(crate) async fn read(
        files: Arc<dyn Files>,
        key: LogKey,
    ) -> Result<Recovered, StorageError> {
        let (_segments, logs, _) = recovery::open(files, FileStoreConfig::default(), 1).await?;
        logs.open(key).recover().await
    }

    /// Locks a directory that has segments, and returns its [`keys`](Self::keys).
    pub(crate) async fn read_keys(files: Arc<dyn Files>) -> Result<Vec<LogKey>, StorageError> {
        lock_directory(&*files, "opening the log's directory").await?;
        let (_segments, logs, _) = recovery::open(files, FileStoreConfig::default(), 1).await?;
        Ok(logs.keys())
    }

    /// Returns the keys of all logs that contain something.
    pub(crate) fn keys(&self) -> Vec<LogKey> {
        match &*lock(&self.state) {
            Some(open) => open.logs.keys(),
            None => Vec::new(),
        }
    }

    pub(crate) fn hard_state(&self, key: LogKey) -> Option<HardState> {
        Some(lock(&self.state).as_ref()?.logs.find(key)?.hard_state())
    }

    /// Returns the store of one replica. The first write creates the log. After this store was
    /// dropped, another one can be opened.
    pub(crate) fn log(&self, key: LogKey) -> Box<dyn LogStore> {
        let Some(client) = self.client() else {
            // The log is closed. After a simulated crash, all calls of this store return errors.
            let closed = MemoryLogStore::new();
            let _ = closed.crash(0);
            return Box::new(closed);
        };

        let log = client.logs.open(key);
        Box::new(Store { log, client, files: Weak::clone(&self.files), failed: false })
    }

    /// Deletes the log of a replica whose node has stopped. Does nothing if there is none.
    pub(crate) async fn remove(&self, key: LogKey) -> Result<(), StorageError> {
        let client = self.client().ok_or(StorageError::Poisoned)?;
        match client.logs.find(key) {
            Some(log) => client.request(&log, LogChange::Removal).await,
            None => Ok(()),
        }
    }

    /// Returns the error with which the log has ended. All groups then need a restart. Returns
    /// `None` after the log was closed.
    pub(crate) fn failure(&self) -> Option<StorageError> {
        let state = lock(&self.state);
        let open = state.as_ref()?;
        // The task that writes closes the queue when it ends.
        self.requests.is_closed().then(|| open.logs.failure())
    }

    /// Lets the log use the space of unfinished snapshots if the disk is full. Keeps only a weak
    /// reference.
    pub(crate) fn add_snapshots(&self, snapshots: &FileSnapshotStore) {
        snapshots.attach_log(Weak::clone(&self.files), &self.snapshots);
    }

    /// Ends the task that writes, and unlocks the directory. All nodes must have stopped. Other
    /// handles return errors from now on.
    pub(crate) async fn close(self) {
        let Some(open) = lock(&self.state).take() else { return };
        self.requests.close_channel();
        // An error means that the runtime has dropped the task.
        let _ = open.end.await;
    }

    fn client(&self) -> Option<WriterHandle> {
        let logs = Arc::clone(&lock(&self.state).as_ref()?.logs);
        Some(WriterHandle { logs, requests: self.requests.clone() })
    }
}
