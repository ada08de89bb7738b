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
        let reason = self.turn.shutdown.reason.take().unwrap_or(StopReason::Shutdown);
        let reason = self.directory.check_shutdown(&self.turn, reason).await;
        let start = self.turn.env.runtime.now();
        if reason == StopReason::Shutdown {
            // A leader without a successor continues with this entry after its restart.
            append_final_time(&mut self.turn, &mut self.log_time);
            self.turn.announce_shutdown().await;
        }
        self.turn.shared.record(EventKind::Stopped(reason.clone()));
        self.turn.shared.set_stop_reason(reason.clone());
        // Pending writes can take a while to finish, but this server no longer leads.
        self.turn.shared.status.publish(|node, status| {
            (node.leader, node.can_serve, node.is_asleep) = (None, false, false);
            (status.role, status.no_leader_since) = (RaftRole::Follower, Some(start));
            status.silent.clear();
            true
        });
        self.fail_all(&reason);
        self.turn.shared.inbound.close();
        let has_failed = reason != StopReason::Shutdown;
        if has_failed {
            // Callers need not wait for a state machine that may hang.
            self.turn.shared.applying_callers.fail_all();
        }
        let (runtime, shared) = (Arc::clone(&self.turn.env.runtime), Arc::clone(&self.turn.shared));
        let tick = self.turn.env.config.tick;
        let expire = async move {
            loop {
                runtime.timer(runtime.now() + tick).await;
                shared.applying_callers.expire(runtime.now(), false);
            }
        };
        let keep = Directory::protect_after_data_loss(&self.turn, &reason);
        select(pin!(self.finish(start, has_failed, keep)), pin!(expire)).await;
    }

    /// Waits for the tasks of the node and for `keep`, at most for one request timeout from `start`
    /// on.
    async fn finish(&mut self, start: Instant, has_failed: bool, keep: BoxFuture<'static>) {
        let timeout = self.turn.env.config.request_timeout;
        // Leaves time for the last write if the transport hangs. Its tasks may then still run.
        let mut deadline = self.turn.env.runtime.timer(start + timeout / 2);
        let detach = self.turn.network.transport().detach(self.turn.env.group);
        select(join(detach, keep), &mut deadline).await;
        deadline.as_mut().reset(start + timeout);
        self.finish_writes(has_failed, &mut deadline).await;
        self.snapshots.cancel_transfers();
        self.machine.queue.stop();
        finish_jobs(&self.turn.shared, &mut deadline).await;
    }

    /// Writes everything that is pending. After a failure, only waits for the current write, which
    /// uses the store.
    async fn finish_writes(&mut self, has_failed: bool, deadline: &mut ShutdownDeadline) {
        // Only the last write prevents that the server returns as a follower of the other leader.
        let has_failed = has_failed && !self.turn.core.has_split_brain();
        if !has_failed {
            self.turn.core.flush();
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
