//! What the adapters for smol and async-std share.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::channel::oneshot;

use super::{BoxFuture, Timer};

pub(super) fn timer(deadline: Instant) -> Pin<Box<dyn Timer>> {
    Box::pin(AsyncIoTimer(async_io::Timer::at(deadline)))
}

struct AsyncIoTimer(async_io::Timer);

impl Timer for AsyncIoTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        self.0.set_at(deadline);
    }
}

impl Future for AsyncIoTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.0).poll(cx).map(drop)
    }
}

/// Passes `work` to `start` and returns a future that completes when `work` has ended or panicked.
///
/// smol and async-std cancel a job when its handle is dropped, unlike tokio. This function makes
/// all runtimes behave like tokio.
pub(super) fn detached(
    work: Box<dyn FnOnce() + Send>,
    start: impl FnOnce(Box<dyn FnOnce() + Send>),
) -> BoxFuture<'static> {
    let (ended, end) = oneshot::channel::<()>();
    start(Box::new(move || {
        // Dropped when the work returns or panics.
        let _ended = ended;
        work();
    }));
    Box::pin(async move {
        let _ = end.await;
    })
}

/// Returns the listener that `bind` creates. On Windows, waits briefly for an address in use.
///
/// There, the reactor's last poll of a dropped listener can keep its socket open for some
/// milliseconds. A server that restarts within its process would otherwise fail to listen.
pub(super) async fn bind_after_close<L, F>(bind: impl Fn() -> F) -> io::Result<L>
where
    F: Future<Output = io::Result<L>>,
{
    let retries = if cfg!(windows) { BIND_RETRIES } else { 0 };
    for _ in 0..retries {
        match bind().await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            result => return result,
        }
        async_io::Timer::after(BIND_RETRY_DELAY).await;
    }
    bind().await
}

const BIND_RETRIES: u32 = 25;
const BIND_RETRY_DELAY: Duration = Duration::from_millis(10);
