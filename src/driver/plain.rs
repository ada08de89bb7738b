//! The components of plain Raft, and the steps that involve several of them, but no feature.

use std::collections::VecDeque;
use std::sync::Arc;

use super::apply::queue::ApplyQueue;
use super::apply::task::ApplyTask;
use super::call::Call;
use super::clock::Clock;
use super::commands::Commands;
use super::commands::group_commit::GroupCommit;
use super::context::NodeContext;
use super::early_appends::EarlyAppends;
use super::job_done::JobDone;
use super::leadership::Leadership;
use super::log::writer::LogWriter;
use super::members::Members;
use super::next::Next;
use super::peers::duplicates::RequestDeduplicator;
use super::peers::inbound::Inbound;
use super::reads::Reads;
use super::report::timings::Timings;
use super::snapshots::Snapshots;
use crate::error::{Removed, StopReason};
use crate::transport::Rejection;

pub(super) struct Plain {
    pub(super) node: NodeContext,
    pub(super) applying: ApplyQueue,
    pub(super) commands: Commands,
    pub(super) early_appends: EarlyAppends,
    pub(super) leadership: Leadership,
    pub(super) log: LogWriter,
    pub(super) members: Members,
    pub(super) reads: Reads,
    pub(super) snapshots: Snapshots,
    pub(super) event_loop: EventLoop,
}

/// The state that belongs to no component.
pub(super) struct EventLoop {
    pub(super) clock: Clock,
    pub(super) deduplicator: RequestDeduplicator,
    pub(super) group_commit: GroupCommit,
    pub(super) timings: Timings,
    /// This vector and the next two are swapped with those of the mailboxes, to avoid allocations.
    pub(super) calls: Vec<Call>,
    pub(super) jobs: Vec<JobDone>,
    pub(super) inbound: Vec<Inbound>,
    /// Messages that wait for a later turn.
    pub(super) unprocessed: VecDeque<Inbound>,
}

impl Plain {
    pub(super) fn new(
        node: NodeContext,
        log: LogWriter,
        applying: ApplyQueue,
        snapshots: Snapshots,
    ) -> Self {
        let NodeContext { core, env, now, shared, .. } = &node;
        let event_loop = EventLoop {
            clock: Clock::new(&*env.runtime, *now, env.config.tick),
            deduplicator: RequestDeduplicator::new(core.term(), Arc::clone(&shared.limits)),
            group_commit: GroupCommit::default(),
            timings: Timings::default(),
            calls: Vec::new(),
            jobs: Vec::new(),
            inbound: Vec::new(),
            unprocessed: VecDeque::new(),
        };

        Self {
            applying,
            commands: Commands::new(&node),
            early_appends: EarlyAppends::default(),
            leadership: Leadership::default(),
            log,
            members: Members::new(&node),
            reads: Reads::default(),
            snapshots,
            event_loop,
            node,
        }
    }

    /// Passes the request of one component to the component that executes it, which may return a
    /// further request. This takes at most four steps: `Change`, `Leave`, `Propose`, `Confirm`.
    pub(super) fn pass(&mut self, mut next: Next) {
        let Self { node, leadership, members, reads, .. } = self;
        loop {
            next = match next {
                Next::Change(request) => members.request_change(node, request),
                Next::Complete(completion) => return node.complete(completion),
                Next::Confirm(completion, deadline) => {
                    return reads.complete_when_confirmed(node, completion, deadline);
                }
                Next::Leave(request, new_membership) => {
                    leadership.leave(node, request, &new_membership)
                }
                Next::Nothing => return,
                Next::Propose(request) => members.propose_leaving(node, request),
            };
        }
    }

    /// Lets the state machine load the received snapshot from which the core continues.
    pub(super) fn restore_newest_snapshot(&mut self) {
        let Self { node, applying, commands, snapshots, .. } = self;
        if let Some(meta) = node.core.snapshot() {
            snapshots.installed(node, meta);
            commands.own.skip_to(meta.log_id.index, node.core.applied().index);
            applying.request_restore(meta.clone());
        }
    }

    /// Passes the next committed entries and their callers to the state machine's task. Returns the
    /// position of the last entry, and the number of this server's own commands among them.
    pub(super) fn start_applying_entries(&mut self) -> Option<(u64, usize)> {
        let Self { node, applying, commands, event_loop, .. } = self;
        let job = node.core.take_apply()?;
        let last = job.last.index;

        // The entries may include forwarded commands whose positions the leader has not reported
        // yet. In that case, keep the responses until their callers are known.
        let keep_responses = node.requests.has_commands();
        let appended_before = commands.own.appended_count();
        let call_count = commands.own.start_applying(&job, keep_responses);
        let own_commands = appended_before - commands.own.appended_count();

        // These callers may soon send their next commands, which can then share a log write.
        event_loop.group_commit.responses_sent(call_count);
        applying.start_entries(ApplyTask::Apply { job, keep_responses }, node.now);
        Some((last, own_commands))
    }

    /// Sends the responses that a read round has confirmed.
    pub(super) fn send_confirmed(&mut self) {
        let callers = self.reads.send_confirmed(&mut self.node);
        self.event_loop.group_commit.responses_sent(callers);
    }

    /// Rejects the commands and reads of callers in this process, because the cluster has removed
    /// this server.
    pub(super) fn reject_pending(&mut self, removed: Removed) {
        self.commands.own.queue.reject_all(&removed.into());
        self.reads.reject_local(&mut self.node, removed);
    }

    /// Handles a change of the term or the leader.
    pub(super) fn handle_leader_change(&mut self) {
        let Self { node, early_appends, reads, snapshots, .. } = self;
        node.requests.resume();
        early_appends.clear();
        snapshots.cancel_transfers();

        // `announce_commit` decides when followers learn the commit index, instead of the engine.
        node.core.defer_commit_index();
        reads.handle_leader_change(node);

        // The old leader responds soon or not at all. Commands that are safe to retry need not wait
        // for it once the new leader is known.
        node.requests.handle_leader_change(node.now + node.env.config.election_timeout);
        if node.core.leader().is_some() {
            node.shared.load.set_leaderless(false);
            for request in node.requests.take_repeatable(node.core.term()) {
                request.respond(Err(Rejection::Unknown));
            }
        }
    }

    /// Fails all pending calls and requests, because the node stops. The shutdown waits for the log
    /// and the state machine instead.
    pub(super) fn fail_all(&mut self, reason: &StopReason) {
        let Self { node, commands, leadership, members, reads, snapshots, .. } = self;
        for call in node.shared.calls.close() {
            call.fail(reason);
        }
        commands.own.fail_all(reason);
        reads.fail_all(node, reason);
        leadership.fail_all(node, reason);
        members.changes.fail_all(reason);
        snapshots.fail_all(&reason.clone().into());
        for request in node.requests.fail_all() {
            request.respond(Err(Rejection::Unknown));
        }
    }

    /// Drops everything that only pending work needs. A process may have thousands of nodes.
    pub(super) fn free_memory(&mut self) {
        let Self { node, commands, early_appends, reads, event_loop, .. } = self;
        node.core.free_memory();
        node.shared.calls.free_memory();
        node.shared.inbound.free_memory();
        node.shared.jobs.free_memory();
        node.shared.status.free_memory();

        commands.own.free_memory();
        early_appends.clear();
        reads.free_memory();
        event_loop.deduplicator.free_memory();
        event_loop.timings.free_memory();

        // Only shrink these queues, because the current turn may still be processing their items.
        event_loop.calls.shrink_to_fit();
        event_loop.jobs.shrink_to_fit();
        event_loop.inbound.shrink_to_fit();
        event_loop.unprocessed.shrink_to_fit();
    }

    /// Returns whether something is in progress or due. Only ticks fail calls at their deadlines,
    /// and repeat lost messages. `will_sleep` states whether the ticks are about to stop.
    pub(super) fn has_pending_work(&self, will_sleep: bool) -> bool {
        // No `..`, so that a new component does not compile before it has a place here. The leader
        // keeps its ticks until this server has all entries, so early appends need none.
        #[rustfmt::skip]
        let Self {
            node, applying, commands, leadership, log, members, reads, snapshots,
            early_appends: _, event_loop: _,
        } = self;

        node.shared.check_member().is_err()
            || node.core.leader().is_none()
            || !node.core.is_settled()
            || !node.requests.is_empty()
            || applying.has_pending_work(node)
            || commands.is_busy()
            || leadership.is_busy()
            || log.is_full()
            || members.is_busy(node)
            || reads.is_busy(node)
            || snapshots.is_busy(node, will_sleep)
    }
}
