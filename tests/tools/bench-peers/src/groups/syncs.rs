//! A runtime that counts how often the disk is synced.

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::runtime::{
    BoxFuture, BoxStream, FileId, FileOp, Files, Listener, Net, OpenMode, Runtime, Smol, Timer,
};

#[derive(Debug)]
pub(super) struct Counting {
    smol: Smol,
    syncs: Arc<AtomicU64>,
}

impl Counting {
    pub(super) fn new() -> Self {
        Self { smol: Smol::new(), syncs: Arc::default() }
    }

    /// Returns the number of syncs so far.
    pub(super) fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }
}

impl Runtime for Counting {
    fn spawn(&self, task: BoxFuture<'static>) {
        self.smol.spawn(task);
    }

    fn now(&self) -> Instant {
        self.smol.now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        self.smol.timer(deadline)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        self.smol.spawn_blocking(work)
    }

    fn directory(&self, path: &Path) -> io::Result<Arc<dyn Files>> {
        let files = self.smol.directory(path)?;
        Ok(Arc::new(Counted { files, syncs: Arc::clone(&self.syncs) }))
    }
}

#[async_trait]
impl Net for Counting {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        self.smol.dial(address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.smol.listen(address).await
    }
}

#[derive(Debug)]
struct Counted {
    files: Arc<dyn Files>,
    syncs: Arc<AtomicU64>,
}

impl Counted {
    fn count(&self, ops: &[FileOp]) {
        let is_sync = |op: &&FileOp| matches!(op, FileOp::SyncData { .. } | FileOp::SyncDir);
        let count = ops.iter().filter(is_sync).count();
        self.syncs.fetch_add(count as u64, Ordering::Relaxed);
    }
}

#[async_trait]
impl Files for Counted {
    async fn lock(&self) -> io::Result<()> {
        self.files.lock().await
    }

    async fn list(&self) -> io::Result<Vec<(String, u64)>> {
        self.files.list().await
    }

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        self.files.open(name, mode).await
    }

    async fn run(&self, ops: Vec<FileOp>) -> io::Result<()> {
        self.count(&ops);
        self.files.run(ops).await
    }

    async fn run_then_write(&self, ops: Vec<FileOp>, file: FileId, bytes: Bytes) -> io::Result<()> {
        self.count(&ops);
        self.files.run_then_write(ops, file, bytes).await
    }

    async fn read(&self, file: FileId, at: u64, len: usize) -> io::Result<Bytes> {
        self.files.read(file, at, len).await
    }

    fn close(&self, file: FileId) {
        self.files.close(file);
    }

    async fn free_bytes(&self) -> Option<u64> {
        self.files.free_bytes().await
    }

    async fn sync_concurrently(&self, file: FileId) -> io::Result<()> {
        self.count(&[FileOp::SyncData { file }]);
        self.files.sync_concurrently(file).await
    }

    async fn discard(&self, name: &str) -> io::Result<()> {
        self.files.discard(name).await
    }

    async fn drop_cache(&self, file: FileId, len: u64) {
        self.files.drop_cache(file, len).await;
    }

    fn random(&self) -> u64 {
        self.files.random()
    }
}
