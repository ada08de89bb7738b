//! Calls to servers. Each call must end soon after its deadline, even if the server hangs.

use std::fmt::Debug;
use std::time::Duration;

use futures::future::{Either, select};
use futures::pin_mut;
use kontiki::NodeId;
use kontiki::runtime::Runtime as _;

use crate::checker::Invariant;
use crate::cluster::Cluster;

impl Cluster {
    /// Waits for a call to a server. Returns `None` if it does not end, which is allowed only if
    /// the server was paused.
    pub(crate) async fn call<T: Debug>(
        &self,
        server: NodeId,
        what: &str,
        call: impl Future<Output = T>,
    ) -> Option<T> {
        self.call_within(self.max_call_time(), server, what, call).await
    }

    /// Like [`call`](Self::call), for a call that may take `limit`.
    pub(crate) async fn call_within<T: Debug>(
        &self,
        limit: Duration,
        server: NodeId,
        what: &str,
        call: impl Future<Output = T>,
    ) -> Option<T> {
        self.checker.checks(Invariant::CallsEnd);
        let process = self.sim.process(0);
        let since = self.sim.elapsed();
        let timer = process.timer(process.now() + limit);
        pin_mut!(call);
        if let Either::Left((result, _)) = select(call, timer).await {
            self.hash_result(server, &result);
            return Some(result);
        }

        if self.checker.was_paused(server, since) {
            self.checker.excuse(Invariant::CallsEnd, "the server was paused");
        } else {
            let what = format!("{what} at server {server} did not end within {limit:?}");
            self.checker.violated(Invariant::CallsEnd, what);
        }
        None
    }

    /// Returns the maximum duration of a call that joins a cluster. An accepted server waits for
    /// its state for 30 request timeouts.
    pub(crate) fn max_join_time(&self) -> Duration {
        32 * self.max_call_time()
    }

    /// Returns the maximum duration of a call with this many commands. Each of them may be proposed
    /// separately.
    pub(crate) fn max_unit_time(&self, commands: u32) -> Duration {
        commands * self.max_call_time()
    }

    /// Returns the maximum duration of a shutdown. A server with many groups first stops them.
    pub(crate) fn max_shutdown_time(&self) -> Duration {
        if self.options.groups > 0 { 3 * self.max_call_time() } else { self.max_call_time() }
    }

    /// Returns the maximum duration of a call. The request timeout is five election timeouts. The
    /// clock of the server may be slow, and a server with one thread may be busy with a snapshot
    /// when the timeout expires.
    fn max_call_time(&self) -> Duration {
        8 * self.options.election_timeout()
    }
}
