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
//! Each folder contains one feature. Its `mod.rs` has the methods of [`Driver`] that belong to the
//! feature, and the other files have its components. A component is a struct with private state
//! that knows no other component. It receives the time, the core and other dependencies as
//! arguments, and returns the results to send. Operations that all components share have the same
//! name: `expire` fails operations whose deadline has passed, and `fail_all` fails all operations
//! because the node stops.
//!
//! `dispatch.rs` passes each event to the feature that it concerns. `messages.rs` has the types
//! that the features pass to each other.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

mod catch_up_rounds;
mod clock;
mod commands;
mod dispatch;
mod env;
mod forming;
mod host_share;
mod internal_entry;
pub(crate) mod jobs;
mod leadership;
mod log;
mod machine;
mod mailbox;
mod members;
mod messages;
mod peers;
mod reads;
mod recent_responses;
mod report;
mod sessions;
mod shared;
mod shutdown;
mod sleep;
mod snapshots;
pub(crate) mod start;
mod task;
#[cfg(test)]
mod tests;

use self::clock::Clock;
use self::commands::forwarded::ForwardedCommands;
use self::commands::group_commit::GroupCommit;
use self::commands::own::OwnCommands;
use self::env::Env;
pub(crate) use self::forming::first_members::cluster_of;
use self::forming::state::Forming;
pub(crate) use self::host_share::HostShare;
#[cfg(feature = "backup")]
pub(crate) use self::internal_entry::EFFECTIVE;
pub(crate) use self::internal_entry::InternalEntry;
use self::leadership::preferred_leader::PreferredLeader;
use self::leadership::transfer::LeadershipTransfer;
use self::log::writer::{LogWriter, Write};
use self::machine::queue::ApplyQueue;
use self::machine::state_comparison::StateComparison;
use self::machine::state_replacement::StateReplacement;
pub(crate) use self::mailbox::Rejected;
use self::members::admission::JoinAdmission;
use self::members::autopilot::Autopilot;
use self::members::changes::MembershipChanges;
use self::members::own_entry::OwnEntry;
pub(crate) use self::messages::{Call, ChangeRequest, ProposeCaller, Responder};
use self::messages::{CheckResult, Inbound, JobDone};
use self::peers::duplicates::RequestDeduplicator;
use self::peers::network::Network;
use self::peers::pending_requests::PendingRequests;
use self::reads::checks::LeadershipChecks;
use self::report::metrics::Metrics;
use self::report::reporter::Reporter;
pub use self::report::status_cell::{Events, StatusWatch};
use self::report::timings::Timings;
use self::sessions::clock::LogClock;
#[cfg(feature = "fuzzing")]
pub(crate) use self::sessions::table::SessionTable;
pub(crate) use self::shared::SharedNode;
use self::sleep::state::Sleep;
use self::snapshots::schedule::{SnapshotHealth, SnapshotRequests, SnapshotSchedule};
use self::snapshots::send::SnapshotTransfers;
use crate::core::Core;
use crate::error::StopReason;
use crate::runtime::yield_now;

/// Connects the core of a node with its components.
struct Driver {
    env: Env,
    shared: Arc<SharedNode>,
    core: Core,
    /// The time at the beginning of the turn.
    now: Instant,
    clock: Clock,
    network: Network,
    log: LogWriter,
    apply_queue: ApplyQueue,
    snapshot_health: SnapshotHealth,
    snapshot_requests: SnapshotRequests,
    snapshot_schedule: SnapshotSchedule,
    snapshot_transfers: SnapshotTransfers,
    state_replacement: StateReplacement,
    state_comparison: StateComparison,
    upload_checks: Vec<Responder<CheckResult>>,
    log_clock: LogClock,
    commands: OwnCommands,
    forwarded: ForwardedCommands,
    group_commit: GroupCommit,
    leadership_checks: LeadershipChecks,
    requests: PendingRequests,
    deduplicator: RequestDeduplicator,
    changes: MembershipChanges,
    autopilot: Autopilot,
    preferred_leader: PreferredLeader,
    own_entry: OwnEntry,
    transfer: LeadershipTransfer,
    /// The time at which a leader whose state machine hangs contacts the other voters again.
    next_applied_request: Option<Instant>,
    forming: Forming,
    admission: JoinAdmission,
    sleep: Sleep,
    reporter: Reporter,
    metrics: Metrics,
    timings: Timings,
    shutdown: Shutdown,
    buffers: Buffers,
}

/// Items that were taken out of the mailboxes. The vectors are swapped with theirs, to avoid
/// allocations.
#[derive(Default)]
struct Buffers {
    calls: Vec<Call>,
    jobs: Vec<JobDone>,
    inbound: Vec<Inbound>,
    /// Messages that wait for a later turn.
    unprocessed: VecDeque<Inbound>,
}

impl Driver {
    async fn run_loop(mut self: Box<Self>) {
        while !self.shutdown.has_begun() {
            poll_fn(|cx| self.take_turns(cx)).await;
            let have_responses = !self.apply_queue.is_busy();
            // Without this, many requests or messages would starve the other tasks of the executor.
            yield_now().await;
            if have_responses {
                self.group_commit.callers_have_run();
            }
        }
        self.shut_down().await;
    }

    /// Takes turns until there is nothing to do. Returns `Ready` if the other tasks should run
    /// before the next turn.
    fn take_turns(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.clock.handle_wake();
        for _ in 0..MAX_TURNS {
            if self.turn(cx).is_pending() {
                return self.poll_idle();
            }
            // Finished writes and jobs need no pause. There are few of them, and callers and other
            // servers wait for what follows.
            if self.shutdown.has_begun() || self.has_requests() {
                break;
            }
        }
        Poll::Ready(())
    }

    /// Finishes a series of turns. Returns `Ready` if callers that have just received a response
    /// should run before this node sends the commit index without their next commands.
    fn poll_idle(&mut self) -> Poll<()> {
        self.announce_commit();
        let waits_for_callers = self.core.has_new_commit() && !self.apply_queue.is_busy();
        match waits_for_callers || self.shutdown.has_begun() {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }

    /// Returns whether messages or calls wait for the next turn.
    fn has_requests(&self) -> bool {
        !self.buffers.unprocessed.is_empty()
            || self.shared.inbound.len() > 0
            || self.shared.calls.len() > 0
    }

    /// Processes the events that are available. Returns `Pending` if there are none.
    fn turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.now = self.env.runtime.now();
        let mut busy = self.poll_log(cx);
        busy |= self.poll_jobs(cx);
        if self.shutdown.has_begun() {
            return Poll::Ready(());
        }
        busy |= self.poll_inbound(cx);
        if self.clock.poll_tick(self.now, cx) {
            self.handle_tick();
            busy = true;
        }
        busy |= self.poll_calls(cx);
        if !busy {
            return Poll::Pending;
        }
        self.stop_if_core_failed();
        if !self.shutdown.has_begun() {
            self.execute(cx);
        }
        Poll::Ready(())
    }

    fn poll_log(&mut self, cx: &mut Context<'_>) -> bool {
        let began = self.log.write_began();
        let Poll::Ready(written) = self.log.poll(cx) else { return false };
        if let Some(began) = began {
            let duration = self.now.saturating_duration_since(began);
            self.timings.log_written(duration, &self.metrics);
        }
        match written {
            Ok(Write::Initialization) => self.initialized(),
            Ok(Write::Job(job)) => {
                match job.installs {
                    Some(_) => self.snapshot_installed(job.number),
                    None => self.core.handle_persisted(job.number),
                }
                job.then_send.into_iter().for_each(|outgoing| self.send(outgoing));
            }
            Ok(Write::SpaceCheck) => {}
            // W6: the content of the disk is unknown now. Nothing is reported, sent or retried.
            Err(error) => self.shutdown.fail(error.into()),
        }
        true
    }

    fn poll_jobs(&mut self, cx: &mut Context<'_>) -> bool {
        let mut jobs = std::mem::take(&mut self.buffers.jobs);
        let busy = self.shared.jobs.poll_take(cx, &mut jobs).is_ready();
        jobs.drain(..).for_each(|job| self.handle_job(job));
        self.buffers.jobs = jobs;
        busy
    }

    fn poll_inbound(&mut self, cx: &mut Context<'_>) -> bool {
        let Buffers { inbound, unprocessed, .. } = &mut self.buffers;
        if unprocessed.is_empty() {
            let _ = self.shared.inbound.poll_take(cx, inbound);
            unprocessed.extend(inbound.drain(..));
        }
        let count = self.env.config.limits.max_inbound_per_turn.cap(unprocessed.len());
        for _ in 0..count {
            let Some(inbound) = self.buffers.unprocessed.pop_front() else { break };
            self.handle_inbound(inbound);
        }
        count > 0
    }

    fn poll_calls(&mut self, cx: &mut Context<'_>) -> bool {
        let pending = self.shared.calls.len();
        if pending > 0 && self.group_commit.should_wait(pending) {
            // Counts as busy, so that the next turn follows as soon as the other tasks have run.
            return true;
        }
        let mut calls = std::mem::take(&mut self.buffers.calls);
        let busy = self.shared.calls.poll_take(cx, &mut calls).is_ready();
        calls.drain(..).for_each(|call| self.handle_call(call));
        self.buffers.calls = calls;
        busy
    }

    /// Executes the effects of this turn's events.
    fn execute(&mut self, cx: &mut Context<'_>) {
        if self.reporter.has_leader_changed(&self.core) {
            self.handle_leader_change();
        }
        if let Err(removed) = self.shared.check_member() {
            self.reject_pending(removed);
        }
        self.propose_queued();
        self.start_read_round();
        self.stop_if_core_failed();
        if self.shutdown.has_begun() {
            return;
        }
        self.handle_core_results();
        self.send_messages();
        self.send_snapshots();
        self.fetch_entries();
        self.write_log();
        // The write begins now, and not after the other tasks have run. Only `poll_log` takes its
        // result, so W4 holds also if the write ends at once.
        self.log.advance(cx);
        self.start_apply();
        self.announce_commit();
        self.stop_if_core_failed();
        self.publish();
        self.timings.turn_ended(&self.core, self.now, &self.metrics);
        self.metrics.turn_ended(&self.core);
        self.finish_joining();
    }

    /// Stops the node if the core has failed. Messages that the core has prepared are not sent,
    /// because they may be wrong.
    fn stop_if_core_failed(&mut self) {
        if let Some(reason) = self.core.stop_reason() {
            self.shutdown.begin(reason.clone());
        }
    }

    /// Sends the messages that the core has prepared.
    fn send_messages(&mut self) {
        for outgoing in std::mem::take(&mut self.core.output().messages) {
            self.send(outgoing);
        }
    }

    fn handle_core_results(&mut self) {
        for (incarnation, round, index) in std::mem::take(&mut self.core.output().reads) {
            if incarnation == self.env.incarnation {
                self.leadership_checks.rounds.confirm(round, index);
            }
        }
        let grant = self.core.output().lease.take();
        if let Some(grant) = grant.filter(|grant| grant.incarnation == self.env.incarnation) {
            self.leadership_checks.lease.granted(grant);
        }
        self.send_confirmed();
        // The next round confirms the reads that have arrived during the last one.
        self.start_read_round();
        self.finish_changes();
        self.finish_transfer();
    }
}

/// Tracks the reason for the shutdown.
#[derive(Debug, Default)]
struct Shutdown {
    reason: Option<StopReason>,
}

impl Shutdown {
    /// Stops the node after this turn, unless it stops already.
    fn begin(&mut self, reason: StopReason) {
        self.reason.get_or_insert(reason);
    }

    /// Stops the node after this turn. Replaces the reason if it stops already.
    fn fail(&mut self, reason: StopReason) {
        self.reason = Some(reason);
    }

    fn has_begun(&self) -> bool {
        self.reason.is_some()
    }
}

/// The maximum number of turns before the other tasks run.
const MAX_TURNS: usize = 8;
