//! The handle of a running node.

use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

pub(crate) mod any_error;
#[cfg(feature = "backup")]
mod backup;
#[cfg(feature = "storage-file")]
pub(crate) mod builder;
mod cleanup;
mod commands;
mod comparison;
mod database_space;
#[cfg(feature = "backup")]
mod guarded_reader;
mod leadership;
mod lifecycle;
mod may_stop;
mod membership;
mod peers;
mod reads;
#[cfg(feature = "backup")]
mod restore;
#[cfg(feature = "signal")]
pub(crate) mod signal;
#[cfg(feature = "storage-file")]
pub(crate) mod stores;
mod survey;
mod tasks;
#[cfg(feature = "typed")]
pub(crate) mod typed;
mod waiting;

pub use self::commands::Session;
use self::commands::{AtomicBatchLimits, Envelopes, OwnSession};
pub use self::database_space::DatabaseSpace;
pub use self::leadership::Leadership;
pub use self::peers::Peers;
use self::reads::LastRead;
use crate::common::id::NodeId;
use crate::driver::{Call, Events, NodeState, Rejected, Responder, SharedNode, StatusWatch};
use crate::error::{MayLackLeader, NoLeader, Removed, StopReason};
use crate::results::status::Status;
use crate::results::wire::Retry;
use crate::runtime::{Net, Runtime, Timer};
use crate::state::sessions::SessionLimits;
use crate::transport::{Transport, TransportStats};

/// A handle of a running node. Clones refer to the same node.
///
/// The node stops after [`shutdown`](Self::shutdown), or when the last handle is dropped. Those of
/// its [tasks](Self::spawn) do not count.
///
/// [`Builder`](crate::Builder) starts a node that stores its data in files, and
/// [`start`](Self::start) a node with other [`Parts`](crate::Parts).
///
/// # Examples
///
/// ```no_run
/// use kontiki::{Change, NodeId, Raft};
///
/// /// Removes a server that will not return.
/// async fn remove(raft: &Raft, id: NodeId) -> Result<(), kontiki::Error> {
///     let membership = raft.change_membership(Change::Remove(id)).await?;
///     println!("{} voters are left", membership.voters().count());
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Raft {
    handle: Arc<Handle>,
}

#[derive(Debug)]
struct Handle {
    shared: Arc<SharedNode>,
    runtime: Arc<dyn Runtime>,
    /// The sockets of the runtime. Only a builder knows them.
    net: OnceLock<Arc<dyn Net>>,
    request_timeout: Duration,
    tick: Duration,
    session_limits: SessionLimits,
    atomic_batch_limits: AtomicBatchLimits,
    last_read: LastRead,
    envelopes: Arc<Envelopes>,
    /// The session of this node, if [`propose`](Raft::propose) applies every command once.
    own_session: Option<Arc<OwnSession>>,
    /// The node owns the transport until it stops.
    transport: Weak<dyn Transport>,
    /// Whether the node stops when this handle is dropped. `false` for the handles of its tasks.
    is_owner: bool,
}

impl Raft {
    /// Returns the id of this server.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.shared().id()
    }

    /// Returns the address at which other servers reach this one
    /// ([`Config::address`](crate::Config::address)).
    #[must_use]
    pub fn address(&self) -> &str {
        &self.shared().address
    }

    /// Returns the latest status without contacting the task of the node.
    #[must_use]
    pub fn status(&self) -> Status {
        self.shared().status()
    }

    /// Calls `read` with the status, without a copy of it.
    #[cfg(any(feature = "operator", all(feature = "storage-file", feature = "typed")))]
    pub(crate) fn with_status<T>(&self, read: impl FnOnce(&Status) -> T) -> T {
        self.shared().status.with_status(read)
    }

    /// Returns the state of the node. Decisions use it instead of the [`status`](Self::status).
    pub(crate) fn node_state(&self) -> NodeState {
        self.shared().node_state()
    }

    /// Calls `read` with the state of the node, without a copy of it.
    pub(crate) fn with_state<T>(&self, read: impl FnOnce(&NodeState) -> T) -> T {
        self.shared().with_state(read)
    }

    /// Returns the name of this server, or its id if it has none.
    #[cfg(all(feature = "metrics", feature = "storage-file", feature = "typed"))]
    pub(crate) fn name(&self) -> String {
        self.shared().name()
    }

    /// Returns a watch that waits for changes of the status.
    #[must_use]
    #[doc(alias("RegisterObserver", "data_metrics", "server_metrics"))]
    pub fn watch(&self) -> StatusWatch {
        StatusWatch::new(Arc::clone(&self.shared().status))
    }

    /// Returns the events of the node, such as elections and rejected servers, with their reasons.
    /// Begins with the latest ones, and then waits for others. A slow reader does not block the
    /// node, but misses the oldest events once it is 256 behind.
    ///
    /// ```
    /// # async fn example(raft: kontiki::Raft) {
    /// let mut events = raft.events();
    /// while let Some(event) = events.next().await {
    ///     println!("{event}"); // "elected leader in term 2, because …"
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn events(&self) -> Events {
        Events::new(Arc::clone(&self.shared().status))
    }

    /// Returns counters of the transport and the state of its connections. They are empty if the
    /// transport does not count anything, and after the node has stopped.
    #[must_use]
    pub fn transport_stats(&self) -> TransportStats {
        self.handle.transport.upgrade().map(|transport| transport.stats()).unwrap_or_default()
    }

    pub(crate) fn runtime(&self) -> &dyn Runtime {
        &*self.handle.runtime
    }

    /// Returns the runtime for a task that may exist longer than this handle.
    #[cfg(any(feature = "operator", feature = "typed"))]
    pub(crate) fn shared_runtime(&self) -> Arc<dyn Runtime> {
        Arc::clone(&self.handle.runtime)
    }

    #[cfg(feature = "http-service")]
    pub(crate) fn net(&self) -> Option<Arc<dyn Net>> {
        self.handle.net.get().cloned()
    }

    pub(crate) fn shared(&self) -> &Arc<SharedNode> {
        &self.handle.shared
    }

    /// Returns the short pause before a call is refused for lack of a leader. Callers that retry in
    /// a loop would otherwise take the CPU time that the election needs.
    fn pause_before_refusal(&self) -> Pin<Box<dyn Timer>> {
        self.runtime().timer(self.runtime().now() + Duration::from_millis(1))
    }

    /// Passes a call to the node, and returns its result. A node that does not respond has stopped.
    async fn call<T, E: From<StopReason>>(
        &self,
        call: impl FnOnce(Responder<Result<T, E>>) -> Call,
        overloaded: impl FnOnce(usize) -> E,
    ) -> Result<T, E> {
        let (responder, response) = Responder::local();
        self.send(call(responder), overloaded)?;
        response.await.unwrap_or_else(|_| Err(self.stop_reason().into()))
    }

    /// Passes a call for the leader to the node, and returns its result. Repeats the call until the
    /// request timeout while `retry` returns [`Retry::Automatic`] for its error.
    ///
    /// `call` receives the deadline of the request. `unknown` is the error if the node does not
    /// respond.
    async fn call_leader<T, E>(
        &self,
        call: impl Fn(Responder<Result<T, E>>, Instant) -> Call,
        retry: fn(&E) -> Retry,
        unknown: E,
    ) -> Result<T, E>
    where
        E: Clone + From<NoLeader> + From<Removed> + From<StopReason> + MayLackLeader,
    {
        let deadline = self.deadline();
        let mut watch = self.watch();
        loop {
            self.shared().check_member()?;

            let (responder, response) = Responder::local();
            let call = call(responder, deadline);
            let result = match self.send(call, |_| NoLeader::default().into()) {
                Ok(()) => response.await.unwrap_or_else(|_| Err(unknown.clone())),
                Err(error) => Err(error),
            };

            let may_retry = result.as_ref().is_err_and(|error| retry(error) == Retry::Automatic);
            if !may_retry || !self.wait_for_change(&mut watch, deadline).await {
                return self.advise(result);
            }
        }
    }

    /// Passes a call to the node. `overloaded` returns the error if too many calls are pending. Its
    /// argument is the limit.
    fn send<E: From<StopReason>>(
        &self,
        call: Call,
        overloaded: impl FnOnce(usize) -> E,
    ) -> Result<(), E> {
        let calls = &self.shared().calls;
        calls.push(call).map_err(|rejected| match rejected {
            Rejected::Closed(_) => self.stop_reason().into(),
            Rejected::Full(_) => overloaded(calls.max_items()),
        })
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if self.is_owner {
            // The node may have stopped already.
            let _ = self.shared.calls.push_last(Call::Shutdown);
        }
    }
}
