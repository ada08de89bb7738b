//! Stops the node.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use futures::future::{join, select};

use super::Driver;
use super::directory::Directory;
use super::dispatch::append_final_time;
use super::jobs::{ShutdownDeadline, finish_jobs};
use crate::error::StopReason;
use crate::results::event::EventKind;
use crate::results::status::RaftRole;
use crate::runtime::BoxFuture;

impl Driver {
    /// Fails all calls, stops all tasks, and releases the stores. Callers of `shutdown` wait until
    /// the status contains the reason.
    pub(super) async fn shut_down(mut self: Box<Self>) {
        let reason = self.node.shutdown.reason.take().unwrap_or(StopReason::Shutdown);
        let reason = self.directory.check_shutdown(&self.node, reason).await;
        let start = self.node.env.runtime.now();
        if reason == StopReason::Shutdown {
            // A leader without a successor continues with this entry after its restart.
            append_final_time(&mut self.node, &mut self.log_time);
            self.node.announce_shutdown().await;
        }
        if matches!(reason, StopReason::DataLoss(_)) {
            // The application may end its process as soon as it sees the reason, so the write that
            // forbids further starts comes first. `finish` waits longer for a slow disk.
            let timeout = self.node.env.config.election_timeout;
            let mut deadline = self.node.env.runtime.timer(start + timeout);
            self.finish_writes(true, &mut deadline).await;
        }
        self.node.shared.record(EventKind::Stopped(reason.clone()));
        self.node.shared.set_stop_reason(reason.clone());
        // Pending writes can take a while to finish, but this server no longer leads.
        self.node.shared.status.publish(|state, status| {
            (state.leader, state.can_serve, state.is_asleep) = (None, false, false);
            (status.role, status.no_leader_since) = (RaftRole::Follower, Some(start));
            status.silent.clear();
            true
        });
        self.fail_all(&reason);
        self.node.shared.inbound.close();
        let has_failed = reason != StopReason::Shutdown;
        if has_failed {
            // Callers need not wait for a state machine that may hang.
            self.node.shared.applying_callers.fail_all();
        }
        let (runtime, shared) = (Arc::clone(&self.node.env.runtime), Arc::clone(&self.node.shared));
        let tick = self.node.env.config.tick;
        let expire = async move {
            loop {
                runtime.timer(runtime.now() + tick).await;
                shared.applying_callers.expire(runtime.now(), false);
            }
        };
        let keep = Directory::protect_after_data_loss(&self.node, &reason);
        select(pin!(self.finish(start, has_failed, keep)), pin!(expire)).await;
    }

    /// Waits for the tasks of the node and for `keep`, at most for one request timeout from `start`
    /// on.
    async fn finish(&mut self, start: Instant, has_failed: bool, keep: BoxFuture<'static>) {
        let timeout = self.node.env.config.request_timeout;
        // Leaves time for the last write if the transport hangs. Its tasks may then still run.
        let mut deadline = self.node.env.runtime.timer(start + timeout / 2);
        let detach = self.node.network.transport().detach(self.node.env.group);
        select(join(detach, keep), &mut deadline).await;
        deadline.as_mut().reset(start + timeout);
        self.log.stop_maintenance();
        self.finish_writes(has_failed, &mut deadline).await;
        self.snapshots.cancel_transfers();
        self.machine.queue.stop();
        finish_jobs(&self.node.shared, &mut deadline).await;
        if self.node.env.runtime.now() < start + timeout {
            select(pin!(self.node.shared.stragglers.wait()), deadline).await;
        }
    }

    /// Writes everything that is pending. After a failure, only waits for the current write, which
    /// uses the store.
    async fn finish_writes(&mut self, has_failed: bool, deadline: &mut ShutdownDeadline) {
        // Only the last write prevents that a server with data loss takes part again.
        let has_loss = matches!(self.node.core.stop_reason(), Some(StopReason::DataLoss(_)));
        let has_failed = has_failed && !has_loss || self.log.has_failed();
        if !has_failed {
            self.node.core.flush();
        }
        loop {
            let written = poll_fn(|cx| match self.log.is_idle() {
                true => Poll::Ready(true),
                false if deadline.as_mut().poll(cx).is_ready() => Poll::Ready(false),
                false => self.log.poll(cx).map(|written| written.is_ok()),
            });
            if !written.await || has_failed {
                return;
            }
            self.write_log();
            if self.log.is_idle() {
                return;
            }
        }
    }
}
