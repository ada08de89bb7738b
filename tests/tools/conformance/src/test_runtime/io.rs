//! The sockets and files of a [`TestRuntime`].

use std::future::poll_fn;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncRead, AsyncWrite};
use kontiki::runtime::{
    BoxFuture, BoxStream, FileId, FileOp, FileSystem, Files, Listener, Net, OpenMode, Stream,
};

use super::clock::{Clock, Pause};
use super::{MAX_SLOWDOWN, TestRuntime};
use crate::lock;

impl TestRuntime {
    fn net(&self) -> io::Result<&dyn Net> {
        let reason = "`TestRuntime::fast_forward` has no sockets; use `TestRuntime::new`";
        self.net.as_deref().ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, reason))
    }
}

#[async_trait]
impl Net for TestRuntime {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        Ok(Box::new(TestStream(self.net()?.dial(address).await?)))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TestListener(self.net()?.listen(address).await?)))
    }

    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        self.net()?.lookup(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        Ok(Box::new(TestStream(self.net()?.connect(address).await?)))
    }

    async fn handshake(&self, address: &str, stream: BoxStream) -> io::Result<BoxStream> {
        self.net()?.handshake(address, stream).await
    }
}

struct TestListener(Box<dyn Listener>);

#[async_trait]
impl Listener for TestListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        let (stream, peer) = self.0.accept().await?;
        Ok((Box::new(TestStream(stream)), peer))
    }

    fn handshake(&self, stream: BoxStream) -> BoxFuture<'static, io::Result<BoxStream>> {
        self.0.handshake(stream)
    }

    fn local_address(&self) -> io::Result<String> {
        self.0.local_address()
    }
}

struct TestStream(BoxStream);

impl Stream for TestStream {
    fn peer_name(&self) -> Option<&str> {
        self.0.peer_name()
    }

    /// The kernel measures this timeout in real time, also while the clock is paused.
    fn set_max_unacknowledged(&self, limit: Duration) {
        self.0.set_max_unacknowledged(limit.saturating_mul(MAX_SLOWDOWN));
    }
}

impl AsyncRead for TestStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl AsyncWrite for TestStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, parts)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(cx)
    }
}

/// A directory or a file system whose operations pause the clock. They run on their own threads.
pub(super) struct Pausing<T: ?Sized> {
    clock: Arc<Clock>,
    inner: Arc<T>,
}

impl<T: ?Sized> Pausing<T> {
    pub(super) fn new(clock: &Arc<Clock>, inner: Arc<T>) -> Self {
        Self { clock: Arc::clone(clock), inner }
    }

    /// Awaits a file operation. The clock is paused from each poll until the next wakeup.
    async fn paused<O>(&self, operation: impl Future<Output = O>) -> O {
        let mut operation = pin!(operation);
        let mut pending = None;
        poll_fn(|cx| {
            let pause = Mutex::new(Some(self.clock.pause()));
            let waker = Arc::new(EndsPause { pause, waker: cx.waker().clone() });
            pending.replace(PendingOperation(Arc::clone(&waker)));
            operation.as_mut().poll(&mut Context::from_waker(&waker.into()))
        })
        .await
    }
}

/// The waker of a file operation. The pause ends with the wakeup, not with the next poll, because
/// the caller may wait for a timer before it polls the operation again.
struct EndsPause {
    pause: Mutex<Option<Pause>>,
    waker: Waker,
}

impl EndsPause {
    fn end(&self) {
        let pause = lock(&self.pause).take();
        drop(pause);
    }
}

impl Wake for EndsPause {
    fn wake(self: Arc<Self>) {
        self.waker.wake_by_ref();
        self.end();
    }
}

/// Ends the pause if the operation is polled again or dropped, even if it keeps its waker.
struct PendingOperation(Arc<EndsPause>);

impl Drop for PendingOperation {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// Error messages contain this text as the name of the directory.
impl<T: fmt::Debug + ?Sized> fmt::Debug for Pausing<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

#[async_trait]
impl Files for Pausing<dyn Files> {
    async fn lock(&self) -> io::Result<()> {
        self.paused(self.inner.lock()).await
    }

    async fn list(&self) -> io::Result<Vec<(String, u64)>> {
        self.paused(self.inner.list()).await
    }

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        self.paused(self.inner.open(name, mode)).await
    }

    async fn run(&self, ops: Vec<FileOp>) -> io::Result<()> {
        self.paused(self.inner.run(ops)).await
    }

    async fn run_then_write(&self, ops: Vec<FileOp>, file: FileId, bytes: Bytes) -> io::Result<()> {
        self.paused(self.inner.run_then_write(ops, file, bytes)).await
    }

    async fn read(&self, file: FileId, at: u64, len: usize) -> io::Result<Bytes> {
        self.paused(self.inner.read(file, at, len)).await
    }

    fn close(&self, file: FileId) {
        self.inner.close(file);
    }

    async fn is_replaced(&self) -> bool {
        self.paused(self.inner.is_replaced()).await
    }

    fn file_system(&self) -> Option<Arc<dyn FileSystem>> {
        Some(Arc::new(Pausing::new(&self.clock, self.inner.file_system()?)))
    }

    async fn free_bytes(&self) -> Option<u64> {
        self.paused(self.inner.free_bytes()).await
    }

    async fn sync_concurrently(&self, file: FileId) -> io::Result<()> {
        self.paused(self.inner.sync_concurrently(file)).await
    }

    async fn discard(&self, name: &str) -> io::Result<()> {
        self.paused(self.inner.discard(name)).await
    }

    async fn drop_cache(&self, file: FileId, len: u64) {
        self.paused(self.inner.drop_cache(file, len)).await;
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

#[async_trait]
impl FileSystem for Pausing<dyn FileSystem> {
    async fn exists(&self, path: &Path) -> io::Result<bool> {
        self.paused(self.inner.exists(path)).await
    }

    async fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        self.paused(self.inner.is_mount_point(path)).await
    }

    async fn move_directory(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.paused(self.inner.move_directory(from, to)).await
    }

    async fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.paused(self.inner.remove_directory(path)).await
    }
}
