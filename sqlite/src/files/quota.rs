//! Tells a quota from a failing disk. SQLite reports both as an I/O error, and `df` may not show
//! the quota.

use std::fs::{self, File};
use std::io;

use super::DatabaseFiles;
use super::paths::create_private;

impl DatabaseFiles {
    /// Returns whether a scratch file beside the WAL cannot grow for lack of space. Call this after
    /// a failed write, while the WAL still has the size that it had reached.
    pub(crate) fn is_at_quota(&self) -> bool {
        let path = self.path_with_suffix("-wal-test");
        let _ = fs::remove_file(&path);
        let written = create_private(&path).and_then(|file| fill(&file));
        let _ = fs::remove_file(&path);

        let kind = written.err().map(|error| error.kind());
        matches!(kind, Some(io::ErrorKind::QuotaExceeded | io::ErrorKind::StorageFull))
    }
}

fn fill(file: &File) -> io::Result<()> {
    // A file system that compresses would store zeros in no space.
    let mut bytes = vec![0; TEST_BYTES];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    write(file, &bytes)?;
    file.sync_data()
}

/// Writes with the system call that SQLite uses.
#[cfg(unix)]
fn write(file: &File, bytes: &[u8]) -> io::Result<()> {
    std::os::unix::fs::FileExt::write_all_at(file, bytes, 0)
}

#[cfg(not(unix))]
fn write(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    io::Write::write_all(&mut file, bytes)
}

/// More than the rollback of the failed write usually frees.
const TEST_BYTES: usize = 4 << 20;
