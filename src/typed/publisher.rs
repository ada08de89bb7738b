//! Events of a state machine that is no typed state.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;

use super::progress::StateProgress;
use super::publish::{AnyEvent, MAX_RETAINED_EVENTS, PublishedEvents};
use super::subscription::Subscription;
use crate::common::id::LogId;
use crate::common::lock::lock;
use crate::handle::Raft;
use crate::membership::Membership;
use crate::state::machine::{BoxResult, StateMachine};
use crate::state::time::LogTime;
use crate::state::wrapper::{self, Apply, Restore, Wrapper};

/// Publishes the events of any [`StateMachine`], as [`Publish`](super::Publish) does for a typed
/// state. A subscriber can resume on another server. Clones refer to the same events.
///
/// The state machine keeps a clone and calls [`publish`](Self::publish). The node must get the
/// result of [`wrap`](Self::wrap):
///
/// ```no_run
/// use kontiki::{Error, Publisher, Raft, StateMachine, runtime::Smol};
///
/// async fn follow(machine: Box<dyn StateMachine>, keys: Publisher<String>) -> Result<(), Error> {
///     let builder = Raft::builder(Smol::new(), keys.wrap(machine));
///     # let builder = builder.in_memory();
///     let raft = builder.start().await?;
///     let mut changes = keys.subscribe(&raft, raft.ensure_linearizable().await?);
///     while let Some(published) = changes.next().await {
///         println!("changed: {:?}", published?.events);
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone)]
#[doc(alias("watch"))]
pub struct Publisher<E> {
    channel: Arc<Mutex<Channel>>,
    max_retained: usize,
    event: PhantomData<fn(E) -> E>,
}

#[derive(Default)]
struct Channel {
    /// Belongs to the state machine that was wrapped last.
    progress: Option<Arc<StateProgress>>,
    /// The events of the current call of the state machine, by position. `None` between calls.
    pending: Option<BTreeMap<u64, Vec<AnyEvent>>>,
}

impl<E: Clone + Send + Sync + 'static> Publisher<E> {
    /// Creates a publisher that retains so many events for slow or new subscribers, and those of
    /// the last command in any case. [`Default`] retains 10,000.
    #[must_use]
    pub fn new(max_retained_events: usize) -> Self {
        Self { channel: Arc::default(), max_retained: max_retained_events, event: PhantomData }
    }

    /// Returns `machine` in a wrapper that releases its events, and notices when its state is
    /// replaced. A publisher serves one node at a time.
    #[must_use]
    pub fn wrap(&self, machine: Box<dyn StateMachine>) -> Box<dyn StateMachine> {
        let channel = Arc::clone(&self.channel);
        let progress = Arc::default();
        lock(&channel).progress = Some(Arc::clone(&progress));

        let max_retained = self.max_retained;
        wrapper::machine(Collector { channel, progress, max_retained, has_started: false }, machine)
    }

    /// Publishes an event of the change at the position `at`. All servers must publish the same
    /// events.
    ///
    /// Call this method during `apply`, `expire` and `membership_changed`, on any thread. At other
    /// times, it has no effect. Subscribers receive the event when that call has succeeded, so it
    /// may be published before its transaction is committed.
    pub fn publish(&self, at: LogId, event: E) {
        if let Some(pending) = &mut lock(&self.channel).pending {
            pending.entry(at.index).or_default().push(Arc::new(event));
        }
    }

    /// Returns the events of all changes after the position `after`, as this server applies them.
    ///
    /// The position is that of the last [`Published`](super::Published), perhaps from another
    /// server, or the stored position of a state that the subscriber has read. Events are not
    /// stored, so a server lacks those from before its start. The subscription then returns
    /// [`MissingEvents`](crate::SubscriptionError::MissingEvents); see
    /// [`Node::subscribe`](super::Node::subscribe).
    ///
    /// After a [disaster recovery](crate::guide::quorum_loss), the stored position gets
    /// that error until the next command. To avoid this, call [`Raft::ensure_linearizable`] before
    /// the read, and use its result if that is higher.
    ///
    /// # Panics
    ///
    /// Panics if no state machine was [wrapped](Self::wrap), because no event would ever arrive.
    #[must_use]
    pub fn subscribe(&self, raft: &Raft, after: u64) -> Subscription<E> {
        let progress = lock(&self.channel).progress.clone();
        let progress = progress.expect("the node must start with the result of `Publisher::wrap`");
        Subscription::new(progress, raft, after)
    }
}

impl<E: Clone + Send + Sync + 'static> Default for Publisher<E> {
    fn default() -> Self {
        Self::new(MAX_RETAINED_EVENTS)
    }
}

impl<E> fmt::Debug for Publisher<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publisher")
            .field("max_retained", &self.max_retained)
            .finish_non_exhaustive()
    }
}

struct Collector {
    channel: Arc<Mutex<Channel>>,
    progress: Arc<StateProgress>,
    max_retained: usize,
    has_started: bool,
}

impl Collector {
    /// Releases the events of a call if it succeeds.
    async fn collect<T>(&self, call: impl Future<Output = BoxResult<T>>) -> BoxResult<T> {
        lock(&self.channel).pending = Some(BTreeMap::new());
        let result = call.await;
        let pending = lock(&self.channel).pending.take();

        if result.is_ok() {
            for (position, events) in pending.unwrap_or_default() {
                let published = PublishedEvents { events, max_retained: self.max_retained };
                self.progress.events.append(position, published);
            }
        }
        self.progress.events.notify();
        result
    }
}

#[async_trait]
impl Wrapper for Collector {
    async fn applied(&mut self, inner: &mut dyn StateMachine) -> BoxResult<LogId> {
        let at = inner.applied().await?;
        if !self.has_started {
            self.has_started = true;
            // A stored state does not apply these commands again, so their events are lost.
            self.progress.events.restart(at.index);
        }
        Ok(at)
    }

    async fn apply(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Apply,
    ) -> BoxResult<Option<Vec<Bytes>>> {
        self.collect(call.forward(inner)).await
    }

    async fn expire(
        &mut self,
        inner: &mut dyn StateMachine,
        at: LogId,
        now: LogTime,
    ) -> BoxResult<()> {
        self.collect(inner.expire(at, now)).await
    }

    async fn membership_changed(
        &mut self,
        inner: &mut dyn StateMachine,
        at: LogId,
        membership: &Membership,
    ) -> BoxResult<()> {
        self.collect(inner.membership_changed(at, membership)).await
    }

    async fn restore(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Restore<'_>,
    ) -> BoxResult<bool> {
        let at = call.meta.log_id;
        let is_replaced = call.forward(inner).await?;
        if is_replaced {
            self.progress.events.restart(at.index);
            self.progress.events.notify();
        }
        Ok(is_replaced)
    }
}
