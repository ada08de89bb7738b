//! Runs the operations on the store of the witness, one at a time. The core decides which records
//! to write (`src/core/witness`).
//!
//! A process first tests the store (`object.rs`). Each voter then reads the object regularly, so
//! that the status shows a failed store (`health.rs`), and stores the highest record number
//! (`numbers.rs`). The leader adds, exchanges and retires the witness (`exchange.rs`).

mod exchange;
mod health;
pub(super) mod numbers;
pub(super) mod object;
mod operation;
mod peer_test;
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
    Nonces, Pending, Purpose, check_ticks, health_read_ticks, is_voter, open, test,
};
use self::peer_test::PeerTest;
use self::sharing::Sharing;
use super::context::NodeContext;
use super::messages::Next;
use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::core::witness::{Operation, Outcome, State};
use crate::membership::WitnessStatus;
use crate::transport::probe::WitnessMessage;

#[derive(Default)]
pub(super) struct Witnessing {
    /// The pending operation. The event loop polls it, because the shutdown waits for jobs, and the
    /// store may hang.
    operation: Option<Pending>,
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
    sharing: Sharing,
    pub(super) peer_test: PeerTest,
}

impl Witnessing {
    pub(super) fn new(numbers: RecordNumbers) -> Self {
        Self { numbers, ..Self::default() }
    }

    /// Starts the next operation, if one is due. Call this in each turn.
    pub(super) fn start_operation(&mut self, node: &mut NodeContext, cx: &mut Context<'_>) {
        if node.env.config.witness.is_none() || node.core.now() < self.health.resume_at {
            return;
        }
        let next = match self.operation {
            None => self.next_operation(node),
            // An operation of the proxy cancels these two, which can be repeated at any time.
            // Otherwise, they could delay a failover.
            Some((Purpose::Retire(_) | Purpose::HealthRead(_), _)) => self.serve_core(node),
            Some(_) => None,
        };
        if next.is_some() {
            self.operation = next;
            // Causes another turn of the event loop, which polls the new operation.
            cx.waker().wake_by_ref();
        }
    }

    /// Returns whether an operation has ended.
    pub(super) fn poll(&mut self, node: &mut NodeContext, cx: &mut Context<'_>) -> bool {
        self.peer_test.poll(node, cx);
        let Some((purpose, operation)) = &mut self.operation else { return false };
        let (purpose, Poll::Ready(result)) = (*purpose, operation.poll_unpin(cx)) else {
            return false;
        };
        self.operation = None;
        self.handle_result(node, purpose, result);
        true
    }

    /// Ends the solo state of the record before a former leader shuts down. Applications stop a
    /// server as soon as it is removed, and the witness would never vote for the remaining pair.
    pub(super) async fn release(&mut self, node: &mut NodeContext) {
        if node.env.config.witness.is_none() || !node.core.must_release_witness() {
            return;
        }
        let deadline = node.env.runtime.now() + node.env.config.request_timeout / 2;
        let deadline = node.env.runtime.timer(deadline);
        let operations = async {
            self.operation = None;
            for _ in 0..MAX_RELEASE_OPERATIONS {
                let Some((purpose, operation)) = self.serve_core(node) else { return };
                let result = operation.await;
                self.handle_result(node, purpose, result);
            }
        };
        select(Box::pin(operations), deadline).await;
    }

    /// Returns the next change of the witness, if this leader should make one.
    pub(super) fn tick(&mut self, node: &mut NodeContext) -> Next {
        let witness = node.core.membership().witness();
        if witness.is_none() && self.current.is_none() && node.env.config.witness.is_none() {
            return cancel_without_store(node);
        }
        if std::mem::replace(&mut self.current, witness) != witness && self.is_tested {
            self.health.clear_problem();
        }
        self.health.tick(node.core.now(), node.env.ticks.election as u64);
        self.numbers.tick(node.core.now(), health_read_ticks(node));
        self.exchange.note_removal(node);
        let problem = self.health.problem.as_ref();
        self.exchange.select_successor(node, problem, self.is_tested, &mut self.nonces);
        let has_proxy_operation = matches!(self.operation, Some((Purpose::Proxy(..), _)));
        if self.is_ready()
            && has_proxy_operation
            && node.core.is_leader()
            && self.health.failures == 0
            && !node.core.may_witness_become_solo()
        {
            // The state of the record is unknown during a write. Without this, the status would
            // flap to `NotReady` and back at each of the leader's regular checks. Those replace
            // one in-sync record with another, so the other server can be elected either way.
            return Next::Nothing;
        }
        self.update_status(node);
        if let Some(next) = self.exchange.add_successor(node, &mut self.sharing) {
            return next;
        }
        if let Some(id) = witness.filter(|_| node.core.is_leader()) {
            let nonce = match node.core.witness_state() {
                State::InSync { nonce } => Some(nonce),
                _ => None,
            };
            self.sharing.report(node, id, nonce, self.is_ready());
        }
        Next::Nothing
    }

    pub(super) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: NodeId,
        one: WitnessMessage,
    ) {
        self.sharing.handle_message(node, from, one, check_ticks(node));
    }

    fn next_operation(&mut self, node: &mut NodeContext) -> Option<Pending> {
        let members = node.core.membership();
        let is_needed =
            members.witness().is_some() || members.wants_witness() && members.index() > 0;
        // After failed writes, a follower first tests the store again. With a read-only store, each
        // pre-vote would succeed, and each failed vote would raise the term.
        let must_retest = self.health.cannot_write() && !node.core.is_leader();
        if !self.is_tested || must_retest {
            return if is_needed { test(node) } else { self.exchange.retire(node) };
        }
        (self.exchange.prepare_successor(node, self.health.failures))
            .or_else(|| self.serve_core(node))
            .or_else(|| self.find_nonce(node))
            .or_else(|| self.exchange.retire(node))
            .or_else(|| self.health_read(node))
    }

    fn serve_core(&mut self, node: &mut NodeContext) -> Option<Pending> {
        let members = node.core.membership();
        let witness = members.witness().filter(|_| self.is_tested)?;
        // A removed server whose log lacks its removal still campaigns. If it read the final record
        // of a retired witness, it would stop with an error, and the application could not let it
        // join again.
        if node.core.leader().is_none() && is_voter(node) && node.shared.check_member().is_err() {
            return None;
        }
        let nonce = self.nonces.draw(node);
        let work = node.core.take_witness_operation(nonce, check_ticks(node))?;
        let number = match &work {
            Operation::Read => None,
            Operation::Replace { record, .. } => Some(record.number),
        };
        self.execute(node, Purpose::Proxy(witness, number), witness, work)
    }

    fn find_nonce(&mut self, node: &NodeContext) -> Option<Pending> {
        // A leader discards a report that it has received before its election.
        let (witness, nonce) = self.sharing.take_wanted().filter(|_| !node.core.is_leader())?;
        self.execute(node, Purpose::FindNonce(witness, nonce), witness, Operation::Read)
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
        match self.health.cannot_write() {
            true => test(node),
            false => self.execute(node, Purpose::HealthRead(witness), witness, Operation::Read),
        }
    }

    fn execute(
        &self,
        node: &NodeContext,
        why: Purpose,
        witness: RaftId,
        work: Operation,
    ) -> Option<Pending> {
        let ((store, id), highest) = (open(node, witness)?, self.numbers.highest(witness));
        Some((why, async move { store.execute(id, work, highest).await }.boxed()))
    }

    fn handle_result(
        &mut self,
        node: &mut NodeContext,
        why: Purpose,
        result: Result<Outcome, Problem>,
    ) {
        if let Purpose::Retire(id) = why {
            // The store of a removed witness may be gone for good, which is no problem.
            return self.exchange.retired(node, id, matches!(result, Ok(Outcome::Replaced)));
        }
        // A final record stops a voter, because its data is outdated. But a server that was removed
        // while it was cut off has only missed its removal. It gets no vote, and waits until
        // a member tells it. A solo leader must still stop, because it commits without any vote.
        let may_wait = is_voter(node) && !matches!(node.core.witness_state(), State::Solo { .. });
        let result = match result {
            Ok(Outcome::Read(one, _))
                if may_wait && is_retired_without(&one, node.core.raft_id()) =>
            {
                Err(Problem::Retired)
            }
            result => result,
        };
        self.note_health(node, why, &result);
        match (why, &result) {
            (Purpose::Proxy(id, Some(number)), Ok(Outcome::Replaced)) => {
                self.numbers.note(id, number)
            }
            (
                Purpose::Proxy(id, _) | Purpose::FindNonce(id, _) | Purpose::HealthRead(id),
                Ok(Outcome::Read(one, _)),
            ) => {
                self.numbers.note(id, one.number);
            }
            _ => {}
        }
        // A missing object is an unknown outcome like any other, and is never created again: the
        // new one would not know that a server has committed alone.
        let (is_ok, outcome) = (result.is_ok(), result.unwrap_or(Outcome::Unknown));
        match (why, outcome) {
            (Purpose::Create(id) | Purpose::RereadSuccessor(id), _) => {
                self.exchange.successor_prepared(node, id, is_ok)
            }
            (Purpose::Proxy(id, _), outcome) => node.core.handle_witness_outcome(id, outcome),
            (Purpose::FindNonce(id, nonce), outcome) => {
                let number = match outcome {
                    Outcome::Read(record, _) if record.nonce == nonce => Some(record.number),
                    _ => None,
                };
                self.sharing.handle_read(node, (id, nonce), number);
            }
            (Purpose::Test, _) if is_ok => self.is_tested = true,
            (Purpose::Test, _) => self.sharing.report_not_found(node),
            // The store works. The proxy does not need this record, because it makes its own reads.
            (Purpose::HealthRead(_), Outcome::Read(record, _)) if !record.is_final() => {}
            // The core of a leader must know: a membership change must not rely on a witness that
            // has failed, and a final record stops the leader.
            (Purpose::HealthRead(id), outcome) if node.core.is_leader() => {
                node.core.handle_witness_outcome(id, outcome);
            }
            (Purpose::Retire(_) | Purpose::HealthRead(_), _) => {}
        }
    }

    fn note_health(
        &mut self,
        node: &NodeContext,
        purpose: Purpose,
        result: &Result<Outcome, Problem>,
    ) {
        let (now, witness) = (node.core.now(), node.core.membership().witness());
        let is_current = match purpose {
            Purpose::Create(_) => witness.is_none(),
            Purpose::Proxy(id, _) | Purpose::HealthRead(id) => witness == Some(id),
            Purpose::FindNonce(id, _) => witness.is_none_or(|own| own == id),
            Purpose::Retire(_) | Purpose::RereadSuccessor(_) => false,
            Purpose::Test => true,
        };
        if is_current {
            let is_write = matches!(purpose, Purpose::Proxy(_, Some(_)))
                || matches!((purpose, result), (Purpose::Test, Ok(_)));
            self.health.update_problem(result, is_write);
            self.used_at = now;
            if result.is_err() {
                self.sharing.handle_failure();
            }
        }
        if matches!((purpose, result), (Purpose::HealthRead(_), Ok(Outcome::Read(..)))) {
            // The failed reads of an outage must not prolong the backoff during the next failover.
            self.health.failures = 0;
        }
        self.is_tested &= !matches!(result, Err(Problem::IgnoresConditions));
        self.health.update_backoff(result, now, node.env.ticks.election as u64);
    }
}

/// Enough for three attempts, each with a read and a compare-and-swap.
const MAX_RELEASE_OPERATIONS: usize = 6;
