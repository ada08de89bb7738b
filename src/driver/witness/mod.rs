//! Runs the operations on the store of the witness, one at a time, and adds or exchanges the
//! witness. The core decides what to read and write (`src/core/witness`).
//!
//! A process first tests the store (`object.rs`). A leader that needs a new witness creates its
//! object, waits until the other server has found it (`sharing.rs`), and then changes the members.

pub(super) mod object;
pub(super) mod sharing;
mod status;

use std::task::{Context, Poll};

use futures::FutureExt as _;

use self::object::{Problem, Store};
use self::sharing::{Sharing, WitnessMessage};
use super::messages::{ChangeRequest, Next, Responder};
use super::turn::Turn;
use crate::common::id::NodeId;
use crate::core::witness::{ObjectId, Outcome, State};
use crate::membership::{Change, ChangeOptions, Member, WitnessStatus};
use crate::runtime::BoxFuture;

#[derive(Default)]
pub(super) struct Witnessing {
    /// The event loop polls it. A job would delay the shutdown while the store hangs.
    operation: Option<(Purpose, BoxFuture<'static, Result<Outcome, Problem>>)>,
    is_tested: bool,
    /// The result of the last operation on the store or on the object of the witness.
    problem: Option<Problem>,
    /// The number of failures since the last successful replacement, or the last quiet time.
    failures: u32,
    /// The first tick at which the next operation may start.
    resume_at: u64,
    /// The number of attempts that this process has drawn.
    attempts: u64,
    /// The witness of the membership at the last tick.
    current: Option<u64>,
    successor: Option<Successor>,
    sharing: Sharing,
}

#[derive(Clone, Copy)]
enum Purpose {
    Create(u64),
    Deputy(u64),
    /// A witness, and the attempt that its record should have.
    Find(u64, u64),
    Test,
}

/// A new witness that this leader prepares.
#[derive(Clone, Copy)]
struct Successor {
    id: u64,
    attempt: u64,
    term: u64,
    /// The tick at which its object was created.
    created_at: Option<u64>,
    /// Whether the other server has found the object.
    is_found: bool,
}

impl Witnessing {
    /// Starts the next operation, if one is due. Call this in each turn.
    pub(super) fn start_operation(&mut self, turn: &mut Turn, cx: &mut Context<'_>) {
        if turn.env.config.witness.is_none()
            || self.operation.is_some()
            || turn.core.ticks() < self.resume_at
        {
            return;
        }
        self.operation = self.next_operation(turn);
        if self.operation.is_some() {
            // The next turn polls it.
            cx.waker().wake_by_ref();
        }
    }

    fn next_operation(
        &mut self,
        turn: &mut Turn,
    ) -> Option<(Purpose, BoxFuture<'static, Result<Outcome, Problem>>)> {
        let (members, done) = (turn.core.membership(), |()| Outcome::Replaced);
        let witness = members.witness();
        if !self.is_tested {
            let is_needed = witness.is_some() || members.wants_witness() && members.index() > 0;
            let (store, id) = open(turn, 0).filter(|_| is_needed)?;
            let test = async move { store.test(id.cluster).await.map(done) };
            return Some((Purpose::Test, test.boxed()));
        }
        let (attempt, check_ticks) = (self.new_attempt(turn), check_ticks(turn));
        let successor = self.successor.filter(|new| new.created_at.is_none());
        // A lost object is read again and again, so its successor takes every other turn.
        if let Some(new) = successor.filter(|_| witness.is_none() || self.failures % 2 == 1) {
            let (store, id) = open(turn, new.id)?;
            let create = async move { store.create(id, new.attempt).await.map(done) };
            return Some((Purpose::Create(new.id), create.boxed()));
        }
        if let Some(work) = turn.core.take_witness_operation(attempt, check_ticks) {
            let (store, id) = open(turn, witness?)?;
            let execute = async move { store.execute(id, work).await };
            return Some((Purpose::Deputy(id.witness), execute.boxed()));
        }
        let (witness, attempt) = self.sharing.take_wanted()?;
        let (store, id) = open(turn, witness)?;
        let read = async move { store.read(id).await.map(|(one, _, tag)| Outcome::Read(one, tag)) };
        Some((Purpose::Find(witness, attempt), read.boxed()))
    }

    /// Returns whether an operation has ended.
    pub(super) fn poll(&mut self, turn: &mut Turn, cx: &mut Context<'_>) -> bool {
        let Some((purpose, operation)) = &mut self.operation else { return false };
        let (purpose, Poll::Ready(result)) = (*purpose, operation.poll_unpin(cx)) else {
            return false;
        };
        self.operation = None;
        self.note_result(turn, purpose, &result);
        match purpose {
            Purpose::Create(id) => {
                if let Some(new) = self.successor.as_mut().filter(|new| new.id == id) {
                    new.created_at = result.is_ok().then(|| turn.core.ticks());
                }
            }
            // D14: a missing object is an unknown outcome like any other.
            Purpose::Deputy(id) => {
                turn.core.handle_witness_outcome(id, result.unwrap_or(Outcome::Unknown));
            }
            Purpose::Find(id, attempt) => {
                let is_found =
                    matches!(result, Ok(Outcome::Read(one, _)) if one.attempt == attempt);
                self.sharing.handle_read(turn, (id, attempt), is_found);
            }
            Purpose::Test if result.is_ok() => self.is_tested = true,
            Purpose::Test => self.sharing.refuse(turn),
        }
        true
    }

    /// Records the problem, and pauses after repeated failures.
    fn note_result(&mut self, turn: &Turn, purpose: Purpose, result: &Result<Outcome, Problem>) {
        let (now, timeout) = (turn.core.ticks(), turn.env.ticks.election as u64);
        let witness = turn.core.membership().witness();
        let is_current = match purpose {
            Purpose::Create(_) => witness.is_none(),
            Purpose::Deputy(id) | Purpose::Find(id, _) => witness.is_none_or(|own| own == id),
            Purpose::Test => true,
        };
        if is_current {
            self.problem = result.as_ref().err().cloned();
        }
        match result {
            Ok(Outcome::Read(..)) => {}
            Ok(Outcome::Replaced) => self.failures = 0,
            Err(Problem::IgnoresConditions) => {
                (self.is_tested, self.problem) = (false, Some(Problem::IgnoresConditions));
                self.resume_at = now + QUIET_TIMEOUTS * timeout;
            }
            Ok(Outcome::Unknown) | Err(_) => {
                // The first rejection is normal: the other server has replaced the record.
                let pause = (1_u64 << self.failures.min(16)) - 1;
                self.resume_at = now + pause.min(timeout);
                self.failures = self.failures.wrapping_add(1);
                if result.is_err() {
                    self.sharing.handle_failure();
                }
            }
        }
    }

    /// Returns the next change of the witness, if this leader should make one.
    pub(super) fn tick(&mut self, turn: &mut Turn) -> Next {
        let witness = turn.core.membership().witness();
        if witness.is_none() && self.current.is_none() && turn.env.config.witness.is_none() {
            return Next::Nothing;
        }
        if std::mem::replace(&mut self.current, witness) != witness && self.is_tested {
            // It was that of another object.
            self.problem = None;
        }
        if turn.core.ticks() > self.resume_at + QUIET_TIMEOUTS * turn.env.ticks.election as u64 {
            self.failures = 0;
        }
        self.select_successor(turn);
        let was_ready = turn.shared.status.get(|one| one.witness == Some(WitnessStatus::Ready));
        let is_replacing = matches!(self.operation, Some((Purpose::Deputy(_), _)));
        if was_ready && is_replacing && turn.core.is_leader() && self.failures == 0 {
            // Otherwise, each regular check would change the status twice.
            return Next::Nothing;
        }
        self.publish(turn);
        let is_ready = self.status(turn) == Some(WitnessStatus::Ready);
        turn.core.set_witness_shared(is_ready);
        match (self.successor, witness) {
            (Some(new), _) if new.created_at.is_some() => return self.add(turn, new),
            (_, Some(id)) if turn.core.is_leader() => {
                let attempt = match turn.core.witness_state() {
                    State::Closed { attempt } => attempt,
                    _ => 0,
                };
                self.sharing.report(turn, id, attempt, is_ready);
            }
            _ => {}
        }
        Next::Nothing
    }

    pub(super) fn handle_message(&mut self, turn: &mut Turn, from: NodeId, one: WitnessMessage) {
        self.sharing.handle_message(turn, from, one, check_ticks(turn));
    }

    /// Begins or ends the preparation of a new witness. Only a pair that works can change it.
    fn select_successor(&mut self, turn: &Turn) {
        let (core, members) = (&turn.core, turn.core.membership());
        let is_lost = members.has_witness() && self.problem.as_ref().is_some_and(Problem::is_lost);
        // An id that the membership has had is never used again (D14).
        self.successor = self.successor.filter(|new| {
            new.term == core.term()
                && members.newest_witness() != Some(new.id)
                && (members.wants_witness() || members.has_witness() && self.problem.is_some())
        });
        let works = |voter: &Member| core.is_reachable(voter.id.raft_id());
        if !(core.can_serve() && members.permits_witness() && members.voters().all(works)) {
            self.successor = None;
        } else if self.successor.is_none() && self.is_tested && (is_lost || members.wants_witness())
        {
            let (id, attempt) = (turn.env.runtime.random() | 1 << 63, self.new_attempt(turn));
            let term = core.term();
            self.successor =
                Some(Successor { id, attempt, term, created_at: None, is_found: false });
        }
    }

    /// Makes the next change towards a new witness, once the other server has found its object.
    fn add(&mut self, turn: &mut Turn, mut new: Successor) -> Next {
        self.sharing.report(turn, new.id, new.attempt, false);
        new.is_found |= self.sharing.is_shared(turn, new.id) == Some(true);
        // The object may be below a folder that was mounted since. No witness has used it yet.
        let patience = CREATION_TIMEOUTS * turn.env.ticks.election as u64;
        new.created_at.take_if(|at| !new.is_found && turn.core.ticks() > *at + patience);
        self.successor = Some(new);
        if !new.is_found {
            return Next::Nothing;
        }
        let witness = Some(turn.core.membership().next_witness_step(new.id));
        Next::Change(ChangeRequest {
            change: Change::AddWitness,
            options: ChangeOptions { witness, ..ChangeOptions::default() },
            responder: Responder::None,
            deadline: turn.now + turn.env.config.request_timeout,
        })
    }

    /// Returns a number that is not 0, and that no other process draws.
    fn new_attempt(&mut self, turn: &Turn) -> u64 {
        self.attempts += 1;
        turn.env.incarnation.wrapping_add(self.attempts).max(1)
    }
}

fn open(turn: &Turn, witness: u64) -> Option<(Store, ObjectId)> {
    let (config, cluster) = (&turn.env.config, turn.shared.local().cluster);
    let (runtime, timeout) = (turn.env.runtime.clone(), config.election_timeout);
    let store = Store { witness: config.witness.clone()?, runtime, timeout };
    (!cluster.is_nil()).then_some((store, ObjectId { cluster, witness }))
}

/// Returns the ticks between two regular checks.
fn check_ticks(turn: &Turn) -> u64 {
    let config = &turn.env.config;
    let interval = config.check_witness_every.max(config.election_timeout);
    u64::try_from(interval.as_millis() / config.tick.as_millis()).unwrap_or(u64::MAX)
}

/// The election timeouts after which failures are forgotten, and a failed test is repeated.
const QUIET_TIMEOUTS: u64 = 60;
/// The election timeouts after which an object that the other server misses is created again.
const CREATION_TIMEOUTS: u64 = 10;
