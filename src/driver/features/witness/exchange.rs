//! Adds a new witness, and retires a removed one.
//!
//! A leader that needs a new witness creates its object, waits until the other server has found it
//! (`sharing.rs`), and then changes the members.

use futures::FutureExt as _;

use super::object::Problem;
use super::operation::{Nonces, Pending, Purpose, health_read_ticks, open};
use super::sharing::Sharing;
use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::core::witness::{Operation, Outcome};
use crate::driver::context::NodeContext;
use crate::driver::next::{ChangeRequest, Next};
use crate::membership::{Change, Intent};

#[derive(Default)]
pub(super) struct Exchange {
    successor: Option<Successor>,
    /// The removed witnesses that this process knows, oldest first.
    retirements: Vec<Retirement>,
}

/// A new witness that this leader prepares.
#[derive(Clone, Copy)]
struct Successor {
    id: RaftId,
    nonce: u64,
    term: u64,
    /// The tick at which its object was created, or at which this leader has last found it.
    seen_at: Option<Tick>,
    /// Whether the other server has found the object.
    is_found: bool,
}

/// A removed witness, whose object may still grant votes.
#[derive(Clone, Copy)]
struct Retirement {
    id: RaftId,
    /// The tick of the next attempt, or `None` after a success.
    due_at: Option<Tick>,
    failures: u32,
}

impl Exchange {
    /// Decides whether this leader prepares a new witness (the successor), because the cluster
    /// wants one or has lost its current one. A witness is an object in shared storage that acts as
    /// the tiebreaker of two servers.
    ///
    /// `problem` is the reason why the current witness cannot be used, and `is_tested` states
    /// whether compare-and-swap was found to work in that storage.
    pub(super) fn select_successor(
        &mut self,
        node: &NodeContext,
        problem: Option<&Problem>,
        is_tested: bool,
        nonces: &mut Nonces,
    ) {
        if !can_add_witness(node) {
            self.successor = None;
            return;
        }

        let failure = witness_failure(node, problem);
        let is_wanted = node.core.membership().wants_witness();

        // An existing successor stays during any failure, but only a lost object calls for one.
        let is_still_useful = is_wanted || failure.is_some();
        if !is_still_useful || self.successor.is_some_and(|successor| successor.is_obsolete(node)) {
            self.successor = None;
        }

        let is_needed = is_wanted || failure.is_some_and(Problem::needs_new_object);
        if is_needed && is_tested && self.successor.is_none() {
            self.successor = Some(Successor::draw(node, nonces));
        }
    }

    pub(super) fn successor(&self) -> Option<RaftId> {
        self.successor.map(|successor| successor.id)
    }

    /// Returns the next storage operation for a new witness (the tiebreaker object of two servers),
    /// if one is due. The leader first creates the object, and then reads it periodically until the
    /// other server has found it too. `failures` counts the recently failed operations.
    pub(super) fn prepare_successor(&self, node: &NodeContext, failures: u32) -> Option<Pending> {
        let successor = self.successor?;
        if successor.is_found || !is_successors_turn(node, failures) {
            return None;
        }

        match successor.seen_at {
            None => successor.create_object(node),
            Some(seen_at) => successor.reread_object_if_due(node, seen_at),
        }
    }

    /// Handles the result of [`prepare_successor`](Self::prepare_successor).
    pub(super) fn successor_prepared(&mut self, node: &NodeContext, id: RaftId, exists: bool) {
        let Some(successor) = &mut self.successor else { return };
        if successor.id != id {
            return;
        }

        successor.seen_at = Some(node.core.now());
        if !exists {
            // The next attempt gets a new id, because this object may exist in a directory that a
            // mount now hides. If the id were created again, the hidden copy would grant every vote
            // once it is visible again.
            self.successor = None;
        }
    }

    /// Makes the next change towards a new witness, once the other server has found its object.
    /// Returns `None` if there is no such object.
    pub(super) fn add_successor(
        &mut self,
        node: &mut NodeContext,
        sharing: &mut Sharing,
    ) -> Option<Next> {
        let successor = self.successor.as_mut().filter(|successor| successor.seen_at.is_some())?;

        // Ask the other server to look for the nonce in the new object.
        let is_ready = false;
        sharing.report(node, successor.id, Some(successor.nonce), is_ready);
        if sharing.is_shared(node, successor.id) == Some(true) {
            successor.is_found = true;
        }

        // The change waits until the other server keeps up. A solo leader could commit the removal
        // of a lost witness by itself, but each later commit would stall without the other server.
        if !successor.is_found || !node.core.partner_keeps_up() {
            return Some(Next::Nothing);
        }

        let step = node.core.membership().next_witness_step(successor.id);
        Some(change(node, Intent::Witness(step)))
    }

    /// Remembers the removed witnesses. The membership forgets one when the next is added, so
    /// `used` adds those whose numbers this server has stored, also before its restart.
    pub(super) fn note_removals(&mut self, node: &NodeContext, used: impl Iterator<Item = RaftId>) {
        let core = &node.core;
        let members = core.membership();

        // A server that lags behind may have used a witness that its membership does not have yet.
        let is_current = core.can_serve() && core.applied().index >= core.commit();
        let candidates = used.filter(|_| is_current).chain(members.newest_witness());
        for id in candidates.filter(|id| Some(*id) != members.witness()) {
            if self.retirements.iter().all(|known| known.id != id) {
                self.retirements.push(Retirement { id, due_at: Some(Tick::START), failures: 0 });
            }
        }

        let excess = self.retirements.len().saturating_sub(MAX_RETIREMENTS);
        self.retirements.drain(..excess);
    }

    /// Writes the final record of a removed witness. Otherwise, its object would elect a server
    /// that is restored from an old disk image at any later time, which causes split brain.
    pub(super) fn retire(&self, node: &NodeContext) -> Option<Pending> {
        let is_due = |known: &&Retirement| known.due_at.is_some_and(|due| due <= node.core.now());
        let retirement = self.retirements.iter().rfind(is_due)?;

        // Waits until all voters know of the removal. A voter that does not could campaign, read
        // the final record, and shut down with an error.
        if !node.core.is_leader() || !node.core.is_membership_confirmed_by_all() {
            return None;
        }

        let (store, id) = open(node, retirement.id)?;
        let voters = node.core.membership().voters().map(|voter| voter.id.to_raft()).collect();
        let retire = async move {
            let is_done = store.retire(id, voters).await?;
            Ok(if is_done { Outcome::Replaced } else { Outcome::Unknown })
        };
        Some(Pending { purpose: Purpose::Retire(retirement.id), future: retire.boxed() })
    }

    /// Handles the result of [`retire`](Self::retire).
    pub(super) fn retired(&mut self, node: &NodeContext, id: RaftId, is_done: bool) {
        let known = self.retirements.iter_mut().find(|known| known.id == id);
        let Some(retirement) = known else { return };

        // An object that is really lost never returns, so the attempts become rare.
        let pause = health_read_ticks(node) << retirement.failures.min(MAX_DOUBLINGS);
        retirement.due_at = if is_done { None } else { Some(node.core.now() + pause) };
        retirement.failures = retirement.failures.saturating_add(1);
    }
}

impl Successor {
    /// Returns a successor with a random id. The highest bit of the id is set, so it is never 0.
    fn draw(node: &NodeContext, nonces: &mut Nonces) -> Self {
        let id = RaftId(node.env.runtime.random() | (1 << 63));
        let nonce = nonces.draw(node);
        Self { id, nonce, term: node.core.term(), seen_at: None, is_found: false }
    }

    /// Returns whether this successor is from an earlier term, or was already added.
    ///
    /// An id that the membership has had is never used again. A new object under an old id would
    /// forget that a server has committed alone, and elect the server that lacks these entries.
    fn is_obsolete(self, node: &NodeContext) -> bool {
        self.term != node.core.term() || node.core.membership().newest_witness() == Some(self.id)
    }

    /// Returns the operation that creates the object in the store.
    fn create_object(self, node: &NodeContext) -> Option<Pending> {
        let (store, id) = open(node, self.id)?;
        // `Replaced` stands for any successful write.
        let create = async move { store.create(id, self.nonce).await.map(|()| Outcome::Replaced) };
        Some(Pending { purpose: Purpose::Create(self.id), future: create.boxed() })
    }

    /// Returns the periodic read that checks that the object still exists. If it was created before
    /// a network share was mounted, the mount hides it, and the other server can never find it.
    fn reread_object_if_due(self, node: &NodeContext, seen_at: Tick) -> Option<Pending> {
        let (store, id) = open(node, self.id)?;
        let is_due = node.core.now() > seen_at + CREATION_TIMEOUTS * node.env.ticks.election as u64;
        if !is_due {
            return None;
        }

        // The object is new, so there is no earlier record number that the read must reach.
        let highest_number = 0;
        let read = async move { store.execute(id, Operation::Read, highest_number).await };
        Some(Pending { purpose: Purpose::RereadSuccessor(self.id), future: read.boxed() })
    }
}

/// Returns whether this server leads, and could add a witness now. Both servers must be reachable,
/// because the change must commit without a witness.
fn can_add_witness(node: &NodeContext) -> bool {
    let core = &node.core;
    let members = core.membership();
    core.can_serve()
        && members.permits_witness()
        && members.voters().all(|voter| core.responds(voter.id.to_raft()))
}

/// Returns `problem` if it counts as a failure of the current witness.
///
/// `Retired` does not count. It means that the cluster has continued with other voters, and a new
/// witness would let this outdated membership continue too.
fn witness_failure<'a>(node: &NodeContext, problem: Option<&'a Problem>) -> Option<&'a Problem> {
    if !node.core.membership().has_witness() {
        return None;
    }
    problem.filter(|problem| **problem != Problem::Retired)
}

/// Returns whether the successor may use the store, which runs one operation at a time.
///
/// The reads of a lost current witness fail and repeat without end. The successor gets a turn after
/// every second failure, so that neither starves the other.
fn is_successors_turn(node: &NodeContext, failures: u32) -> bool {
    node.core.membership().witness().is_none() || failures % 2 == 1
}

/// Cancels the request for a new witness if the leader has no store for it. Otherwise, the leader
/// would keep a third server as a learner forever, to leave room for that witness.
pub(super) fn cancel_without_store(node: &NodeContext) -> Next {
    let members = node.core.membership();
    let is_waiting = members.wants_witness() && !members.staging.is_empty() && members.keeps_pair();
    if is_waiting && node.core.can_serve() {
        change(node, Intent::Plain(Change::RemoveWitness))
    } else {
        Next::Nothing
    }
}

fn change(node: &NodeContext, intent: Intent) -> Next {
    let deadline = node.now + node.env.config.request_timeout;
    Next::Change(ChangeRequest::of_leader(intent, deadline))
}

/// The election timeouts after which the leader reads a new object again, if the other server has
/// not found it.
const CREATION_TIMEOUTS: u64 = 5;
/// More than the witnesses whose numbers a server stores.
const MAX_RETIREMENTS: usize = 16;
/// How often the pause between two attempts to write a final record doubles.
const MAX_DOUBLINGS: u32 = 6;
