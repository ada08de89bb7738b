//! Simulated disks. A crash may lose, keep or tear each sector that was not fsynced, and may lose
//! changes of file names that were not fsynced.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;

use super::SimProcess;
use super::trace::{Trace, TraceEvent};
use crate::common::lock::lock;
use crate::runtime::{FileId, FileOp, FileSystem, Files, OpenMode, Runtime as _};

#[derive(Default)]
pub(super) struct Disk {
    /// The path of this directory. `None` after it was deleted.
    pub(super) path: Option<String>,
    /// Whether the directory was ever locked, which creates it.
    pub(super) is_created: bool,
    pub(super) nodes: BTreeMap<u64, Inode>,
    pub(super) names: BTreeMap<String, u64>,
    /// The file names at the last fsync of the directory. `name_changes` has the changes since.
    pub(super) durable_names: BTreeMap<String, u64>,
    name_changes: Vec<NameChange>,
    open: BTreeMap<u64, OpenFile>,
    count: u64,
    locked: bool,
    /// Completes when the last [`Files::run`] is done.
    last_run: Option<oneshot::Receiver<()>>,
    fail_next_sync: bool,
    fail_next_directory_sync: bool,
    fail_next_read: bool,
    /// Files whose names contain this text cannot be removed or renamed.
    pub(super) in_use: Option<String>,
    /// The factor by which operations take longer than usual.
    slowness: u32,
    stalled: bool,
    max_bytes: Option<u64>,
}

#[derive(Default)]
pub(super) struct Inode {
    pub(super) data: Vec<u8>,
    pub(super) durable: Vec<u8>,
    dirty: BTreeSet<usize>,
    /// The minimum length since the last fsync, if the length has changed. Data after this length
    /// was truncated and reads as zeros if the file grows again.
    shortest: Option<usize>,
}

#[derive(Clone, Copy)]
struct OpenFile {
    node: u64,
    access: Access,
}

#[derive(Clone, Copy, PartialEq)]
enum Access {
    Read,
    Write,
}

#[derive(Clone)]
enum NameChange {
    Remove(String),
    Rename { from: String, to: String, node: u64 },
    Set(String, u64),
}

impl Disk {
    /// Returns a copy of the files without their faults, handles and lock.
    pub(super) fn image(&self) -> Self {
        let copy = |node: &u64| {
            let data = self.nodes.get(node)?.data.clone();
            Some((*node, Inode { durable: data.clone(), data, ..Inode::default() }))
        };
        Self {
            is_created: self.is_created,
            nodes: self.names.values().filter_map(copy).collect(),
            names: self.names.clone(),
            durable_names: self.names.clone(),
            count: self.count,
            ..Self::default()
        }
    }

    /// Simulates a power loss.
    ///
    /// With a journal, the file names return to their state at a random moment since the last
    /// fsync. Without one, any of their changes may be lost. Each sector that was not fsynced is
    /// lost, kept or torn.
    pub(super) fn crash(&mut self, rng: &mut fastrand::Rng) {
        let has_journal = rng.bool();
        let journaled_changes = rng.usize(..=self.name_changes.len());
        let mut names = std::mem::take(&mut self.durable_names);
        for (position, change) in self.name_changes.drain(..).enumerate() {
            let survives = if has_journal { position < journaled_changes } else { rng.bool() };
            if survives {
                change.apply(&mut names);
            }
        }
        self.durable_names = names.clone();
        self.names = names;

        for node in self.nodes.values_mut() {
            node.crash(rng);
        }

        // Files without a name are gone.
        let named: BTreeSet<u64> = self.names.values().copied().collect();
        self.nodes.retain(|id, _| named.contains(id));
        self.close();
    }

    /// Closes all files, because the process has ended.
    pub(super) fn close(&mut self) {
        self.open.clear();
        self.locked = false;
        self.cancel_pending_faults();
    }

    pub(super) fn parent(&self) -> Option<&str> {
        Some(self.path.as_ref()?.rsplit_once('/')?.0)
    }

    pub(super) fn open_files(&self) -> usize {
        self.open.len()
    }

    pub(super) fn cancel_pending_faults(&mut self) {
        self.fail_next_sync = false;
        self.fail_next_directory_sync = false;
        self.fail_next_read = false;
    }

    fn change_name(&mut self, change: NameChange) {
        change.clone().apply(&mut self.names);
        self.name_changes.push(change);
    }

    /// Returns an error if a file exists and another program uses it.
    fn check_unused(&self, name: &str) -> io::Result<()> {
        let is_used = self.in_use.as_deref().is_some_and(|part| name.contains(part));
        if is_used && self.names.contains_key(name) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the file is in use"));
        }
        Ok(())
    }

    /// Returns the content of an open file, if its mode permits `access`.
    fn node(&mut self, file: FileId, access: Access) -> io::Result<&mut Inode> {
        let open = *self.open.get(&file.0).ok_or(io::ErrorKind::InvalidInput)?;
        if access == Access::Write && open.access == Access::Read {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.nodes.get_mut(&open.node).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Returns the number of bytes in files that have a name or are open.
    pub(super) fn used(&self) -> u64 {
        let open = self.open.values().map(|file| &file.node);
        let nodes: BTreeSet<&u64> = self.names.values().chain(open).collect();
        let len = |id: &u64| self.nodes.get(id).map_or(0, |node| node.data.len() as u64);
        nodes.into_iter().map(len).sum()
    }

    /// Executes an operation. `free` is the free space of the whole disk, if it is limited.
    fn run(&mut self, op: FileOp, free: Option<u64>) -> io::Result<()> {
        match op {
            FileOp::Remove { name } => self.remove(name),
            FileOp::Rename { from, to } => self.rename(from, to),
            FileOp::SetLen { file, len } => self.set_len(file, len, free),
            FileOp::SyncData { file } => self.sync_data(file),
            FileOp::SyncDir => self.sync_directory(),
            FileOp::Write { file, at, parts } => self.write(file, at, &parts.concat(), free),
        }
    }

    fn open_file(&mut self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        let node = match self.names.get(name) {
            Some(&node) => node,
            None if mode == OpenMode::Create => self.create(name),
            None => return Err(io::ErrorKind::NotFound.into()),
        };
        if mode == OpenMode::Create
            && let Some(inode) = self.nodes.get_mut(&node)
        {
            inode.set_len(0);
            inode.dirty.clear();
        }

        let access = if mode == OpenMode::Read { Access::Read } else { Access::Write };
        self.count += 1;
        self.open.insert(self.count, OpenFile { node, access });
        Ok(FileId(self.count))
    }

    /// Creates an empty file, and returns the number of its inode.
    fn create(&mut self, name: &str) -> u64 {
        self.count += 1;
        let node = self.count;
        self.nodes.insert(node, Inode::default());
        self.change_name(NameChange::Set(name.to_owned(), node));
        node
    }

    fn remove(&mut self, name: String) -> io::Result<()> {
        if !self.names.contains_key(&name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.check_unused(&name)?;

        self.change_name(NameChange::Remove(name));
        Ok(())
    }

    fn rename(&mut self, from: String, to: String) -> io::Result<()> {
        let node = *self.names.get(&from).ok_or(io::ErrorKind::NotFound)?;
        self.check_unused(&from)?;
        self.check_unused(&to)?;

        self.change_name(NameChange::Rename { from, to, node });
        Ok(())
    }

    fn set_len(&mut self, file: FileId, len: u64, free: Option<u64>) -> io::Result<()> {
        if self.room(file, 0, len, free)? < len {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let len = usize::try_from(len).map_err(io::Error::other)?;
        self.node(file, Access::Write)?.set_len(len);
        Ok(())
    }

    fn sync_data(&mut self, file: FileId) -> io::Result<()> {
        let fails = std::mem::take(&mut self.fail_next_sync);
        let node = self.node(file, Access::Read)?;
        if fails {
            // Like the kernel, mark the data that could not be written as clean. The data stays
            // readable until the power is lost, and a second fsync has nothing to write.
            node.dirty.clear();
            return Err(io::Error::other("injected sync failure"));
        }

        node.sync();
        Ok(())
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.fail_next_directory_sync) {
            return Err(io::Error::other("injected sync failure of a directory"));
        }

        self.name_changes.clear();
        self.durable_names.clone_from(&self.names);
        Ok(())
    }

    /// Writes `bytes` at offset `at`. If the disk is full, writes the part that fits and fails.
    fn write(&mut self, file: FileId, at: u64, bytes: &[u8], free: Option<u64>) -> io::Result<()> {
        let room = self.room(file, at, bytes.len() as u64, free)?;
        let room = usize::try_from(room).map_err(io::Error::other)?;
        let at = usize::try_from(at).map_err(io::Error::other)?;

        self.node(file, Access::Write)?.write(at, &bytes[..room]);
        if room < bytes.len() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Returns the smaller of the free space on the disk and in this directory, if either is
    /// limited.
    fn free(&self, on_disk: Option<u64>) -> Option<u64> {
        let in_directory = self.max_bytes.map(|max| max.saturating_sub(self.used()));
        on_disk.into_iter().chain(in_directory).min()
    }

    /// Truncates a file durably unless it is open, as a deletion in steps does.
    fn shrink(&mut self, name: &str) {
        let Some(id) = self.names.get(name) else { return };
        let is_open = self.open.values().any(|file| file.node == *id);
        if !is_open && let Some(node) = self.nodes.get_mut(id) {
            node.set_len(node.data.len() / 2);
            node.sync();
        }
    }

    /// Returns how many of `len` bytes at offset `at` fit on the disk.
    fn room(&mut self, file: FileId, at: u64, len: u64, free: Option<u64>) -> io::Result<u64> {
        let Some(free) = self.free(free) else { return Ok(len) };
        let end = self.node(file, Access::Write)?.data.len() as u64 + free;
        Ok(len.min(end.saturating_sub(at)))
    }
}

impl Inode {
    fn write(&mut self, at: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }

        let end = at + bytes.len();
        if self.data.len() < end {
            self.set_len(end);
        }
        self.data[at..end].copy_from_slice(bytes);
        self.dirty.extend(at / SECTOR..=(end - 1) / SECTOR);
    }

    fn set_len(&mut self, len: usize) {
        self.shortest = Some(self.shortest.unwrap_or(self.data.len()).min(len));
        resize(&mut self.data, len);
    }

    fn sync(&mut self) {
        if let Some(shortest) = self.shortest.take() {
            self.durable.truncate(shortest);
            resize(&mut self.durable, self.data.len());
        }
        for sector in std::mem::take(&mut self.dirty) {
            let range = sector * SECTOR..((sector + 1) * SECTOR).min(self.data.len());
            if range.start < range.end {
                self.durable[range.clone()].copy_from_slice(&self.data[range]);
            }
        }
    }

    /// Replaces the clean sectors among the first `len` bytes by their content on the disk.
    fn drop_cache(&mut self, len: usize) {
        let len = len.min(self.durable.len()).min(self.shortest.unwrap_or(self.data.len()));
        for start in (0..len).step_by(SECTOR).filter(|at| !self.dirty.contains(&(at / SECTOR))) {
            let range = start..len.min(start + SECTOR);
            self.data[range.clone()].copy_from_slice(&self.durable[range]);
        }
    }

    /// Simulates a power loss: keeps the durable content, and a random part of the later changes.
    fn crash(&mut self, rng: &mut fastrand::Rng) {
        let mut surviving = std::mem::take(&mut self.durable);

        // An unsynced change of the length survives in half of the cases. `shortest` is the minimum
        // length since the last fsync: the data beyond it was truncated, so it reads as zeros if
        // the file has grown again.
        if let Some(shortest) = self.shortest.take()
            && rng.bool()
        {
            surviving.truncate(shortest);
            resize(&mut surviving, self.data.len());
        }

        // Each sector with unsynced writes may survive, as far as it lies within the file.
        for sector in std::mem::take(&mut self.dirty) {
            let start = sector * SECTOR;
            let end = (start + SECTOR).min(self.data.len()).min(surviving.len());
            if start >= end {
                continue;
            }

            // The write to this sector is lost, complete or torn, with equal probability.
            let written = match rng.u8(..3) {
                0 => 0,                         // Lost
                1 => end - start,               // Complete
                _ => rng.usize(..=end - start), // Torn
            };
            surviving[start..start + written].copy_from_slice(&self.data[start..start + written]);
        }

        self.durable.clone_from(&surviving);
        self.data = surviving;
    }
}

/// Truncates `bytes`, or extends them with zeros.
///
/// Users run their tests without optimizations, where `Vec::resize` writes one byte at a time. That
/// takes about a second for a log segment of the default size.
fn resize(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);

    let old_len = bytes.len();
    if len > 2 * old_len {
        // The operating system provides zeroed pages only when they are used.
        let mut grown = vec![0; len];
        grown[..old_len].copy_from_slice(bytes);
        *bytes = grown;
    } else {
        bytes.extend_from_slice(&vec![0; len - old_len]);
    }
}

impl NameChange {
    fn apply(self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Remove(name) => drop(names.remove(&name)),
            Self::Rename { from, to, node } => {
                names.remove(&from);
                names.insert(to, node);
            }
            Self::Set(name, node) => drop(names.insert(name, node)),
        }
    }
}

/// A directory on the disk of a simulated process. A later generation of the process can open it
/// again.
pub struct SimFiles {
    directory: SimDirectory,
    /// The path with which it was opened. It stays the same directory if it is moved.
    path: String,
    held_lock: Mutex<Option<Arc<HeldLock>>>,
}

/// A lock on a directory. Pending operations keep it too, because they can still change files. The
/// last write of [`Files::run_then_write`] does not.
struct HeldLock(SimDirectory);

impl Drop for HeldLock {
    fn drop(&mut self) {
        self.0.change(|disk| disk.locked = false);
    }
}

impl SimFiles {
    pub(super) fn open(process: Arc<SimProcess>, path: &str) -> Arc<Self> {
        let key = process.sim.lock().directory_at(process.id, path);
        let directory = SimDirectory { key, process };
        Arc::new(Self { directory, path: with_slashes(path), held_lock: Mutex::default() })
    }

    /// Makes the next fsync fail.
    pub fn fail_next_sync(&self) {
        self.directory.change(|disk| disk.fail_next_sync = true);
    }

    /// Makes the next fsync of the directory fail. Only the simulator uses it. Not part of the API.
    #[doc(hidden)]
    pub fn fail_next_directory_sync(&self) {
        self.directory.change(|disk| disk.fail_next_directory_sync = true);
    }

    /// Returns the content of a file at once. Only the simulator uses it. Not part of the API.
    #[doc(hidden)]
    #[must_use]
    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        self.at_rest(|disk, _| Some(disk.nodes.get(disk.names.get(name)?)?.data.clone()))
    }

    /// Makes the next read of a file fail.
    pub fn fail_next_read(&self) {
        self.directory.change(|disk| disk.fail_next_read = true);
    }

    /// Makes removals and renames fail for files whose names contain `part`, as on Windows while
    /// another program has them open. `Some("")` selects all files, and `None` ends the fault. It
    /// outlasts restarts of the process.
    pub fn set_files_in_use(&self, part: Option<&str>) {
        self.at_rest(|disk, _| disk.in_use = part.map(str::to_owned));
    }

    /// Makes every operation take `times` as long as usual.
    pub fn set_slowness(&self, times: u32) {
        self.directory.change(|disk| disk.slowness = times);
    }

    /// Stalls the disk: no operation completes until this is reset.
    pub fn set_stalled(&self, stalled: bool) {
        self.directory.change(|disk| disk.stalled = stalled);
    }

    /// Limits the capacity of this directory in bytes. `None` removes the limit.
    /// [`Sim::set_free_disk_bytes`](super::Sim::set_free_disk_bytes) limits all directories
    /// together.
    pub fn set_max_bytes(&self, max_bytes: Option<u64>) {
        self.directory.change(|disk| disk.max_bytes = max_bytes);
    }

    /// Executes `ops` after the operations of all earlier calls, and returns their result. A
    /// separate task does this, so that dropping the caller does not stop them.
    ///
    /// If `ops` succeed, the task then executes `afterwards`. The caller does not wait for those
    /// operations, but the next call does.
    async fn start(&self, ops: Vec<FileOp>, afterwards: Vec<FileOp>) -> io::Result<()> {
        // The calls form a chain: each leaves its `end_receiver` in `disk.last_run` for the next
        // call, and waits until the previous call drops its `end_sender`.
        let (end_sender, end_receiver) = oneshot::channel::<()>();
        let previous_end = self.directory.with(|disk| Ok(disk.last_run.replace(end_receiver)))?;

        let (result_sender, result_receiver) = oneshot::channel();
        let directory = self.directory.clone();

        // Keep the directory locked until `ops` are done, even if `self` is dropped.
        let held_lock = lock(&self.held_lock).clone();
        self.directory.process.spawn(Box::pin(async move {
            if let Some(previous_end) = previous_end {
                let _ = previous_end.await;
            }

            let result = directory.run(ops).await;
            let has_succeeded = result.is_ok();
            drop(held_lock);
            // The caller may have been dropped.
            let _ = result_sender.send(result);

            if has_succeeded {
                // The caller already has its result, so an error cannot be reported.
                let _ = directory.run(afterwards).await;
            }
            drop(end_sender);
        }));

        // The task is dropped if the process is killed.
        result_receiver.await.unwrap_or_else(|_| Err(killed()))
    }

    /// Changes the disk even if its process has ended, because corruption can also occur then.
    pub(super) fn at_rest<T>(&self, act: impl FnOnce(&mut Disk, &mut fastrand::Rng) -> T) -> T {
        let mut state = self.directory.process.sim.lock();
        let super::SimState { disks, rng, .. } = &mut *state;
        act(disks.entry(self.directory.key.clone()).or_default(), rng)
    }
}

/// Identifies a directory. A pending operation keeps this value after its caller was dropped.
#[derive(Clone)]
struct SimDirectory {
    process: Arc<SimProcess>,
    /// The id of the process, and a name that stays the same if the directory is moved.
    key: (u64, String),
}

impl SimDirectory {
    fn with<T>(&self, act: impl FnOnce(&mut Disk) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.process.sim.lock();
        if !self.process.is_current(&state) {
            return Err(killed());
        }
        act(state.disks.entry(self.key.clone()).or_default())
    }

    /// Does nothing if the process has ended.
    fn change(&self, change: impl FnOnce(&mut Disk)) {
        let _ = self.with(|disk| {
            change(disk);
            Ok(())
        });
    }

    /// Waits for the random duration of an operation, and then for as long as the disk is stalled.
    async fn pause(&self, nanos: std::ops::Range<u64>) {
        let nanos = {
            let mut state = self.process.sim.lock();
            let slowness = state.disks.get(&self.key).map_or(1, |disk| disk.slowness.max(1));
            state.rng.u64(nanos) * u64::from(slowness)
        };
        self.process.timer(self.process.now() + Duration::from_nanos(nanos)).await;

        while self.with(|disk| Ok(disk.stalled)).unwrap_or(false) {
            self.process.timer(self.process.now() + STALL_CHECK_INTERVAL).await;
        }
    }

    async fn run(&self, ops: Vec<FileOp>) -> io::Result<()> {
        for op in ops {
            let is_sync = matches!(op, FileOp::SyncData { .. } | FileOp::SyncDir);
            self.pause(if is_sync { SYNC_NANOS } else { WRITE_NANOS }).await;

            let outcome = {
                let mut state = self.process.sim.lock();
                state.trace.event(TraceEvent::FileOperation, &op_numbers(self.process.id, &op));
                state.begin_file_operation(self.process.id)
            };
            if outcome.takes_effect {
                let free = self.process.sim.lock().free_disk_bytes(&self.key);
                self.with(|disk| disk.run(op, free))?;
            }
            if outcome.kills_process {
                self.process.sim.kill(self.process.id);
                return Err(killed());
            }
        }
        Ok(())
    }
}

impl fmt::Debug for SimFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimFiles({}/{})", self.directory.process.id, self.path)
    }
}

#[async_trait]
impl Files for SimFiles {
    async fn lock(&self) -> io::Result<()> {
        self.directory.with(|disk| {
            disk.is_created = true;
            if disk.locked {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            disk.locked = true;
            Ok(())
        })?;

        *lock(&self.held_lock) = Some(Arc::new(HeldLock(self.directory.clone())));
        Ok(())
    }

    async fn list(&self) -> io::Result<Vec<(String, u64)>> {
        self.directory.with(|disk| {
            let len = |node| disk.nodes.get(node).map_or(0, |node| node.data.len() as u64);
            Ok(disk.names.iter().map(|(name, node)| (name.clone(), len(node))).collect())
        })
    }

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        self.directory.pause(WRITE_NANOS).await;

        let SimProcess { sim, id, .. } = &*self.directory.process;
        sim.lock().trace.event(TraceEvent::OpenFile, &[*id, Trace::digest(name.as_bytes())]);
        sim.lock().check_descriptors(*id)?;
        self.directory.with(|disk| disk.open_file(name, mode))
    }

    async fn run(&self, ops: Vec<FileOp>) -> io::Result<()> {
        self.start(ops, Vec::new()).await
    }

    async fn run_then_write(&self, ops: Vec<FileOp>, file: FileId, bytes: Bytes) -> io::Result<()> {
        self.start(ops, vec![FileOp::Write { file, at: 0, parts: vec![bytes] }]).await
    }

    async fn read(&self, file: FileId, at: u64, len: usize) -> io::Result<Bytes> {
        self.directory.pause(WRITE_NANOS).await;
        self.directory.with(|disk| {
            if std::mem::take(&mut disk.fail_next_read) {
                return Err(io::Error::other("injected read failure"));
            }

            let data = &disk.node(file, Access::Read)?.data;
            let start = usize::try_from(at).unwrap_or(usize::MAX).min(data.len());
            let end = start.saturating_add(len).min(data.len());
            Ok(Bytes::copy_from_slice(&data[start..end]))
        })
    }

    fn close(&self, file: FileId) {
        self.directory.change(|disk| {
            // The entry is missing if a kill has already closed the file.
            disk.open.remove(&file.0);
        });
    }

    async fn is_replaced(&self) -> bool {
        self.directory.with(|disk| Ok(disk.path.as_ref() != Some(&self.path))).unwrap_or(false)
    }

    fn file_system(&self) -> Option<Arc<dyn FileSystem>> {
        Some(self.directory.process.clone())
    }

    async fn free_bytes(&self) -> Option<u64> {
        let free = self.directory.process.sim.lock().free_disk_bytes(&self.directory.key);
        self.directory.with(|disk| Ok(disk.free(free))).ok()?
    }

    async fn sync_concurrently(&self, file: FileId) -> io::Result<()> {
        self.directory.run(vec![FileOp::SyncData { file }]).await
    }

    async fn discard(&self, name: &str) -> io::Result<()> {
        self.directory.with(|disk| {
            disk.check_unused(name)?;
            disk.shrink(name);
            Ok(())
        })?;
        self.run(vec![FileOp::Remove { name: name.to_owned() }]).await
    }

    async fn drop_cache(&self, file: FileId, len: u64) {
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        self.directory.change(|disk| {
            if let Ok(node) = disk.node(file, Access::Read) {
                node.drop_cache(len);
            }
        });
    }

    fn random(&self) -> u64 {
        self.directory.process.random()
    }
}

pub(super) fn killed() -> io::Error {
    io::Error::other("the process was killed")
}

/// Describes an operation for the trace: the process, the kind, and two of its arguments.
fn op_numbers(process: u64, op: &FileOp) -> [u64; 4] {
    match op {
        FileOp::Remove { name } => [process, 0, name.len() as u64, 0],
        FileOp::Rename { from, to } => [process, 1, from.len() as u64, to.len() as u64],
        FileOp::SetLen { file, len } => [process, 2, file.0, *len],
        FileOp::SyncData { file } => [process, 3, file.0, 0],
        FileOp::SyncDir => [process, 4, 0, 0],
        FileOp::Write { at, parts, .. } => {
            let digest = parts.iter().fold(0, |d, part| d ^ Trace::digest(part));
            [process, 5, *at, digest]
        }
    }
}

pub(super) const SECTOR: usize = 512;
/// Returns a path as the simulation stores it. On Windows, `Path::join` uses backslashes, and
/// `data\log` would otherwise be another directory than the `data/log` that a test names.
pub(super) fn with_slashes(path: &str) -> String {
    path.replace(std::path::MAIN_SEPARATOR, "/")
}

/// The interval at which an operation on a stalled disk checks whether it can continue.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(10);
const WRITE_NANOS: std::ops::Range<u64> = 2_000..20_000;
pub(super) const SYNC_NANOS: std::ops::Range<u64> = 100_000..2_000_000;
