//! The body of a backup, which releases its snapshot if the client stops reading.
//!
//! An open snapshot keeps its disk space, even after a newer one has replaced it. Many HTTP servers
//! wait for a client forever, so the download has a timeout of its own.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::io::AsyncRead;

use crate::common::lock::lock;
use crate::runtime::{ByteReader, Runtime};

pub(super) struct Download(Arc<Mutex<State>>);

struct State {
    /// `None` after the timeout.
    source: Option<ByteReader>,
    /// The number of checks since the client has last read.
    idle_checks: u32,
    /// Whether the client waits for the source, which is no fault of the client.
    is_waiting: bool,
}

impl Download {
    pub(super) fn start(runtime: Arc<dyn Runtime>, source: ByteReader) -> ByteReader {
        let state = State { source: Some(source), idle_checks: 0, is_waiting: false };
        let state = Arc::new(Mutex::new(state));
        runtime.spawn(Box::pin(watch(Arc::clone(&runtime), Arc::downgrade(&state))));
        Box::pin(Self(state))
    }
}

impl AsyncRead for Download {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = lock(&self.0);
        let Some(source) = &mut state.source else {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, STALLED)));
        };

        let read = source.as_mut().poll_read(cx, into);
        state.is_waiting = read.is_pending();
        state.idle_checks = 0;
        read
    }
}

/// Drops the source of a download that is not read. Ends soon after the download.
async fn watch(runtime: Arc<dyn Runtime>, download: Weak<Mutex<State>>) {
    loop {
        runtime.timer(runtime.now() + CHECK_INTERVAL).await;
        let Some(download) = download.upgrade() else { return };

        let mut state = lock(&download);
        state.idle_checks += 1;
        let max_checks = if state.is_waiting { MAX_WAITING_CHECKS } else { MAX_IDLE_CHECKS };
        if state.idle_checks > max_checks {
            state.source = None;
            tracing::warn!("{STALLED}");
            return;
        }
    }
}

const STALLED: &str = "the download of a backup was cancelled, because it has stopped";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_IDLE_CHECKS: u32 = 30;
/// The source may be slow. But an HTTP server whose socket is full may also ignore its wake-up.
const MAX_WAITING_CHECKS: u32 = 60;

#[cfg(all(test, feature = "runtime-sim"))]
mod tests {
    use futures::io::{AsyncReadExt as _, repeat};

    use super::*;
    use crate::runtime::sim::Sim;

    #[test]
    fn only_a_client_that_stops_reading_loses_its_download() {
        let sim = Sim::new(1);
        let runtime = sim.process(1);
        let test = async move {
            let mut download = Download::start(runtime.clone(), Box::pin(repeat(0)));
            for (seconds, is_kept) in [(29, true), (29, true), (32, false)] {
                runtime.timer(runtime.now() + Duration::from_secs(seconds)).await;
                assert_eq!(download.read(&mut [0]).await.is_ok(), is_kept);
            }
        };
        sim.run_until(Duration::from_secs(100), test).unwrap();
    }
}
