//! Checks that both servers use the same object.
//!
//! The leader reports the nonce in a record that it has written, and the other server looks for
//! it. This finds a directory that is not mounted, a copy of the store, and a missing setting.

use super::numbers::FIRST;
use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::driver::context::NodeContext;
use crate::membership::Role;
use crate::transport::probe::WitnessMessage;

#[derive(Debug, Default)]
pub(super) struct Sharing {
    /// The last report of this leader, and its tick.
    sent: Option<(WitnessMessage, Tick)>,
    /// The last response: its sender, the witness, and whether the nonce was found.
    response: Option<(NodeId, RaftId, bool)>,
    /// The witness and the nonce that this follower has to look for.
    wanted: Option<(RaftId, u64)>,
    found: Option<Found>,
    /// The tick of the last report, and whether it said that the witness is ready.
    reported: Option<(Tick, bool)>,
}

/// The record that this follower has found last.
#[derive(Clone, Copy, Debug)]
struct Found {
    witness: RaftId,
    nonce: u64,
    number: u64,
    tick: Tick,
}

impl Sharing {
    /// Reports a record as the leader, if it is new or the last report is old. Only a record
    /// that is in sync has a `nonce` to look for.
    pub(super) fn report(
        &mut self,
        node: &mut NodeContext,
        witness: RaftId,
        nonce: Option<u64>,
        is_ready: bool,
    ) {
        let (report, now) = (WitnessMessage::Report { witness, nonce, is_ready }, node.core.now());
        let interval = node.env.ticks.election as u64;
        if self.sent.as_ref().is_none_or(|(last, at)| *last != report || now >= *at + interval) {
            self.sent = Some((report.clone(), now));
            node.send_to_voters(report);
            // A learner needs only the status. Without a nonce, it does not read or respond.
            let status = WitnessMessage::Report { witness, nonce: None, is_ready };
            node.send_probes(status, |member| member.role == Role::Learner);
        }
    }

    /// Handles a probe. `check_ticks` is the time between two of the leader's regular checks.
    pub(super) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: NodeId,
        message: WitnessMessage,
        check_ticks: u64,
    ) {
        let now = node.core.now();
        match message {
            WitnessMessage::Found { witness, is_found } => {
                self.response = Some((from, witness, is_found));
            }
            WitnessMessage::Report { .. } if node.core.leader() != Some(from.to_raft()) => {}
            WitnessMessage::Report { witness, nonce, is_ready } => {
                self.reported = Some((now, is_ready));
                let Some(nonce) = nonce else {
                    self.wanted = None;
                    return;
                };
                // A recent read is enough even if the nonce has changed, which saves a read after
                // each election and resync. It must have found a number above `FIRST`, because only
                // then can this server recognize a copy of the first record.
                let is_found = self.found.is_some_and(|known| {
                    let is_recent = known.number > FIRST && now - known.tick < check_ticks;
                    known.witness == witness && (known.nonce == nonce || is_recent)
                });
                if is_found || node.env.config.witness.is_none() {
                    node.send_to_voters(WitnessMessage::Found { witness, is_found });
                } else {
                    self.wanted = Some((witness, nonce));
                }
            }
        }
    }

    /// Returns the witness whose object this follower has to read, and the expected nonce.
    pub(super) fn take_wanted(&mut self) -> Option<(RaftId, u64)> {
        self.wanted.take()
    }

    /// Reports to the leader whether the object had the `wanted` nonce. If so, `number` is the
    /// number of that record.
    pub(super) fn handle_read(
        &mut self,
        node: &mut NodeContext,
        wanted: (RaftId, u64),
        number: Option<u64>,
    ) {
        let ((witness, nonce), tick) = (wanted, node.core.now());
        self.found = number.map(|number| Found { witness, nonce, number, tick });
        node.send_to_voters(WitnessMessage::Found { witness, is_found: number.is_some() });
    }

    /// Forgets what this server has found, because an operation has failed since.
    pub(super) fn handle_failure(&mut self) {
        self.found = None;
    }

    /// Reports the nonce as not found, because this server cannot use the store.
    pub(super) fn report_not_found(&mut self, node: &mut NodeContext) {
        if let Some(wanted) = self.wanted.take() {
            self.handle_read(node, wanted, None);
        }
    }

    /// Returns whether the other voter has found the object of `witness`, if it has responded.
    pub(super) fn is_shared(&self, node: &NodeContext, witness: RaftId) -> Option<bool> {
        let (from, id, is_found) = self.response?;
        (id == witness && node.core.membership().is_voter(from)).then_some(is_found)
    }

    /// Returns whether this follower has found a record of the leader in the object of `witness`.
    pub(super) fn has_found(&self, witness: RaftId) -> bool {
        self.found.is_some_and(|found| found.witness == witness)
    }

    /// Returns whether the witness is ready, if the leader has just reported it.
    pub(super) fn reported_readiness(&self, node: &NodeContext) -> Option<bool> {
        let (at, is_ready) = self.reported.filter(|_| node.core.leader().is_some())?;
        (node.core.now() < at + 3 * node.env.ticks.election as u64).then_some(is_ready)
    }
}
