//! Sends heartbeats to the other servers, and reports their changes.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use super::HostLink;
use super::servers::ServerChange;
use crate::common::id::NodeId;
use crate::common::lock::lock;
use crate::runtime::BoxFuture;

impl HostLink {
    /// Returns the failure detector of the link, through which all Raft groups of this server reach
    /// the other servers. The future sends heartbeats until the link is dropped.
    ///
    /// Calls `changed` after a server was added, has failed, has returned, has started again or has
    /// left the cluster. [`HostShare::is_alive`] is up to date by then. `changed` must not hold a
    /// strong reference to the link.
    ///
    /// [`HostShare::is_alive`]: crate::driver::HostShare::is_alive
    pub(crate) fn watch(
        self: &Arc<Self>,
        changed: impl Fn(NodeId) + Send + 'static,
    ) -> BoxFuture<'static> {
        let link = Arc::downgrade(self);
        let mut timer = self.runtime.timer(self.runtime.now());

        Box::pin(poll_fn(move |cx| {
            let Some(link) = link.upgrade() else { return Poll::Ready(()) };
            loop {
                link.watcher.register(cx.waker());
                link.report_changes(&changed);
                if timer.as_mut().poll(cx).is_pending() {
                    return Poll::Pending;
                }

                link.send_heartbeats();

                // An idle group would not notice that its replica on this server has stopped.
                link.wake_stopped_groups();

                // The interval begins now, so that a process that was suspended does not count
                // several ticks at once.
                timer.as_mut().reset(link.runtime.now() + link.interval);
            }
        }))
    }

    /// Publishes which servers are alive, and then calls `changed` for each changed server.
    fn report_changes(&self, changed: &impl Fn(NodeId)) {
        let changes = lock(&self.servers).take_changes();
        for ServerChange { server, is_alive } in &changes {
            let name = server.to_string();
            let was_alive = self.share.is_alive(&name);
            if was_alive && !is_alive {
                tracing::warn!(%server, "a server has failed, or was removed");
            } else if !was_alive && *is_alive {
                tracing::info!(%server, "a failed server has returned");
            }
            self.share.set_alive(&name, *is_alive);
        }

        for change in changes {
            changed(change.server);
        }
    }

    fn send_heartbeats(&self) {
        let routes = lock(&self.servers).tick();
        for route in routes {
            // A server that cannot be reached now receives the next one.
            let _ = self.transport.send(&route.peer, self.envelope(&route, None));
        }
    }
}
