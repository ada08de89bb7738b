//! Stops the node.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures::future::{join, select};

use super::Driver;
use super::features::Features;
use super::jobs::{ShutdownDeadline, finish_jobs};
use crate::error::StopReason;
use crate::results::event::EventKind;
use crate::results::status::RaftRole;
use crate::runtime::BoxFuture;

impl Driver {
    /// Fails all calls, stops all tasks, and releases the stores. Callers of `shutdown` wait until
    /// the status contains the reason.
    pub(super) async fn shut_down(mut self: Box<Self>) {
        let reason = self.plain.node.shutdown.reason.take().unwrap_or(StopReason::Shutdown);
        let reason = self.features.check_shutdown(&self.plain.node, reason).await;
        let start = self.plain.node.env.runtime.now();

        if reason == StopReason::Shutdown {
            self.features.append_last_entries(&mut self.plain.node);
            self.plain.node.announce_shutdown().await;
        }

        // A server that has detected data loss records that in its log, which prevents it from
        // starting again. Write this before the reason is published, because the application may
        // exit as soon as it sees the reason. If the disk is slow, `finish` waits again below.
        if matches!(reason, StopReason::DataLoss(_)) {
            let timeout = self.plain.node.env.config.election_timeout;
            let mut deadline = self.plain.node.env.runtime.timer(start + timeout);
            self.finish_writes(&reason, &mut deadline).await;
        }

        self.stop_serving(&reason, start);

        // Wait for the remaining work. There are no more ticks, so a separate timer fails the
        // callers whose commands the state machine does not apply in time.
        let expire_callers = self.expire_applying_callers();
        let protect_data = Features::protect_after_data_loss(&self.plain.node, &reason);
        select(pin!(self.finish(start, &reason, protect_data)), pin!(expire_callers)).await;
    }

    /// Records why the node stops, fails the pending calls, and rejects new calls and messages.
    fn stop_serving(&mut self, reason: &StopReason, now: Instant) {
        self.plain.node.shared.record(EventKind::Stopped(reason.clone()));
        self.plain.node.shared.set_stop_reason(reason.clone());

        // Pending writes can take a while to finish, but this server no longer leads.
        self.plain.node.shared.status.publish(|state, status| {
            state.leader = None;
            state.can_serve = false;
            state.is_asleep = false;
            status.role = RaftRole::Follower;
            status.no_leader_since = Some(now);
            status.silent.clear();
            true
        });

        self.plain.fail_all(reason);
        self.features.fail_all(&self.plain.node);
        self.plain.node.shared.inbound.close();
        if *reason != StopReason::Shutdown {
            // After a failure, callers need not wait for a state machine that may hang.
            self.plain.node.shared.applying_callers.fail_all();
        }
    }

    /// Returns an endless future that fails the callers of the state machine at their deadlines.
    fn expire_applying_callers(&self) -> impl Future<Output = ()> + use<> {
        let runtime = Arc::clone(&self.plain.node.env.runtime);
        let shared = Arc::clone(&self.plain.node.shared);
        let tick = self.plain.node.env.config.tick;
        async move {
            loop {
                runtime.timer(runtime.now() + tick).await;
                shared.applying_callers.expire(runtime.now());
            }
        }
    }

    /// Completes a shutdown: detaches the transport, finishes the log writes, and waits for the
    /// tasks of the node. Gives up one request timeout after `start`.
    ///
    /// `protect_data` has an effect only after data loss: it then marks the data directory so that
    /// it is not deleted.
    async fn finish(
        &mut self,
        start: Instant,
        reason: &StopReason,
        protect_data: BoxFuture<'static>,
    ) {
        let timeout = self.plain.node.env.config.request_timeout;

        // Detaching and protecting the data are abandoned after half of the time, so that a hang
        // leaves time for the last log write. The transport's tasks may then outlive the shutdown.
        let mut deadline = self.plain.node.env.runtime.timer(start + timeout / 2);
        let detach = self.plain.node.network.transport().detach(self.plain.node.env.group);
        select(join(detach, protect_data), &mut deadline).await;

        // Complete the log.
        deadline.as_mut().reset(start + timeout);
        self.plain.log.stop_maintenance();
        self.finish_writes(reason, &mut deadline).await;

        // Stop the state machine and the background jobs, which also use the stores.
        self.plain.snapshots.cancel_transfers();
        self.plain.applying.stop();
        finish_jobs(&self.plain.node.shared, &mut deadline).await;

        // Unless the timer has expired above, wait for the threads of cancelled snapshots
        // (stragglers), which keep the database open until they end.
        if self.plain.node.env.runtime.now() < start + timeout {
            select(pin!(self.plain.node.shared.stragglers.wait()), deadline).await;
        }
    }

    /// Writes everything that is pending. After a failure, only waits for the current write, which
    /// uses the store.
    async fn finish_writes(&mut self, reason: &StopReason, deadline: &mut ShutdownDeadline) {
        // Data loss is an exception: only the last write keeps this server from taking part again.
        let has_lost_data =
            matches!(self.plain.node.core.stop_reason(), Some(StopReason::DataLoss(_)));
        let is_clean = *reason == StopReason::Shutdown;
        let may_write = (is_clean || has_lost_data) && !self.plain.log.has_failed();
        if may_write {
            self.plain.node.core.flush();
        }

        loop {
            let has_succeeded = poll_fn(|cx| self.poll_current_write(cx, deadline)).await;
            if !has_succeeded || !may_write {
                return;
            }

            self.write_log();
            if self.plain.log.is_idle() {
                return;
            }
        }
    }

    /// Waits for the current write, if any. Returns `false` if it fails or misses the deadline.
    fn poll_current_write(
        &mut self,
        cx: &mut Context<'_>,
        deadline: &mut ShutdownDeadline,
    ) -> Poll<bool> {
        if self.plain.log.is_idle() {
            return Poll::Ready(true);
        }
        if deadline.as_mut().poll(cx).is_ready() {
            return Poll::Ready(false);
        }
        self.plain.log.poll(cx).map(|result| result.is_ok())
    }
}
