//! The data directory of a server. It has a subdirectory for each of the two stores, the log and
//! the snapshots. While a removed server rejoins under a new id, it also has the server's old
//! stores.
//!
//! A server cannot start with only one store or a partly deleted one, but neither two renames nor a
//! recursive deletion are atomic. Each operation therefore goes through a staging directory whose
//! name identifies the operation, and [`DataDir::finish_moves`] completes it after a crash.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{PERMIT, StorageError};
use crate::runtime::{FileOp, FileSystem, Files, OpenMode};

pub(crate) struct DataDir {
    path: PathBuf,
    open: Box<OpenDirectory>,
    /// `None` if the runtime's [`Files`] have no file system, and so cannot move directories.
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

    /// Returns whether `marker` names a file that kontiki neither creates nor moves in the data
    /// directory `path`.
    pub(crate) fn may_be_marker(path: &Path, marker: &Path) -> bool {
        let marker_path = path.join(marker);
        let is_reserved = [KEEP_FILE, LOG, PERMIT, REPLACED, SNAPSHOTS]
            .iter()
            .any(|name| marker_path.starts_with(path.join(name)));
        marker.file_name().is_some() && !is_reserved
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a subdirectory, which need not exist yet.
    pub(crate) fn files(&self, name: impl AsRef<Path>) -> Result<Arc<dyn Files>, StorageError> {
        (self.open)(&self.path.join(name)).map_err(StorageError::io("opening the data directory"))
    }

    pub(crate) async fn has(&self, name: impl AsRef<Path> + Send) -> Result<bool, StorageError> {
        let Some(system) = &self.system else { return Ok(false) };
        let exists = system.exists(&self.path.join(name)).await;
        exists.map_err(StorageError::io("opening the data directory"))
    }

    /// Returns an error unless a disk is mounted at this directory. Servers that all start before
    /// their disks are mounted would otherwise form a new, empty cluster.
    pub(crate) async fn check_mount(&self) -> Result<(), StorageError> {
        let is_mounted = async { self.system()?.is_mount_point(&self.path).await };
        let is_mounted =
            is_mounted.await.map_err(StorageError::io("looking for a mounted disk"))?;
        if is_mounted { Ok(()) } else { Err(StorageError::NotMounted) }
    }

    /// Returns an error unless the file exists with which the operator has marked the volume.
    pub(crate) async fn check_marker(&self, marker: &Path) -> Result<(), StorageError> {
        let path = self.path.join(marker);
        let exists = async { self.system()?.exists(&path).await };
        let exists = exists.await.map_err(StorageError::io("looking for the marker file"))?;
        if exists { Ok(()) } else { Err(StorageError::MarkerMissing { path }) }
    }

    /// Returns whether [`REPLACED`] has the stores that this server used under its previous id.
    pub(crate) async fn has_old_data(&self) -> Result<bool, StorageError> {
        self.has(Path::new(REPLACED).join(LOG)).await
    }

    /// Returns whether the marker file [`KEEP_FILE`] exists, which forbids deleting any data.
    pub(crate) async fn is_protected(&self) -> Result<bool, StorageError> {
        self.has(KEEP_FILE).await
    }

    /// Creates the marker file [`KEEP_FILE`]. A node that has detected data loss may have the only
    /// copy of a committed command, so its data must not be deleted automatically.
    pub(crate) async fn protect(&self, reason: &str) -> Result<(), StorageError> {
        let created = async {
            let files = (self.open)(&self.path)?;
            let file = files.open(KEEP_FILE, OpenMode::Create).await?;

            // Only the file's existence matters. So fsync the directory first, and ignore a failure
            // to write the reason: the disk may be full.
            let synced = files.run(vec![FileOp::SyncDir]).await;
            let parts = vec![format!("{reason}\n").into()];
            let _ = files.run(vec![FileOp::Write { file, at: 0, parts }]).await;
            files.close(file);
            synced
        };
        created.await.map_err(StorageError::io("creating the file `keep`"))
    }

    /// Moves both stores to the directory [`REPLACED`], which must not exist.
    pub(crate) async fn move_stores_aside(&self) -> Result<(), StorageError> {
        self.move_stores(MOVING_DIR, REPLACED).await
    }

    /// Deletes both stores.
    pub(crate) async fn discard_stores(&self) -> Result<(), StorageError> {
        self.move_stores(DISCARDING_DIR, DELETING_DIR).await?;
        self.finish_deletion().await
    }

    /// Deletes the directory [`REPLACED`], if it exists.
    pub(crate) async fn delete_old_data(&self) -> Result<(), StorageError> {
        self.finish_deletion().await?;
        if self.has(REPLACED).await? {
            // Rename first. A crash during the deletion would otherwise leave a partial log that
            // the next start reads as the old data.
            self.rename(REPLACED, DELETING_DIR).await?;
        }
        self.finish_deletion().await
    }

    /// Renames [`REPLACED`] to `old-N`, which only an operator deletes.
    pub(crate) async fn archive_old_data(&self) -> Result<(), StorageError> {
        self.rename(REPLACED, self.archive_name().await?).await
    }

    /// Moves both stores and [`REPLACED`] to a new directory `old-N`, which only an operator
    /// deletes. Returns its path.
    pub(crate) async fn archive_all(&self) -> Result<PathBuf, StorageError> {
        if self.has_old_data().await? {
            self.rename(REPLACED, Path::new(ARCHIVING_DIR).join(REPLACED)).await?;
        }

        let name = self.archive_name().await?;
        self.move_stores(ARCHIVING_DIR, &name).await?;
        Ok(self.path.join(name))
    }

    /// Returns whether a crash has interrupted [`archive_all`](Self::archive_all).
    pub(crate) async fn is_archiving(&self) -> Result<bool, StorageError> {
        self.has(ARCHIVING_DIR).await
    }

    /// Completes the operations that a crash has interrupted. Call this before the stores are
    /// opened. After a crash between the two renames, the server would otherwise find a log without
    /// its snapshots, and never start again.
    ///
    /// Returns [`StorageError::Busy`] if the process that has begun a move is still at work.
    #[cfg(feature = "storage-file")]
    pub(crate) async fn finish_moves(&self) -> Result<(), StorageError> {
        if !self.is_moving().await? {
            return self.finish_deletion().await;
        }

        let _locks = self.lock_stores().await?;
        self.finish_deletion().await?;
        if self.has(MOVING_DIR).await? {
            self.move_stores_aside().await?;
        }
        if self.has(DISCARDING_DIR).await? {
            self.discard_stores().await?;
        }
        if self.is_archiving().await? {
            self.archive_all().await?;
        }
        Ok(())
    }

    /// Locks the existing stores until the result is dropped, also those in a staging directory.
    /// Otherwise, a supervisor could start the server, and its stores would move while it writes to
    /// them.
    #[cfg(feature = "storage-file")]
    pub(crate) async fn lock_stores(&self) -> Result<Vec<Arc<dyn Files>>, StorageError> {
        let mut locks = Vec::new();
        for store in [LOG, SNAPSHOTS] {
            // Look in the data directory itself last. If a staging directory has the store, a store
            // with the same name outside was created again, and does not move.
            for parent in STAGING_DIRS.into_iter().chain([""]) {
                let path = Path::new(parent).join(store);
                if self.has(&path).await? {
                    let files = self.files(path)?;
                    super::lock_directory(&*files, "locking the old data").await?;
                    locks.push(files);
                    break;
                }
            }
        }

        if cfg!(windows) {
            // Windows cannot rename a directory that contains an open file, such as the lock file.
            locks.clear();
        }
        Ok(locks)
    }

    /// Returns whether a move of the stores has begun, and is not complete.
    pub(crate) async fn is_moving(&self) -> Result<bool, StorageError> {
        for staging in STAGING_DIRS {
            if self.has(staging).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn archive_name(&self) -> Result<String, StorageError> {
        let mut number = 1_u64;
        while self.has(format!("old-{number}")).await? {
            number += 1;
        }
        Ok(format!("old-{number}"))
    }

    /// Moves both stores into the directory `staging`, and then renames that directory to `to`.
    async fn move_stores(&self, staging: &str, to: &str) -> Result<(), StorageError> {
        for store in [SNAPSHOTS, LOG] {
            let moved = Path::new(staging).join(store);
            // After a crash, an application that opens its own stores may have recreated a store
            // that was already moved. The new, empty store must not replace the moved one.
            if self.has(store).await? && !self.has(&moved).await? {
                self.rename(store, moved).await?;
            }
        }
        self.rename(staging, to).await
    }

    async fn finish_deletion(&self) -> Result<(), StorageError> {
        if !self.has(DELETING_DIR).await? {
            return Ok(());
        }
        let removed =
            async { self.system()?.remove_directory(&self.path.join(DELETING_DIR)).await };
        removed.await.map_err(StorageError::io("deleting the old data"))
    }

    async fn rename(&self, from: &str, to: impl AsRef<Path> + Send) -> Result<(), StorageError> {
        let from = self.path.join(from);
        let to = self.path.join(to);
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
/// The directory with the stores that the server used before it rejoined under a new id.
pub(crate) const REPLACED: &str = "replaced";
/// The staging directory that is renamed to [`REPLACED`] once it has both stores.
const MOVING_DIR: &str = "replaced.moving";
/// The staging directory that is renamed to [`DELETING_DIR`] once it has both stores.
const DISCARDING_DIR: &str = "replaced.discarding";
/// The directory that is being deleted. Its content is never read.
const DELETING_DIR: &str = "replaced.deleting";
/// The staging directory that is renamed to `old-N` once it has all data.
const ARCHIVING_DIR: &str = "old.moving";
const STAGING_DIRS: [&str; 3] = [ARCHIVING_DIR, DISCARDING_DIR, MOVING_DIR];
/// The marker file that forbids deleting data.
const KEEP_FILE: &str = "keep";
