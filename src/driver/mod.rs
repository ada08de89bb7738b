//! The event loop of a node. It feeds events to the core and executes the resulting I/O.
//!
//! One task does everything except the work of the state machine, so the order of events is fixed
//! and needs no locks. A turn processes the event sources in this order: the finished log write,
//! finished jobs, a limited number of messages from other servers, one tick, calls of handles.
//! Finished work is processed before new work, and a write is reported to the core before any
//! message that depends on it is sent (W4 in `src/core/engine`). Then the driver executes the
//! I/O that the core has requested, once for the whole turn: commands share one proposal, entries
//! share one write, and reads share one round.
//!
//! The driver has two halves. [`Plain`] has the components of Raft itself: `commands`, `reads`,
//! `log`, `members`, `leadership`, `apply` and `snapshots`. Each one owns its state, and receives
//! the `NodeContext`, which has the services of `peers` and `report`. `dispatch.rs` passes it
//! events, and passes on what it returns, such as a [`Next`](next::Next).
//!
//! Everything else, such as the handling of overload and of full disks, is behind [`Features`]. The
//! event loop tells it what has happened, and asks it for limits and permission. **To read plain
//! Raft, assume that it always agrees**, as it does in a healthy cluster: commands are appended, a
//! due snapshot begins, and a finished one compacts the log. Also assume that the *fence* is open.
//! It closes only on a server whose state differs from that of a quorum.
//!
//! Operations that many components have share a name: `expire` fails operations whose deadline has
//! passed, `is_busy` says that ticks are needed, and `fail_all` fails all operations because the
//! node stops.

use std::future::poll_fn;
use std::mem;
use std::task::{Context, Poll};

mod apply;
mod call;
mod catch_up_rounds;
mod clock;
mod commands;
mod comparison_record;
mod context;
mod disk_pressure;
mod dispatch;
mod early_appends;
mod env;
mod features;
mod internal_entry;
mod job_done;
pub(crate) mod jobs;
mod leadership;
mod log;
mod members;
mod next;
mod peers;
mod plain;
mod reads;
mod report;
mod responder;
mod server_env;
mod sessions;
pub(crate) mod shared;
mod shutdown;
mod snapshots;
pub(crate) mod start;
mod task;
#[cfg(test)]
mod tests;

pub(crate) use self::call::Call;
pub(crate) use self::commands::caller::{Presence, ProposeCaller};
pub(crate) use self::comparison_record::Plan;
use self::features::Features;
pub(crate) use self::features::events::{FeatureCall, PeerTestState};
pub(crate) use self::features::joining::FIRST_LOG_ID;
pub(crate) use self::features::joining::first_members::cluster_of;
pub(crate) use self::features::witness::object::Store as WitnessStore;
#[cfg(feature = "backup")]
pub(crate) use self::internal_entry::EFFECTIVE;
pub(crate) use self::internal_entry::InternalEntry;
pub(crate) use self::next::ChangeRequest;
use self::plain::{EventLoop, Plain};
pub(crate) use self::responder::Responder;
pub(crate) use self::server_env::ServerEnv;
#[cfg(all(feature = "storage-file", feature = "typed"))]
pub(crate) use self::server_env::{Groups, Hosting};
#[cfg(any(feature = "fuzzing", all(feature = "storage-file", feature = "typed")))]
pub(crate) use self::sessions::table::SessionTable;
pub(crate) use self::shared::SharedNode;
#[cfg(all(feature = "storage-file", feature = "typed"))]
pub(crate) use self::shared::host_share::HostShare;
pub(crate) use self::shared::mailbox::Rejected;
pub(crate) use self::shared::node_state::NodeState;
pub use self::shared::status_cell::{Events, StatusWatch};
#[cfg(feature = "operator")]
pub(crate) use self::snapshots::checked_write::Inspect;
#[cfg(feature = "backup")]
pub(crate) use self::snapshots::results::Export;
#[cfg(any(feature = "backup", all(feature = "storage-file", feature = "typed")))]
pub(crate) use self::snapshots::save::read_sessions;
use crate::error::StopReason;
use crate::runtime::yield_now;

/// Connects the core of a node with its components.
struct Driver {
    plain: Plain,
    features: Features,
}

impl Driver {
    /// Runs the event loop until the node stops, and then shuts the node down.
    async fn run_loop(mut self: Box<Self>) {
        // The first turn may be a whole tick away.
        self.plain.node.announce_vacancy();

        while !self.plain.node.shutdown.has_begun() {
            poll_fn(|cx| self.take_turns(cx)).await;

            // If the state machine's task is idle, it has responded to all its callers.
            let callers_have_responses = !self.plain.applying.is_busy();
            // Yield, so that a stream of requests cannot starve the other tasks of the executor.
            yield_now().await;
            if callers_have_responses {
                self.plain.event_loop.group_commit.callers_have_run();
            }
        }

        if self.plain.node.shutdown.reason == Some(StopReason::Shutdown) {
            self.features.before_clean_shutdown(&mut self.plain.node).await;
        }
        self.shut_down().await;
    }

    /// Takes turns until there is nothing to do. Returns `Ready` if the other tasks should run
    /// before the next turn.
    fn take_turns(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.plain.event_loop.clock.handle_wake();
        for _ in 0..MAX_TURNS {
            if self.take_turn(cx).is_pending() {
                return self.poll_idle();
            }

            // Yield before new requests, but not before finished writes and jobs. There are few of
            // those, and callers and other servers wait for their effects.
            if self.plain.node.shutdown.has_begun() || self.has_requests() {
                break;
            }
        }
        Poll::Ready(())
    }

    /// Finishes a series of turns. Returns `Ready` if callers that have just received a response
    /// should run before this node sends the commit index without their next commands.
    fn poll_idle(&mut self) -> Poll<()> {
        self.announce_commit();

        let waits_for_callers =
            self.plain.node.core.has_new_commit() && !self.plain.applying.is_busy();
        if waits_for_callers || self.plain.node.shutdown.has_begun() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Returns whether messages or calls wait for the next turn.
    fn has_requests(&self) -> bool {
        !self.plain.event_loop.unprocessed.is_empty()
            || self.plain.node.shared.inbound.len() > 0
            || self.plain.node.shared.calls.len() > 0
    }

    /// Runs one iteration (a *turn*) of the event loop: processes the available events, and
    /// executes their effects. Returns `Pending` if there are no events.
    fn take_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.plain.node.now = self.plain.node.env.runtime.now();

        // Finished work comes first. If it has failed and stops the node, no new work may begin.
        let write_finished = self.poll_log(cx);
        let jobs_finished = self.poll_jobs(cx);
        let feature_finished = self.features.poll_finished_work(&mut self.plain.node, cx);
        let has_finished_work = write_finished || jobs_finished || feature_finished;
        if self.plain.node.shutdown.has_begun() {
            return Poll::Ready(());
        }

        // New work comes from other servers, the clock and the application.
        let has_messages = self.poll_inbound(cx);
        let has_ticked = self.poll_tick(cx);
        let has_calls = self.poll_calls(cx);
        let has_feature_work = self.features.poll_new_work(&mut self.plain.node, cx);
        let has_new_work = has_messages || has_ticked || has_calls || has_feature_work;
        if !has_finished_work && !has_new_work {
            return Poll::Pending;
        }

        // All events of the turn share one round of I/O.
        self.plain.node.stop_if_core_failed();
        if !self.plain.node.shutdown.has_begun() {
            self.execute(cx);
        }
        Poll::Ready(())
    }

    /// Handles the result of the current log write. Returns whether a write has finished.
    fn poll_log(&mut self, cx: &mut Context<'_>) -> bool {
        let write_began = self.plain.log.write_began();
        let Poll::Ready(result) = self.plain.log.poll(cx) else { return false };

        // Record the latency of the disk, for health reports and metrics.
        if result.is_ok() {
            let had_fsync = self.plain.log.finish_timing(&self.plain.node);
            if had_fsync {
                self.features.log_synced(&mut self.plain);
            }
        }
        if let Some(write_began) = write_began {
            let duration = self.plain.node.now.saturating_duration_since(write_began);
            self.plain.event_loop.timings.log_written(duration, &self.plain.node.metrics);
        }

        match result {
            Ok(write) => self.handle_written(write),
            // After a failed write, the content of the disk is unknown. Nothing may be reported,
            // sent or retried (W6 in `src/core/engine`).
            Err(error) => self.plain.node.shutdown.fail(error.into()),
        }
        true
    }

    /// Handles the results of work outside the event loop. Returns whether there were any.
    fn poll_jobs(&mut self, cx: &mut Context<'_>) -> bool {
        let mut jobs = mem::take(&mut self.plain.event_loop.jobs);
        let has_jobs = self.plain.node.shared.jobs.poll_take(cx, &mut jobs).is_ready();
        for job in jobs.drain(..) {
            self.handle_job(job);
        }
        self.plain.event_loop.jobs = jobs;
        has_jobs
    }

    /// Handles a limited number of events of the transport. Returns whether there were any.
    fn poll_inbound(&mut self, cx: &mut Context<'_>) -> bool {
        let EventLoop { inbound, unprocessed, .. } = &mut self.plain.event_loop;
        if unprocessed.is_empty() {
            let _ = self.plain.node.shared.inbound.poll_take(cx, inbound);
            unprocessed.extend(inbound.drain(..));
        }

        let count = self.plain.node.env.config.limits.max_inbound_per_turn.cap(unprocessed.len());
        for _ in 0..count {
            let Some(event) = self.plain.event_loop.unprocessed.pop_front() else { break };
            self.handle_inbound(event);
        }
        count > 0
    }

    /// Handles the next tick if it is due. Returns whether it was.
    fn poll_tick(&mut self, cx: &mut Context<'_>) -> bool {
        let is_due = self.plain.event_loop.clock.poll_tick(self.plain.node.now, cx);
        if is_due {
            self.plain.node.shared.note_tick(Some(self.plain.node.now));
            self.handle_tick();
        }
        is_due
    }

    /// Handles the calls of the application. Returns whether there were any.
    fn poll_calls(&mut self, cx: &mut Context<'_>) -> bool {
        let pending = self.plain.node.shared.calls.len();
        if pending > 0 && self.plain.event_loop.group_commit.should_wait(pending) {
            // More calls are expected, which can share a write with these. The deferred calls count
            // as an event, so that the next turn follows as soon as the other tasks have run.
            return true;
        }

        let mut calls = mem::take(&mut self.plain.event_loop.calls);
        let has_calls = self.plain.node.shared.calls.poll_take(cx, &mut calls).is_ready();
        for call in calls.drain(..) {
            self.handle_call(call);
        }
        self.plain.event_loop.calls = calls;
        has_calls
    }

    /// Ends an iteration (a *turn*) of the event loop by executing the effects of all its events
    /// together, so that they share proposals, log writes and messages.
    fn execute(&mut self, cx: &mut Context<'_>) {
        self.features.begin_effects(&mut self.plain.node, cx);

        // A new leader, or the removal of this server, affects the pending requests.
        if self.plain.node.reporter.has_leader_changed(&self.plain.node.core) {
            self.features.handle_leader_change();
            self.plain.handle_leader_change();
        }
        if let Err(removed) = self.plain.node.shared.check_member() {
            self.plain.reject_pending(removed);
        }

        // A new job makes room for waiting commands, which should be committed while it runs.
        if self.features.holds_commands() {
            self.start_apply();
        }

        // Submit the commands and reads that this turn has collected.
        self.propose_queued();
        self.features.commands_submitted(&self.plain);
        self.plain.reads.start_round(&mut self.plain.node);
        self.plain.node.stop_if_core_failed();
        if self.plain.node.shutdown.has_begun() {
            return;
        }

        // Respond to the operations that have completed.
        self.finish_reads();
        let change_results = mem::take(&mut self.plain.node.core.output().changes);
        self.plain.members.finish_changes(&mut self.plain.node, change_results);

        // A leadership transfer that has ended may leave work for another component.
        let follow_up = self.plain.leadership.finish_transfer(&mut self.plain.node);
        self.plain.pass(follow_up);

        // Start the work of the network, the disk and the state machine.
        self.start_io(cx);
        self.start_apply();
        self.announce_commit();
        self.plain.node.stop_if_core_failed();

        // Make the new state visible to the application.
        self.plain.node.publish();
        self.plain.event_loop.timings.turn_ended(
            &self.plain.node.core,
            self.plain.node.now,
            &self.plain.node.metrics,
        );
        self.plain.node.metrics.turn_ended(&self.plain.node.core);
        self.features.turn_ended(&self.plain);
    }

    /// Handles the ReadIndex rounds that a quorum has confirmed, and starts the next round.
    fn finish_reads(&mut self) {
        let output = self.plain.node.core.output();
        let rounds = mem::take(&mut output.reads);
        let lease = output.lease.take();
        self.plain.reads.confirm(&self.plain.node, rounds, lease);
        self.plain.send_confirmed();

        // The next round confirms the reads that have arrived during the last one.
        self.plain.reads.start_round(&mut self.plain.node);
    }

    /// Starts the network and disk I/O that the core has requested.
    fn start_io(&mut self, cx: &mut Context<'_>) {
        self.plain.node.announce_vacancy();
        self.plain.node.send_messages();

        // Lagging followers need a snapshot, or entries that are only on the disk.
        let transfers = mem::take(&mut self.plain.node.core.output().snapshots);
        self.plain.snapshots.start_transfers(&mut self.plain.node, transfers);
        let fetches = mem::take(&mut self.plain.node.core.output().fetches);
        self.plain.log.fetch_entries(&self.plain.node, fetches);

        self.features.before_log_write(&self.plain.node);
        self.write_log();
        // Poll the write, so that it begins now and not after the other tasks have run. Even if it
        // ends at once, only `poll_log` takes its result, which reports it to the core before the
        // messages that depend on it are sent (W4 in `src/core/engine`).
        self.plain.log.advance(cx);
    }

    /// Starts the next write of the core, unless a write is in progress.
    fn write_log(&mut self) {
        if !self.plain.log.is_idle() {
            return;
        }

        if let Some(batch) = self.features.first_write(&self.plain.node) {
            self.plain.log.initialize(batch);
        } else if let Some(job) = self.plain.node.core.take_write() {
            self.plain.log.write(job, self.plain.node.now);
            self.plain.node.shared.count(|counters| counters.log_writes += 1);
        }
    }

    /// Sends the commit index to the other servers, unless the next command will do so immediately.
    ///
    /// A client in a closed loop sends its next command as soon as it has the response to the last
    /// one. A message that only contains the commit index would delay this command: every follower
    /// processes it and responds to it.
    fn announce_commit(&mut self) {
        let may_wait = !self.plain.node.core.is_commit_awaited()
            && self.plain.applying.is_free_soon()
            && self.plain.event_loop.group_commit.expects_requests();
        if may_wait || !self.plain.node.core.has_new_commit() {
            return;
        }

        self.plain.node.core.announce_commit();
        self.plain.node.stop_if_core_failed();
        if !self.plain.node.shutdown.has_begun() {
            self.plain.node.send_messages();
        }
    }
}

/// The maximum number of turns before the other tasks run.
const MAX_TURNS: usize = 8;
