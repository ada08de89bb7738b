//! File operations for stores.

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

/// A directory of files with explicit durability.
///
/// File names contain only letters, digits, `-`, `_` and `.`. Paths are not allowed. As in POSIX,
/// the content of a file is durable after `SyncData`, and a name that was created, renamed or
/// removed is durable after `SyncDir`. A crash may lose everything else, and the simulated disk
/// does so.
///
/// # Implementing
///
/// Execute calls of [`run`](Files::run) one at a time in call order, and return only after all
/// their operations are done. Dropping the future does not undo or stop the operations.
///
/// A type that wraps another `Files` should also forward the methods that have a default.
#[async_trait]
pub trait Files: Debug + Send + Sync + 'static {
    /// Locks the directory for this process and creates it if it does not exist. The lock is held
    /// until all clones of the `Files` are dropped or the process ends for any reason.
    ///
    /// Returns [`io::ErrorKind::WouldBlock`] if another process, or another `Files` in this
    /// process, holds the lock. If somebody has deleted the directory since, another call creates
    /// and locks it again.
    async fn lock(&self) -> io::Result<()>;

    /// Returns the names of all files and their lengths in bytes, sorted by name. A length must
    /// include all completed writes, even if the file is still open.
    async fn list(&self) -> io::Result<Vec<(String, u64)>>;

    /// Opens a file. [`OpenMode`] specifies what happens if the file exists or is missing.
    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<FileId>;

    /// Executes `ops` in order. Stops at the first error, without undoing earlier operations.
    async fn run(&self, ops: Vec<FileOp>) -> io::Result<()>;

    /// Executes `ops` like [`run`](Files::run). If they succeed, then writes `bytes` at the start
    /// of `file`. The caller need not wait for this write.
    ///
    /// Later calls of `run` follow the write. It may be lost without an error, and it may happen
    /// after the directory was unlocked. The default implementation waits for it.
    async fn run_then_write(&self, ops: Vec<FileOp>, file: FileId, bytes: Bytes) -> io::Result<()> {
        self.run(ops).await?;
        // The caller does not rely on this write.
        let _ = self.run(vec![FileOp::Write { file, at: 0, parts: vec![bytes] }]).await;
        Ok(())
    }

    /// Reads `len` bytes at offset `at`. Returns fewer bytes only at the end of the file.
    async fn read(&self, file: FileId, at: u64, len: usize) -> io::Result<Bytes>;

    /// Closes a file without fsyncing it. Its id becomes invalid.
    fn close(&self, file: FileId);

    /// Returns whether the path of the locked directory is gone, or leads to another directory, for
    /// example because a disk was mounted there. Returns `false` if this is unknown, as the default
    /// implementation does.
    async fn is_replaced(&self) -> bool {
        false
    }

    /// Returns the file system of this directory. The default implementation returns `None`. Then
    /// [`require_mount`](crate::Builder::require_mount) and
    /// [`join_again_on`](crate::recovery::join_again_on) return errors.
    fn file_system(&self) -> Option<Arc<dyn FileSystem>> {
        None
    }

    /// Returns the number of bytes that this process can still use on the disk. The default
    /// implementation returns `None`, so a log notices a full disk only when it cannot create its
    /// next segment.
    async fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Fsyncs the completed writes to a file, without delaying calls of [`run`](Files::run). The
    /// default implementation does delay them.
    async fn sync_concurrently(&self, file: FileId) -> io::Result<()> {
        self.run(vec![FileOp::SyncData { file }]).await
    }

    /// Deletes a file like [`FileOp::Remove`], but may free its space later and in steps. After a
    /// crash, the file may therefore exist with only a part of its content.
    async fn discard(&self, name: &str) -> io::Result<()> {
        self.run(vec![FileOp::Remove { name: name.to_owned() }]).await
    }

    /// Drops the first `len` bytes of a file from the page cache, so that the next reads test the
    /// disk. `len` may exceed the file. The default implementation does nothing.
    async fn drop_cache(&self, file: FileId, len: u64) {
        let _ = (file, len);
    }

    /// Returns an unpredictable number for the first record of a new log, so that no client can
    /// imitate records.
    fn random(&self) -> u64;
}

/// Operations on whole directories. Paths are like those of
/// [`Runtime::directory`](super::Runtime::directory).
///
/// # Implementing
///
/// A change is durable when its method returns. No method may delay the operations of [`Files`].
#[async_trait]
pub trait FileSystem: Debug + Send + Sync + 'static {
    /// Returns whether there is a file or a directory at `path`.
    async fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Returns whether `path` is a directory on another device than its parent.
    async fn is_mount_point(&self, path: &Path) -> io::Result<bool>;

    /// Moves a directory atomically, and creates the parent of `to` if it is missing. Returns an
    /// error if `from` is missing, or if `to` is not empty.
    async fn move_directory(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Deletes a directory with its content, if it exists. A crash may leave any part of it.
    async fn remove_directory(&self, path: &Path) -> io::Result<()>;
}

/// An open file, valid until it is closed. Operations on a closed file return
/// [`io::ErrorKind::InvalidInput`].
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[expect(clippy::exhaustive_structs, reason = "implementers create it")]
pub struct FileId(pub u64);

/// The mode in which a file is opened.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(
    clippy::exhaustive_enums,
    reason = "implementers match on it; a new mode would be their breaking change"
)]
pub enum OpenMode {
    /// For reading and writing. Creates the file, or truncates it if it exists.
    Create,
    /// For reading only. Returns [`io::ErrorKind::NotFound`] if the file does not exist.
    Read,
    /// For reading and writing. Returns [`io::ErrorKind::NotFound`] if the file does not exist.
    Write,
}

/// One operation of [`Files::run`].
#[derive(Clone, Debug)]
#[expect(
    clippy::exhaustive_enums,
    reason = "implementers match on it; a new step would be their breaking change"
)]
pub enum FileOp {
    /// Deletes a file. If it is open, it stays readable until it is closed.
    Remove {
        /// The name of the file.
        name: String,
    },
    /// Renames a file atomically. Replaces an existing file with the new name.
    Rename {
        /// The old name.
        from: String,
        /// The new name.
        to: String,
    },
    /// Truncates a file, or extends it with zeros. If possible, reserves the space for them, so
    /// that writes to this part do not fail because the disk is full.
    SetLen {
        /// The file.
        file: FileId,
        /// The new length in bytes.
        len: u64,
    },
    /// Makes the content and the length of a file durable. The data must reach the device, not just
    /// its cache.
    SyncData {
        /// The file.
        file: FileId,
    },
    /// Makes the names in the directory durable.
    SyncDir,
    /// Writes all `parts` one after another, beginning at `at`. Extends the file if necessary.
    Write {
        /// The file.
        file: FileId,
        /// The offset of the first byte.
        at: u64,
        /// The data. It has several parts so that payloads need not be copied into one buffer.
        parts: Vec<Bytes>,
    },
}
