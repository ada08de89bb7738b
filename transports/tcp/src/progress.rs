//! Tells the sender that its data still arrives. On a slow link, its ping may wait for minutes
//! behind a large message, and it would take the connection for dead.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use futures::io::{AsyncRead, AsyncWrite};
use kontiki::runtime::{BoxStream, Runtime};
use kontiki::transport::frame::frame;

use crate::handshake::KIND_PROGRESS;
use crate::machines::Machine;

/// An incoming connection. Once started, it sends a frame if it reads data, and has written
/// nothing for a while.
pub(crate) struct Reporting {
    stream: BoxStream,
    /// `None` while no progress is reported.
    runtime: Option<Arc<dyn Runtime>>,
    /// The time of the last frame.
    reported_at: Option<Instant>,
    /// The rest of a frame. If it is empty, only the flush is missing.
    unsent: Option<Bytes>,
    /// The machine of the peer, once it is identified.
    pub(crate) machine: Option<Arc<Machine>>,
}

impl Reporting {
    pub(crate) fn new(stream: BoxStream) -> Self {
        Self { stream, runtime: None, reported_at: None, unsent: None, machine: None }
    }

    pub(crate) fn start_reports(&mut self, runtime: Arc<dyn Runtime>) {
        self.reported_at = Some(runtime.now());
        self.runtime = Some(runtime);
    }

    pub(crate) fn peer_name(&self) -> Option<&str> {
        self.stream.peer_name()
    }

    fn stop_reports(&mut self) {
        self.runtime = None;
        self.unsent = None;
    }

    /// Queues a report if nothing was written for [`INTERVAL`].
    fn queue_report_if_due(&mut self) {
        let Some(runtime) = &self.runtime else { return };

        let now = runtime.now();
        if self.reported_at.is_none_or(|reported_at| reported_at + INTERVAL <= now) {
            self.reported_at = Some(now);
            self.unsent.get_or_insert_with(|| frame(KIND_PROGRESS, &[]));
        }
    }

    /// Writes and flushes the queued report, if there is one.
    fn poll_report(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(unsent) = &mut self.unsent else { return Poll::Ready(Ok(())) };
        while !unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => unsent.advance(written),
            }
        }

        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.unsent = None;
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Reporting {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();

        // A failed report does not fail the read: the messages that have arrived are still valid.
        if this.unsent.is_some()
            && let Poll::Ready(Err(_)) = this.poll_report(cx)
        {
            this.stop_reports();
        }

        let read = ready!(Pin::new(&mut this.stream).poll_read(cx, into))?;
        if read > 0
            && let Some(machine) = &this.machine
        {
            machine.count_read();
        }
        this.queue_report_if_due();
        Poll::Ready(Ok(read))
    }
}

impl AsyncWrite for Reporting {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Complete a queued report first, so that the bytes of two frames are not interleaved.
        ready!(self.poll_report(cx))?;
        self.reported_at = self.runtime.as_ref().map(|runtime| runtime.now());
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stop_reports();
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

/// Longer than the time between two pings, so that a fast link needs no such frames.
const INTERVAL: Duration = Duration::from_millis(1_500);
