//! Locks other processes out of the old database file, during and after its replacement.
//!
//! SQLite finds the WAL by its name. A connection that opens the old file just before the rename
//! would use the WAL of the new one, and corrupt the new file with its next write or checkpoint.
//! Nothing shows that such a connection exists, so the old file stays locked.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;

use super::integrity::is_corruption;

/// An exclusive SQLite lock on a database file that is being replaced, or has been.
pub(super) struct RetiredFileLock {
    /// `None` if the file is too corrupt for SQLite.
    _connection: Option<Connection>,
    /// Handles that must stay open, because closing any handle of the file releases its POSIX
    /// locks.
    pub(super) handles: Vec<File>,
}

impl RetiredFileLock {
    /// Locks the file, and checkpoints its WAL. Returns `None` if another connection uses the file.
    pub(super) fn lock(path: &Path) -> Option<Self> {
        Self::lock_with_sqlite(path, Duration::ZERO).ok()
    }

    /// Like [`lock`](Self::lock), but waits, and also locks a corrupt file. The WAL must be empty.
    pub(super) fn lock_even_if_corrupt(path: &Path, timeout: Duration) -> Option<Self> {
        match Self::lock_with_sqlite(path, timeout) {
            Err(error) if is_corruption(&error) => {}
            locked => return locked.ok(),
        }

        let file = File::options().write(true).open(path).ok()?;
        // In WAL mode, each connection keeps a shared lock on a part of the file.
        #[cfg(unix)]
        rustix::fs::fcntl_lock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive).ok()?;
        Some(Self { _connection: None, handles: vec![file] })
    }

    fn lock_with_sqlite(path: &Path, timeout: Duration) -> rusqlite::Result<Self> {
        let connection = Connection::open(path)?;
        connection.busy_timeout(timeout)?;
        // Turn the journal off. Otherwise, closing this connection later could delete the WAL or
        // journal of the new database, which has the same name.
        let lock = "PRAGMA fullfsync = on; PRAGMA checkpoint_fullfsync = on;
            PRAGMA locking_mode = exclusive; BEGIN EXCLUSIVE; COMMIT;
            PRAGMA journal_mode = delete; PRAGMA journal_mode = off";
        connection.execute_batch(lock)?;
        let handles = File::options().write(true).open(path).into_iter().collect();
        Ok(Self { _connection: Some(connection), handles })
    }

    /// Truncates the old file if it is unlinked, to free its space. A few bytes must stay: a
    /// connection that finds an empty database deletes the WAL, which now belongs to the new file.
    pub(super) fn shrink(&self) {
        #[cfg(unix)]
        if let Some(file) = self.handles.first()
            && file
                .metadata()
                .is_ok_and(|metadata| std::os::unix::fs::MetadataExt::nlink(&metadata) == 0)
        {
            // If the truncation fails, the space is freed when the lock is dropped.
            let _ = file.set_len(512);
        }
    }
}
