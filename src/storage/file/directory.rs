//! Operations on the directory of a store, for both the log and the snapshots.

use std::io;
use std::sync::Arc;

use crate::runtime::{FileId, FileOp, Files, OpenMode};
use crate::storage::StorageError;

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

/// Removes a file, without an fsync of the directory. Succeeds if the file does not exist.
pub(crate) async fn remove_file(files: &dyn Files, name: String) -> io::Result<()> {
    match files.run(vec![FileOp::Remove { name }]).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// A file that is closed when its last user drops it.
pub(crate) struct OpenFile {
    pub(crate) files: Arc<dyn Files>,
    pub(crate) id: FileId,
}

impl OpenFile {
    pub(crate) async fn new(
        files: &Arc<dyn Files>,
        name: &str,
        mode: OpenMode,
    ) -> io::Result<Self> {
        let id = files.open(name, mode).await?;
        Ok(Self { files: Arc::clone(files), id })
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        self.files.close(self.id);
    }
}
