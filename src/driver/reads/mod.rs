//! Linearizable reads, and other responses that depend on whether this server leads. At the end of
//! a turn, the event loop starts a read-index round, unless the lease in `lease.rs` is valid, and
//! sends the responses that earlier rounds have confirmed. `rounds.rs` knows which response belongs
//! to which round. Each tick checks that rounds end.

use std::time::Instant;

mod lease;
mod rounds;

use self::lease::{Lease, LeaseState};
use self::rounds::ReadRounds;
use super::context::NodeContext;
use super::messages::{Completion, Obstacle, RequestKind};
use crate::core::{ConfirmedRound, LeaseGrant};
use crate::error::{NoLeader, Removed, StopReason};
use crate::results::operations::ReadError;
use crate::transport::{Rejection, Reply, RequestBody};

/// Delays responses until a read-index round has confirmed that a leader exists, and which entries
/// it has committed. One round confirms all responses that are pending when it starts.
///
/// Reads wait for a round by definition. Results that a leader derives only from its membership,
/// such as rejected changes, wait too. Otherwise, a replaced leader that does not know its
/// successor could contradict it: if it does not find a server that has just joined, an operator
/// concludes that the server was removed.
#[derive(Debug)]
pub(super) struct Reads {
    rounds: ReadRounds<Pending>,
    lease: Lease,
    /// The oldest round at the last tick, and for how many ticks it has been in progress.
    oldest_round: (Option<u64>, u32),
}

/// A delayed response.
#[derive(Debug)]
struct Pending {
    /// For a read, the index is filled in once it is known.
    completion: Completion,
    deadline: Instant,
}

impl Reads {
    pub(super) fn new() -> Self {
        Self { rounds: ReadRounds::new(), lease: Lease::default(), oldest_round: (None, 0) }
    }

    /// Sends a response once a read round has confirmed it: this server still leads or, for a read,
    /// knows what the leader has committed.
    pub(super) fn complete_when_confirmed(
        &mut self,
        node: &mut NodeContext,
        completion: Completion,
        deadline: Instant,
    ) {
        let limit = node.env.config.max_pending_requests;
        match completion {
            _ if self.rounds.len() < limit => self.rounds.push(Pending { completion, deadline }),
            Completion::Read(responder, _) => {
                node.respond(responder, Err(ReadError::Overloaded { limit }))
            }
            other => node.complete(other.fail(NoLeader::default())),
        }
    }

    /// Starts to confirm leadership: on this server if it leads, otherwise with a request to the
    /// leader.
    pub(super) fn start_round(&mut self, node: &mut NodeContext) {
        let max_rounds = max_read_rounds(node);
        if node.core.can_serve() {
            let round = match self.use_lease(node) {
                // The lease has confirmed all reads, so only an ending one needs another round.
                LeaseState::Ending => self.rounds.begin_empty(max_rounds),
                LeaseState::Expired | LeaseState::Valid => self.rounds.begin(max_rounds),
            };
            let Some(round) = round else { return };
            self.lease.round_started(round, node.now);
            if !node.core.handle_read(node.env.incarnation, round) {
                self.rounds.abandon(round);
            }
            return;
        }
        let has_reads = self.rounds.len() > 0;
        if !has_reads || node.core.is_leader() || node.requests.is_paused() {
            return;
        }
        let Some(leader) = node.network.leader(&node.core) else { return };
        // Other servers have requested these while this server led.
        node.complete_all(self.take(is_remote_read).map(|read| read.fail(NoLeader::default())));
        let Some(round) = self.rounds.begin(max_rounds) else { return };
        // A replaced leader may have lost the request.
        let deadline = node.now + node.env.config.election_timeout;
        let kind = RequestKind::ReadIndex(round);
        if node.send_request(&leader, RequestBody::ReadIndex, kind, deadline).is_err() {
            self.rounds.abandon(round);
        }
    }

    /// Handles the rounds that a majority has confirmed to the core, and its new lease.
    pub(super) fn confirm(
        &mut self,
        node: &NodeContext,
        rounds: Vec<ConfirmedRound>,
        grant: Option<LeaseGrant>,
    ) {
        for ConfirmedRound { incarnation, round, index } in rounds {
            if incarnation == node.env.incarnation {
                self.rounds.confirm(round, index);
            }
        }
        if let Some(grant) = grant.filter(|grant| grant.incarnation == node.env.incarnation) {
            self.lease.granted(grant);
        }
    }

    /// Handles the response of the leader to a round. Returns an error if the cluster has removed
    /// this server.
    pub(super) fn handle_response(
        &mut self,
        node: &mut NodeContext,
        round: u64,
        result: Result<Reply, Rejection>,
    ) -> Result<(), Removed> {
        if let Ok(Reply::ReadAt { index }) = result {
            self.rounds.confirm(round, index);
            return Ok(());
        }
        self.abandon(round);
        match result {
            Err(Rejection::Removed(removed)) => return Err(removed),
            Err(Rejection::Unknown) => {}
            _ => node.requests.pause(),
        }
        Ok(())
    }

    /// Lets the next round confirm the responses of one that has failed.
    pub(super) fn abandon(&mut self, round: u64) {
        self.rounds.abandon(round);
    }

    /// Handles a leader change. The pending rounds may never end, and this server cannot confirm
    /// its own decisions any more.
    pub(super) fn handle_leader_change(&mut self, node: &mut NodeContext) {
        self.rounds.abandon_all();
        let decisions = self.take(|completion| !matches!(completion, Completion::Read(..)));
        node.complete_all(decisions.map(|decision| decision.fail(NoLeader::default())));
    }

    /// Rejects the reads of callers in this process, because the cluster has removed this server.
    pub(super) fn reject_local(&mut self, node: &mut NodeContext, removed: Removed) {
        node.complete_all(self.take(is_local_read).map(|read| read.fail(removed)));
    }

    pub(super) fn expire(&mut self, node: &mut NodeContext) {
        let applied = node.core.applied().index;
        // Nothing has failed while the state machine checks a backup, so reads wait longer.
        let awaits_check = node.shared.readable(applied) < applied && node.core.leader().is_some();
        let extension = node.env.config.request_timeout * EXTRA_TIMEOUTS_FOR_CHECK;
        let has_expired = |check: &Pending| match awaits_check && is_local_read(&check.completion) {
            true => check.deadline + extension <= node.now,
            false => check.deadline <= node.now,
        };
        for (confirmed, check) in self.rounds.take_if(has_expired) {
            match check.completion {
                Completion::Read(responder, _) if confirmed => {
                    node.respond(responder, Err(ReadError::TimedOut))
                }
                other => node.complete(other.fail(NoLeader::default())),
            }
        }
    }

    /// Fails all responses because the node stops. Reads of other servers get no response.
    pub(super) fn fail_all(&mut self, node: &mut NodeContext, reason: &StopReason) {
        let others = self.take(|_| true).filter(|completion| !is_remote_read(completion));
        node.complete_all(others.map(|completion| completion.fail(reason.clone())));
    }

    pub(super) fn free_memory(&mut self) {
        self.rounds.free_memory();
    }

    /// Confirms the responses that wait for a read round, if this leader has a lease.
    fn use_lease(&mut self, node: &NodeContext) -> LeaseState {
        if !node.env.config.lease_reads || !self.rounds.has_pending() {
            return LeaseState::Expired;
        }
        // If the process was paused, `turn.now` may be older than the reads.
        let state = self.lease.state(node.env.runtime.now(), &node.core);
        if state != LeaseState::Expired {
            let count = self.rounds.confirm_pending(node.core.commit());
            node.shared.count(|counters| counters.lease_reads += count as u64);
        }
        state
    }

    /// Returns whether reads are pending, or this leader can still confirm some without messages.
    pub(super) fn is_busy(&self, node: &NodeContext) -> bool {
        self.rounds.len() > 0
            || self.rounds.oldest().is_some()
            || self.lease.state(node.now, &node.core) != LeaseState::Expired
    }

    /// Returns an obstacle if the oldest round has been in progress for two election timeouts.
    pub(super) fn tick(&mut self, node: &NodeContext) -> Option<Obstacle> {
        let (oldest, (last, ticks)) = (self.rounds.oldest(), self.oldest_round);
        let ticks = if oldest.is_some() && oldest == last { ticks + 1 } else { 0 };
        self.oldest_round = (oldest, ticks);
        let waited = node.env.config.tick * ticks;
        let is_stalled = waited >= 2 * node.env.config.election_timeout;
        is_stalled.then_some(Obstacle::ReadsUnconfirmed)
    }

    /// Sends the responses that a read round has confirmed. Returns how many of them are reads of
    /// callers in this process.
    pub(super) fn send_confirmed(&mut self, node: &mut NodeContext) -> usize {
        if self.rounds.len() == 0 {
            return 0;
        }
        // Another server may already have shown a membership change that this state machine does
        // not know yet. A read that ends now would return an older state than that one.
        let (applied, mut callers) = (node.shared.readable(node.core.applied().index), 0);
        // A server that forwarded a read waits until it has applied the index itself.
        let mut confirmed = self.rounds.take_confirmed(|check| !is_local_read(&check.completion));
        confirmed.extend(self.rounds.take_up_to(applied));
        for (index, check) in confirmed {
            match check.completion {
                Completion::Read(responder, _) if responder.is_local() => {
                    callers += 1;
                    responder.respond_locally(Ok(applied.max(index)));
                }
                Completion::Read(responder, _) => {
                    // The reader waits until its server can apply this index.
                    node.core.note_awaited_commit();
                    node.respond(responder, Ok(index));
                }
                decided => node.complete(decided),
            }
        }
        callers
    }

    fn take(&mut self, filter: impl Fn(&Completion) -> bool) -> impl Iterator<Item = Completion> {
        let taken = self.rounds.take_if(|check| filter(&check.completion));
        taken.into_iter().map(|(_, check)| check.completion)
    }
}

fn is_local_read(completion: &Completion) -> bool {
    matches!(completion, Completion::Read(responder, _) if responder.is_local())
}

fn is_remote_read(completion: &Completion) -> bool {
    matches!(completion, Completion::Read(responder, _) if !responder.is_local())
}

/// Returns how many read rounds may be in progress.
fn max_read_rounds(node: &NodeContext) -> usize {
    // A lease needs the promises of a majority for the same round.
    let is_for_lease = node.env.config.lease_reads && node.core.is_leader();
    if is_for_lease { 1 } else { MAX_READ_ROUNDS }
}

/// With one round at a time, a read would wait for the end of the round before its own. With 64
/// clients on tokio, several rounds raise the rate by 15 %.
const MAX_READ_ROUNDS: usize = 4;
/// The number of additional request timeouts for which a read waits for the check of a backup. The
/// documentation of `StateMachine::membership_changed` contains the total.
const EXTRA_TIMEOUTS_FOR_CHECK: u32 = 2;
