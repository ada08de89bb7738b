//! Files in the file system of the operating system.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{DirEntry, File, OpenOptions, TryLockError};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
#[cfg(unix)]
use std::io::{IoSlice, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;

use super::files::{FileId, FileOp, FileSystem, Files, OpenMode};
use super::os_deletion::Deleter;
use super::os_directory::{self, Owner, failed, open_private};
use super::os_file_system::OsFileSystem;
use super::os_worker::{Job, LazyWorker, worker};
use crate::common::lock::lock;

/// A directory in the file system.
///
/// On Unix, only their owner can use the directories that it creates and the files that it writes.
///
/// It starts two threads, one for changes and one for reads, so that reads never wait for an fsync,
/// and so that changes are executed in order. Two more start on demand, for concurrent fsyncs and
/// to delete large files. The threads end when the last handle is dropped. The queues need no
/// limit, because each caller waits for its operation and a store makes one change at a time.
pub struct OsFiles {
    directory: PathBuf,
    /// The same path, which stays valid if the process changes its working directory.
    absolute: PathBuf,
    owner: Owner,
    changes: mpsc::Sender<Job>,
    reads: mpsc::Sender<Job>,
    syncs: LazyWorker,
    deleter: Arc<Deleter>,
    table: Arc<Mutex<Table>>,
    /// Whether [`Files::run_then_write`] waits for its last write. That write keeps its file open,
    /// and Windows cannot move a directory with an open file, which `join_again` does directly
    /// after a shutdown.
    waits_for_last_write: bool,
}

#[derive(Default)]
struct Table {
    open: BTreeMap<u64, Arc<File>>,
    last_id: u64,
    lock: Option<File>,
    /// Stays open as long as the lock is held, so that fsyncing the directory needs no new file
    /// descriptor.
    directory: Option<Arc<File>>,
}

impl Drop for Table {
    fn drop(&mut self) {
        // Closing is not enough: a child process that another thread is spawning briefly shares the
        // descriptor, and so the lock.
        if let Some(file) = &self.lock {
            // After an error, the lock still ends with the last descriptor.
            let _ = file.unlock();
        }
    }
}

impl OsFiles {
    /// Creates a handle for the directory at `path`. The directory need not exist yet.
    ///
    /// # Errors
    ///
    /// Returns an error if the system cannot start a thread.
    pub fn new(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        Ok(Self {
            directory: path.to_owned(),
            absolute: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
            owner: Owner::default(),
            changes: worker("kontiki-files")?,
            reads: worker("kontiki-reads")?,
            syncs: LazyWorker::default(),
            deleter: Arc::default(),
            table: Arc::default(),
            waits_for_last_write: cfg!(windows),
        })
    }

    /// Gives new files to the owner of the directory. Tools need this, because an administrator may
    /// run them for a server that runs as another user.
    pub(crate) fn keep_owner(self) -> io::Result<Self> {
        let owner = Owner::of(&self.directory)?;
        Ok(Self { owner, ..self })
    }

    /// Runs `work` on the thread of `worker`, and waits for its result.
    async fn on<T: Send + 'static>(
        &self,
        worker: &mpsc::Sender<Job>,
        work: impl FnOnce(&Path, &Mutex<Table>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.run_with_last_write(worker, move |directory, table| (work(directory, table), || {}))
            .await
    }

    /// Runs `work` on the thread of `worker`, and waits for its result.
    ///
    /// `work` gets the directory and the table of its open files. It returns the result, and a
    /// closure with a last, best-effort write (see [`Files::run_then_write`]).
    async fn run_with_last_write<T: Send + 'static, F: FnOnce() + 'static>(
        &self,
        worker: &mpsc::Sender<Job>,
        work: impl FnOnce(&Path, &Mutex<Table>) -> (io::Result<T>, F) + Send + 'static,
    ) -> io::Result<T> {
        let (sender, response) = oneshot::channel();
        let directory = self.directory.clone();
        let table = Arc::clone(&self.table);
        let waits_for_last_write = self.waits_for_last_write;

        let job: Job = Box::new(move || {
            let (result, last_write) = work(&directory, &table);

            // The table owns the lock file of the directory. Release this reference before
            // responding, so that it cannot keep the directory locked after `self` is dropped.
            drop(table);

            // The caller may have been dropped. The operation was executed anyway.
            let respond = move || {
                let _ = sender.send(result);
            };

            // Normally, the caller does not wait for the last write. On Windows it must: the write
            // keeps its file open, so the caller could not move the directory.
            if waits_for_last_write {
                last_write();
                respond();
            } else {
                respond();
                last_write();
            }
        });

        let thread_ended = || io::Error::other("the thread for file operations has ended");
        worker.send(job).map_err(|_| thread_ended())?;
        // A panic of the job drops the sender.
        response.await.unwrap_or_else(|_| Err(thread_ended()))
    }
}

/// Prints only the directory, for use in error messages.
impl fmt::Debug for OsFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.directory.display())
    }
}

#[async_trait]
impl Files for OsFiles {
    /// Takes the exclusive lock on the directory, and creates the directory if necessary. Fails
    /// with `WouldBlock` if this instance or another one already holds the lock.
    async fn lock(&self) -> io::Result<()> {
        let owner = self.owner;
        self.on(&self.changes, move |directory, table| {
            let path = directory.join(LOCK_NAME);
            if !path.exists() {
                // The directory is new, or it was deleted after this process had locked it.
                os_directory::create(directory, owner, |path| os_directory::sync(path, None))?;
            } else if lock(table).lock.is_some() {
                return Err(io::ErrorKind::WouldBlock.into());
            }

            let mut options = OpenOptions::new();
            options.create(true).truncate(false).write(true);
            let file = open_private(&mut options, &path).map_err(failed("opening", &path))?;
            owner.give(&path)?;
            file.try_lock().map_err(|error| match error {
                TryLockError::WouldBlock => io::ErrorKind::WouldBlock.into(),
                TryLockError::Error(error) => failed("locking", &path)(error),
            })?;

            // Keep the directory open, to notice later if its path leads to another directory.
            let opened = os_directory::open(directory)?;
            let mut table = lock(table);
            table.lock = Some(file);
            table.directory = opened.map(Arc::new);
            Ok(())
        })
        .await
    }

    async fn list(&self) -> io::Result<Vec<(String, u64)>> {
        self.on(&self.changes, |directory, _| {
            let mut files = Vec::new();
            for entry in std::fs::read_dir(directory)? {
                if let Some(file) = name_and_len(&entry?)? {
                    files.push(file);
                }
            }
            files.sort();
            Ok(files)
        })
        .await
    }

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        let name = name.to_owned();
        // Reads have their own thread, so that opening a log segment to read entries does not wait
        // behind an fsync.
        let worker = if mode == OpenMode::Read { &self.reads } else { &self.changes };
        let owner = self.owner;

        self.on(worker, move |directory, table| {
            let path = path(directory, &name)?;
            if mode != OpenMode::Read {
                ensure_directory_not_replaced(directory, table)?;
            }

            let mut options = OpenOptions::new();
            options.read(true).write(mode != OpenMode::Read);
            options.create(mode == OpenMode::Create).truncate(mode == OpenMode::Create);
            let file = match mode {
                OpenMode::Read => options.open(&path)?,
                OpenMode::Create | OpenMode::Write => open_private(&mut options, &path)?,
            };
            if mode == OpenMode::Create {
                owner.give(&path)?;
            }

            let mut table = lock(table);
            table.last_id += 1;
            let id = table.last_id;
            table.open.insert(id, Arc::new(file));
            Ok(FileId(id))
        })
        .await
    }

    async fn run(&self, ops: Vec<FileOp>) -> io::Result<()> {
        self.on(&self.changes, |directory, table| run_all(directory, table, ops)).await
    }

    async fn run_then_write(&self, ops: Vec<FileOp>, file: FileId, bytes: Bytes) -> io::Result<()> {
        self.run_with_last_write(&self.changes, move |directory, table| {
            let result = run_all(directory, table, ops);

            // The last write keeps only its file, not the table with the lock. A server that was
            // shut down can therefore start again immediately.
            let file = if result.is_ok() { find(table, file).ok() } else { None };
            let write = move || {
                if let Some(file) = file {
                    // The caller does not rely on this write.
                    let _ = write_at(&file, 0, &bytes);
                }
            };
            (result, write)
        })
        .await
    }

    async fn read(&self, file: FileId, at: u64, len: usize) -> io::Result<Bytes> {
        self.on(&self.reads, move |_, table| {
            let file = find(table, file)?;
            let mut bytes = vec![0; len];
            let read = read_at(&file, at, &mut bytes)?;
            bytes.truncate(read);
            Ok(bytes.into())
        })
        .await
    }

    fn close(&self, file: FileId) {
        let file = lock(&self.table).open.remove(&file.0);
        if let Some(file) = file {
            self.deleter.close(file);
        }
    }

    async fn is_replaced(&self) -> bool {
        // The job does not keep the table, so that a disk that hangs does not keep the lock.
        let Some(opened) = lock(&self.table).directory.clone() else { return false };
        let path = self.absolute.clone();
        let (sender, result) = oneshot::channel();
        let compare = move || {
            // The caller may have been dropped.
            let _ = sender.send(os_directory::is_replaced(&path, &opened));
        };

        if self.reads.send(Box::new(compare)).is_err() {
            return false;
        }
        result.await.unwrap_or(false)
    }

    fn file_system(&self) -> Option<Arc<dyn FileSystem>> {
        Some(Arc::new(OsFileSystem))
    }

    async fn free_bytes(&self) -> Option<u64> {
        let path = self.absolute.clone();
        let stats = self.on(&self.reads, move |_, _| fs4::statvfs(path)).await.ok()?;
        // A file system without a size, such as ramfs, reports only zeros.
        (stats.total_space() > 0).then(|| stats.available_space())
    }

    async fn sync_concurrently(&self, file: FileId) -> io::Result<()> {
        let worker = self.syncs.jobs("kontiki-syncs").unwrap_or_else(|| self.changes.clone());
        self.on(&worker, move |_, table| find(table, file)?.sync_data()).await
    }

    async fn discard(&self, name: &str) -> io::Result<()> {
        let name = name.to_owned();
        let deleter = Arc::clone(&self.deleter);
        self.on(&self.changes, move |directory, table| {
            ensure_directory_not_replaced(directory, table)?;
            deleter.discard(&path(directory, &name)?)
        })
        .await
    }

    #[cfg(target_os = "linux")]
    async fn drop_cache(&self, file: FileId, len: u64) {
        use rustix::fs::{Advice, fadvise};
        // The kernel keeps a page of which the range covers only a part.
        let len = len.checked_next_multiple_of(MAX_PAGE_BYTES).and_then(std::num::NonZero::new);
        let advise = move |_: &Path, table: &Mutex<Table>| {
            Ok(fadvise(&*find(table, file)?, 0, len, Advice::DontNeed)?)
        };
        // After an error, the reads use the cache.
        let _ = self.on(&self.reads, advise).await;
    }

    fn random(&self) -> u64 {
        RandomState::new().hash_one(0_u8)
    }
}

/// Returns the name and the current length of a file, or `None` if the entry is no file of a store.
fn name_and_len(entry: &DirEntry) -> io::Result<Option<(String, u64)>> {
    let Ok(name) = entry.file_name().into_string() else { return Ok(None) };
    if name == LOCK_NAME {
        return Ok(None);
    }

    // On Windows, `DirEntry::metadata` returns a copy of the length in the directory, which NTFS
    // updates late. The footer of a snapshot is found by the length, so it would seem corrupt.
    match std::fs::symlink_metadata(entry.path()) {
        Ok(metadata) => Ok(metadata.is_file().then_some((name, metadata.len()))),
        // The file was deleted after it was listed.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns an error if the path leads to the directory of another store now. Files there have the
/// same names, and may be the only copy of their data.
fn ensure_directory_not_replaced(directory: &Path, table: &Mutex<Table>) -> io::Result<()> {
    let opened = lock(table).directory.clone();
    let is_replaced = opened.is_some_and(|opened| os_directory::is_replaced(directory, &opened));
    if is_replaced && directory.join(LOCK_NAME).exists() {
        let reason = format!("{} is another directory now", directory.display());
        return Err(io::Error::other(reason));
    }
    Ok(())
}

/// Executes the operations in order, and stops at the first error.
fn run_all(directory: &Path, table: &Mutex<Table>, ops: Vec<FileOp>) -> io::Result<()> {
    for op in ops {
        run(directory, table, op)?;
    }
    Ok(())
}

fn run(directory: &Path, table: &Mutex<Table>, op: FileOp) -> io::Result<()> {
    if matches!(op, FileOp::Remove { .. } | FileOp::Rename { .. }) {
        ensure_directory_not_replaced(directory, table)?;
    }

    match op {
        FileOp::Remove { name } => std::fs::remove_file(path(directory, &name)?),
        FileOp::Rename { from, to } => {
            std::fs::rename(path(directory, &from)?, path(directory, &to)?)
        }
        FileOp::SetLen { file, len } => set_len(&*find(table, file)?, len),
        FileOp::SyncData { file } => find(table, file)?.sync_data(),
        FileOp::SyncDir => {
            let opened = lock(table).directory.clone();
            os_directory::sync(directory, opened.as_deref())
        }
        FileOp::Write { file, at, parts } => write_parts(&*find(table, file)?, at, &parts),
    }
}

/// Writes the parts one after another, with few calls of the system. Joins them if they are short.
/// Otherwise, they are not copied.
fn write_parts(file: &File, at: u64, parts: &[Bytes]) -> io::Result<()> {
    let len: usize = parts.iter().map(Bytes::len).sum();
    match parts {
        [part] => write_at(file, at, part),
        _ if len < MIN_LONG_BYTES => write_at(file, at, &parts.concat()),
        _ => write_long_parts(file, at, parts),
    }
}

/// Writes all parts with one call, unless the system accepts fewer.
#[cfg(unix)]
fn write_long_parts(mut file: &File, at: u64, parts: &[Bytes]) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let mut rest = &mut slices[..];
    // No other function uses the position of a file, and one thread executes all writes.
    file.seek(SeekFrom::Start(at))?;

    // Skip leading empty parts, because a write of zero bytes counts as an error.
    IoSlice::advance_slices(&mut rest, 0);
    while !rest.is_empty() {
        match file.write_vectored(rest) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut rest, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Writes each part separately, because concurrent reads change the position of a file on Windows.
#[cfg(windows)]
fn write_long_parts(file: &File, mut at: u64, parts: &[Bytes]) -> io::Result<()> {
    for part in parts {
        write_at(file, at, part)?;
        at += part.len() as u64;
    }
    Ok(())
}

fn find(table: &Mutex<Table>, file: FileId) -> io::Result<Arc<File>> {
    let table = lock(table);
    table.open.get(&file.0).cloned().ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

fn path(directory: &Path, name: &str) -> io::Result<PathBuf> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.is_empty() || name.starts_with('.') || !name.chars().all(plain) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    Ok(directory.join(name))
}

/// Truncates a file, or extends it and reserves the space. Later writes then do not fail because
/// the disk is full.
fn set_len(file: &File, len: u64) -> io::Result<()> {
    let old_len = file.metadata()?.len();
    while len > file.metadata()?.len() {
        match allocate(file, old_len, len) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if is_disk_full(&error) => {
                // ext4 keeps the part that did fit, and would leave no space for anything else.
                let _ = file.set_len(old_len);
                return Err(error);
            }
            // Not every file system can reserve space.
            _ => break,
        }
    }

    file.set_len(len)
}

/// Reserves only the new part of a file. XFS demands free space for the whole range of a call, even
/// if most of it is allocated already.
#[cfg(target_os = "linux")]
fn allocate(file: &File, old: u64, len: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), old, len - old)?)
}

/// macOS demands free space for `len` further bytes. If that fails, zeros reserve the new part.
#[cfg(not(target_os = "linux"))]
fn allocate(file: &File, old: u64, len: u64) -> io::Result<()> {
    match file.allocate(len) {
        Err(error) if old > 0 && is_disk_full(&error) => {
            write_at(file, old, &vec![0; usize::try_from(len - old).map_err(|_| error)?])
        }
        allocated => allocated,
    }
}

/// Returns whether an operation failed because the disk is full, or the quota of the user.
pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::QuotaExceeded | io::ErrorKind::StorageFull)
}

fn read_at(file: &File, mut at: u64, mut into: &mut [u8]) -> io::Result<usize> {
    let len = into.len();
    while !into.is_empty() {
        match read_some_at(file, into, at) {
            Ok(0) => break,
            Ok(read) => {
                at += read as u64;
                into = &mut into[read..];
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(len - into.len())
}

fn write_at(file: &File, mut at: u64, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match write_some_at(file, bytes, at) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                at += written as u64;
                bytes = &bytes[written..];
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

// These calls take an offset, because all handles of a file share one position, and two threads use
// it.
#[cfg(unix)]
fn read_some_at(file: &File, into: &mut [u8], at: u64) -> io::Result<usize> {
    std::os::unix::fs::FileExt::read_at(file, into, at)
}

#[cfg(unix)]
fn write_some_at(file: &File, bytes: &[u8], at: u64) -> io::Result<usize> {
    std::os::unix::fs::FileExt::write_at(file, bytes, at)
}

#[cfg(windows)]
fn read_some_at(file: &File, into: &mut [u8], at: u64) -> io::Result<usize> {
    std::os::windows::fs::FileExt::seek_read(file, into, at)
}

#[cfg(windows)]
fn write_some_at(file: &File, bytes: &[u8], at: u64) -> io::Result<usize> {
    std::os::windows::fs::FileExt::seek_write(file, bytes, at)
}

const LOCK_NAME: &str = ".lock";
/// The size of the largest pages in the page cache.
#[cfg(target_os = "linux")]
const MAX_PAGE_BYTES: u64 = 2 << 20;
/// The minimum length of parts that are not joined.
const MIN_LONG_BYTES: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn reads_and_writes_use_the_given_offset() {
        futures::executor::block_on(async {
            let directory = tempfile::tempdir().unwrap();
            let files = OsFiles::new(directory.path().join("log")).unwrap();
            files.lock().await.unwrap();
            let file = files.open("file", OpenMode::Create).await.unwrap();
            let parts = vec![Bytes::from_static(b"abc"), Bytes::from_static(b"def")];
            files.run(vec![FileOp::Write { file, at: 2, parts }]).await.unwrap();
            assert_eq!(files.read(file, 0, 100).await.unwrap(), "\0\0abcdef");
            assert_eq!(files.read(file, 4, 2).await.unwrap(), "cd");
            assert_eq!(files.read(file, 8, 2).await.unwrap(), "");
            let read_only = files.open("file", OpenMode::Read).await.unwrap();
            let parts = vec![Bytes::from_static(b"x")];
            files.run(vec![FileOp::Write { file: read_only, at: 0, parts }]).await.unwrap_err();
            files.close(file);
            let closed = files.read(file, 0, 1).await.unwrap_err().kind();
            assert_eq!(closed, io::ErrorKind::InvalidInput);
        });
    }

    #[test]
    fn parts_are_written_one_after_another() {
        let directory = tempfile::tempdir().unwrap();
        let files = OsFiles::new(directory.path()).unwrap();
        // The system accepts at most 1,024 parts at once.
        let many = vec![MIN_LONG_BYTES / 1_000; 3_000];
        futures::executor::block_on(async {
            for lengths in [vec![3, 0, 2], vec![0, MIN_LONG_BYTES, 1, 0, 2], many] {
                let part = |(n, len): (usize, &usize)| Bytes::from(vec![n as u8; *len]);
                let parts: Vec<Bytes> = lengths.iter().enumerate().map(part).collect();
                let file = files.open("file", OpenMode::Create).await.unwrap();
                files.run(vec![FileOp::Write { file, at: 5, parts: parts.clone() }]).await.unwrap();
                let written = files.read(file, 5, 1 << 20).await.unwrap();
                assert!(written == parts.concat());
            }
        });
    }

    /// A server that was shut down can start again immediately.
    #[test]
    fn directory_is_unlocked_before_the_last_write() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = OsFiles::new(directory.path()).unwrap();
        files.waits_for_last_write = false;
        let (end, ended) = mpsc::channel::<()>();
        // A write to a stalled disk. The timeout limits the duration of the test.
        let work = move |_: &Path, _: &Mutex<Table>| {
            let write = move || {
                let _ = ended.recv_timeout(Duration::from_secs(300));
            };
            (Ok(()), write)
        };
        futures::executor::block_on(async {
            files.lock().await.unwrap();
            files.run_with_last_write(&files.changes, work).await.unwrap();
            drop(files);
            OsFiles::new(directory.path()).unwrap().lock().await.unwrap();
            end.send(()).expect("the write has not ended");
        });
    }

    #[test]
    fn directory_is_unlocked_although_a_child_process_shares_the_descriptor() {
        futures::executor::block_on(async {
            let directory = tempfile::tempdir().unwrap();
            let files = OsFiles::new(directory.path()).unwrap();
            files.lock().await.unwrap();
            let _inherited = lock(&files.table).lock.as_ref().unwrap().try_clone().unwrap();
            drop(files);
            OsFiles::new(directory.path()).unwrap().lock().await.unwrap();
        });
    }

    /// The directory can then be moved as soon as the server has shut down.
    #[test]
    fn caller_on_windows_waits_for_the_last_write() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = OsFiles::new(directory.path()).unwrap();
        assert_eq!(files.waits_for_last_write, cfg!(windows));
        files.waits_for_last_write = true;
        let ((begin, begun), (end, ended)) = (mpsc::channel(), mpsc::channel::<()>());
        let work = move |_: &Path, _: &Mutex<Table>| {
            let write = move || {
                begin.send(()).unwrap();
                let _ = ended.recv();
            };
            (Ok(()), write)
        };
        let mut writing = Box::pin(files.run_with_last_write(&files.changes, work));
        assert!(writing.as_mut().now_or_never().is_none());
        begun.recv().unwrap();
        assert!(writing.as_mut().now_or_never().is_none(), "the write still has its file");
        drop(end);
        futures::executor::block_on(writing).unwrap();
    }

    /// On Windows, an entry keeps the length that the directory had recorded.
    #[test]
    fn listing_asks_each_file_for_its_length() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, "old").unwrap();
        let entry = std::fs::read_dir(directory.path()).unwrap().next().unwrap().unwrap();
        std::fs::write(&path, "longer").unwrap();
        assert_eq!(name_and_len(&entry).unwrap(), Some(("file".to_owned(), 6)));
        std::fs::remove_file(&path).unwrap();
        assert_eq!(name_and_len(&entry).unwrap(), None);
    }

    #[test]
    fn opening_for_reading_does_not_wait_for_a_sync() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("file"), "bytes").unwrap();
        let files = OsFiles::new(directory.path()).unwrap();
        let (end, ended) = mpsc::channel();
        // An fsync on a stalled disk. The timeout limits the duration of the test.
        let sync = move |_: &Path, _: &Mutex<Table>| {
            ended.recv_timeout(Duration::from_secs(300)).map_err(io::Error::other)
        };
        futures::executor::block_on(async {
            let mut syncing = Box::pin(files.on(&files.changes, sync));
            assert!(syncing.as_mut().now_or_never().is_none());
            let file = files.open("file", OpenMode::Read).await.unwrap();
            assert_eq!(files.read(file, 0, 100).await.unwrap(), "bytes");
            end.send(()).expect("the sync has not ended");
            syncing.await.unwrap();
        });
    }
}
