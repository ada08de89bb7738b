//! Tasks that belong to a node.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;

use futures::future::select;

use super::reads::LastRead;
use super::{Handle, Leadership, Raft};
use crate::driver::jobs::caught;

impl Raft {
    /// Runs a task on the runtime of the node, until it ends or the node stops.
    ///
    /// The task gets a handle that does not keep the node running, and neither do its clones. Use
    /// only this one in it. A panic ends the task, and is logged.
    ///
    /// ```no_run
    /// # fn example(raft: kontiki::Raft) {
    /// raft.spawn(|raft| async move {
    ///     let mut events = raft.events();
    ///     while let Some(event) = events.next().await {
    ///         println!("{event}");
    ///     }
    /// });
    /// # }
    /// ```
    pub fn spawn<F>(&self, task: impl FnOnce(Self) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send,
    {
        let raft = self.for_task();
        self.runtime().spawn(Box::pin(async move {
            let work = raft.log_panic(async { task(raft.clone()).await });
            // The first future is polled first, so the task never continues after the stop.
            select(pin!(raft.stopped()), pin!(work)).await;
        }));
    }

    /// Runs a task each time this server becomes the leader. It is dropped when leadership is lost
    /// or the node stops.
    ///
    /// **Two servers may run their tasks at the same time.** Pass
    /// [`Leadership::term`] to external systems as a fencing token; see [`lead`](Self::lead).
    ///
    /// The handle is like that of [`spawn`](Self::spawn). A task that ends or panics starts again
    /// only after this server has become the leader again.
    ///
    /// ```no_run
    /// # fn example(raft: kontiki::Raft) {
    /// raft.spawn_while_leading(|raft, leadership| async move {
    ///     println!("{} leads in term {}", raft.id(), leadership.term);
    /// });
    /// # }
    /// ```
    pub fn spawn_while_leading<F>(
        &self,
        mut task: impl FnMut(Self, Leadership) -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send,
    {
        self.spawn(|raft| async move {
            let start = |leadership| {
                // `task` may panic before it returns its future. Resume that panic inside of
                // `log_panic`, so that it ends only this run of the task.
                let work = catch_unwind(AssertUnwindSafe(|| task(raft.clone(), leadership)));
                raft.log_panic(async { work.unwrap_or_else(|panic| resume_unwind(panic)).await })
            };
            raft.lead(start).await;
        });
    }

    /// Returns a handle that does not keep the node running.
    pub(super) fn for_task(&self) -> Self {
        let handle = &*self.handle;
        let handle = Handle {
            shared: Arc::clone(&handle.shared),
            runtime: Arc::clone(&handle.runtime),
            net: handle.net.clone(),
            last_read: LastRead::new(handle.runtime.now()),
            envelopes: Arc::clone(&handle.envelopes),
            own_session: handle.own_session.clone(),
            transport: handle.transport.clone(),
            is_owner: false,
            ..*handle
        };
        Self { handle: Arc::new(handle) }
    }

    async fn log_panic(&self, task: impl Future<Output = ()>) {
        if let Err(panic) = caught(task).await {
            tracing::error!(node = %self.id(), %panic, "a task of the application has panicked");
        }
    }
}
