//! Middleware for state machines, for example for metrics or logging.
//!
//! The default methods of [`StateMachine`] describe a plain state in memory. A state machine that
//! wraps another one and forgets a method therefore compiles, but changes how the node treats the
//! state. The default methods of a [`Wrapper`] forward the call instead.
//!
//! ```
//! use std::sync::Arc;
//! use std::sync::atomic::{AtomicUsize, Ordering};
//!
//! use kontiki::wrapper::{self, Apply, Wrapper};
//! use kontiki::{BoxResult, Bytes, StateMachine};
//!
//! struct CountCommands(Arc<AtomicUsize>);
//!
//! #[async_trait::async_trait]
//! impl Wrapper for CountCommands {
//!     async fn apply(
//!         &mut self,
//!         inner: &mut dyn StateMachine,
//!         call: Apply,
//!     ) -> BoxResult<Option<Vec<Bytes>>> {
//!         self.0.fetch_add(call.commands.len(), Ordering::Relaxed);
//!         call.forward(inner).await
//!     }
//! }
//!
//! # #[derive(Clone, serde::Serialize, serde::Deserialize)]
//! # struct Sum(u64);
//! # impl kontiki::State for Sum {
//! #     type Command = u64;
//! #     type Response = ();
//! #     fn apply(&mut self, _: kontiki::LogId, add: u64) { self.0 += add; }
//! # }
//! # let inner = kontiki::typed::machine(Sum(0)).0;
//! let count = Arc::new(AtomicUsize::new(0));
//! // Pass this state machine to `Raft::builder`.
//! let mut machine = wrapper::machine(CountCommands(Arc::clone(&count)), inner);
//!
//! // The wrapper also counts commands that need no response, as on a follower.
//! # let log_id = kontiki::LogId { term: 1, index: 1 };
//! # let command = kontiki::Command { log_id, data: "5".into() };
//! smol::block_on(machine.apply_without_responses(vec![command]))?;
//! assert_eq!(count.load(Ordering::Relaxed), 1);
//! # BoxResult::Ok(())
//! ```
//!
//! # Wrapping a typed state
//!
//! `Node::builder` creates its state machine itself, so a wrapped `Node` needs three steps:
//!
//! 1. Call `typed::machine` with the initial state. It returns the state machine and a handle for
//!    reading the state.
//! 2. Wrap the state machine and pass it to `Raft::builder`. You must set
//!    [`Config::application_version`](crate::Config::application_version) to the `VERSION` of your
//!    `State`.
//! 3. Pass the started `Raft` and the handle to `Node::new`.
//!
//! The wrapper sees commands and responses as encoded bytes.
//!
//! # Wrapping without this module
//!
//! A wrapper that implements [`StateMachine`] directly must forward all methods, also those with a
//! default. Without `sync`, for example, the node writes full snapshots of a database, and without
//! `next_deadline`, nothing expires. Put `#[deny(clippy::missing_trait_methods)]` on such an
//! `impl`, and on a direct wrapper of a `BlockingStateMachine`.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use crate::common::id::{LogId, NodeId};
use crate::membership::Membership;
use crate::runtime::{ByteReader, Runtime};
use crate::state::companion::Companion;
use crate::state::machine::{BoxResult, Command, Decoder, Fingerprinter, Snapshot, StateMachine};
use crate::state::time::LogTime;
use crate::storage::SnapshotMeta;

/// Creates a state machine that passes all calls through `wrapper` to `inner`.
///
/// For a [`BlockingStateMachine`](crate::blocking::BlockingStateMachine), wrap the result of
/// [`blocking::machine`](crate::blocking::machine). The wrapper itself must not block.
#[must_use]
pub fn machine(wrapper: impl Wrapper, inner: Box<dyn StateMachine>) -> Box<dyn StateMachine> {
    Box::new(Wrapped { wrapper, inner })
}

/// Intercepts calls of a [`StateMachine`]. By default, each method forwards its call to `inner`.
///
/// # Implementing
///
/// Override only the methods that you need; the [module](self) has an example. Together, the
/// wrapper and `inner` must meet the requirements of [`StateMachine`]. `wrapper_tests!` of
/// `kontiki-conformance` finds an override that drops a call, a result or an error.
///
/// A wrapper that changes the bytes of snapshots must override [`snapshot`](Self::snapshot),
/// [`check`](Self::check), [`restore`](Self::restore) and [`decoder`](Self::decoder).
#[async_trait]
#[doc(alias("Decorator", "Interceptor", "Layer", "Middleware"))]
pub trait Wrapper: Send + 'static {
    /// Wraps [`StateMachine::attach`].
    fn attach(&mut self, inner: &mut dyn StateMachine, runtime: Arc<dyn Runtime>) {
        inner.attach(runtime);
    }

    /// Wraps [`StateMachine::applied`].
    async fn applied(&mut self, inner: &mut dyn StateMachine) -> BoxResult<LogId> {
        inner.applied().await
    }

    /// Wraps [`StateMachine::sync`].
    async fn sync(&mut self, inner: &mut dyn StateMachine) -> BoxResult<LogId> {
        inner.sync().await
    }

    /// Wraps [`StateMachine::claim`].
    async fn claim(&mut self, inner: &mut dyn StateMachine, owner: NodeId) -> BoxResult<NodeId> {
        inner.claim(owner).await
    }

    /// Wraps [`StateMachine::has_existing_data`].
    async fn has_existing_data(&mut self, inner: &mut dyn StateMachine) -> BoxResult<bool> {
        inner.has_existing_data().await
    }

    /// Wraps [`StateMachine::has_comparable_snapshots`].
    fn has_comparable_snapshots(&self, inner: &dyn StateMachine) -> bool {
        inner.has_comparable_snapshots()
    }

    /// Wraps [`StateMachine::fingerprinter`].
    fn fingerprinter(&self, inner: &dyn StateMachine) -> Option<Arc<dyn Fingerprinter>> {
        inner.fingerprinter()
    }

    /// Wraps [`StateMachine::decoder`].
    fn decoder(&self, inner: &dyn StateMachine) -> Option<Arc<dyn Decoder>> {
        inner.decoder()
    }

    /// Wraps [`StateMachine::companion`].
    fn companion(&self, inner: &dyn StateMachine) -> Option<Arc<dyn Companion>> {
        inner.companion()
    }

    /// Wraps [`StateMachine::keeps_commands`].
    fn keeps_commands(&self, inner: &dyn StateMachine) -> bool {
        inner.keeps_commands()
    }

    /// Wraps [`StateMachine::apply`], [`StateMachine::apply_without_responses`] and
    /// [`StateMachine::apply_envelopes`], so it receives every command.
    ///
    /// Returns the responses, or `None` if the node needs none. Which commands need responses
    /// differs between servers, so replicated state must not depend on this result.
    async fn apply(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Apply,
    ) -> BoxResult<Option<Vec<Bytes>>> {
        call.forward(inner).await
    }

    /// Wraps [`StateMachine::next_deadline`].
    fn next_deadline(&self, inner: &dyn StateMachine) -> Option<LogTime> {
        inner.next_deadline()
    }

    /// Wraps [`StateMachine::expire`].
    async fn expire(
        &mut self,
        inner: &mut dyn StateMachine,
        at: LogId,
        now: LogTime,
    ) -> BoxResult<()> {
        inner.expire(at, now).await
    }

    /// Wraps [`StateMachine::membership_changed`].
    async fn membership_changed(
        &mut self,
        inner: &mut dyn StateMachine,
        at: LogId,
        membership: &Membership,
    ) -> BoxResult<()> {
        inner.membership_changed(at, membership).await
    }

    /// Wraps [`StateMachine::snapshot`]. A [`Snapshot`] that wraps the result must also forward
    /// [`Snapshot::size`], or return its own size or `None` if it changes the bytes.
    async fn snapshot(&mut self, inner: &mut dyn StateMachine) -> BoxResult<Box<dyn Snapshot>> {
        inner.snapshot().await
    }

    /// Wraps [`StateMachine::check`].
    async fn check(&mut self, inner: &mut dyn StateMachine, snapshot: ByteReader) -> BoxResult<()> {
        inner.check(snapshot).await
    }

    /// Wraps [`StateMachine::restore`] and [`StateMachine::restore_checked`], so it receives every
    /// replacement of the state. Returns whether the state was replaced.
    ///
    /// Only a call without a [`snapshot`](Restore::snapshot) may return `false`. The node then
    /// calls this method again with the snapshot.
    async fn restore(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Restore<'_>,
    ) -> BoxResult<bool> {
        call.forward(inner).await
    }
}

/// A call of one of the methods that apply commands.
#[derive(Debug)]
pub struct Apply {
    /// The committed commands, in order.
    pub commands: Vec<Command>,
    method: Method,
}

impl Apply {
    /// Calls the method of `inner` that the node has called. Returns the responses, or `None` for
    /// [`StateMachine::apply_without_responses`].
    ///
    /// # Errors
    ///
    /// Returns the error of `inner`.
    pub async fn forward(self, inner: &mut dyn StateMachine) -> BoxResult<Option<Vec<Bytes>>> {
        let Self { commands, method } = self;
        match method {
            Method::Envelopes => inner.apply_envelopes(commands).await.map(Some),
            Method::WithResponses => inner.apply(commands).await.map(Some),
            Method::WithoutResponses => {
                inner.apply_without_responses(commands).await.map(|()| None)
            }
        }
    }

    /// Splits the call in two, and returns the call with the commands from the index `at` on.
    ///
    /// # Panics
    ///
    /// Panics if `at` exceeds the number of commands.
    #[must_use]
    pub fn split_off(&mut self, at: usize) -> Self {
        Self { commands: self.commands.split_off(at), method: self.method }
    }

    /// Returns whether the wrapper must return one response for each command.
    #[must_use]
    pub fn needs_responses(&self) -> bool {
        !matches!(self.method, Method::WithoutResponses)
    }

    /// Returns whether the commands are envelopes of a [`Companion`] instead of the proposed bytes.
    #[must_use]
    pub fn has_envelopes(&self) -> bool {
        matches!(self.method, Method::Envelopes)
    }
}

/// A call of one of the methods that replace the state.
#[non_exhaustive]
pub struct Restore<'a> {
    /// The metadata of the new state.
    pub meta: &'a SnapshotMeta,
    /// The new state, or `None` for the state that [`StateMachine::check`] has last accepted.
    pub snapshot: Option<ByteReader>,
}

impl Restore<'_> {
    /// Calls [`StateMachine::restore`], or [`StateMachine::restore_checked`] if there is no
    /// snapshot. Returns whether the state was replaced.
    ///
    /// # Errors
    ///
    /// Returns the error of `inner`.
    pub async fn forward(self, inner: &mut dyn StateMachine) -> BoxResult<bool> {
        match self.snapshot {
            Some(snapshot) => inner.restore(self.meta, snapshot).await.map(|()| true),
            None => inner.restore_checked(self.meta).await,
        }
    }
}

impl fmt::Debug for Restore<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Restore").field("meta", self.meta).finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, Debug)]
enum Method {
    Envelopes,
    WithResponses,
    WithoutResponses,
}

struct Wrapped<W> {
    wrapper: W,
    inner: Box<dyn StateMachine>,
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "a default would hide the method of `inner`")]
impl<W: Wrapper> StateMachine for Wrapped<W> {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.wrapper.attach(&mut *self.inner, runtime);
    }

    async fn applied(&mut self) -> BoxResult<LogId> {
        self.wrapper.applied(&mut *self.inner).await
    }

    async fn sync(&mut self) -> BoxResult<LogId> {
        self.wrapper.sync(&mut *self.inner).await
    }

    async fn claim(&mut self, owner: NodeId) -> BoxResult<NodeId> {
        self.wrapper.claim(&mut *self.inner, owner).await
    }

    async fn has_existing_data(&mut self) -> BoxResult<bool> {
        self.wrapper.has_existing_data(&mut *self.inner).await
    }

    fn has_comparable_snapshots(&self) -> bool {
        self.wrapper.has_comparable_snapshots(&*self.inner)
    }

    fn fingerprinter(&self) -> Option<Arc<dyn Fingerprinter>> {
        self.wrapper.fingerprinter(&*self.inner)
    }

    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        self.wrapper.decoder(&*self.inner)
    }

    fn companion(&self) -> Option<Arc<dyn Companion>> {
        self.wrapper.companion(&*self.inner)
    }

    fn keeps_commands(&self) -> bool {
        self.wrapper.keeps_commands(&*self.inner)
    }

    async fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        let call = Apply { commands, method: Method::WithResponses };
        self.wrapper.apply(&mut *self.inner, call).await?.ok_or_else(|| NO_RESPONSES.into())
    }

    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> BoxResult<()> {
        let call = Apply { commands, method: Method::WithoutResponses };
        self.wrapper.apply(&mut *self.inner, call).await.map(drop)
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        let call = Apply { commands, method: Method::Envelopes };
        self.wrapper.apply(&mut *self.inner, call).await?.ok_or_else(|| NO_RESPONSES.into())
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.wrapper.next_deadline(&*self.inner)
    }

    async fn expire(&mut self, at: LogId, now: LogTime) -> BoxResult<()> {
        self.wrapper.expire(&mut *self.inner, at, now).await
    }

    async fn membership_changed(&mut self, at: LogId, membership: &Membership) -> BoxResult<()> {
        self.wrapper.membership_changed(&mut *self.inner, at, membership).await
    }

    async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> {
        self.wrapper.snapshot(&mut *self.inner).await
    }

    async fn check(&mut self, snapshot: ByteReader) -> BoxResult<()> {
        self.wrapper.check(&mut *self.inner, snapshot).await
    }

    async fn restore_checked(&mut self, meta: &SnapshotMeta) -> BoxResult<bool> {
        self.wrapper.restore(&mut *self.inner, Restore { meta, snapshot: None }).await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, snapshot: ByteReader) -> BoxResult<()> {
        let call = Restore { meta, snapshot: Some(snapshot) };
        let is_replaced = self.wrapper.restore(&mut *self.inner, call).await?;
        if !is_replaced {
            // The node must not apply the commands after the snapshot to the old state.
            return Err(NOT_RESTORED.into());
        }
        Ok(())
    }
}

const NO_RESPONSES: &str = "`Wrapper::apply` returned `None`, but the node needs the responses";
const NOT_RESTORED: &str = "`Wrapper::restore` returned `false` for a call with a snapshot";
