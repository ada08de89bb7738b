//! Subscriptions to the events of a state.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::{Stream, StreamExt};

use super::Node;
use super::changes::ChangeWatch;
use super::events::Incomplete;
use super::progress::StateProgress;
use super::publish::{Publish, of_type};
use crate::driver::shared::fence::Fence;
use crate::handle::Raft;
use crate::results::subscription::SubscriptionError;

/// The events of a command.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Published<E> {
    /// The position of the command in the log. A subscription after this position continues with
    /// the next command.
    pub position: u64,
    /// The events, in the order in which the command has published them. There is at least one.
    pub events: Vec<E>,
}

/// Returns the events that the commands of a state have [published](Publish), in the order of the
/// log. No event is missing or repeated, unless there is an error. [`Node::subscribe`] and
/// [`Publisher::subscribe`](super::Publisher::subscribe) create it.
///
/// It is also a [`Stream`]. It does not keep the node running.
#[derive(Debug)]
pub struct Subscription<E> {
    progress: Arc<StateProgress>,
    watch: ChangeWatch,
    fence: Arc<Fence>,
    /// The position up to which the subscriber has received all events.
    after: u64,
    /// Whether that position may belong to a command that a recovery has lost.
    may_be_lost: bool,
    has_ended: bool,
    event: PhantomData<fn() -> E>,
}

impl<S: Publish> Node<S> {
    /// Returns the events of all commands after the position `after`, as this server applies them.
    ///
    /// The position comes from [`read_with_position`](Self::read_with_position) or from the last
    /// [`Published`] that the subscriber has received, perhaps from another server. If this server
    /// is behind, the subscription waits.
    ///
    /// Each server retains a [limited number](Publish::MAX_RETAINED_EVENTS) of events. If this
    /// server does not have all events after `after`, the subscription returns
    /// [`SubscriptionError::MissingEvents`]. Read the state again then, and subscribe after its
    /// position.
    ///
    /// Positions belong to one [cluster](crate::Status::cluster). A cluster that is created from a
    /// backup, or recovered, skips ahead, so all positions of the old cluster get `MissingEvents`.
    ///
    /// ```no_run
    /// # use std::collections::BTreeMap;
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Flags(BTreeMap<String, bool>);
    /// # impl kontiki::State for Flags {
    /// #     type Command = (String, bool);
    /// #     type Response = ();
    /// #     fn apply(&mut self, _: kontiki::LogId, flag: (String, bool)) { Self::publish(flag); }
    /// # }
    /// # impl kontiki::Publish for Flags { type Event = (String, bool); }
    /// # use kontiki::Publish as _;
    /// use kontiki::{Error, Node, SubscriptionError};
    ///
    /// /// Keeps a copy of the flags up to date.
    /// async fn follow(node: Node<Flags>, copy: &mut BTreeMap<String, bool>) -> Result<(), Error> {
    ///     loop {
    ///         let (flags, position) = node.read_with_position(|flags| flags.0.clone()).await?;
    ///         *copy = flags;
    ///         let mut changes = node.subscribe(position);
    ///         while let Some(published) = changes.next().await {
    ///             match published {
    ///                 Ok(published) => copy.extend(published.events),
    ///                 Err(SubscriptionError::MissingEvents { .. }) => {} // The stream ends.
    ///                 Err(error) => return Err(error.into()),
    ///             }
    ///         }
    ///     }
    /// }
    /// ```
    #[must_use]
    pub fn subscribe(&self, after: u64) -> Subscription<S::Event> {
        Subscription::new(Arc::clone(self.state.progress()), &self.raft, after)
    }
}

impl<E: Clone + 'static> Subscription<E> {
    pub(super) fn new(progress: Arc<StateProgress>, raft: &Raft, after: u64) -> Self {
        let skipped = &raft.shared().skipped_positions;
        let listener = Arc::downgrade(&progress);
        let last_skipped = skipped.listen(listener);
        progress.events.invalidate_before(last_skipped);

        // The checkpoint of a database may be later than its last command, and hide a skip.
        let may_be_lost = progress.events.complete_after() < after && after < skipped.start();

        let watch = progress.events.changes.watch(raft);
        let fence = Arc::clone(&raft.shared().fence);
        Self { progress, watch, fence, after, may_be_lost, has_ended: false, event: PhantomData }
    }

    /// Waits for the events of the next command that publishes some. Returns `None` after an error.
    /// No event is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Published<E>, SubscriptionError>> {
        StreamExt::next(self).await
    }
}

impl<E: Clone + 'static> Stream for Subscription<E> {
    type Item = Result<Published<E>, SubscriptionError>;

    /// Polls for the events of the next command that publishes some. An error ends the
    /// subscription, so all later calls return `None`.
    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }

        let error = loop {
            // The events of a state that a quorum has outvoted may be wrong.
            if self.may_be_lost || self.fence.is_closed() {
                break SubscriptionError::MissingEvents { after: self.after };
            }

            match self.progress.events.next(self.after) {
                Ok(Some((position, untyped_events))) => {
                    self.after = position;
                    // Skip events of other types, which a part of the state may have published.
                    let events = of_type(&untyped_events);
                    if !events.is_empty() {
                        return Poll::Ready(Some(Ok(Published { position, events })));
                    }
                }
                Ok(None) => {
                    // The subscriber has received all events so far. Wait for more.
                    if let Err(end_reason) = ready!(self.watch.poll_changed(cx)) {
                        break end_reason.into_error();
                    }
                }
                // This server does not have all events after that position.
                Err(Incomplete) => break SubscriptionError::MissingEvents { after: self.after },
            }
        };

        self.has_ended = true;
        Poll::Ready(Some(Err(error)))
    }
}
