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
use crate::membership::{Change, Intent};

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
        let core = &node.core;
        let members = core.membership();

        // Both servers must be reachable, because the change must commit without a witness.
        let can_add_witness = core.can_serve()
            && members.permits_witness()
            && members.voters().all(|voter| core.responds(voter.id.to_raft()));
        if !can_add_witness {
            self.successor = None;
            return;
        }

        // `Retired` means that the cluster has continued with other voters, so this membership is
        // outdated. A new witness would let it continue too, so that does not count as a failure.
        let problem = problem.filter(|problem| **problem != Problem::Retired);
        let has_failed = members.has_witness() && problem.is_some();
        let is_lost = members.has_witness() && problem.is_some_and(Problem::needs_new_object);

        // Drop a successor that is obsolete. An id that the membership has had is never used again:
        // a new object under an old id would forget that a server has committed alone, and elect
        // the server that lacks these entries.
        if let Some(successor) = self.successor {
            let is_id_used = members.newest_witness() == Some(successor.id);
            let is_needed = members.wants_witness() || has_failed;
            if successor.term != core.term() || is_id_used || !is_needed {
                self.successor = None;
            }
        }

        // Select a new successor with a random id. Its highest bit is set, so it is never 0.
        if self.successor.is_none() && is_tested && (is_lost || members.wants_witness()) {
            let id = RaftId(node.env.runtime.random() | (1 << 63));
            let nonce = nonces.draw(node);
            self.successor =
                Some(Successor { id, nonce, term: core.term(), seen_at: None, is_found: false });
        }
    }

    pub(super) fn successor(&self) -> Option<RaftId> {
        self.successor.map(|successor| successor.id)
    }

    /// Returns the next storage operation for a new witness (the tiebreaker object of two servers),
    /// if one is due. The leader first creates the object, and then reads it periodically until the
    /// other server has found it too. `failures` counts the recently failed operations.
    pub(super) fn prepare_successor(&self, node: &NodeContext, failures: u32) -> Option<Pending> {
        // Only one operation runs at a time, and the reads of a lost current witness fail and
        // repeat without end. So run after every second failure, and neither starves the other.
        let has_current_witness = node.core.membership().witness().is_some();
        let is_successors_turn = failures % 2 == 1;
        let may_run = !has_current_witness || is_successors_turn;

        let successor = self.successor?;
        if !may_run || successor.is_found {
            return None;
        }

        let (store, id) = open(node, successor.id)?;
        let Some(seen_at) = successor.seen_at else {
            // The object is not created yet. `Replaced` stands for any successful write.
            let create =
                async move { store.create(id, successor.nonce).await.map(|()| Outcome::Replaced) };
            return Some(Pending {
                purpose: Purpose::Create(successor.id),
                future: create.boxed(),
            });
        };

        // Check that the object is still there. If it was created before a network share was
        // mounted, the mount hides it, and the other server can never find it.
        let is_due = node.core.now() > seen_at + CREATION_TIMEOUTS * node.env.ticks.election as u64;
        if !is_due {
            return None;
        }
        // The object is new, so there is no earlier record number that the read must reach.
        let highest_number = 0;
        let read = async move { store.execute(id, Operation::Read, highest_number).await };
        Some(Pending { purpose: Purpose::RereadSuccessor(successor.id), future: read.boxed() })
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

    /// Remembers a removed witness. The membership forgets it when the next one is added.
    pub(super) fn note_removal(&mut self, node: &NodeContext) {
        let members = node.core.membership();
        if members.witness().is_none()
            && let Some(id) = members.newest_witness()
            && self.retirement.is_none_or(|known| known.id != id)
        {
            self.retirement = Some(Retirement { id, due_at: Some(Tick::START), failures: 0 });
        }
    }

    /// Writes the final record of a removed witness. Otherwise, its object would elect a server
    /// that is restored from an old disk image at any later time, which causes split brain.
    pub(super) fn retire(&self, node: &NodeContext) -> Option<Pending> {
        let retirement = self.retirement?;
        let due_at = retirement.due_at?;
        if node.core.now() < due_at {
            return None;
        }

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
        let Some(retirement) = &mut self.retirement else { return };
        if retirement.id != id {
            return;
        }

        // An object that is really lost never returns, so the attempts become rare.
        let pause = health_read_ticks(node) << retirement.failures.min(MAX_DOUBLINGS);
        retirement.due_at = if is_done { None } else { Some(node.core.now() + pause) };
        retirement.failures = retirement.failures.saturating_add(1);
    }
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
/// How often the pause between two attempts to write a final record doubles.
const MAX_DOUBLINGS: u32 = 6;
