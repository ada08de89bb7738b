//! Opens the database, and replaces it by another file in one step.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};

use fs4::fs_std::FileExt;
use kontiki::BoxError;
use rusqlite::{Connection, OpenFlags};

use crate::commands::Writer;
use crate::{Error, position};

/// A database that this process has locked.
pub(crate) struct Files {
    path: PathBuf,
    /// `None` if it could not be opened after it was replaced.
    open: RwLock<Option<Open>>,
    /// The numbers of the last state machine, and of the last captured state.
    pub(crate) machines: AtomicU64,
    pub(crate) captures: AtomicU64,
    _lock: Lock,
}

/// Closing the file would not unlock it while another thread starts a process.
struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = FileExt::unlock(&self.0);
    }
}

/// The connections to one file. Fields are dropped in this order.
pub(crate) struct Open {
    path: PathBuf,
    /// The read transactions of captured states, by their numbers.
    captures: Mutex<BTreeMap<u64, Connection>>,
    readers: Mutex<Vec<Connection>>,
    writer: Mutex<Writer>,
    /// Closing any handle of the file would release the locks of all connections.
    file: Mutex<File>,
}

impl Files {
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        let failed = |source: BoxError| Error::Open { path: path.to_owned(), source };
        let (real, lock) = prepare(path).map_err(|error| failed(error.into()))?;
        if !FileExt::try_lock_exclusive(&lock).map_err(|error| failed(error.into()))? {
            return Err(Error::InUse { path: path.to_owned() });
        }
        remove_database(&beside(&real, NEW)).map_err(|error| failed(error.into()))?;
        let open = RwLock::new(Some(Open::new(&real).map_err(failed)?));
        let (machines, captures) = Default::default();
        Ok(Self { path: real, open, machines, captures, _lock: Lock(lock) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Calls `work` with the current file, which is not replaced in the meantime.
    pub(crate) fn with<T, E: From<Error>>(
        &self,
        work: impl FnOnce(&Open) -> Result<T, E>,
    ) -> Result<T, E> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        work(open.as_ref().ok_or(Error::Closed)?)
    }

    /// Replaces the database by the one that `write` creates at the given path. After a crash,
    /// there is either the complete old one, or the complete new one.
    pub(crate) fn replace(
        &self,
        write: impl FnOnce(&Path) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        let new = beside(&self.path, NEW);
        remove_database(&new)?;
        let replaced = write(&new).and_then(|()| self.rename(&new));
        if replaced.is_err() {
            // The disk may be full. The next start tries again.
            let _ = remove_database(&new);
        }
        replaced
    }

    fn rename(&self, new: &Path) -> Result<(), BoxError> {
        File::options().write(true).open(new)?.sync_all()?;
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        let old = open.as_ref().ok_or(Error::Closed)?;
        old.captures().clear();
        lock(&old.readers).clear();
        // SQLite would apply the old WAL to the new file. So the old file must be complete without
        // it, and its removal must be durable first.
        empty_wal(&old.writer().connection)?;
        *open = None;
        remove_wal(&self.path)?;
        sync_parent(&self.path)?;
        fs::rename(new, &self.path)?;
        sync_parent(&self.path)?;
        *open = Some(Open::new(&self.path)?);
        Ok(())
    }
}

impl Open {
    fn new(path: &Path) -> Result<Self, BoxError> {
        let connection = connect(path)?;
        position::create(&connection)?;
        Ok(Self {
            path: path.to_owned(),
            captures: Mutex::default(),
            readers: Mutex::default(),
            writer: Mutex::new(Writer::new(connection)?),
            file: Mutex::new(File::open(path)?),
        })
    }

    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        lock(&self.writer)
    }

    pub(crate) fn captures(&self) -> MutexGuard<'_, BTreeMap<u64, Connection>> {
        lock(&self.captures)
    }

    pub(crate) fn file(&self) -> MutexGuard<'_, File> {
        lock(&self.file)
    }

    pub(crate) fn read<T>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        let idle = lock(&self.readers).pop();
        let connection = idle.map_or_else(|| self.connect_reader(), Ok)?;
        let transaction = connection.unchecked_transaction()?;
        let result = read(&transaction);
        transaction.finish()?;
        let mut readers = lock(&self.readers);
        if readers.len() < MAX_IDLE_READERS {
            readers.push(connection);
        }
        result
    }

    pub(crate) fn connect_reader(&self) -> rusqlite::Result<Connection> {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        Connection::open_with_flags(&self.path, flags)
    }
}

/// Opens a connection that writes. Its commits are not synced: the node applies them again.
pub(crate) fn connect(path: &Path) -> Result<Connection, BoxError> {
    let connection = Connection::open(path)?;
    connection.execute_batch(
        "PRAGMA fullfsync = on; PRAGMA checkpoint_fullfsync = on; PRAGMA foreign_keys = on",
    )?;
    let mode: String = connection.query_row("PRAGMA journal_mode = wal", [], |row| row.get(0))?;
    if mode != "wal" {
        return Err("the file system does not support the write-ahead log of SQLite".into());
    }
    connection.pragma_update(None, "synchronous", "normal")?;
    connection.pragma_update(None, "journal_size_limit", MAX_IDLE_WAL_BYTES)?;
    Ok(connection)
}

/// Moves all changes from the WAL to the database, and syncs it.
pub(crate) fn empty_wal(connection: &Connection) -> Result<(), BoxError> {
    match connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0))? {
        true => Err("another program reads the database".into()),
        false => Ok(()),
    }
}

/// Returns the path of a file that belongs to the database.
pub(crate) fn beside(database: &Path, suffix: &str) -> PathBuf {
    let mut name = database.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Creates the directory. Returns the path without links, beside which SQLite puts its WAL, and the
/// file that is locked.
fn prepare(path: &Path) -> io::Result<(PathBuf, File)> {
    let path = std::path::absolute(path)?;
    let missing: Vec<&Path> = path.ancestors().skip(1).take_while(|one| !one.exists()).collect();
    for directory in missing.into_iter().rev() {
        fs::create_dir_all(directory)?;
        sync_parent(directory)?;
    }
    let path = if path.is_symlink() { fs::canonicalize(&path)? } else { path };
    let lock = File::options().create(true).append(true).read(true).open(beside(&path, "-lock"))?;
    Ok((path, lock))
}

fn remove_database(path: &Path) -> io::Result<()> {
    remove_wal(path)?;
    remove(path)
}

fn remove_wal(path: &Path) -> io::Result<()> {
    [WAL, "-shm"].into_iter().try_for_each(|suffix| remove(&beside(path, suffix)))
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Other systems cannot sync a directory.
fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().filter(|_| cfg!(unix)).map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// A panic of a command or a read undoes its transaction, so the value stays valid.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) const WAL: &str = "-wal";
const NEW: &str = "-new";
const MAX_IDLE_READERS: usize = 16;
/// The size to which the WAL shrinks after a long read or a transfer.
const MAX_IDLE_WAL_BYTES: u64 = 64 << 20;
