//! Connects the engine with the proxy of the witness. `src/core/witness` has the protocol.

use super::{Engine, convert};
use crate::common::id::{LogId, RaftId};
use crate::core::witness::{NonVoter, Operation, Outcome, Partner, View, WitnessProxy};
use crate::error::StopReason;
use crate::transport::{RaftKind, RaftMessage};

/// Exists while the membership has a witness.
pub(super) struct Witness {
    proxy: WitnessProxy,
    /// Exists while this server leads.
    partner: Option<Partner>,
}

impl Engine {
    pub(crate) fn proxy(&self) -> Option<(&WitnessProxy, View)> {
        Some((&self.witness.as_ref()?.proxy, self.view()))
    }

    pub(crate) fn next_witness_operation(&mut self, nonce: u64, check: u64) -> Option<Operation> {
        if self.stop_reason.is_some() || self.installing.is_some() {
            return None;
        }
        let view = self.view();
        let proxy = &mut self.witness.as_mut()?.proxy;
        let operation = proxy.next_operation(&view, nonce, check);
        if !proxy.responses.is_empty() {
            // `guarded` passes the responses of the proxy to the engine, also if the closure does
            // nothing.
            self.guarded(|_| {});
        }
        operation
    }

    pub(crate) fn handle_witness_outcome(&mut self, id: RaftId, outcome: Outcome) {
        self.guarded(|engine| {
            let view = engine.view();
            let Some(witness) = engine.witness.as_mut().filter(|one| one.proxy.witness == id)
            else {
                return;
            };
            match outcome {
                // The cluster has continued without this witness, so this voter has outdated data,
                // for example from an old disk image. It stops, so that it cannot take part in a
                // split brain. A learner cannot lead, and continues until it receives the removal.
                Outcome::Read(record, _) if record.is_final() && engine.raw.raft.promotable() => {
                    engine.stop_reason = Some(StopReason::Recovered);
                }
                outcome => witness.proxy.handle_outcome(outcome, &view),
            }
        });
    }

    pub(super) fn is_witness(&self, id: RaftId) -> bool {
        self.witness.as_ref().is_some_and(|one| one.proxy.witness == id)
    }

    pub(super) fn send_to_witness(&mut self, message: RaftMessage) {
        let view = View { is_transfer: message.context == raft::CAMPAIGN_TRANSFER, ..self.view() };
        if let Some(witness) = &mut self.witness {
            witness.proxy.handle_message(message, &view);
        }
    }

    pub(super) fn tick_witness(&mut self) {
        let Some((_, view)) = self.proxy() else { return };
        let Some(witness) = &mut self.witness else { return };
        witness.proxy.tick(&view);
        if let Some(partner) = &mut witness.partner {
            partner.tick(self.raw.raft.raft_log.last_index());
        }
    }

    pub(super) fn note_partner(&mut self, from: RaftId, message: &RaftMessage) {
        let is_rejection = message.reject
            && matches!(message.kind, RaftKind::PreVoteResponse | RaftKind::VoteResponse);
        // A rejection counts only if the sender and this server form a quorum, so that the sender
        // can be elected instead. In a joint configuration, they may not.
        let is_pair = |id| id == from || id == self.id();
        if is_rejection
            && self.history.current().has_majority(is_pair)
            && let Some(witness) = &mut self.witness
        {
            witness.proxy.handle_rejection();
        }
        if let Some(partner) = self.witness.as_mut().and_then(|one| one.partner.as_mut())
            && matches!(message.kind, RaftKind::AppendResponse | RaftKind::HeartbeatResponse)
            && message.term == partner.term
        {
            partner.handle_response(from, message.commit);
        }
    }

    /// Shows the proxy the state of the engine, and passes its responses on. Returns whether there
    /// were any. They go directly to the engine, so that they never extend a lease: the witness
    /// does not promise to withhold its vote, and a lease read could return stale data.
    pub(super) fn serve_witness(&mut self) -> bool {
        // The witness responds while it votes in either half of a joint configuration. Otherwise,
        // one failure during its removal would leave the old half without a quorum.
        let Some(id) = self.history.current().witness() else {
            self.witness = None;
            return false;
        };
        let own_id = self.id();
        if !self.is_witness(id) {
            let proxy = WitnessProxy::new(id, own_id, self.election_ticks as u64);
            self.witness = Some(Box::new(Witness { proxy, partner: None }));
        }
        self.observe_partner(id);
        let view = self.view();
        let Some(Witness { proxy, .. }) = self.witness.as_deref_mut() else { return false };
        proxy.observe(&view);
        let responses = std::mem::take(&mut proxy.responses);
        let has_responses = !responses.is_empty();
        for response in responses {
            // Raft tolerates lost messages.
            let _ = self.raw.step(convert::message_to_engine(id, own_id, response));
        }
        has_responses
    }

    fn observe_partner(&mut self, witness_id: RaftId) {
        let is_leader = self.is_leader();
        let Some(Witness { partner, .. }) = self.witness.as_deref_mut() else { return };
        let raft = &mut self.raw.raft;
        partner.take_if(|partner| !is_leader || partner.term != raft.term);
        if !is_leader {
            return;
        }
        // Keeps the progress of the witness in the snapshot state, in which the engine sends no
        // appends. Otherwise, it would read entries from the disk for the witness.
        if let Some(progress) = raft.mut_prs().get_mut(witness_id.0) {
            progress.become_snapshot(u64::MAX);
        }
        let (raft, members) = (&*raft, self.history.current());
        let (last, ticks) = (raft.raft_log.last_index(), self.election_ticks as u64);
        let voters = members.members.values().filter(|one| members.is_voter(one.id));
        let others = voters.chain(members.outgoing.values()).map(|one| one.id.to_raft());
        let others = others.filter(|id| id.0 != raft.id);
        let matched = others.map(|id| (id, raft.prs().get(id.0).map_or(0, |one| one.matched)));
        partner.get_or_insert_with(|| Partner::new(raft.term, last, ticks)).observe(matched, last);
    }

    fn non_voter(&self) -> Option<NonVoter> {
        let log = &self.raw.raft.raft_log;
        // A committed change that is not applied yet may make this server a voter.
        if self.raw.raft.promotable() || log.applied < log.committed {
            return None;
        }
        let committed = LogId { term: log.term(log.committed).ok()?, index: log.committed };
        let last = LogId { term: log.last_term(), index: log.last_index() };
        let led_term = (self.led_term > 0).then_some(self.led_term);
        Some(NonVoter { committed, last, led_term })
    }

    fn view(&self) -> View {
        let raft = &self.raw.raft;
        let partner = self.witness.as_ref().and_then(|one| one.partner.as_ref());
        let partner = partner.filter(|partner| self.is_leader() && partner.term == raft.term);
        let mut view = View {
            term: raft.term,
            leads: partner.is_some(),
            campaigns: self.is_campaigning(),
            knows_leader: raft.leader_id != raft::INVALID_ID,
            non_voter: self.non_voter(),
            is_saved: self.is_log_durable() && self.vote_barrier <= self.durable,
            durable_index: raft.raft_log.persisted,
            ..View::default()
        };
        if let Some(partner) = partner {
            partner.fill_view(&mut view, self.history.current().index);
        }
        view
    }
}
