//! Lets a server pass a backup through the log while it arrives, as it does if its disk is small. A
//! backup that stalls then keeps the restore open.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use kontiki::runtime::ByteReader;
use kontiki::storage::{SnapshotMeta, SnapshotSink, SnapshotStore, StorageError};
use kontiki::{LogId, Parts};

pub(super) fn stream_backups(mut parts: Parts) -> Parts {
    parts.snapshots = Arc::new(WithoutSpaceForBackups(parts.snapshots));
    parts
}

#[derive(Debug)]
struct WithoutSpaceForBackups(Arc<dyn SnapshotStore>);

#[async_trait]
impl SnapshotStore for WithoutSpaceForBackups {
    async fn create(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotSink>, StorageError> {
        // Only the temporary file for a backup has no position in the log.
        if meta.log_id == LogId::default() {
            let full = io::ErrorKind::StorageFull.into();
            return Err(StorageError::io("creating a file for a backup")(full));
        }
        self.0.create(meta).await
    }

    async fn list(&self) -> Result<Vec<SnapshotMeta>, StorageError> {
        self.0.list().await
    }

    async fn open(&self, meta: &SnapshotMeta, from: u64) -> Result<ByteReader, StorageError> {
        self.0.open(meta, from).await
    }

    async fn remove(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        self.0.remove(meta).await
    }
}
