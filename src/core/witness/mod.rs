//! The witness: a tiebreaker that lets two servers survive one failure.
//!
//! For Raft, the witness is an ordinary third voter. But no process runs it, and it has no log of
//! its own. Its whole state is one [`Record`] in a shared object that supports compare-and-swap. On
//! each server, a [`WitnessProxy`] responds to the messages that the Raft engine sends to it.
//!
//! The record has the witness's term and vote, and is in one of two states:
//!
//! - **In sync** is the normal state. The witness acknowledges no entries, so commits need both
//!   servers. It votes for either server whose log reaches the `end` of the record.
//! - **Solo** is the degraded state, for one server. The witness acknowledges the entries on that
//!   server's disk, which stands in for its log, and votes for no other server. A vote of the
//!   witness also makes the record solo.
//!
//! The leader writes a solo record when the other server fails or lags. When that server keeps up
//! again, a **resync** returns to the normal state: the proxy stops acknowledging entries, and the
//! leader writes an in-sync record once the other server has all that the witness has acknowledged.
//!
//! A write is **confirmed** if the store has returned `true` for the last compare-and-swap of this
//! process, or if a later read returns exactly the record that it wrote.
//!
//! # Why this is safe
//!
//! Each response is one that a real voter could give, and a voter may always be silent. So Raft's
//! safety proof holds. It needs three things from a voter:
//!
//! 1. *One vote per term.* A vote counts only when the record with its term is confirmed. Of two
//!    candidates that have read the same record, only one wins the compare-and-swap.
//! 2. *No acknowledgement after a vote in a later term.* The witness acknowledges entries only
//!    while the record is confirmed to be solo for the leader, and then it votes for no other
//!    server. Before the leader sends a write that could end this state, the witness falls silent.
//!    A leader that finds a record of a later term steps down.
//! 3. *No vote for a candidate that lacks an acknowledged entry.* A solo record elects only the
//!    server whose disk has these entries. A resync waits until the other server has them all.
//!    A server that leaves the voters instead writes an `end` that covers them.
//!
//! All three assume that there is only one object, and that it never returns to an earlier content.
//! `src/driver/features/witness` protects that assumption: an object is created once and never
//! again, and a server that has seen a newer record refuses an old copy. A removed witness gets a
//! [final](Record::is_final) record.
//!
//! The witness never takes part in a lease, because it does not promise to withhold its vote for
//! any time.

mod partner;
mod proxy;
mod record;
mod view;

pub(super) use self::partner::Partner;
pub(super) use self::proxy::WitnessProxy;
pub(crate) use self::proxy::{Operation, Outcome, State};
pub(crate) use self::record::{ObjectId, Record};
pub(super) use self::view::{NonVoter, View};
use super::Core;
use crate::common::id::RaftId;

/// Whether a quorum can count on the vote of the witness. The driver finds this out, because it
/// depends on the store and on the other server.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum WitnessVote {
    /// Both servers can use the store, so the witness could elect either of them.
    Available,
    /// The witness with this id cannot give this server a quorum.
    Unavailable(RaftId),
    /// There is no witness, or neither of the other cases is certain.
    #[default]
    Uncertain,
}

impl Core {
    /// Returns the next operation on the object of the witness. The caller reports its outcome, or
    /// drops it, before it takes another one. `nonce` must differ from that of all earlier calls,
    /// also in other processes. `check_ticks` is the time between two periodic checks.
    pub(crate) fn take_witness_operation(
        &mut self,
        nonce: u64,
        check_ticks: u64,
    ) -> Option<Operation> {
        self.step(|engine| engine.next_witness_operation(nonce, check_ticks))
    }

    /// Handles the outcome of an operation on the object of `witness`, unless it was removed since.
    pub(crate) fn handle_witness_outcome(&mut self, witness: RaftId, outcome: Outcome) {
        self.step(|engine| engine.handle_witness_outcome(witness, outcome));
    }

    /// Returns what this server knows about the record. Only a leader knows anything.
    pub(crate) fn witness_state(&self) -> State {
        self.engine.proxy().map_or(State::Unknown, |(proxy, view)| proxy.state(&view))
    }

    /// Returns whether this server has sent a solo record, which may take effect at any time.
    pub(crate) fn may_witness_become_solo(&self) -> bool {
        self.engine.proxy().is_some_and(|(proxy, _)| proxy.has_unconfirmed_solo())
    }

    /// Returns the record for which the witness refuses to elect this server.
    pub(crate) fn witness_refusal(&self) -> Option<Record> {
        let (proxy, _) = self.engine.proxy()?;
        proxy.refusal
    }

    /// Returns whether this former leader may still have to end the solo state of the record.
    pub(crate) fn must_release_witness(&self) -> bool {
        self.engine.proxy().is_some_and(|(proxy, view)| proxy.must_release(&view))
    }

    /// Returns whether this leader would continue to commit without a witness: it has none, or the
    /// other server has kept up for a while. Responses alone do not show that, because a server
    /// also responds while its disk hangs, or while it receives a snapshot.
    pub(crate) fn partner_keeps_up(&self) -> bool {
        let Some((_, view)) = self.engine.proxy() else { return true };

        // A server whose disk has just become full still looks current for a moment.
        let mut voters = self.membership().voters();
        let is_full = voters.any(|voter| self.health().full_disk(voter.id.to_raft()).is_some());
        view.other_keeps_up && !is_full
    }

    /// Returns whether there is a witness, and commits would stall without it because the other
    /// server lags. Only a leader may rely on the result.
    pub(super) fn is_partner_behind(&self) -> bool {
        self.engine.proxy().is_some_and(|(_, view)| !view.other_is_current)
    }

    pub(super) fn is_witness_reachable(&self) -> bool {
        self.engine.proxy().is_some_and(|(proxy, view)| proxy.is_reachable(&view))
    }
}
