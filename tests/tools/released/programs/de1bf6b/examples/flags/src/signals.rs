//! The signals that request a shutdown.

use std::io;

#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{CtrlC, CtrlShutdown, ctrl_c, ctrl_shutdown};

/// Receives Ctrl-C, and SIGTERM of Docker, Kubernetes and systemd, from its creation on.
#[cfg(unix)]
pub(crate) struct Signals(Signal, Signal);

/// Receives Ctrl-C, and the shutdown of the system or the container, from its creation on.
#[cfg(windows)]
pub(crate) struct Signals(CtrlC, CtrlShutdown);

impl Signals {
    #[cfg(unix)]
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?))
    }

    #[cfg(windows)]
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(ctrl_c()?, ctrl_shutdown()?))
    }

    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
        }
    }
}
