//! Tasks that belong to a node.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::select;

use super::reads::LastRead;
use super::{Handle, Leadership, Raft};
use crate::common::lock::lock;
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
    /// The handle is like that of [`spawn`](Self::spawn). A task that ends starts again only after
    /// this server has become the leader again. A task that panics is logged, and starts again
    /// after a pause, which doubles from a second to a minute while the panics continue.
    ///
    /// ```no_run
    /// # fn example(raft: kontiki::Raft) {
    /// raft.spawn_while_leading(|raft, leadership| async move {
    ///     println!("{} leads in term {}", raft.id(), leadership.term);
    /// });
    /// # }
    /// ```
    pub fn spawn_while_leading<F>(&self, task: impl FnMut(Self, Leadership) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send,
    {
        self.spawn(|raft| async move {
            let task = Mutex::new(task);
            let start = |leadership| lock(&task)(raft.clone(), leadership);
            raft.lead(|leadership| raft.repeat_after_panics(move || start(leadership))).await;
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

    /// Runs a task until it ends without a panic.
    async fn repeat_after_panics<F: Future<Output = ()>>(&self, start: impl Fn() -> F) {
        let runtime = self.runtime();
        let mut pause = MIN_RESTART_PAUSE;
        loop {
            let began = runtime.now();
            if self.log_panic(async { start().await }).await.is_some() {
                return;
            }

            let now = runtime.now();
            if now >= began + MAX_RESTART_PAUSE {
                pause = MIN_RESTART_PAUSE;
            }
            runtime.timer(now + pause).await;
            pause = (2 * pause).min(MAX_RESTART_PAUSE);
        }
    }

    /// Returns the result of a task of the application, or `None` if it has panicked.
    pub(crate) async fn log_panic<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        let log = |panic: &String| {
            tracing::error!(node = %self.id(), panic, "a task of the application has panicked");
        };
        caught(task).await.inspect_err(log).ok()
    }
}

const MIN_RESTART_PAUSE: Duration = Duration::from_secs(1);
const MAX_RESTART_PAUSE: Duration = Duration::from_secs(60);
