//! Checks that both servers use the same object.
//!
//! The leader reports the nonce in a record that it has written, and the other server looks for
//! it. This finds a directory that is not mounted, a copy of the store, and a missing setting.

use super::numbers::FIRST;
use super::operation::check_ticks;
use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::driver::context::NodeContext;
use crate::membership::Role;
use crate::transport::probe::WitnessMessage;

#[derive(Debug, Default)]
pub(crate) struct Sharing {
    /// The last report of this leader, and its tick.
    sent_report: Option<(WitnessMessage, Tick)>,
    /// The last response to a report of this leader.
    response: Option<Response>,
    /// The witness and the nonce that this follower has to look for.
    nonce_to_find: Option<(RaftId, u64)>,
    found_record: Option<Found>,
    /// The last report that this server has received from a leader.
    received_report: Option<ReceivedReport>,
}

/// Whether another server has found the reported nonce in the object of a witness.
#[derive(Clone, Copy, Debug)]
struct Response {
    from: NodeId,
    witness: RaftId,
    is_found: bool,
}

#[derive(Clone, Copy, Debug)]
struct ReceivedReport {
    received_at: Tick,
    is_ready: bool,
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
        let report = WitnessMessage::Report { witness, nonce, is_ready };
        let now = node.core.now();
        if let Some((last_report, sent_at)) = &self.sent_report
            && *last_report == report
            && now < *sent_at + node.env.ticks.election as u64
        {
            return;
        }

        self.sent_report = Some((report.clone(), now));
        node.send_to_voters(report);

        // A learner needs only the status. Without a nonce, it does not read or respond.
        let status = WitnessMessage::Report { witness, nonce: None, is_ready };
        node.send_probes(status, |member| member.role == Role::Learner);
    }

    /// Handles a message of the check that both servers see the same witness (tiebreaker) object.
    ///
    /// The leader reports a nonce that it has written to the object. The follower reads the object,
    /// and responds whether it has found the nonce.
    pub(crate) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: NodeId,
        message: WitnessMessage,
    ) {
        match message {
            WitnessMessage::Found { witness, is_found } => {
                self.response = Some(Response { from, witness, is_found });
            }
            WitnessMessage::Report { witness, nonce, is_ready } => {
                if node.core.leader() != Some(from.to_raft()) {
                    return;
                }

                self.received_report =
                    Some(ReceivedReport { received_at: node.core.now(), is_ready });
                match nonce {
                    Some(nonce) => self.look_for_nonce(node, witness, nonce),
                    // Learners get no nonce, nor does a voter unless the record is in sync.
                    None => self.nonce_to_find = None,
                }
            }
        }
    }

    /// Schedules a read of the object, or responds to the leader at once if the result is known.
    fn look_for_nonce(&mut self, node: &mut NodeContext, witness: RaftId, nonce: u64) {
        // A recent successful read is enough even if the nonce has changed, which saves a read
        // after each election and resync. The exception is a read of the object's initial record
        // (`FIRST`): a server recognizes an old copy of the object by its lower record number, so
        // it must have seen a later record.
        let is_found = self.found_record.is_some_and(|record| {
            let is_still_valid =
                record.number > FIRST && node.core.now() - record.tick < check_ticks(node);
            record.witness == witness && (record.nonce == nonce || is_still_valid)
        });

        let has_store = node.env.config.witness.is_some();
        if is_found || !has_store {
            node.send_to_voters(WitnessMessage::Found { witness, is_found });
        } else {
            self.nonce_to_find = Some((witness, nonce));
        }
    }

    /// Returns the witness whose object this follower has to read, and the expected nonce.
    pub(super) fn take_nonce_to_find(&mut self) -> Option<(RaftId, u64)> {
        self.nonce_to_find.take()
    }

    /// Reports to the leader whether the object had the wanted `nonce`. If so, `number` is the
    /// number of that record.
    pub(super) fn handle_read(
        &mut self,
        node: &mut NodeContext,
        witness: RaftId,
        nonce: u64,
        number: Option<u64>,
    ) {
        let tick = node.core.now();
        self.found_record = number.map(|number| Found { witness, nonce, number, tick });
        node.send_to_voters(WitnessMessage::Found { witness, is_found: number.is_some() });
    }

    /// Forgets what this server has found, because an operation has failed since.
    pub(super) fn handle_failure(&mut self) {
        self.found_record = None;
    }

    /// Reports the nonce as not found, because this server cannot use the store.
    pub(super) fn report_not_found(&mut self, node: &mut NodeContext) {
        if let Some((witness, nonce)) = self.nonce_to_find.take() {
            self.handle_read(node, witness, nonce, None);
        }
    }

    /// Returns whether the other voter has found the object of `witness`, if it has responded.
    pub(super) fn is_shared(&self, node: &NodeContext, witness: RaftId) -> Option<bool> {
        let response = self.response?;
        let is_relevant =
            response.witness == witness && node.core.membership().is_voter(response.from);
        is_relevant.then_some(response.is_found)
    }

    /// Returns whether this follower has found a record of the leader in the object of `witness`.
    pub(super) fn has_found(&self, witness: RaftId) -> bool {
        self.found_record.is_some_and(|found| found.witness == witness)
    }

    /// Returns whether the witness is ready, if the leader has just reported it.
    pub(super) fn reported_readiness(&self, node: &NodeContext) -> Option<bool> {
        let report = self.received_report?;
        let expires_at =
            report.received_at + MAX_REPORT_AGE_TIMEOUTS * node.env.ticks.election as u64;
        let is_valid = node.core.leader().is_some() && node.core.now() < expires_at;
        is_valid.then_some(report.is_ready)
    }
}

/// The number of election timeouts after which a report of the leader is outdated.
const MAX_REPORT_AGE_TIMEOUTS: u64 = 3;
