//! The data directory of a server as a whole. It has a folder for each store, and may have the old
//! data of a server that joins again.
//!
//! Both stores must move together, and a deletion is not atomic. Each of these operations therefore
//! uses a folder whose name says what happens next, and [`DataDir::finish_moves`] continues there
//! after a crash.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::StorageError;
use crate::runtime::{FileOp, FileSystem, Files, OpenMode};

pub(crate) struct DataDir {
    path: PathBuf,
    open: Box<OpenDirectory>,
    /// `None` if the runtime has files of its own, which cannot be moved.
    system: Option<Arc<dyn FileSystem>>,
}

type OpenDirectory = dyn Fn(&Path) -> io::Result<Arc<dyn Files>> + Send + Sync;

impl DataDir {
    /// Creates a handle, and changes nothing. `open` returns the directory at a path.
    pub(crate) fn new(
        path: &Path,
        open: impl Fn(&Path) -> io::Result<Arc<dyn Files>> + Send + Sync + 'static,
    ) -> Result<Self, StorageError> {
        let directory = Self { path: path.to_owned(), open: Box::new(open), system: None };
        Ok(Self { system: directory.files(LOG)?.file_system(), ..directory })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a folder, which need not exist yet.
    pub(crate) fn files(&self, name: impl AsRef<Path>) -> Result<Arc<dyn Files>, StorageError> {
        (self.open)(&self.path.join(name)).map_err(StorageError::io("opening the data directory"))
    }

    pub(crate) async fn has(&self, name: impl AsRef<Path> + Send) -> Result<bool, StorageError> {
        let Some(system) = &self.system else { return Ok(false) };
        let exists = system.exists(&self.path.join(name)).await;
        exists.map_err(StorageError::io("opening the data directory"))
    }

    /// Returns an error unless a disk is mounted at this directory.
    pub(crate) async fn check_mount(&self) -> Result<(), StorageError> {
        let is_mounted = async { self.system()?.is_mount_point(&self.path).await };
        let is_mounted =
            is_mounted.await.map_err(StorageError::io("looking for a mounted disk"))?;
        if is_mounted { Ok(()) } else { Err(StorageError::NotMounted) }
    }

    /// Returns whether the folder [`REPLACED`] has the stores of an earlier member.
    pub(crate) async fn has_old_data(&self) -> Result<bool, StorageError> {
        self.has(Path::new(REPLACED).join(LOG)).await
    }

    /// Returns whether no data may be deleted, because a node has reported a loss.
    pub(crate) async fn is_kept(&self) -> Result<bool, StorageError> {
        self.has(KEEP).await
    }

    /// Creates the file that forbids deletions.
    pub(crate) async fn keep(&self, reason: &str) -> Result<(), StorageError> {
        let created = async {
            let files = (self.open)(&self.path)?;
            let file = files.open(KEEP, OpenMode::Create).await?;
            // The name counts, and a full disk may have no space for the content.
            let synced = files.run(vec![FileOp::SyncDir]).await;
            let parts = vec![format!("{reason}\n").into()];
            let _ = files.run(vec![FileOp::Write { file, at: 0, parts }]).await;
            files.close(file);
            synced
        };
        created.await.map_err(StorageError::io("creating the file `keep`"))
    }

    /// Moves both stores to the folder [`REPLACED`], which must not exist.
    pub(crate) async fn replace_stores(&self) -> Result<(), StorageError> {
        self.move_stores(MOVING, REPLACED).await
    }

    /// Deletes both stores.
    pub(crate) async fn discard_stores(&self) -> Result<(), StorageError> {
        self.move_stores(DISCARDING, DELETING).await?;
        self.finish_deletion().await
    }

    /// Deletes the folder [`REPLACED`], if it exists.
    pub(crate) async fn delete_old_data(&self) -> Result<(), StorageError> {
        self.finish_deletion().await?;
        if self.has(REPLACED).await? {
            self.rename(REPLACED, DELETING).await?;
        }
        self.finish_deletion().await
    }

    /// Gives the folder [`REPLACED`] a name under which only an operator deletes it.
    pub(crate) async fn archive_old_data(&self) -> Result<(), StorageError> {
        self.rename(REPLACED, self.archive_name().await?).await
    }

    /// Moves both stores and the folder [`REPLACED`] to a new folder that only an operator deletes.
    /// Returns its path.
    pub(crate) async fn archive_all(&self) -> Result<PathBuf, StorageError> {
        if self.has_old_data().await? {
            self.rename(REPLACED, Path::new(ARCHIVING).join(REPLACED)).await?;
        }
        let name = self.archive_name().await?;
        self.move_stores(ARCHIVING, &name).await?;
        Ok(self.path.join(name))
    }

    /// Returns whether a crash has interrupted [`archive_all`](Self::archive_all).
    pub(crate) async fn is_archiving(&self) -> Result<bool, StorageError> {
        self.has(ARCHIVING).await
    }

    /// Completes the operations that a crash has interrupted. Call this before the stores are
    /// opened.
    pub(crate) async fn finish_moves(&self) -> Result<(), StorageError> {
        self.finish_deletion().await?;
        if self.has(MOVING).await? {
            self.replace_stores().await?;
        }
        if self.has(DISCARDING).await? {
            self.discard_stores().await?;
        }
        if self.is_archiving().await? {
            self.archive_all().await?;
        }
        Ok(())
    }

    async fn archive_name(&self) -> Result<String, StorageError> {
        let mut number = 1_u64;
        while self.has(format!("old-{number}")).await? {
            number += 1;
        }
        Ok(format!("old-{number}"))
    }

    async fn move_stores(&self, through: &str, to: &str) -> Result<(), StorageError> {
        for store in [SNAPSHOTS, LOG] {
            let moved = Path::new(through).join(store);
            // A program that opens its own stores creates new ones before the move is completed.
            if self.has(store).await? && !self.has(&moved).await? {
                self.rename(store, moved).await?;
            }
        }
        self.rename(through, to).await
    }

    async fn finish_deletion(&self) -> Result<(), StorageError> {
        if !self.has(DELETING).await? {
            return Ok(());
        }
        let removed = async { self.system()?.remove_directory(&self.path.join(DELETING)).await };
        removed.await.map_err(StorageError::io("deleting the old data"))
    }

    async fn rename(&self, from: &str, to: impl AsRef<Path> + Send) -> Result<(), StorageError> {
        let (from, to) = (self.path.join(from), self.path.join(to));
        let moved = async { self.system()?.move_directory(&from, &to).await };
        moved.await.map_err(StorageError::io("moving the old data"))
    }

    pub(crate) fn system(&self) -> io::Result<&dyn FileSystem> {
        let text = "the files of this runtime have no file system";
        self.system.as_deref().ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, text))
    }
}

impl fmt::Debug for DataDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

pub(crate) const LOG: &str = "log";
pub(crate) const SNAPSHOTS: &str = "snapshots";
/// The stores that the server had before it joined again.
pub(crate) const REPLACED: &str = "replaced";
/// Becomes [`REPLACED`] when it has both stores.
const MOVING: &str = "replaced.moving";
/// Becomes [`DELETING`] when it has both stores.
const DISCARDING: &str = "replaced.discarding";
const DELETING: &str = "replaced.deleting";
/// Becomes `old-N` when it has all data.
const ARCHIVING: &str = "old.moving";
const KEEP: &str = "keep";
