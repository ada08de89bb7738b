//! Opens the data directory of a stopped server, which contains one directory for each store.

use std::path::Path;
use std::sync::Arc;

use super::config::FileStoreConfig;
use super::snapshot::FileSnapshotStore;
use super::store::FileLogStore;
use crate::runtime::{Files, OsFiles};
use crate::storage::{LOG, SNAPSHOTS, StorageError};

/// Opens both stores for a tool that changes the data of a stopped server, and creates the
/// directories if they do not exist. New files belong to the user of that server.
pub(crate) async fn open_for_tool(
    directory: &Path,
) -> Result<(FileLogStore, FileSnapshotStore), StorageError> {
    let files = |name: &str| -> Result<Arc<dyn Files>, StorageError> {
        let files = OsFiles::new(directory.join(name)).and_then(OsFiles::keep_owner);
        Ok(Arc::new(files.map_err(StorageError::io("opening the data directory"))?))
    };
    let log = FileLogStore::open(files(LOG)?, FileStoreConfig::default()).await?;
    let snapshots = FileSnapshotStore::open(files(SNAPSHOTS)?).await?;
    Ok((log.with_snapshots(&snapshots), snapshots))
}
