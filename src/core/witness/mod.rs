//! The witness: an ordinary voter of Raft whose log nobody stores.
//!
//! On each server, a [`WitnessProxy`] responds to the engine's messages to the witness. One [`Record`] in
//! a shared object says which server's log contains that of the witness, and where it ends. While
//! the record is **closed**, the witness is silent, so commits need both servers. While it is
//! **open** for a leader, the witness acknowledges the entries of this leader. Each response is one
//! that a real voter could give, and a voter may always be silent, so the proof of Raft holds.
//!
//! A replacement is **confirmed** if the store has returned `true` for the last one that this
//! process has sent, or if a later read returns exactly this record. The rules, each with the
//! result of its violation:
//!
//! - D1: the witness acknowledges entries only after the record is confirmed to be open. Otherwise,
//!   the other server gets the vote without them.
//! - D2: while the record is open, the witness votes only for its server. The same result.
//! - D3: the record is closed only when both servers have all acknowledged entries, one of the
//!   leader's own term, which covers earlier terms and processes, and the commit of the membership.
//!   Otherwise, the other server leads without commands, or needs a server that was deleted.
//! - D4: the witness acknowledges only entries on the leader's own disk, from its own term on.
//!   Otherwise, the leader returns without a committed entry, and gets the vote.
//! - D5: from the moment when a replacement is sent, the witness is silent until it is confirmed.
//!   Otherwise, a late close forgets entries.
//! - D6: no response is no success, and a read of an earlier open record confirms nothing.
//! - D7: a vote is requested only when the term, the own vote and the log are durable, and it is
//!   the replacement itself. Otherwise, a term has two leaders.
//! - D8: the witness confirms reads and the quorum only while the record is open for this leader,
//!   and never takes part in a lease. Otherwise, a replaced leader returns old data.
//! - D9: each new leader closes the record once. Otherwise, a late write of an earlier term opens
//!   it, and the other server must wait although it has everything.
//! - D10: no content ever returns. Otherwise, its tag does, and a late write succeeds.
//! - D11: a leader never replaces a record of a later term. Otherwise, two leaders commit.
//! - D12: the regular check of a closed record moves its end. Otherwise, an old image of a disk
//!   gets the vote.
//! - D13: a lower number than this server has seen, also before a restart, is an old read or an old
//!   copy of the object. It grants nothing, and no record replaces it (`src/driver/witness`).
//!   Otherwise, one server leads with the copy, and the other one with the original.
//! - D14: an object is created once, in one place. A lost one would forget that a server has worked
//!   alone, and one below a mount point would stay valid. Each creation has a new witness.
//! - D15: the witness responds while it votes in either half of a joint configuration. Otherwise,
//!   one failure during its removal stops the cluster.
//! - D16: a [final](Record::is_final) record stops a voter. The leader writes it when all voters
//!   have stored the removal of the witness. Otherwise, an old image of a disk gets the vote at any
//!   later time. Before, a voter may still need the witness, and would stop.
//! - D17: a server that no longer votes closes a record that is open for it. Otherwise, the
//!   remaining pair tolerates no failure.
//! - D18: the witness stays silent if the other server rejects the candidate, and in the first
//!   round of pre-votes after a start. Otherwise, it elects a disk that has lost its last writes.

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

impl Core {
    /// Returns the next operation on the object of the witness. The caller reports its outcome
    /// before it takes another one. `nonce` must differ from that of all earlier calls, also in
    /// other processes. `check_ticks` is the time between two regular checks.
    pub(crate) fn take_witness_operation(
        &mut self,
        nonce: u64,
        check_ticks: u64,
    ) -> Option<Operation> {
        self.step(|engine| engine.next_witness_operation(nonce, check_ticks))
    }

    /// Handles the outcome of an operation on the object of `witness`, unless it was removed since.
    pub(crate) fn handle_witness_outcome(&mut self, witness: u64, outcome: Outcome) {
        self.step(|engine| engine.handle_witness_outcome(witness, outcome));
    }

    /// Returns what this server knows about the record. Only a leader knows anything.
    pub(crate) fn witness_state(&self) -> State {
        self.engine.proxy().map_or(State::Unknown, |(proxy, view)| proxy.state(&view))
    }

    /// Returns the record for which the witness refuses to elect this server.
    pub(crate) fn witness_refusal(&self) -> Option<Record> {
        self.engine.proxy()?.0.refusal
    }

    /// Returns whether this former leader may still have to close the record (D17).
    pub(crate) fn must_release_witness(&self) -> bool {
        self.engine.proxy().is_some_and(|(proxy, view)| proxy.must_release(&view))
    }

    /// Returns whether this leader would continue to commit without its witness, and the other
    /// server has worked for a while. That server may respond although its disk hangs, or while it
    /// receives a snapshot.
    pub(crate) fn partner_keeps_up(&self) -> bool {
        self.engine.proxy().is_none_or(|(_, view)| view.other_keeps_up)
    }

    /// Records whether the other server has found the object, so that it could get the vote.
    pub(crate) fn set_witness_shared(&mut self, is_shared: bool) {
        self.is_witness_shared = is_shared;
    }

    /// Returns whether this leader has a witness, and commits only because of it.
    pub(super) fn is_partner_behind(&self) -> bool {
        self.engine.proxy().is_some_and(|(_, view)| !view.other_is_current)
    }

    pub(super) fn is_witness_reachable(&self) -> bool {
        self.engine.proxy().is_some_and(|(proxy, view)| proxy.is_reachable(&view))
    }
}
