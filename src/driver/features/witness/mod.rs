//! Runs the operations on the store of the witness, one at a time. The core decides which records
//! to write (`src/core/witness`).
//!
//! A process first tests the store (`object.rs`). Each voter then reads the object periodically, so
//! that the status shows a failed store (`health.rs`), and stores the highest record number
//! (`numbers.rs`). The leader adds, exchanges and retires the witness (`exchange.rs`).
//!
//! Its other parts:
//!
//! - `src/core/witness` implements the protocol and the record.
//! - `src/core/engine/witness.rs` and `src/membership/witness.rs` present the witness as a voter to
//!   the engine and the membership.
//! - `src/witness`, `src/http/witness_client.rs` and `src/http/witness_handler.rs` provide the
//!   stores: a shared directory, memory and HTTP.
//! - `src/handle/may_stop/witness.rs` checks that the remaining server can use the witness before
//!   its peer stops.
//! - `src/recovery/witness.rs` and `src/recovery/old_witness.rs` retire the old cluster's witness
//!   in a disaster recovery or a restore.

mod exchange;
mod health;
pub(crate) mod numbers;
pub(crate) mod object;
mod operation;
mod peer_check;
mod sharing;
mod status;

use std::task::{Context, Poll};
use std::time::SystemTime;

use futures::FutureExt as _;
use futures::future::select;

use self::exchange::{Exchange, cancel_without_store};
use self::health::Health;
use self::numbers::RecordNumbers;
use self::object::{Problem, is_retired_without};
use self::operation::{
    Nonces, Pending, Purpose, check_ticks, health_read_ticks, is_voter, open, test_store,
};
use self::peer_check::PeerTest;
use self::sharing::Sharing;
use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::core::witness::{Operation, Outcome, State};
use crate::driver::context::NodeContext;
use crate::driver::next::Next;
use crate::membership::WitnessStatus;

/// The component of the driver that uses the store of the witness.
#[derive(Default)]
pub(crate) struct Witnessing {
    /// The pending operation. The event loop polls it, because the shutdown waits for jobs, and the
    /// store may hang.
    operation: Option<Pending>,
    /// Whether the store has passed the test of compare-and-swap.
    is_tested: bool,
    health: Health,
    numbers: RecordNumbers,
    nonces: Nonces,
    /// The witness of the membership at the last tick.
    current: Option<RaftId>,
    /// The tick at which this server has last used the object of the current witness.
    used_at: Tick,
    /// What this server knew about the witness at the last tick.
    status: Option<WitnessStatus>,
    /// The time since which this leader commits without the other server.
    solo_since: Option<SystemTime>,
    exchange: Exchange,
    pub(crate) sharing: Sharing,
    pub(crate) peer_test: PeerTest,
}

impl Witnessing {
    pub(crate) fn new(numbers: RecordNumbers) -> Self {
        Self { numbers, ..Self::default() }
    }

    /// Starts the next operation, if one is due. Call this in each turn.
    pub(crate) fn start_operation(&mut self, node: &mut NodeContext, cx: &mut Context<'_>) {
        if node.env.config.witness.is_none() || node.core.now() < self.health.resume_at {
            return;
        }

        let next = match self.pending_purpose() {
            None => self.next_operation(node),
            // An operation of the proxy cancels these two, which can be repeated at any time.
            // Otherwise, they could delay a failover.
            Some(Purpose::Retire(_) | Purpose::HealthRead(_)) => self.serve_core(node),
            Some(_) => None,
        };
        if next.is_some() {
            self.operation = next;
            // Causes another turn of the event loop, which polls the new operation.
            cx.waker().wake_by_ref();
        }
    }

    /// Polls the pending operation, and handles its result. Returns whether it has ended.
    pub(crate) fn poll(&mut self, node: &mut NodeContext, cx: &mut Context<'_>) -> bool {
        self.peer_test.poll(node, cx);

        let Some(operation) = &mut self.operation else { return false };
        let Poll::Ready(result) = operation.future.poll_unpin(cx) else { return false };

        let purpose = operation.purpose;
        self.operation = None;
        self.handle_result(node, purpose, result);
        true
    }

    /// Ends the solo state of the record before a former leader shuts down. Applications stop a
    /// server as soon as it is removed, and the witness would never vote for the remaining pair.
    pub(crate) async fn release(&mut self, node: &mut NodeContext) {
        if node.env.config.witness.is_none() || !node.core.must_release_witness() {
            return;
        }

        let deadline = node.env.runtime.now() + node.env.config.request_timeout / 2;
        let timeout = node.env.runtime.timer(deadline);
        let operations = async {
            self.operation = None;
            for _ in 0..MAX_RELEASE_OPERATIONS {
                let Some(Pending { purpose, future }) = self.serve_core(node) else { return };
                let result = future.await;
                self.handle_result(node, purpose, result);
            }
        };
        select(Box::pin(operations), timeout).await;
    }

    /// Maintains the witness, an object in a shared store that acts as the tiebreaker of two
    /// servers. Returns the membership change that adds or removes one, if this leader should make
    /// it.
    pub(crate) fn tick(&mut self, node: &mut NodeContext) -> Next {
        let witness = node.core.membership().witness();
        let has_store = node.env.config.witness.is_some();
        // `self.current` is still the witness of the previous tick.
        let has_or_had_witness = witness.is_some() || self.current.is_some();
        if !has_or_had_witness && !has_store {
            // There is nothing to maintain. A request to add a witness cannot succeed without a
            // store, so cancel it if it holds up another server.
            return cancel_without_store(node);
        }

        // Let an old backoff expire, and save the number of the newest record seen in the witness,
        // by which a restarted server recognizes a stale copy.
        self.set_current_witness(witness);
        self.health.tick(node.core.now(), node.env.ticks.election as u64);
        self.numbers.tick(node.core.now(), health_read_ticks(node));

        // Find out whether an old witness must be retired, or a successor is needed.
        self.exchange.note_removals(node, self.numbers.witnesses());
        let problem = self.health.problem.as_ref();
        self.exchange.select_successor(node, problem, self.is_tested, &mut self.nonces);

        // Keep the status `Ready` while the leader refreshes the witness's record. The record is
        // unknown during that time, so an update would make the status flap.
        if self.stays_ready_during_operation(node) {
            return Next::Nothing;
        }
        self.update_status(node);

        // Adding a successor takes precedence over checking the current witness.
        if let Some(next) = self.exchange.add_successor(node, &mut self.sharing) {
            return next;
        }

        // Announce the nonce that the leader has written to the witness, so that the other server
        // can check that both see the same object.
        if node.core.is_leader()
            && let Some(witness) = witness
        {
            self.announce_nonce(node, witness);
        }
        Next::Nothing
    }

    /// Records the witness of the membership, and forgets the problem of a previous one. The
    /// problem stays if the store has not passed its test, because the store may be at fault.
    fn set_current_witness(&mut self, witness: Option<RaftId>) {
        if self.current != witness && self.is_tested {
            self.health.clear_problem();
        }
        self.current = witness;
    }

    /// Announces the nonce that this leader has written to the witness, so that the other server
    /// can check that it sees the same object.
    fn announce_nonce(&mut self, node: &mut NodeContext, witness: RaftId) {
        let nonce = match node.core.witness_state() {
            State::InSync { nonce } => Some(nonce),
            _ => None,
        };
        self.sharing.report(node, witness, nonce, self.is_ready());
    }

    /// Returns whether the status remains `Ready` until the leader's pending operation has ended.
    ///
    /// The state of the record is unknown during a write, so the status would flap to `NotReady`
    /// and back at each of the leader's periodic checks. Those replace one in-sync record with
    /// another, so the other server can be elected either way.
    fn stays_ready_during_operation(&self, node: &NodeContext) -> bool {
        let has_proxy_operation = matches!(
            self.pending_purpose(),
            Some(Purpose::ProxyRead(_) | Purpose::ProxyWrite { .. })
        );
        self.is_ready()
            && has_proxy_operation
            && node.core.is_leader()
            && self.health.failures == 0
            && !node.core.may_witness_become_solo()
    }

    fn pending_purpose(&self) -> Option<Purpose> {
        self.operation.as_ref().map(|operation| operation.purpose)
    }

    /// Returns the operation with the highest priority among those that are due.
    fn next_operation(&mut self, node: &mut NodeContext) -> Option<Pending> {
        // The store must pass a test before it is used, and a follower repeats the test after
        // failed writes. With a read-only store, each pre-vote would succeed, and each failed vote
        // would raise the term.
        let must_retest = self.health.cannot_write() && !node.core.is_leader();
        if !self.is_tested || must_retest {
            let members = node.core.membership();
            let needs_store =
                members.witness().is_some() || (members.wants_witness() && members.index() > 0);
            return if needs_store { test_store(node) } else { self.exchange.retire(node) };
        }

        self.exchange
            .prepare_successor(node, self.health.failures)
            .or_else(|| self.serve_core(node))
            .or_else(|| self.find_nonce(node))
            .or_else(|| self.exchange.retire(node))
            .or_else(|| self.health_read(node))
    }

    /// Returns the next operation that the proxy in the core requests, if any.
    fn serve_core(&mut self, node: &mut NodeContext) -> Option<Pending> {
        let witness = node.core.membership().witness()?;
        if !self.is_tested {
            return None;
        }

        // A removed server whose log lacks its removal still campaigns. If it read the final record
        // of a retired witness, it would stop with an error, and the application could not let it
        // join again.
        if node.core.leader().is_none() && is_voter(node) && node.shared.check_member().is_err() {
            return None;
        }

        let nonce = self.nonces.draw(node);
        let operation = node.core.take_witness_operation(nonce, check_ticks(node))?;
        let purpose = match &operation {
            Operation::Read => Purpose::ProxyRead(witness),
            Operation::Replace { record, .. } => {
                Purpose::ProxyWrite { witness, number: record.number }
            }
        };
        self.execute(node, purpose, witness, operation)
    }

    /// Returns the read with which a follower looks for the nonce that the leader has reported.
    fn find_nonce(&mut self, node: &NodeContext) -> Option<Pending> {
        let (witness, nonce) = self.sharing.take_nonce_to_find()?;
        if node.core.is_leader() {
            // A leader discards a report that it has received before its election.
            return None;
        }
        self.execute(node, Purpose::FindNonce { witness, nonce }, witness, Operation::Read)
    }

    /// Returns the periodic read that checks the store, if it is due. During a problem, it is
    /// always due.
    fn health_read(&self, node: &NodeContext) -> Option<Pending> {
        let witness = node.core.membership().witness()?;
        let is_due = self.health.problem.is_some()
            || node.core.now() >= self.used_at.saturating_add(health_read_ticks(node));
        if !is_due || !is_voter(node) || node.shared.check_member().is_err() {
            return None;
        }

        // A read cannot show that writes succeed again.
        if self.health.cannot_write() {
            return test_store(node);
        }
        self.execute(node, Purpose::HealthRead(witness), witness, Operation::Read)
    }

    fn execute(
        &self,
        node: &NodeContext,
        purpose: Purpose,
        witness: RaftId,
        operation: Operation,
    ) -> Option<Pending> {
        let (store, id) = open(node, witness)?;
        let highest_number = self.numbers.highest(witness);
        let future = async move { store.execute(id, operation, highest_number).await }.boxed();
        Some(Pending { purpose, future })
    }

    /// Handles the end of an operation on the witness, the tiebreaker object of two servers.
    ///
    /// When a cluster removes its witness, it retires the object: it writes a final record, which
    /// grants no more votes and lists the remaining voters.
    fn handle_result(
        &mut self,
        node: &mut NodeContext,
        purpose: Purpose,
        result: Result<Outcome, Problem>,
    ) {
        if let Purpose::Retire(witness) = purpose {
            // The store of a removed witness may be gone for good, so a failure is not reported.
            let is_done = matches!(result, Ok(Outcome::Replaced));
            self.exchange.retired(node, witness, is_done);
            return;
        }

        let result = hide_final_record_from_removed_voter(node, result);
        if purpose.concerns(node.core.membership().witness()) {
            self.update_witness_health(node, purpose, &result);
        }
        self.update_store_health(node, purpose, &result);

        if let Ok(outcome) = &result {
            self.note_record_number(purpose, outcome);
        }
        self.deliver_result(node, purpose, result);
    }

    /// Remembers the number of a record that was read or written, to recognize older copies later.
    fn note_record_number(&mut self, purpose: Purpose, outcome: &Outcome) {
        match (purpose, outcome) {
            (Purpose::ProxyWrite { witness, number }, Outcome::Replaced) => {
                self.numbers.note(witness, number);
            }
            (
                Purpose::FindNonce { witness, .. }
                | Purpose::HealthRead(witness)
                | Purpose::ProxyRead(witness),
                Outcome::Read(record, _),
            ) => self.numbers.note(witness, record.number),
            _ => {}
        }
    }

    /// Passes the result of an operation on the witness (the tiebreaker object of two servers) to
    /// the component that has requested it.
    fn deliver_result(
        &mut self,
        node: &mut NodeContext,
        purpose: Purpose,
        result: Result<Outcome, Problem>,
    ) {
        // Each error counts as an unknown outcome. Even a missing object must not be created again:
        // it may have recorded that one server has committed alone, and without that record, the
        // server that lacks those entries could be elected.
        let has_succeeded = result.is_ok();
        let outcome = result.unwrap_or(Outcome::Unknown);

        match purpose {
            // The leader prepares a new witness.
            Purpose::Create(witness) | Purpose::RereadSuccessor(witness) => {
                self.exchange.successor_prepared(node, witness, has_succeeded);
            }
            // The Raft core votes and acknowledges on behalf of the witness.
            Purpose::ProxyRead(witness) | Purpose::ProxyWrite { witness, .. } => {
                node.core.handle_witness_outcome(witness, outcome);
            }
            // A follower checks that it sees the leader's record, which it recognizes by the nonce.
            Purpose::FindNonce { witness, nonce } => {
                let record_number = match outcome {
                    Outcome::Read(record, _) if record.nonce == nonce => Some(record.number),
                    Outcome::Read(..) | Outcome::Replaced | Outcome::Unknown => None,
                };
                self.sharing.handle_read(node, witness, nonce, record_number);
            }
            Purpose::HealthRead(witness) => report_failed_check_to_core(node, witness, outcome),
            // The test of compare-and-swap. After a failure, tell a waiting leader that this server
            // cannot see its record.
            Purpose::Test if has_succeeded => self.is_tested = true,
            Purpose::Test => self.sharing.report_not_found(node),
            // `handle_result` has handled this case.
            Purpose::Retire(_) => {}
        }
    }

    /// Records the result of an operation that concerns the current witness.
    fn update_witness_health(
        &mut self,
        node: &NodeContext,
        purpose: Purpose,
        result: &Result<Outcome, Problem>,
    ) {
        // A full or read-only store still serves reads, so writes are tracked separately. A passed
        // test of compare-and-swap proves that they work.
        let counts_as_write = match purpose {
            Purpose::ProxyWrite { .. } => true,
            Purpose::Test => result.is_ok(),
            _ => false,
        };
        self.health.update_problem(result, counts_as_write);
        self.used_at = node.core.now();

        if result.is_err() {
            // This server must check again that it sees the same object as the leader.
            self.sharing.handle_failure();
        }
    }

    /// Updates the retry backoff and the test status of the store, which all witnesses share.
    fn update_store_health(
        &mut self,
        node: &NodeContext,
        purpose: Purpose,
        result: &Result<Outcome, Problem>,
    ) {
        match (purpose, result) {
            // The failed reads of an outage must not prolong the backoff during the next failover.
            (Purpose::HealthRead(_), Ok(Outcome::Read(..))) => self.health.failures = 0,
            // Compare-and-swap is broken, so the store must pass its test again.
            (_, Err(Problem::IgnoresConditions)) => self.is_tested = false,
            _ => {}
        }
        self.health.update_backoff(result, node.core.now(), node.env.ticks.election as u64);
    }
}

/// Turns the final record of a retired witness into an error, if it does not list this voter.
///
/// A final record normally makes the core shut down, because its data is outdated. A voter that the
/// record does not list has only missed its own removal. With the error, that voter gets no vote,
/// and waits until a member reports the removal.
fn hide_final_record_from_removed_voter(
    node: &NodeContext,
    result: Result<Outcome, Problem>,
) -> Result<Outcome, Problem> {
    // A leader that commits alone (`Solo`) needs no vote, so it must still shut down.
    let may_await_removal =
        is_voter(node) && !matches!(node.core.witness_state(), State::Solo { .. });
    if may_await_removal
        && let Ok(Outcome::Read(record, _)) = &result
        && is_retired_without(record, node.core.raft_id())
    {
        return Err(Problem::Retired);
    }
    result
}

/// Informs the core of a leader if the periodic check has found the witness unusable.
///
/// A leader must not rely on a failed witness for a membership change. It must stop if the record
/// is final, which means that the witness was taken out of service.
fn report_failed_check_to_core(node: &mut NodeContext, witness: RaftId, outcome: Outcome) {
    let is_healthy = matches!(&outcome, Outcome::Read(record, _) if !record.is_final());
    if !is_healthy && node.core.is_leader() {
        node.core.handle_witness_outcome(witness, outcome);
    }
}

/// Enough for three attempts, each with a read and a compare-and-swap.
const MAX_RELEASE_OPERATIONS: usize = 6;
