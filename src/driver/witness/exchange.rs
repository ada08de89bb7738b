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
use crate::driver::messages::{ChangeRequest, Next};
use crate::membership::{Change, Intent, Member};

#[derive(Default)]
pub(super) struct Exchange {
    successor: Option<Successor>,
    retirement: Option<Retirement>,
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
    /// Begins or ends the preparation of a new witness. Both servers must be reachable, because the
    /// change must commit without a witness.
    pub(super) fn select_successor(
        &mut self,
        node: &NodeContext,
        problem: Option<&Problem>,
        is_tested: bool,
        nonces: &mut Nonces,
    ) {
        let (core, members) = (&node.core, node.core.membership());
        // A new witness would let the outdated voters of a retired one continue.
        let problem = problem.filter(|problem| **problem != Problem::Retired);
        let is_lost = members.has_witness() && problem.is_some_and(Problem::needs_new_object);
        // An id that the membership has had is never used again. A new object under an old id would
        // forget that a server has committed alone, and elect the server that lacks these entries.
        self.successor = self.successor.filter(|new| {
            new.term == core.term()
                && members.newest_witness() != Some(new.id)
                && (members.wants_witness() || members.has_witness() && problem.is_some())
        });
        let works = |voter: &Member| core.responds(voter.id.to_raft());
        if !(core.can_serve() && members.permits_witness() && members.voters().all(works)) {
            self.successor = None;
        } else if self.successor.is_none() && is_tested && (is_lost || members.wants_witness()) {
            let (id, nonce) = (RaftId(node.env.runtime.random() | 1 << 63), nonces.draw(node));
            let term = core.term();
            self.successor = Some(Successor { id, nonce, term, seen_at: None, is_found: false });
        }
    }

    pub(super) fn successor(&self) -> Option<RaftId> {
        self.successor.map(|new| new.id)
    }

    /// Creates the object of the successor, or reads it again if the other server has not found it
    /// yet.
    pub(super) fn prepare_successor(&self, node: &NodeContext, failures: u32) -> Option<Pending> {
        // The reads of a lost object fail and repeat without end. Its successor is prepared after
        // every second failure, so that neither operation starves the other one.
        let may_run = node.core.membership().witness().is_none() || failures % 2 == 1;
        let new = self.successor.filter(|new| may_run && !new.is_found)?;
        let (store, id) = open(node, new.id)?;
        let Some(seen_at) = new.seen_at else {
            let create =
                async move { store.create(id, new.nonce).await.map(|()| Outcome::Replaced) };
            return Some((Purpose::Create(new.id), create.boxed()));
        };
        // A later mount may hide the object that this leader has created.
        let is_due = node.core.now() > seen_at + CREATION_TIMEOUTS * node.env.ticks.election as u64;
        let read = async move { store.execute(id, Operation::Read, 0).await };
        is_due.then(|| (Purpose::RereadSuccessor(new.id), read.boxed()))
    }

    /// Handles the result of [`prepare_successor`](Self::prepare_successor).
    pub(super) fn successor_prepared(&mut self, node: &NodeContext, id: RaftId, exists: bool) {
        let Some(new) = self.successor.as_mut().filter(|new| new.id == id) else { return };
        new.seen_at = Some(node.core.now());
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
        let new = self.successor.as_mut().filter(|new| new.seen_at.is_some())?;
        sharing.report(node, new.id, Some(new.nonce), false);
        new.is_found |= sharing.is_shared(node, new.id) == Some(true);
        // The change waits until the other server keeps up. A solo leader could commit the removal
        // of a lost witness by itself, but each later commit would stall without the other server.
        if !new.is_found || !node.core.partner_keeps_up() {
            return Some(Next::Nothing);
        }
        Some(change(node, Intent::Witness(node.core.membership().next_witness_step(new.id))))
    }

    /// Remembers a removed witness. The membership forgets it when the next one is added.
    pub(super) fn note_removal(&mut self, node: &NodeContext) {
        let members = node.core.membership();
        if let Some(id) = members.newest_witness().filter(|_| members.witness().is_none())
            && self.retirement.is_none_or(|known| known.id != id)
        {
            self.retirement = Some(Retirement { id, due_at: Some(Tick::START), failures: 0 });
        }
    }

    /// Writes the final record of a removed witness. Otherwise, its object would elect a server
    /// that is restored from an old disk image at any later time, which causes split brain.
    pub(super) fn retire(&self, node: &NodeContext) -> Option<Pending> {
        let old =
            self.retirement.filter(|old| old.due_at.is_some_and(|at| node.core.now() >= at))?;
        // Waits until all voters know of the removal. A voter that does not could campaign, read
        // the final record, and shut down with an error.
        if !node.core.is_leader() || !node.core.is_membership_confirmed_by_all() {
            return None;
        }
        let (store, id) = open(node, old.id)?;
        let outcome = |is_done| if is_done { Outcome::Replaced } else { Outcome::Unknown };
        let voters = node.core.membership().voters().map(|voter| voter.id.to_raft()).collect();
        let retire = async move { store.retire(id, voters).await.map(outcome) };
        Some((Purpose::Retire(old.id), retire.boxed()))
    }

    /// Handles the result of [`retire`](Self::retire).
    pub(super) fn retired(&mut self, node: &NodeContext, id: RaftId, is_done: bool) {
        if let Some(old) = self.retirement.as_mut().filter(|old| old.id == id) {
            // An object that is really lost never returns, so the attempts become rare.
            let pause = health_read_ticks(node) << old.failures.min(MAX_DOUBLINGS);
            old.due_at = (!is_done).then(|| node.core.now() + pause);
            old.failures = old.failures.saturating_add(1);
        }
    }
}

/// Cancels the request for a new witness if the leader has no store for it. Otherwise, the leader
/// would keep a third server as a learner forever, to leave room for that witness.
pub(super) fn cancel_without_store(node: &NodeContext) -> Next {
    let members = node.core.membership();
    let is_waiting = members.wants_witness() && !members.staging.is_empty() && members.keeps_pair();
    match is_waiting && node.core.can_serve() {
        true => change(node, Intent::Plain(Change::RemoveWitness)),
        false => Next::Nothing,
    }
}

fn change(node: &NodeContext, intent: Intent) -> Next {
    let deadline = node.now + node.env.config.request_timeout;
    Next::Change(ChangeRequest::of_leader(intent, deadline))
}

/// The election timeouts after which the leader reads a new object again, if the other server has
/// not found it.
const CREATION_TIMEOUTS: u64 = 5;
/// How often the pause between two attempts to write a final record doubles.
const MAX_DOUBLINGS: u32 = 6;
