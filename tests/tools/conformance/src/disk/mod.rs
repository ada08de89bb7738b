//! A simulated disk for tests of stores.
//!
//! It guarantees exactly what [`Files`] requires, and can produce all other permitted outcomes: a
//! crash at any operation, failed operations and damaged data.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;

mod trace;

use self::trace::{Crashes, Replay, Step};
pub(crate) use self::trace::{Image, Unsynced};
use super::lock;
use kontiki::runtime::{FileId, FileOp, Files, OpenMode};

/// A simulated disk with one directory. Clones share the same disk.
///
/// It records all operations since it was created or last crashed. From this trace, the tests
/// compute the result of a crash at any operation.
#[derive(Clone, Default)]
pub struct Disk {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The durable content at the start of the trace.
    first: Image,
    trace: Vec<Step>,
    /// The current content, including data that was not synced.
    current: Image,
    open: BTreeMap<u64, OpenFile>,
    /// The last number that was assigned to a `Files`, an inode or an open file.
    last_number: u64,
    /// The number of the `Files` that locked the directory.
    locked: Option<u64>,
    /// Incremented by each crash. `Files` of an earlier generation return errors.
    generation: u64,
    crashes: u64,
    fail_at: Option<usize>,
    blocks_syncs: bool,
    blocked_runs: VecDeque<(VecDeque<FileOp>, oneshot::Sender<io::Result<()>>)>,
}

struct OpenFile {
    inode: u64,
    is_writable: bool,
}

impl Disk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns access to the disk for a store. Call it each time a store is opened, because each
    /// value has its own lock of the directory.
    #[must_use]
    pub fn files(&self) -> Arc<dyn Files> {
        let mut state = self.lock();
        state.last_number += 1;
        let number = state.last_number;
        let generation = state.generation;
        drop(state);
        Arc::new(DiskFiles { disk: self.clone(), number, generation })
    }

    /// Simulates a power failure. Data that was not synced is randomly lost, different each time.
    pub fn crash(&self) {
        let seed = {
            let mut state = self.lock();
            state.crashes += 1;
            state.crashes
        };
        self.crash_with_seed(seed);
    }

    /// Simulates a power failure with the given random seed.
    pub(crate) fn crash_with_seed(&self, seed: u64) {
        let (first, trace) = self.trace();
        let mut replay = Replay::new(first);
        for step in &trace {
            replay.apply(step);
        }
        self.replace_content(replay.crash(Unsynced::Random(seed)));
    }

    /// Replaces the content of the disk, as after a crash. Earlier `Files` return errors.
    pub(crate) fn replace_content(&self, image: Image) {
        let mut state = self.lock();
        let generation = state.generation + 1;
        let last_number = state.last_number;
        let crashes = state.crashes;
        let first = image.clone();
        *state =
            State { first, current: image, generation, last_number, crashes, ..State::default() };
    }

    /// Returns the current content, including data that was not synced.
    pub(crate) fn image(&self) -> Image {
        self.lock().current.clone()
    }

    /// Returns all points of the trace at which a crash is possible: before each step and after the
    /// last one.
    pub(crate) fn crashes(&self) -> Crashes {
        let (first, trace) = self.trace();
        Crashes::new(first, trace)
    }

    /// Returns the number of steps in the trace.
    pub(crate) fn steps(&self) -> usize {
        self.lock().trace.len()
    }

    /// Makes the step with this number in the trace fail. A failed sync discards the data that it
    /// should have made durable.
    pub(crate) fn fail_at(&self, step: usize) {
        self.lock().fail_at = Some(step);
    }

    /// Returns whether the injected failure has occurred.
    pub(crate) fn has_failed(&self) -> bool {
        self.lock().fail_at.is_none()
    }

    /// Blocks all syncs, and the operations after them.
    pub(crate) fn block_syncs(&self) {
        self.lock().blocks_syncs = true;
    }

    /// Executes the blocked operations.
    pub(crate) fn release_syncs(&self) {
        let mut state = self.lock();
        state.blocks_syncs = false;
        let blocked_runs = std::mem::take(&mut state.blocked_runs);
        for (ops, sender) in blocked_runs {
            let done = ops.into_iter().try_for_each(|op| state.run(op));
            // The caller may have dropped its future. The operations take effect anyway.
            let _ = sender.send(done);
        }
    }

    fn trace(&self) -> (Image, Vec<Step>) {
        let state = self.lock();
        (state.first.clone(), state.trace.clone())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").finish_non_exhaustive()
    }
}

impl State {
    /// Executes operations in order. If one must wait for a blocked fsync, queues the remaining
    /// operations, and returns a receiver for their result.
    fn run_or_block(
        &mut self,
        mut ops: VecDeque<FileOp>,
    ) -> io::Result<Option<oneshot::Receiver<io::Result<()>>>> {
        while let Some(op) = ops.pop_front() {
            let is_sync = matches!(op, FileOp::SyncData { .. } | FileOp::SyncDir);
            if !self.blocked_runs.is_empty() || (self.blocks_syncs && is_sync) {
                ops.push_front(op);
                let (sender, receiver) = oneshot::channel();
                self.blocked_runs.push_back((ops, sender));
                return Ok(Some(receiver));
            }
            self.run(op)?;
        }
        Ok(None)
    }

    fn run(&mut self, op: FileOp) -> io::Result<()> {
        let step = match op {
            FileOp::Remove { name } => {
                self.current.names.get(&name).ok_or(io::ErrorKind::NotFound)?;
                Step::Remove { name }
            }
            FileOp::Rename { from, to } => {
                self.current.names.get(&from).ok_or(io::ErrorKind::NotFound)?;
                Step::Rename { from, to }
            }
            FileOp::SetLen { file, len } => {
                let len = usize::try_from(len).map_err(io::Error::other)?;
                Step::SetLen { inode: self.writable_node(file)?, len }
            }
            FileOp::SyncData { file } => Step::Sync { inode: self.opened(file)?.inode },
            FileOp::SyncDir => Step::SyncNames,
            FileOp::Write { file, at, parts } => {
                let at = usize::try_from(at).map_err(io::Error::other)?;
                Step::Write { inode: self.writable_node(file)?, at, bytes: parts.concat().into() }
            }
        };
        self.step(step)
    }

    /// Executes a step and adds it to the trace, unless the injected failure is due.
    fn step(&mut self, step: Step) -> io::Result<()> {
        if self.fail_at == Some(self.trace.len()) {
            self.fail_at = None;
            if let Step::Sync { inode } = step {
                self.trace.push(Step::SyncFailed { inode });
            }
            return Err(io::Error::other("injected disk failure"));
        }

        self.current.apply(&step);
        self.trace.push(step);
        Ok(())
    }

    fn opened(&self, file: FileId) -> io::Result<&OpenFile> {
        Ok(self.open.get(&file.0).ok_or(io::ErrorKind::InvalidInput)?)
    }

    fn writable_node(&self, file: FileId) -> io::Result<u64> {
        let opened = self.opened(file)?;
        if !opened.is_writable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(opened.inode)
    }

    fn open(&mut self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        let inode = match (self.current.names.get(name).copied(), mode) {
            (Some(inode), OpenMode::Create) => {
                self.step(Step::Empty { inode })?;
                inode
            }
            (Some(inode), _) => inode,
            (None, OpenMode::Create) => {
                self.last_number += 1;
                let inode = self.last_number;
                self.step(Step::Create { name: name.to_owned(), inode })?;
                inode
            }
            (None, _) => return Err(io::ErrorKind::NotFound.into()),
        };

        self.last_number += 1;
        self.open.insert(self.last_number, OpenFile { inode, is_writable: mode != OpenMode::Read });
        Ok(FileId(self.last_number))
    }
}

struct DiskFiles {
    disk: Disk,
    number: u64,
    generation: u64,
}

impl DiskFiles {
    fn with<T>(&self, act: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.lock();
        if state.generation != self.generation {
            return Err(io::Error::other("the disk has crashed since it was opened"));
        }
        act(&mut state)
    }
}

#[async_trait]
impl Files for DiskFiles {
    async fn lock(&self) -> io::Result<()> {
        self.with(|state| match state.locked {
            Some(_) => Err(io::ErrorKind::WouldBlock.into()),
            None => {
                state.locked = Some(self.number);
                Ok(())
            }
        })
    }

    async fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let listed = self.with(|state| Ok(state.current.list()))?;
        Ok(listed.into_iter().map(|(name, len)| (name, len as u64)).collect())
    }

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        self.with(|state| state.open(name, mode))
    }

    async fn run(&self, ops: Vec<FileOp>) -> io::Result<()> {
        let blocked = self.with(|state| state.run_or_block(ops.into()))?;
        let Some(receiver) = blocked else { return Ok(()) };
        receiver.await.unwrap_or_else(|_| {
            Err(io::Error::other("the disk crashed before the operation completed"))
        })
    }

    async fn read(&self, file: FileId, at: u64, len: usize) -> io::Result<Bytes> {
        self.with(|state| {
            let inode = state.opened(file)?.inode;
            let data = state.current.inodes.get(&inode).ok_or(io::ErrorKind::NotFound)?;
            let start = usize::try_from(at).unwrap_or(usize::MAX).min(data.len());
            let end = start.saturating_add(len).min(data.len());
            Ok(Bytes::copy_from_slice(&data[start..end]))
        })
    }

    fn close(&self, file: FileId) {
        // After a crash, the file is already closed.
        let _ = self.with(|state| Ok(state.open.remove(&file.0)));
    }

    fn random(&self) -> u64 {
        // A constant keeps the cases reproducible.
        0
    }
}

impl Drop for DiskFiles {
    fn drop(&mut self) {
        let number = self.number;
        let _ = self.with(|state| {
            if state.locked == Some(number) {
                state.locked = None;
            }
            Ok(())
        });
    }
}

impl fmt::Debug for DiskFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DiskFiles({})", self.number)
    }
}
