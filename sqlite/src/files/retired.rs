//! Keeps other programs away from a file that is being replaced, or has been.
//!
//! SQLite finds the WAL by its name. A connection that opens the old file just before the rename
//! would use the WAL of the new one, and corrupt the new file with its next write or checkpoint.
//! Nothing shows that such a connection exists, so the old file stays locked.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;

/// The exclusive lock of an old file.
pub(super) struct Retired {
    _connection: Connection,
    /// Closing any handle of the file would release the lock.
    pub(super) handles: Vec<File>,
}

impl Retired {
    /// Locks the file, and moves its WAL into it. Returns `None` if another connection uses it.
    pub(super) fn lock(path: &Path) -> Option<Self> {
        let connection = Connection::open(path).ok()?;
        connection.busy_timeout(Duration::ZERO).ok()?;
        // Without a journal, closing this connection touches no file of the new database.
        let lock = "PRAGMA fullfsync = on; PRAGMA checkpoint_fullfsync = on;
            PRAGMA locking_mode = exclusive; BEGIN EXCLUSIVE; COMMIT;
            PRAGMA journal_mode = delete; PRAGMA journal_mode = off";
        connection.execute_batch(lock).ok()?;
        let handles = File::options().write(true).open(path).into_iter().collect();
        Some(Self { _connection: connection, handles })
    }

    /// Frees the space of the file once it has no name. It is never empty, because SQLite deletes
    /// the WAL of an empty database.
    pub(super) fn shrink(&self) {
        #[cfg(unix)]
        if let Some(file) = self.handles.first()
            && file.metadata().is_ok_and(|it| std::os::unix::fs::MetadataExt::nlink(&it) == 0)
        {
            // Otherwise, the space returns when the lock is dropped.
            let _ = file.set_len(512);
        }
    }
}
