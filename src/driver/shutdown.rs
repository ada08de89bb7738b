//! Stops the node.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use futures::future::select;

use super::Driver;
use super::jobs::{ShutdownDeadline, finish_jobs};
use super::leadership::transfer::best_target;
use super::messages::Purpose;
use crate::common::id::GroupId;
use crate::error::StopReason;
use crate::results::event::EventKind;
use crate::results::status::RaftRole;
use crate::transport::{Rejection, Transport};

impl Driver {
    /// Shuts the node down for a caller. A leader transfers its leadership first, so that the
    /// cluster does not wait for an election timeout.
    pub(super) fn request_shutdown(&mut self) {
        if self.transfer.is_for_shutdown() {
            return;
        }
        if self.core.can_serve()
            && let Some(target) = best_target(&self.core, self.env.id, self.core.membership())
        {
            // It would otherwise stop before the target of an earlier transfer can campaign.
            if let Some(earlier) = self.transfer.fail_all(&StopReason::Shutdown) {
                self.complete(earlier);
            }
            let deadline = self.now + self.env.config.election_timeout;
            return self.start_transfer(target, Purpose::Shutdown, deadline);
        }
        self.shutdown.begin(StopReason::Shutdown);
    }

    /// Fails all calls, stops all tasks, and releases the stores. Callers of `shutdown` wait until
    /// the status contains the reason.
    pub(super) async fn shut_down(mut self: Box<Self>) {
        let reason = self.shutdown.reason.take().unwrap_or(StopReason::Shutdown);
        let start = self.env.runtime.now();
        if reason == StopReason::Shutdown {
            self.announce_shutdown().await;
        }
        self.shared.record(EventKind::Stopped(reason.clone()));
        self.shared.set_stop_reason(reason.clone());
        // Pending writes can take a while to finish, but this server no longer leads.
        self.shared.publish(|status| {
            status.role = RaftRole::Follower;
            status.leader = None;
            status.no_leader_since = Some(start);
            status.can_serve = false;
            status.is_asleep = false;
            status.silent.clear();
            true
        });
        self.fail_all(&reason);
        self.shared.inbound.close();
        let has_failed = reason != StopReason::Shutdown;
        if has_failed {
            // Callers need not wait for a state machine that may hang.
            self.shared.applying_callers.fail_all();
        }
        let (runtime, shared) = (Arc::clone(&self.env.runtime), Arc::clone(&self.shared));
        let tick = self.env.config.tick;
        let expire = async move {
            loop {
                runtime.timer(runtime.now() + tick).await;
                shared.applying_callers.expire(runtime.now(), false);
            }
        };
        select(pin!(self.finish(start, has_failed)), pin!(expire)).await;
    }

    /// Waits for the tasks of the node, at most for one request timeout from `start` on.
    async fn finish(&mut self, start: Instant, has_failed: bool) {
        let timeout = self.env.config.request_timeout;
        // Leaves time for the last write if the transport hangs.
        let mut deadline = self.env.runtime.timer(start + timeout / 2);
        detach(&**self.network.transport(), self.env.group, &mut deadline).await;
        deadline.as_mut().reset(start + timeout);
        self.finish_writes(has_failed, &mut deadline).await;
        self.snapshot_transfers.cancel();
        self.apply_queue.stop();
        finish_jobs(&self.shared, &mut deadline).await;
    }

    /// Fails all pending calls and requests.
    fn fail_all(&mut self, reason: &StopReason) {
        for call in self.shared.calls.close() {
            call.fail(reason);
        }
        self.commands.fail_all(reason);
        for completion in self.leadership_checks.fail_all(reason) {
            self.complete(completion);
        }
        if let Some(completion) = self.transfer.fail_all(reason) {
            self.complete(completion);
        }
        self.changes.fail_all(reason);
        self.snapshot_requests.fail_all(&reason.clone().into());
        for request in self.requests.fail_all() {
            self.finish_request(request, Err(Rejection::Unknown));
        }
        self.forming.fail_all();
    }

    /// Writes everything that is pending. After a failure, only waits for the current write, which
    /// uses the store.
    async fn finish_writes(&mut self, has_failed: bool, deadline: &mut ShutdownDeadline) {
        if !has_failed {
            self.core.flush();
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

/// Detaches from the transport. After the deadline, tasks of the transport may still run.
pub(super) async fn detach(
    transport: &dyn Transport,
    group: GroupId,
    deadline: &mut ShutdownDeadline,
) {
    let mut detached = transport.detach(group);
    poll_fn(|cx| match detached.as_mut().poll(cx) {
        Poll::Ready(()) => Poll::Ready(()),
        Poll::Pending => deadline.as_mut().poll(cx),
    })
    .await;
}
