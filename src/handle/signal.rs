//! The signals with which the operating system requests a shutdown.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use async_signal::{Signal, Signals};
use futures::StreamExt as _;

/// Returns a future that completes on SIGINT (Ctrl-C) or SIGTERM, on every runtime. Pass it to
/// [`run_until`](crate::Raft::run_until).
///
/// Docker, Kubernetes and systemd stop a service with SIGTERM. Without a handler, that signal ends
/// a leader before it has transferred its leadership, so clients wait for an election.
///
/// This call installs the handlers; nothing else in kontiki does. A signal that arrives before the
/// first poll is not lost. From this call on, the signals no longer end the process, even after the
/// future is dropped. That has two consequences:
///
/// - Call this function after the node has started, just before you wait for the future. Otherwise,
///   Ctrl-C cannot end a start that waits for other servers.
/// - A second Ctrl-C does not abort the shutdown. [`shutdown`](crate::Raft::shutdown) has a time
///   limit, even without a quorum, and SIGKILL still ends the process at once.
///
/// # Windows
///
/// On Windows, the future completes only on Ctrl-C, and only the handler that was installed last
/// receives it. Use either this function or tokio's `ctrl_c` there, not both. On Unix, both receive
/// the signal.
///
/// # Errors
///
/// Returns an error if the handlers cannot be installed, for example without free file descriptors.
#[doc(alias("ctrl_c", "SIGINT", "SIGTERM"))]
pub fn shutdown_signal() -> io::Result<ShutdownSignal> {
    let kinds = if cfg!(unix) { &[Signal::Int, Signal::Term][..] } else { &[Signal::Int] };
    Ok(ShutdownSignal { signals: Signals::new(kinds)?, has_arrived: false })
}

/// The future of [`shutdown_signal`]. It stays ready after a signal, so several steps of an
/// application can each wait for `&mut signal`.
#[derive(Debug)]
#[must_use = "the signals are ignored unless this future is polled"]
pub struct ShutdownSignal {
    signals: Signals,
    has_arrived: bool,
}

impl Future for ShutdownSignal {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if !self.has_arrived {
            // An error counts as a signal. Otherwise, nothing could stop the application any more.
            let _ = ready!(self.signals.poll_next_unpin(cx));
            self.has_arrived = true;
        }
        Poll::Ready(())
    }
}
