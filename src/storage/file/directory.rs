//! The data directory of a server, which contains one directory for each store.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{FileLogStore, FileSnapshotStore, FileStoreConfig};
use crate::runtime::{FileOp, Files, OsFiles};
use crate::storage::{LOG, SNAPSHOTS, StorageError};

/// Locks the directory of a store for this process, and creates it if it does not exist.
pub(crate) async fn lock_directory(
    files: &dyn Files,
    action: &'static str,
) -> Result<(), StorageError> {
    files.lock().await.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => StorageError::Busy { location: format!("{files:?}") },
        _ => StorageError::io(action)(error),
    })
}

/// Removes a file, without a sync of the directory. Succeeds if the file does not exist.
pub(crate) async fn remove_file(files: &dyn Files, name: String) -> io::Result<()> {
    match files.run(vec![FileOp::Remove { name }]).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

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
