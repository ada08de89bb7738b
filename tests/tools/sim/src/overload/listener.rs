//! The port at which a server accepts its clients. Each connection needs a file descriptor.

use std::time::Duration;

use futures::StreamExt as _;
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::future::select;
use futures::lock::Mutex;
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::SimProcess;

pub(super) struct Listener {
    /// Reports closed connections to the next client. The other clients wait for the lock.
    closed: Mutex<UnboundedReceiver<()>>,
    report_closed: UnboundedSender<()>,
}

impl Listener {
    pub(super) fn new() -> Self {
        let (report_closed, closed) = unbounded();
        Self { closed: Mutex::new(closed), report_closed }
    }

    /// Waits until the server has a free descriptor. The descriptor of a closed connection goes to
    /// the next client at once, so the transport hardly gets one while clients wait.
    pub(super) async fn accept(&self, server: &SimProcess) -> Connection {
        let mut closed = self.closed.lock().await;
        loop {
            if let Ok(descriptor) = server.open_descriptor() {
                let report_closed = self.report_closed.clone();
                return Connection { _descriptor: Box::new(descriptor), report_closed };
            }
            select(closed.next(), server.timer(server.now() + ACCEPT_PAUSE)).await;
        }
    }
}

/// The connection of a client, which holds a descriptor of the server.
pub(super) struct Connection {
    _descriptor: Box<dyn Send>,
    report_closed: UnboundedSender<()>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The listener may be gone.
        let _ = self.report_closed.unbounded_send(());
    }
}

/// The time after which the listener notices a descriptor that the node has closed.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
