//! The open database: its lock, its writer and its readers.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};

use kontiki::BoxError;

pub(crate) mod copy;
pub(crate) mod hashing;
pub(crate) mod integrity;
mod paths;
pub(crate) mod plain;
mod quota;
pub(crate) mod reader;
pub(crate) mod readers;
mod replace;
mod retired;
pub(crate) mod scratch;
mod vacuum;
pub(crate) mod wal;

use self::paths::{
    SCRATCH_SUFFIXES, create_private, open_lock_file, path_with_suffix, remove_database,
};
use self::readers::ReaderPool;
use self::retired::RetiredFileLock;
use crate::lock::lock;
use crate::server::Server;
use crate::writer::Writer;
use crate::{Error, Options, connect, temporary};

/// A database that this process has locked. Fields are dropped in declaration order, so the
/// connections close before the file handle, and the lock is released last.
pub(crate) struct DatabaseFiles {
    pub(crate) server: Arc<Server>,
    pub(crate) readers: ReaderPool,
    /// `None` if the database could not be opened after it was replaced.
    writer: Mutex<Option<Writer>>,
    /// The handle from which snapshots read the database file. It must outlive the connections: on
    /// POSIX systems, closing any handle of a file releases all of the process's locks on that
    /// file.
    file: Mutex<Option<File>>,
    /// The lock on the database file that the last restore has replaced; see `retired.rs`.
    retired: Mutex<Option<RetiredFileLock>>,
    /// Counts the state machines created for this database. Only the newest one may write.
    pub(crate) machine_generation: AtomicU64,
    /// The size of the WAL at which the writer tries again to empty it.
    next_truncation_bytes: AtomicU64,
    /// Whether a reader has prevented the last attempt to empty the WAL for its space.
    is_wal_held: AtomicBool,
    _lock: LockFile,
}

/// A lock file that is unlocked explicitly on drop. Closing it is not enough: a child process that
/// another thread is spawning briefly shares the descriptor, and so the lock.
struct LockFile(File);

impl Drop for LockFile {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

impl DatabaseFiles {
    /// Locks the database, removes the scratch files that a crash has left, and opens the writer.
    pub(crate) fn open(options: Options) -> Result<Self, Error> {
        let path = options.path.clone();
        let open_error = |source: BoxError| Error::Open { path: path.clone(), source };
        connect::check_version(rusqlite::version_number()).map_err(open_error)?;

        // This also resolves symlinks in the path of the database.
        let (resolved_path, lock_file) =
            open_lock_file(&path).map_err(|error| open_error(error.into()))?;

        // Two servers with the same path would apply each command twice. The lock has its own file,
        // because a restore replaces the database file.
        match lock_file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(Error::InUse { path }),
            Err(TryLockError::Error(error)) => return Err(open_error(error.into())),
        }

        let files = Self {
            server: Arc::new(Server::new(Options { path: resolved_path, ..options })),
            readers: ReaderPool::default(),
            writer: Mutex::default(),
            file: Mutex::default(),
            retired: Mutex::default(),
            machine_generation: AtomicU64::default(),
            next_truncation_bytes: AtomicU64::default(),
            is_wal_held: AtomicBool::default(),
            _lock: LockFile(lock_file),
        };

        let clean_up_and_open = || {
            for suffix in SCRATCH_SUFFIXES {
                remove_database(&files.path_with_suffix(suffix))?;
            }
            temporary::ensure_directory(files.path())?;
            // SQLite would create a file that all users can read. Its WAL gets the same mode.
            if !files.path().exists() {
                create_private(files.path())?;
            }
            files.open_writer(&mut lock(&files.writer))
        };
        clean_up_and_open().map_err(open_error)?;
        Ok(files)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.server.options.path
    }

    /// Calls `work` with the writer. The file is not replaced in the meantime.
    pub(crate) fn with_writer<T, E: From<Error>>(
        &self,
        work: impl FnOnce(&mut Writer) -> Result<T, E>,
    ) -> Result<T, E> {
        work(lock(&self.writer).as_mut().ok_or(Error::Closed)?)
    }

    fn open_writer(&self, writer: &mut Option<Writer>) -> Result<(), BoxError> {
        let opened = Writer::open(Arc::clone(&self.server))?;
        let mut file = lock(&self.file);
        // Replacing an open handle would close it, and release the locks of all connections.
        if file.is_none() {
            *file = Some(File::open(self.path())?);
        }
        *writer = Some(opened);
        Ok(())
    }

    fn path_with_suffix(&self, suffix: &str) -> PathBuf {
        path_with_suffix(self.path(), suffix)
    }

    /// Creates an empty file that can replace the database, and therefore has its permissions.
    /// Fails if the file exists.
    fn create_replacement(&self, path: &Path) -> std::io::Result<File> {
        let permissions = fs::metadata(self.path())?.permissions();
        let file = create_private(path)?;
        // Some file systems have no permissions.
        let _ = file.set_permissions(permissions);
        Ok(file)
    }
}
