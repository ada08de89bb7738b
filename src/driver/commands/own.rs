//! Tracks commands of callers in this process until they are applied here.

use std::sync::Arc;
use std::time::Instant;

use super::appended_callers::AppendedCallers;
use super::caller::ProposeCaller;
use super::queue::Queue;
use crate::common::id::LogId;
use crate::common::position::{EntryIndex, Run};
use crate::core::ApplyJob;
use crate::driver::apply::recent_responses::RecentResponses;
use crate::driver::shared::SharedNode;
use crate::driver::shared::applying_callers::ApplyingCallers;
use crate::error::StopReason;
use crate::results::operations::ProposeError;

/// Tracks commands and their callers from the queue through the log to the state machine.
///
/// Leaders and followers use the same procedure: a caller is registered at the position of its
/// command in the log, and receives the response of the state machine on this server.
#[derive(Debug)]
pub(crate) struct OwnCommands {
    pub(crate) queue: Queue,
    /// Callers whose command has a position in the log.
    appended: AppendedCallers<ProposeCaller>,
    /// Callers whose entry was passed to the state machine's task, which responds to them.
    applying: Arc<ApplyingCallers>,
    /// The last index that was passed to the state machine's task.
    last_applying: u64,
    /// The term of the last entry that was passed to the state machine's task, or 0.
    applying_term: u64,
    /// Callers of forwarded commands whose position became known only after their entry was passed
    /// to the state machine's task.
    late: Vec<(LogId, ProposeCaller)>,
    responses: RecentResponses,
}

impl OwnCommands {
    /// Creates an empty queue for a state machine that has applied the log up to `applied`.
    pub(crate) fn new(applied: u64, applying: Arc<ApplyingCallers>) -> Self {
        Self {
            queue: Queue::default(),
            appended: AppendedCallers::new(),
            applying,
            last_applying: applied,
            applying_term: 0,
            late: Vec::new(),
            responses: RecentResponses::default(),
        }
    }

    /// Registers `callers`, whose commands are in the log at these positions. The state machine has
    /// applied the log up to `applied`.
    pub(crate) fn appended(&mut self, runs: &[Run], callers: Vec<ProposeCaller>, applied: u64) {
        let positions = runs.iter().flat_map(|run| run.positions());
        for (log_id, caller) in positions.zip(callers) {
            if log_id.index > self.last_applying {
                self.appended.register(log_id, caller);
            } else {
                self.late.push((log_id, caller));
            }
        }

        // The response of a leader may arrive after the state machine has moved on.
        if runs.first().is_some_and(|run| run.first.term < self.applying_term) {
            self.reject_superseded();
        }
        self.respond_late(applied);
    }

    /// Hands the callers that wait for the committed entries in `job` to the state machine's task,
    /// which responds to them. Returns the number of their calls.
    ///
    /// A follower may apply a forwarded command before the leader has reported its position, so the
    /// caller is only identified afterwards. For these `late` callers, the responses of the job are
    /// kept if `keep_responses` is set.
    pub(crate) fn start_applying(&mut self, job: &ApplyJob, keep_responses: bool) -> usize {
        self.last_applying = job.last.index;
        if keep_responses {
            self.responses.expect_from(job.first);
        } else if self.late.is_empty() {
            self.responses.clear();
        }

        let mut callers = self.appended.take_up_to(job.last.index);
        self.advance_applying_term(job.last.term);
        fail_callers_without_position(&mut callers, job);

        // An atomic batch counts as one call.
        let count = callers.iter().filter(|(_, caller)| !caller.continues_atomic_batch).count();
        self.applying.extend(callers);
        count
    }

    /// Records the term of the entries that are being applied, and rejects the commands of older
    /// terms at later positions. Terms never decrease along the log, so these can never commit.
    fn advance_applying_term(&mut self, term: u64) {
        if self.applying_term != term {
            self.applying_term = term;
            self.reject_superseded();
        }
    }

    /// Handles the responses to entries. The state machine has applied the log up to `applied`.
    pub(crate) fn applied(
        &mut self,
        applied: u64,
        responses: Option<RecentResponses>,
        shared: &SharedNode,
    ) {
        match responses {
            Some(responses) => {
                self.responses.append(responses, &shared.limits, shared.max_response_bytes);
            }
            None => self.responses.set_incomplete(),
        }
        self.respond_late(applied);
    }

    /// Discards the kept responses, because entries were compacted before the state machine could
    /// read them, or because a quorum has outvoted the state.
    pub(crate) fn discard_responses(&mut self) {
        self.responses.clear();
    }

    /// Handles a snapshot that replaces the log up to `index`. The outcome of the commands in it is
    /// unknown.
    pub(crate) fn skip_to(&mut self, index: u64, applied: u64) {
        self.last_applying = self.last_applying.max(index);
        self.responses.clear();
        for (_, caller) in self.appended.take_up_to(index) {
            caller.respond(Err(ProposeError::Unknown));
        }
        self.respond_late(applied);
    }

    /// Fails the calls whose deadline has passed. Commands that are still in the queue fail with
    /// `queue_error`. The others are in a log, so their outcome is unknown.
    ///
    /// `will_apply_up_to` is the commit index, or `None` if the state machine hangs. Entries up to
    /// this index are exempt from the deadline if their caller expects them to take long, such as
    /// the restore of a backup.
    pub(crate) fn expire(
        &mut self,
        now: Instant,
        will_apply_up_to: Option<u64>,
        queue_error: &ProposeError,
    ) {
        let is_expired = |log_id: LogId, caller: &ProposeCaller| match will_apply_up_to {
            Some(commit) if log_id.index <= commit => caller.is_expired_after_commit(now),
            _ => caller.is_expired(now),
        };

        // Commands that are in the log, but not with the state machine yet.
        for caller in self.appended.take_if(is_expired) {
            caller.respond(Err(ProposeError::Unknown));
        }

        // Commands that the state machine is applying.
        match will_apply_up_to {
            Some(_) => self.applying.expire(now),
            None => self.applying.expire_while_stalled(now),
        }

        // Forwarded commands whose position became known only while they were being applied.
        for (_, caller) in self.late.extract_if(.., |(id, caller)| is_expired(*id, caller)) {
            caller.respond(Err(ProposeError::Unknown));
        }

        self.queue.expire(now, queue_error);
    }

    /// Fails all calls because the node stops, except those of the state machine's task.
    pub(crate) fn fail_all(&mut self, reason: &StopReason) {
        self.queue.reject_all(&ProposeError::Stopped(reason.clone()));

        // Commands that are in a log may still be applied.
        let late = self.late.drain(..).map(|(_, caller)| caller);
        for caller in self.appended.take_all().chain(late) {
            caller.respond(Err(ProposeError::Unknown));
        }
    }

    /// Drops everything that only pending commands need. There must be none.
    pub(crate) fn free_memory(&mut self) {
        self.queue.free_memory();
        self.appended.free_memory();
        self.late.shrink_to_fit();
        self.responses = RecentResponses::default();
    }

    /// Returns whether no call is pending, except those whose entries are being applied.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.appended.is_empty() && self.late.is_empty()
    }

    /// Returns the number of commands that are in a log, but not with the state machine yet.
    pub(crate) fn appended_count(&self) -> usize {
        self.appended.len()
    }

    /// Rejects the commands of earlier terms that lie behind a committed entry of a later one. The
    /// terms in a log never decrease, and an idle leader might never reach their positions.
    fn reject_superseded(&mut self) {
        for caller in self.appended.take_if(|log_id, _| log_id.term < self.applying_term) {
            caller.respond(Err(ProposeError::Superseded));
        }
    }

    /// Responds to the late callers whose entries have been applied, from the kept responses.
    fn respond_late(&mut self, applied: u64) {
        for (log_id, caller) in self.late.extract_if(.., |(log_id, _)| log_id.index <= applied) {
            caller.respond(self.responses.find(log_id));
        }
    }
}

/// Fails and removes the callers whose response cannot be found in `job`.
///
/// Positions count commands, but a leader that assumed one command per entry has reported an entry
/// index instead. That index does not identify the command if the entry may be a batch.
fn fail_callers_without_position(callers: &mut Vec<(LogId, ProposeCaller)>, job: &ApplyJob) {
    let has_wrong_position = |(log_id, caller): &mut (LogId, ProposeCaller)| {
        caller.has_entry_index && job.positions.may_be_batch(EntryIndex(log_id.index))
    };
    for (_, caller) in callers.extract_if(.., has_wrong_position) {
        caller.respond(Err(ProposeError::Unknown));
    }
}
