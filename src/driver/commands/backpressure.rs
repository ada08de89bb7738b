//! Applies the decisions of `admission.rs` and `overload.rs` to the queue of this server.

use std::time::Duration;

use super::admission::RESERVE_PART;
use super::caller::ProposeCaller;
use super::overload::JobResult;
use super::{Commands, leader_overload_limit, lost_responses};
use crate::core::ApplyJob;
use crate::driver::apply::task::AppliedEntries;
use crate::driver::context::NodeContext;
use crate::results::operations::ProposeError;

impl Commands {
    /// Refuses the commands that should no longer wait, and returns how many of the next ones may
    /// be passed on now.
    pub(super) fn admit(&mut self, node: &NodeContext) -> usize {
        let room = self.room(node);
        if !self.overload.may_refuse(node) {
            return room;
        }

        self.refuse_first_commands(node);

        // End the bundle before the next command that must be refused. Its deadlines must also be
        // similar, because a leader only learns the latest one.
        let first = self.own.queue.first_caller();
        let Some(first_deadline) = first.and_then(|first| first.deadline) else { return room };
        let max_deadline = first_deadline + node.env.config.request_timeout / RESERVE_PART / 2;
        let margin = self.margin(node);
        let fits = |caller: &&ProposeCaller| {
            caller.is_expired(max_deadline)
                && !caller.is_unwanted()
                && !is_late(node, caller, margin)
        };
        self.own.queue.next_callers().take(room).take_while(fits).count()
    }

    /// Records whether commands stay in the queue for lack of room. Call this in each turn, after
    /// the others were passed on.
    pub(in crate::driver) fn note_held(&mut self, node: &NodeContext) {
        let is_held =
            self.own.queue.has_commands() && node.core.leader().is_some() && self.lacks_room(node);
        self.overload.set_held(is_held, node.now);
    }

    /// Returns whether commands have stayed in the queue for lack of room in the last turn.
    pub(in crate::driver) fn are_held(&self) -> bool {
        self.overload.is_held()
    }

    pub(in crate::driver) fn tick(&mut self, node: &mut NodeContext) {
        lost_responses::ask_leader(node);
        self.admission.tick(node, self.on_their_way(node));
        self.overload.tick(node, self.admission.committed_work(node));
    }

    /// Hands the callers of a job to the state machine's task. Returns the number of their calls.
    pub(in crate::driver) fn start_applying(
        &mut self,
        node: &NodeContext,
        job: &ApplyJob,
        keep_responses: bool,
    ) -> usize {
        let appended_before = self.own.appended_count();
        let call_count = self.own.start_applying(job, keep_responses);
        let own_commands = appended_before - self.own.appended_count();
        self.admission.job_started(node, job.last.index, own_commands);
        call_count
    }

    /// Handles the end of a job, whose duration determines the size of the next ones.
    pub(in crate::driver) fn applied(&mut self, node: &NodeContext, entries: AppliedEntries) {
        let work = entries.commands;
        let target = self.overload.job_target(node);

        let departed = node.shared.applying_callers.take_departed();
        let served = self.admission.own_in_job();
        self.overload.job_finished(node, JobResult { served, departed, time: work.time });
        self.admission.job_finished(node, work, self.on_their_way(node), target);

        // The commands of an expired session empty the queue without being applied.
        let has_skipped_commands = served > work.count;
        let is_log_applied = node.core.applied() == node.core.last();
        let has_own_commands = !self.own.is_empty() || node.requests.has_commands();
        if is_log_applied && !has_own_commands && !has_skipped_commands {
            self.overload.drained();
        }

        self.own.applied(node.core.applied().index, entries.responses, &node.shared);
    }

    /// Handles a job whose entries were compacted before the state machine could read them.
    pub(in crate::driver) fn entries_compacted(&mut self) {
        self.admission.job_cancelled();
        self.own.discard_responses();
    }

    /// Returns the time before its deadline at which a waiting command is refused.
    pub(super) fn margin(&self, node: &NodeContext) -> Duration {
        self.admission.margin(node, self.overload.loses_commands())
    }

    fn room(&self, node: &NodeContext) -> usize {
        self.admission.room(node, &self.own.queue, self.on_their_way(node))
    }

    fn lacks_room(&self, node: &NodeContext) -> bool {
        // A full disk is no overload, but a compaction that cannot keep up is one.
        if self.lacks_space_since.is_some() {
            return self.admission.has_recent_job(node);
        }

        // A follower needs a request for its commands, and reads may occupy all of them.
        let lacks_request = !node.core.is_leader() && node.requests.is_full();
        lacks_request || leader_overload_limit(node).is_some() || self.room(node) == 0
    }

    /// Refuses commands from the front of the queue, until one is still worth applying.
    fn refuse_first_commands(&mut self, node: &NodeContext) {
        let error = ProposeError::Overloaded { limit: self.admission.limit(node, &self.own.queue) };
        let margin = self.margin(node);
        let max_wait = self.overload.max_wait(node);

        let mut has_late_command = false;
        while let Some(caller) = self.own.queue.first_caller() {
            if caller.is_unwanted() {
                self.overload.command_lost(node);
            } else if is_late(node, caller, margin) || is_shed(node, caller, max_wait) {
                self.overload.command_late(node);
                has_late_command = true;
            } else {
                break;
            }
            self.own.queue.reject_first(&error);
        }

        if has_late_command && self.is_queue_hopeless(node) {
            self.overload.begin_shedding();
        }
    }

    /// Returns whether commands still arrive, although more than a timeout of work is waiting.
    fn is_queue_hopeless(&self, node: &NodeContext) -> bool {
        let timeout = node.env.config.request_timeout;
        let recently = self.overload.job_target(node) / 8;
        let newest = self.own.queue.last_caller();
        let still_grows = newest.is_some_and(|caller| !is_late(node, caller, timeout - recently));
        still_grows && self.admission.time_for(self.own.queue.command_count()) > timeout
    }

    /// Returns the number of commands that this server has passed on, and does not apply yet.
    fn on_their_way(&self, node: &NodeContext) -> usize {
        node.requests.forwarded_commands() + self.own.appended_count()
    }
}

/// Returns whether a command has less than `margin` left. After an unknown outcome, it has nothing
/// to lose by another attempt.
fn is_late(node: &NodeContext, caller: &ProposeCaller, margin: Duration) -> bool {
    caller.is_expired(node.now + margin) && !caller.follows_unknown
}

/// Returns whether a command has waited for longer than a server that sheds load permits.
fn is_shed(node: &NodeContext, caller: &ProposeCaller, max_wait: Option<Duration>) -> bool {
    // Each deadline is one request timeout after the call.
    max_wait.is_some_and(|wait| is_late(node, caller, node.env.config.request_timeout - wait))
}
