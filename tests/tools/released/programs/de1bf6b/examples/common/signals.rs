//! The signals that request a shutdown: Ctrl-C, and SIGTERM of Docker, Kubernetes and systemd.
//!
//! Without a handler, SIGTERM ends a leader before it has transferred its leadership, and has no
//! effect at all on process 1 of a container.

use std::io;
use std::pin::pin;

use async_signal::{Signal, Signals};
use futures::StreamExt as _;
use futures::future::{Either, select};

/// Receives the signals from its creation on. Works with every runtime.
pub(crate) struct Shutdown(Signals);

impl Shutdown {
    pub(crate) fn new() -> io::Result<Self> {
        // Windows has only Ctrl-C.
        let signals = if cfg!(unix) { &[Signal::Int, Signal::Term][..] } else { &[Signal::Int] };
        Signals::new(signals).map(Self)
    }

    /// Runs `work`. Returns `None` if a signal arrives before its end.
    pub(crate) async fn unless_requested<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        match select(self.0.next(), pin!(work)).await {
            Either::Left(_) => None,
            Either::Right((output, _)) => Some(output),
        }
    }
}
