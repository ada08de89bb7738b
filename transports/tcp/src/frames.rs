//! Reads the frames of a peer, with a timeout, and reports invalid ones.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::io::AsyncRead;
use kontiki::runtime::Timer;
use kontiki::transport::frame::{FrameError, read_frame};

use crate::Shared;
use crate::stats::Rejection;

/// The reason why a connection ends.
#[derive(Debug)]
pub(crate) enum ConnectionEnd {
    Bad(String),
    /// Closed by the peer, between two frames.
    Closed,
    /// The peer was not identified in time.
    Expired,
    Forged,
    Lost(io::Error),
    Stalled,
}

impl ConnectionEnd {
    /// Counts and logs the end of the connection from the address `from`. Warnings are
    /// rate-limited, because a host can cause any number of them.
    pub(crate) fn report(&self, shared: &Shared, from: &str) {
        match self {
            Self::Bad(error) => {
                shared.reject(from, Rejection::BadFrame);
                if shared.may_warn("invalid frame") {
                    tracing::warn!(%from, %error, "closed a connection: invalid frame");
                }
            }
            Self::Closed => {}
            Self::Expired => {
                shared.reject(from, Rejection::Expired);
                tracing::debug!(%from, "closed the connection of an unidentified peer");
            }
            Self::Forged => {
                shared.reject(from, Rejection::Forged);
                if shared.may_warn("forged") {
                    let reason = "message from another server or group";
                    tracing::warn!(%from, reason, "closed a connection");
                }
            }
            Self::Lost(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                shared.reject(from, Rejection::Forged);
                if shared.may_warn("forged") {
                    tracing::warn!(%from, "closed a connection: {error}");
                }
            }
            Self::Lost(error) => tracing::debug!(%from, %error, "connection lost"),
            Self::Stalled => {
                shared.reject(from, Rejection::Stalled);
                if shared.may_warn("stalled") {
                    tracing::warn!(%from, "closed a connection: no progress before the timeout");
                }
            }
        }
    }
}

/// Reads the next frame. Fails if no byte arrives for
/// [`stall_timeout`](crate::TcpConfig::stall_timeout). A slow frame that makes progress may take
/// longer.
pub(crate) async fn next_frame(
    shared: &Shared,
    stream: &mut (impl AsyncRead + Unpin),
    max_bytes: u64,
) -> Result<(u8, Bytes), ConnectionEnd> {
    let mut reader = StallTimeout { stream, shared, waiting: false, timer: None };
    read_frame(&mut reader, max_bytes).await.map_err(|error| match error {
        FrameError::Closed => ConnectionEnd::Closed,
        FrameError::Io(error) if error.kind() == io::ErrorKind::TimedOut => ConnectionEnd::Stalled,
        FrameError::Io(error) => ConnectionEnd::Lost(error),
        error => ConnectionEnd::Bad(error.to_string()),
    })
}

pub(crate) fn unexpected_frame(kind: u8) -> ConnectionEnd {
    ConnectionEnd::Bad(format!("unexpected frame of kind {kind}"))
}

/// A reader that fails if no byte arrives before the timeout.
struct StallTimeout<'a, S> {
    stream: &'a mut S,
    shared: &'a Shared,
    waiting: bool,
    timer: Option<Pin<Box<dyn Timer>>>,
}

impl<S: AsyncRead + Unpin> AsyncRead for StallTimeout<'_, S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, shared, waiting, timer } = self.get_mut();
        if let Poll::Ready(read) = Pin::new(stream).poll_read(cx, into) {
            *waiting = false;
            return Poll::Ready(read);
        }

        // The timeout starts again with the first pending read after any progress.
        let deadline = || shared.runtime.now() + shared.config.stall_timeout;
        let timer = timer.get_or_insert_with(|| shared.runtime.timer(deadline()));
        if !*waiting {
            *waiting = true;
            timer.as_mut().reset(deadline());
        }

        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}
