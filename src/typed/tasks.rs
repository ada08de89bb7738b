//! Tasks that belong to a node with a typed state.

use std::mem;

use super::{Node, Publish, State};
use crate::handle::Leadership;
use crate::results::subscription::SubscriptionError;
use crate::runtime::yield_now;

impl<S: State> Node<S> {
    /// Runs a task until it ends or the node stops. Its handle does not keep the node running; see
    /// [`Raft::spawn`](crate::Raft::spawn).
    pub fn spawn<F>(&self, task: impl FnOnce(Self) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send,
    {
        let state = self.state.clone();
        self.raft.spawn(|raft| task(Self::new(raft, state)));
    }

    /// Runs a task each time this server becomes the leader, until it loses its leadership.
    ///
    /// **Two servers may run their tasks at the same time**; see
    /// [`Raft::spawn_while_leading`](crate::Raft::spawn_while_leading).
    #[doc(alias("LeaderCh", "on_leader_change"))]
    pub fn spawn_while_leading<F>(
        &self,
        mut task: impl FnMut(Self, Leadership) -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send,
    {
        let state = self.state.clone();
        let task = move |raft, leadership| task(Self::new(raft, state.clone()), leadership);
        self.raft.spawn_while_leading(task);
    }
}

impl<S: Publish> Node<S> {
    /// Calls `handle` for each event from now on, in the order of the log, until the node stops.
    ///
    /// Events can be missed: a server that was far behind receives a snapshot instead of the
    /// commands, and a slow handler may lag by more than [`Publish::MAX_RETAINED_EVENTS`]. `handle`
    /// then gets [`SubscriptionError::MissingEvents`], which is its only error, and must read the
    /// state again. The next events that the server has follow. A panic of `handle` is logged, and
    /// counts as such a gap.
    ///
    /// `handle` runs in a [task of the node](Self::spawn), so it must not block. Call this method
    /// after [`ready`](Self::ready) to omit the events of commands that a starting server applies
    /// to catch up.
    pub fn on_event(
        &self,
        mut handle: impl FnMut(Result<S::Event, SubscriptionError>) + Send + 'static,
    ) {
        // Begin after the last command that is applied or known to be committed.
        let mut after = self.state.progress().position().max(self.raft().node_state().commit);

        self.spawn(move |node| async move {
            let mut subscription = node.subscribe(after);
            for received_count in 1_u64.. {
                let gap = match subscription.next().await {
                    Some(Ok(published)) => {
                        let events = published.events.into_iter();
                        let handling = async { events.map(Ok).for_each(&mut handle) };
                        let is_handled = node.raft.log_panic(handling).await.is_some();
                        let after = mem::replace(&mut after, published.position);
                        (!is_handled).then_some(SubscriptionError::MissingEvents { after })
                    }
                    Some(Err(gap @ SubscriptionError::MissingEvents { .. })) => {
                        // Skip to the position after which this server has all events.
                        after = node.state.progress().events.complete_after();
                        subscription = node.subscribe(after);
                        Some(gap)
                    }
                    // The server was removed, or stops.
                    Some(Err(_)) | None => return,
                };
                if let Some(gap) = gap {
                    node.raft.log_panic(async { handle(Err(gap)) }).await;
                }

                // A backlog of events must not keep other tasks from running.
                if received_count.is_multiple_of(COMMANDS_PER_POLL) {
                    yield_now().await;
                }
            }
        });
    }
}

/// The number of commands after whose events a handler lets other tasks run.
const COMMANDS_PER_POLL: u64 = 64;
