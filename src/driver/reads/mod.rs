//! Linearizable reads, and other responses that depend on whether this server leads. At the end of
//! a turn, the event loop starts a read-index round, unless the lease in `lease.rs` is valid, and
//! sends the responses that earlier rounds have confirmed. `rounds.rs` knows which response belongs
//! to which round. Each tick checks that rounds end.

use std::time::Instant;

mod leader_load;
mod lease;
mod rounds;

use self::leader_load::LeaderLoad;
use self::lease::{Lease, LeaseState};
use self::rounds::ReadRounds;
use super::context::NodeContext;
use super::leadership::obstacle::Obstacle;
use super::peers::request_kind::RequestKind;
use super::responder::Completion;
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
#[derive(Debug, Default)]
pub(super) struct Reads {
    rounds: ReadRounds<Pending>,
    lease: Lease,
    leader_load: LeaderLoad,
    /// The oldest round that was in progress at the last tick.
    oldest_round: Option<u64>,
    /// The number of ticks for which that round has been the oldest.
    oldest_round_ticks: u32,
}

/// A delayed response.
#[derive(Debug)]
struct Pending {
    /// For a read, the index is filled in once it is known.
    completion: Completion,
    deadline: Instant,
}

impl Reads {
    /// Sends a response once a read round has confirmed it: this server still leads or, for a read,
    /// knows what the leader has committed.
    pub(super) fn complete_when_confirmed(
        &mut self,
        node: &mut NodeContext,
        completion: Completion,
        deadline: Instant,
    ) {
        let limit = node.env.config.max_pending_requests;
        if self.rounds.len() < limit {
            self.rounds.push(Pending { completion, deadline });
            return;
        }

        match completion {
            Completion::Read(responder, _) => {
                node.respond(responder, Err(ReadError::Overloaded { limit }))
            }
            decision => node.complete(decision.fail(NoLeader::default())),
        }
    }

    /// Starts to confirm leadership: on this server if it leads, otherwise with a request to the
    /// leader.
    pub(super) fn start_round(&mut self, node: &mut NodeContext) {
        if node.core.can_serve() {
            self.start_round_as_leader(node);
        } else {
            self.request_read_index(node);
        }
    }

    /// Confirms the pending responses with the lease, or lets the core contact a quorum.
    fn start_round_as_leader(&mut self, node: &mut NodeContext) {
        let max_rounds = max_read_rounds(node);
        let lease_state = self.use_lease(node);
        let round = match lease_state {
            // The lease has confirmed all reads, but needs a round for its renewal.
            LeaseState::Ending => self.rounds.begin_empty(max_rounds),
            LeaseState::Expired | LeaseState::Valid => self.rounds.begin(max_rounds),
        };
        let Some(round) = round else { return };

        self.lease.round_started(round, node.now);
        let has_started = node.core.handle_read(node.env.incarnation, round);
        if !has_started {
            self.rounds.abandon(round);
        }
    }

    /// Requests the commit index for the pending reads from the leader, if another server leads.
    fn request_read_index(&mut self, node: &mut NodeContext) {
        let has_reads = self.rounds.len() > 0;
        if !has_reads || node.core.is_leader() || node.requests.is_paused() {
            return;
        }
        let Some(leader) = node.network.leader(&node.core) else { return };

        // Reject the reads that other servers have requested while this server led.
        let remote_reads = self.take(is_remote_read);
        node.complete_all(remote_reads.map(|read| read.fail(NoLeader::default())));

        let Some(round) = self.rounds.begin(max_read_rounds(node)) else { return };
        self.leader_load.round_started(round, node.now);
        let deadline = node.now + self.leader_load.patience(node);
        let kind = RequestKind::ReadIndex(round);
        if node.send_request(&leader, RequestBody::ReadIndex, kind, deadline).is_err() {
            self.rounds.abandon(round);
        }
    }

    /// Handles the rounds that a quorum has confirmed to the core, and its new lease.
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

        if let Some(grant) = grant
            && grant.incarnation == node.env.incarnation
        {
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
        self.leader_load.handle_response(node, round, &result);
        if let Ok(Reply::ReadAt { index }) = result {
            self.rounds.confirm(round, index);
            return Ok(());
        }

        self.rounds.abandon(round);
        match result {
            Err(Rejection::Removed(removed)) => return Err(removed),
            Err(Rejection::Unknown) => {}
            // An immediate retry would become a busy loop.
            _ => node.requests.pause(),
        }
        Ok(())
    }

    /// Lets the next round confirm the reads of one to which the leader has not responded in time.
    pub(super) fn handle_timeout(&mut self, round: u64) {
        self.leader_load.handle_timeout();
        self.rounds.abandon(round);
    }

    /// Handles a response of the leader to a request that has ended already.
    pub(super) fn handle_late_response(&mut self) {
        self.leader_load.handle_late_response();
    }

    /// Handles a leader change. The pending rounds may never end, and this server cannot confirm
    /// its own decisions any more.
    pub(super) fn handle_leader_change(&mut self, node: &mut NodeContext) {
        self.leader_load = LeaderLoad::default();
        self.rounds.abandon_all();
        let decisions = self.take(|completion| !matches!(completion, Completion::Read(..)));
        node.complete_all(decisions.map(|decision| decision.fail(NoLeader::default())));
    }

    /// Rejects the reads of callers in this process, because the cluster has removed this server.
    pub(super) fn reject_local(&mut self, node: &mut NodeContext, removed: Removed) {
        let local_reads = self.take(is_local_read);
        node.complete_all(local_reads.map(|read| read.fail(removed)));
    }

    /// Fails the reads, and the other responses that wait for a ReadIndex round, at their
    /// deadlines.
    pub(super) fn expire(&mut self, node: &mut NodeContext) {
        // If a feature keeps applied entries from the state, local reads must wait for them. That
        // is no failure as long as there is a leader, so they get more time.
        let is_state_held =
            node.readable() < node.core.applied().index && node.core.leader().is_some();
        let extension = node.env.config.request_timeout * EXTRA_TIMEOUTS;
        let has_expired = |pending: &Pending| {
            if is_state_held && is_local_read(&pending.completion) {
                pending.deadline + extension <= node.now
            } else {
                pending.deadline <= node.now
            }
        };

        for expired in self.rounds.take_if(has_expired) {
            match (expired.caller.completion, self.leader_load.limit()) {
                // A leader has confirmed the read, but this server has not applied its index.
                (Completion::Read(responder, _), _) if expired.was_confirmed => {
                    node.respond(responder, Err(ReadError::TimedOut));
                }
                (Completion::Read(responder, _), Some(limit)) => {
                    node.respond(responder, Err(ReadError::Overloaded { limit }));
                }
                (completion, _) => node.complete(completion.fail(NoLeader::default())),
            }
        }
    }

    /// Fails all responses because the node stops. Reads of other servers get no response.
    pub(super) fn fail_all(&mut self, node: &mut NodeContext, reason: &StopReason) {
        let pending = self.take(|_| true).filter(|completion| !is_remote_read(completion));
        node.complete_all(pending.map(|completion| completion.fail(reason.clone())));
    }

    pub(super) fn free_memory(&mut self) {
        self.rounds.free_memory();
    }

    /// Confirms the responses that wait for a read round, if this leader has a lease.
    fn use_lease(&mut self, node: &NodeContext) -> LeaseState {
        if !node.env.config.lease_reads || !self.rounds.has_pending() {
            return LeaseState::Expired;
        }

        // If the process was paused, `node.now` may be older than the reads.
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
        let oldest = self.rounds.oldest();
        if oldest.is_some() && oldest == self.oldest_round {
            self.oldest_round_ticks += 1;
        } else {
            self.oldest_round = oldest;
            self.oldest_round_ticks = 0;
        }

        let waited = node.env.config.tick * self.oldest_round_ticks;
        let is_stalled = waited >= 2 * node.env.config.election_timeout;
        is_stalled.then_some(Obstacle::ReadsUnconfirmed)
    }

    /// Sends the responses for which a ReadIndex round has confirmed the leader. These are
    /// linearizable reads, and results of membership changes and transfers that only a current
    /// leader may give. Returns the number of completed reads of callers in this process.
    pub(super) fn send_confirmed(&mut self, node: &mut NodeContext) -> usize {
        if self.rounds.len() == 0 {
            return 0;
        }

        // Only local reads wait for the state machine. A server that has forwarded a read waits
        // until it has applied the index itself.
        let readable = node.readable();
        let mut ready =
            self.rounds.take_confirmed_if(|pending| !is_local_read(&pending.completion));
        ready.extend(self.rounds.take_confirmed_up_to(readable));

        let mut local_reads = 0;
        for (index, pending) in ready {
            match pending.completion {
                Completion::Read(responder, _) if responder.is_local() => {
                    local_reads += 1;
                    responder.respond_locally(Ok(readable));
                }
                Completion::Read(responder, _) => {
                    // The forwarding server waits until it has applied the read index, so it must
                    // learn the commit index without delay.
                    node.core.note_awaited_commit();
                    node.respond(responder, Ok(index));
                }
                // These results need no index.
                completion @ (Completion::Change(..) | Completion::Transfer(..)) => {
                    node.complete(completion);
                }
            }
        }
        local_reads
    }

    fn take(&mut self, filter: impl Fn(&Completion) -> bool) -> impl Iterator<Item = Completion> {
        let taken = self.rounds.take_if(|pending| filter(&pending.completion));
        taken.into_iter().map(|read| read.caller.completion)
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
    // A lease needs the promises of a quorum for the same round.
    let is_for_lease = node.env.config.lease_reads && node.core.is_leader();
    if is_for_lease { 1 } else { MAX_READ_ROUNDS }
}

/// With one round at a time, a read would wait for the end of the round before its own. Several
/// rounds therefore raise the throughput.
const MAX_READ_ROUNDS: usize = 4;
/// The number of additional request timeouts for which a read waits for a held state. The
/// documentation of `StateMachine::membership_changed` contains the total.
const EXTRA_TIMEOUTS: u32 = 2;
