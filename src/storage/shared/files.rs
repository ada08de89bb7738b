//! One directory for the files of many stores. It needs only two threads and one lock.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use futures::lock::Mutex as AsyncMutex;

use super::key::LogKey;
use crate::common::lock::lock;
use crate::common::tree::CollectTree as _;
use crate::runtime::{FileId, FileOp, Files, OpenMode};
use crate::storage::{StorageError, lock_directory};

/// A directory that many stores share. Clones share the same directory.
#[derive(Clone, Debug)]
pub(crate) struct SharedFiles(Arc<Directory>);

struct Directory {
    /// `None` after the directory was closed.
    files: Mutex<Option<Arc<dyn Files>>>,
    /// Allows one change at a time, so that `names` follows their order.
    turn: AsyncMutex<()>,
    names: Mutex<FileNames>,
}

/// What the directory contains, so that each store need not list the files of all.
#[derive(Default)]
struct FileNames {
    /// The length of each file.
    lengths: BTreeMap<String, u64>,
    /// The names of the files that are open for writing.
    open: BTreeMap<FileId, String>,
    /// `false` during a change, and after one with an unknown result.
    is_complete: bool,
    /// `true` if no name has changed since the last fsync of the directory.
    is_synced: bool,
    /// The keys of the stores that were opened, and not removed since.
    stores: BTreeSet<String>,
}

impl SharedFiles {
    /// Opens a directory, locks it for this process and lists it.
    pub(crate) async fn open(files: Arc<dyn Files>) -> Result<Self, StorageError> {
        lock_directory(&*files, "opening the snapshots' directory").await?;
        let directory = Directory {
            files: Mutex::new(Some(files)),
            turn: AsyncMutex::new(()),
            names: Mutex::default(),
        };

        let listed = async {
            directory.list().await?;
            // The previous process may have ended before its fsync.
            directory.run(vec![FileOp::SyncDir]).await
        };
        listed.await.map_err(StorageError::io("listing the snapshots"))?;
        Ok(Self(Arc::new(directory)))
    }

    /// Returns the files whose names begin with `key`.
    pub(crate) fn part(&self, key: LogKey) -> Arc<dyn Files> {
        lock(&self.0.names).stores.insert(key.to_string());
        Arc::new(Part { directory: Arc::clone(&self.0), prefix: format!("{key}-") })
    }

    /// Returns the keys of all files.
    #[cfg(test)]
    pub(crate) fn keys(&self) -> Vec<LogKey> {
        let names = lock(&self.0.names);
        let keys = names.lengths.keys().filter_map(|name| LogKey::parse(name.split_once('-')?.0));
        let mut keys: Vec<LogKey> = keys.collect();
        keys.dedup();
        keys
    }

    /// Asserts that exactly these stores exist, and that none of them writes a file.
    #[cfg(test)]
    pub(crate) fn assert_idle_stores(&self, keys: &BTreeSet<LogKey>) {
        assert_eq!(BTreeSet::from_iter(self.keys()), *keys, "snapshot files");

        let names = lock(&self.0.names);
        assert_eq!(names.stores, BTreeSet::from_iter(keys.iter().map(LogKey::to_string)));
        assert!(names.open.is_empty(), "{:?}", names.open);
    }

    /// Deletes the files of a store that is not used any more.
    pub(crate) async fn remove(&self, key: LogKey) -> Result<(), StorageError> {
        let part = self.part(key);
        lock(&self.0.names).stores.remove(&key.to_string());

        let removed = async {
            let names = part.list().await?.into_iter().map(|(name, _)| name);
            let mut ops: Vec<_> = names.map(|name| FileOp::Remove { name }).collect();
            if !ops.is_empty() {
                ops.push(FileOp::SyncDir);
                part.run(ops).await?;
            }
            Ok(())
        };
        removed.await.map_err(StorageError::io("removing the snapshots"))
    }

    /// Unlocks the directory. All nodes must have stopped. Other handles and all parts return
    /// errors from now on.
    pub(crate) fn close(self) {
        lock(&self.0.files).take();
        *lock(&self.0.names) = FileNames::default();
    }
}

impl Directory {
    fn files(&self) -> io::Result<Arc<dyn Files>> {
        lock(&self.files).clone().ok_or_else(|| io::Error::other("the directory was closed"))
    }

    /// Lists the directory again, unless its content is known.
    async fn list(&self) -> io::Result<()> {
        let _turn = self.turn.lock().await;
        if lock(&self.names).is_complete {
            return Ok(());
        }

        // An empty list of operations waits for a change whose caller was dropped.
        let files = self.files()?;
        files.run(Vec::new()).await?;
        let listed = files.list().await?;

        let mut names = lock(&self.names);
        names.lengths = listed.into_iter().collect_tree();
        names.is_complete = true;
        Ok(())
    }

    /// Executes file operations in a directory that many stores share, and updates `names`, the
    /// cached listing of that directory.
    async fn run(&self, ops: Vec<FileOp>) -> io::Result<()> {
        let _turn = self.turn.lock().await;

        let was_complete = {
            let mut names = lock(&self.names);
            // Skip an fsync of the directory if nothing has changed since the last one.
            if names.is_synced && ops.iter().all(|op| matches!(op, FileOp::SyncDir)) {
                return Ok(());
            }
            for op in &ops {
                if let FileOp::Rename { to, .. } = op {
                    names.check_store_exists(to)?;
                }
            }
            names.begin_change()
        };

        // `begin_change` has marked the cache as incomplete. After an error, it stays so until the
        // directory is listed again.
        self.files()?.run(ops.clone()).await?;
        let mut names = lock(&self.names);
        for op in ops {
            names.apply(op);
        }
        names.is_complete = was_complete;
        Ok(())
    }

    async fn discard(&self, name: String) -> io::Result<()> {
        let _turn = self.turn.lock().await;
        let was_complete = lock(&self.names).begin_change();
        self.files()?.discard(&name).await?;
        let mut names = lock(&self.names);
        names.apply(FileOp::Remove { name });
        names.is_complete = was_complete;
        Ok(())
    }

    async fn open_for_writing(&self, name: String, mode: OpenMode) -> io::Result<FileId> {
        let _turn = self.turn.lock().await;
        lock(&self.names).check_store_exists(&name)?;
        let was_complete = lock(&self.names).begin_change();
        let file = self.files()?.open(&name, mode).await?;

        let mut names = lock(&self.names);
        if mode == OpenMode::Create {
            names.lengths.insert(name.clone(), 0);
        }
        names.open.insert(file, name);
        names.is_complete = was_complete;
        Ok(file)
    }

    async fn open_for_reading(&self, name: &str) -> io::Result<FileId> {
        let opened = self.files()?.open(name, OpenMode::Read).await;
        if opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            // Another program may have deleted the file, or the whole directory.
            let _turn = self.turn.lock().await;
            lock(&self.names).is_complete = false;
        }
        opened
    }

    /// Creates the directory again if it was deleted.
    async fn lock(&self) -> io::Result<()> {
        let _turn = self.turn.lock().await;
        if lock(&self.names).is_complete {
            return Ok(());
        }
        match self.files()?.lock().await {
            // It still exists, and this process has locked it.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            locked => locked,
        }
    }
}

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.files() {
            Ok(files) => files.fmt(f),
            Err(error) => error.fmt(f),
        }
    }
}

impl FileNames {
    /// Marks the content as unknown until the result of a change is known. Returns whether it was
    /// known before.
    fn begin_change(&mut self) -> bool {
        self.is_synced = false;
        std::mem::take(&mut self.is_complete)
    }

    /// Returns an error if a name belongs to a removed store. On a slow disk, a snapshot can
    /// outlast the shutdown of its node, and nothing would ever delete its file.
    fn check_store_exists(&self, name: &str) -> io::Result<()> {
        if name.split_once('-').is_some_and(|(key, _)| self.stores.contains(key)) {
            return Ok(());
        }
        Err(io::Error::other("the store was removed"))
    }

    /// Updates this cached directory listing after `op` has succeeded.
    fn apply(&mut self, op: FileOp) {
        match op {
            FileOp::Remove { name } => {
                self.is_synced = false;
                self.lengths.remove(&name);
                self.open.retain(|_, open| *open != name);
            }
            FileOp::Rename { from, to } => {
                self.is_synced = false;
                // The rename replaces any file named `to`, whose open handles then have no name.
                self.open.retain(|_, open| *open != to);
                for name in self.open.values_mut() {
                    if *name == from {
                        name.clone_from(&to);
                    }
                }
                if let Some(len) = self.lengths.remove(&from) {
                    self.lengths.insert(to, len);
                }
            }
            FileOp::SetLen { file, len } => self.change_len(file, |_| len),
            FileOp::SyncData { .. } => {}
            FileOp::SyncDir => self.is_synced = true,
            FileOp::Write { file, at, parts } => {
                let end = at + parts.iter().map(|part| part.len() as u64).sum::<u64>();
                self.change_len(file, |len| len.max(end));
            }
        }
    }

    /// Does nothing if the file was removed while it was open.
    fn change_len(&mut self, file: FileId, change: impl FnOnce(u64) -> u64) {
        if let Some(len) = self.open.get(&file).and_then(|name| self.lengths.get_mut(name)) {
            *len = change(*len);
        }
    }
}

/// The files of one store.
struct Part {
    directory: Arc<Directory>,
    /// The beginning of their names. The store does not see it.
    prefix: String,
}

impl Part {
    fn full_name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

impl fmt::Debug for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.directory.fmt(f)
    }
}

#[async_trait]
impl Files for Part {
    /// Does nothing, because the whole directory is locked. Only creates it again if it was
    /// deleted.
    async fn lock(&self) -> io::Result<()> {
        self.directory.lock().await
    }

    async fn list(&self) -> io::Result<Vec<(String, u64)>> {
        self.directory.list().await?;
        let names = lock(&self.directory.names);
        let files = names.lengths.range(self.prefix.clone()..);
        let own_files =
            files.map_while(|(name, len)| Some((name.strip_prefix(&self.prefix)?, *len)));
        Ok(own_files.map(|(name, len)| (name.to_owned(), len)).collect())
    }

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        let name = self.full_name(name);
        match mode {
            OpenMode::Create | OpenMode::Write => self.directory.open_for_writing(name, mode).await,
            OpenMode::Read => self.directory.open_for_reading(&name).await,
        }
    }

    async fn run(&self, mut ops: Vec<FileOp>) -> io::Result<()> {
        for op in &mut ops {
            match op {
                FileOp::Remove { name } => *name = self.full_name(name),
                FileOp::Rename { from, to } => {
                    *from = self.full_name(from);
                    *to = self.full_name(to);
                }
                _ => {}
            }
        }
        self.directory.run(ops).await
    }

    async fn read(&self, file: FileId, at: u64, len: usize) -> io::Result<Bytes> {
        self.directory.files()?.read(file, at, len).await
    }

    async fn discard(&self, name: &str) -> io::Result<()> {
        self.directory.discard(self.full_name(name)).await
    }

    async fn free_bytes(&self) -> Option<u64> {
        self.directory.files().ok()?.free_bytes().await
    }

    async fn drop_cache(&self, file: FileId, len: u64) {
        if let Ok(files) = self.directory.files() {
            files.drop_cache(file, len).await;
        }
    }

    fn close(&self, file: FileId) {
        lock(&self.directory.names).open.remove(&file);
        // After the directory was closed, the file is closed already.
        if let Ok(files) = self.directory.files() {
            files.close(file);
        }
    }

    fn random(&self) -> u64 {
        // After the directory was closed, no file can be created with this number.
        self.directory.files().map_or(0, |files| files.random())
    }
}
