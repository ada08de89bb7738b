//! Runs work outside the event loop. The event loop receives the result even if the work panics.

use std::future::{Future, poll_fn};
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use futures::FutureExt as _;
use tracing::Instrument as _;

use super::job_done::JobDone;
use super::shared::SharedNode;
use crate::error::{StopReason, panic_text};
use crate::runtime::{BoxFuture, Runtime, Timer};
use crate::state::machine::BoxError;

/// Limits how long the shutdown waits for a disk, a state machine or a transport that may hang.
pub(super) type ShutdownDeadline = Pin<Box<dyn Timer>>;

/// Runs a future. If it panics, returns the panic message as the error.
pub(crate) async fn caught<T>(future: impl Future<Output = T>) -> Result<T, String> {
    let result = AssertUnwindSafe(future).catch_unwind().await;
    result.map_err(|panic| panic_text(&*panic))
}

/// Runs a call of the application. A panic becomes an error like the others.
pub(super) async fn call_application<T>(
    call: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, BoxError> {
    caught(call).await.map_err(|panic| format!("it panicked: {panic}"))?
}

/// A task with a guard, which is dropped after the task. The runtime may drop a task before its
/// first poll, so a guard that the task itself creates may never exist.
pub(super) struct Guarded<T, G> {
    // Fields are dropped in the order of their declaration.
    pub(super) task: BoxFuture<'static, T>,
    pub(super) guard: G,
}

impl<T, G> Guarded<T, G> {
    pub(super) async fn run(mut self) -> (T, G) {
        let output = self.task.as_mut().await;
        let Self { task, guard } = self;
        drop(task);
        (output, guard)
    }
}

/// A task that may use the stores. The node has stopped when there is none left.
pub(super) struct StoreUser(Arc<SharedNode>);

impl StoreUser {
    pub(super) fn new(shared: &Arc<SharedNode>) -> Self {
        shared.store_users.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(shared))
    }
}

impl Drop for StoreUser {
    fn drop(&mut self) {
        let users_before = self.0.store_users.fetch_sub(1, Ordering::AcqRel);
        if users_before == 1 {
            self.0.publish_stop();
        }
    }
}

/// Runs a job outside the event loop, which receives the result even if the job panics.
pub(super) fn spawn_job(
    runtime: &dyn Runtime,
    shared: &Arc<SharedNode>,
    job: impl Future<Output = JobDone> + Send + 'static,
) {
    let job = Guarded { task: Box::pin(caught(job)), guard: StoreUser::new(shared) };
    let span = shared.span.clone();
    let work = async move {
        let (result, user) = job.run().await;
        let done = result.unwrap_or_else(|panic| {
            JobDone::Failed(StopReason::Engine(format!("a job of the node panicked: {panic}")))
        });

        // Release the stores first: the result wakes `finish_jobs`, which then counts their users.
        let shared = Arc::clone(&user.0);
        drop(user);
        shared.job_done(done);
    };
    runtime.spawn(Box::pin(work.instrument(span)));
}

/// Waits until no job uses the stores any more, or until the deadline. The one remaining user is
/// the event loop, which calls this function.
pub(super) async fn finish_jobs(shared: &SharedNode, deadline: &mut ShutdownDeadline) {
    let mut jobs = Vec::new();
    while shared.store_users.load(Ordering::Acquire) > 1 {
        let has_expired = poll_fn(|cx| match shared.jobs.poll_take(cx, &mut jobs) {
            Poll::Ready(()) => Poll::Ready(false),
            Poll::Pending => deadline.as_mut().poll(cx).map(|()| true),
        })
        .await;
        if has_expired {
            return;
        }
        jobs.clear();
    }
}
