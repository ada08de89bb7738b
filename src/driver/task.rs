//! Runs the event loop as a task. If it panics or is dropped, all calls end, so that no caller
//! waits indefinitely.

use std::sync::Arc;

use futures::future::select;
use tracing::Instrument as _;

use super::Driver;
use super::apply::applier::Applier;
use super::apply::task::ApplyTask;
use super::jobs::{Guarded, StoreUser, caught, finish_jobs, spawn_job};
use super::shared::SharedNode;
use super::shared::mailbox::Mailbox;
use crate::error::StopReason;
use crate::results::event::EventKind;
use crate::transport::closed_after_drop;

/// Fails all pending calls when the event loop is dropped, for any reason.
struct TaskGuard {
    shared: Arc<SharedNode>,
    tasks: Arc<Mailbox<ApplyTask>>,
    _user: StoreUser,
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        // There already is a reason, unless the runtime has dropped the event loop.
        self.shared.set_stop_reason(StopReason::Shutdown);
        fail_calls(&self.shared, &self.tasks);
        self.shared.jobs.close();
    }
}

/// Fails all pending calls, and stops the state machine's task.
fn fail_calls(shared: &SharedNode, tasks: &Mailbox<ApplyTask>) {
    let reason = shared.stop_reason().unwrap_or(StopReason::Shutdown);
    for call in shared.calls.close() {
        call.fail(&reason);
    }
    shared.inbound.close();
    shared.applying_callers.fail_all();
    // The runtime may have dropped the state machine's task, too.
    let _ = tasks.push_last(ApplyTask::Stop);
}

impl Driver {
    /// Starts the task of the state machine, and the event loop, which runs until the node stops.
    ///
    /// The driver is boxed. Otherwise, the future of each function that takes it by value would
    /// contain another copy, and an idle node would need 60 KB more.
    pub(super) fn spawn(self: Box<Self>, applier: Applier) {
        let runtime = Arc::clone(&self.plain.node.env.runtime);
        let span = self.plain.node.shared.span.clone();
        spawn_job(&*runtime, &self.plain.node.shared, applier.run());

        let guard = TaskGuard {
            shared: Arc::clone(&self.plain.node.shared),
            tasks: self.plain.applying.mailbox(),
            _user: StoreUser::new(&self.plain.node.shared),
        };
        // Box the future, too: each async function that passes it on would contain another copy.
        let event_loop = Guarded { task: Box::pin(self.run()), guard };
        runtime.spawn(Box::pin(async move { drop(event_loop.run().await) }.instrument(span)));
    }

    /// Runs the event loop, and cleans up in its place if it panics.
    async fn run(self: Box<Self>) {
        // A panic drops the driver, so keep what the cleanup needs.
        let shared = Arc::clone(&self.plain.node.shared);
        let tasks = self.plain.applying.mailbox();
        let transport = Arc::clone(self.plain.node.network.transport());
        let group = self.plain.node.env.group;
        let runtime = Arc::clone(&self.plain.node.env.runtime);
        let timeout = self.plain.node.env.config.request_timeout;

        let Err(panic) = caught(self.run_loop()).await else {
            // The node has shut down without a panic. Release the transport first, because another
            // node may start at this address as soon as the stop is published.
            let closed = closed_after_drop(&transport);
            drop(transport);
            select(closed, runtime.timer(runtime.now() + timeout)).await;
            return shared.publish_stop();
        };

        // The event loop has panicked. Fail its calls, and wait for the jobs that use the stores.
        let reason = StopReason::Engine(format!("the node's task panicked: {panic}"));
        shared.record(EventKind::Stopped(reason.clone()));
        shared.set_stop_reason(reason);
        fail_calls(&shared, &tasks);
        let mut deadline = runtime.timer(runtime.now() + timeout);
        finish_jobs(&shared, &mut deadline).await;

        // Publish the stop first, so that callers do not wait for a transport that hangs.
        shared.publish_stop();
        select(transport.detach(group), &mut deadline).await;
    }
}
