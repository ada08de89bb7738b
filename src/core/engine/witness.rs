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
    /// Returns the proxy of the witness, if there is one, and its view of the engine.
    pub(in crate::core) fn proxy(&self) -> Option<(&WitnessProxy, View)> {
        let witness = self.witness.as_ref()?;
        Some((&witness.proxy, self.view()))
    }

    pub(in crate::core) fn next_witness_operation(
        &mut self,
        nonce: u64,
        check_ticks: u64,
    ) -> Option<Operation> {
        if !self.accepts_input() {
            return None;
        }

        let view = self.view();
        let proxy = &mut self.witness.as_mut()?.proxy;
        let operation = proxy.next_operation(&view, nonce, check_ticks);
        if !proxy.responses.is_empty() {
            // This passes the responses of the proxy to the engine.
            self.collect_output();
        }
        operation
    }

    pub(in crate::core) fn handle_witness_outcome(&mut self, id: RaftId, outcome: Outcome) {
        self.guarded(|engine| {
            let view = engine.view();
            let Some(witness) = &mut engine.witness else { return };
            if witness.proxy.witness != id {
                return;
            }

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
        self.witness.as_ref().is_some_and(|witness| witness.proxy.witness == id)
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

    /// Records what a message of the other server means for the witness: it may reject this
    /// candidate, or show this leader that the server responds.
    pub(super) fn note_partner(&mut self, from: RaftId, message: &RaftMessage) {
        let is_rejection = message.reject
            && matches!(message.kind, RaftKind::PreVoteResponse | RaftKind::VoteResponse);
        // A rejection counts only if the sender and this server form a quorum, so that the sender
        // can be elected instead. In a joint configuration, they may not.
        let is_pair = |id| id == from || id == self.raft_id();
        if is_rejection
            && self.history.current().has_majority(is_pair)
            && let Some(witness) = &mut self.witness
        {
            witness.proxy.handle_rejection();
        }

        if let Some(witness) = &mut self.witness
            && let Some(partner) = &mut witness.partner
            && matches!(message.kind, RaftKind::AppendResponse | RaftKind::HeartbeatResponse)
            && message.term == partner.term
        {
            partner.handle_response(from, message.commit);
        }
    }

    /// Lets the witness respond to the current state of raft-rs. Returns whether it has responded.
    ///
    /// The witness is a tiebreaker for two servers. raft-rs sees it as a third voter, but it is
    /// only an object in shared storage, so a local proxy creates its responses.
    pub(super) fn serve_witness(&mut self) -> bool {
        // The witness responds while it votes in either half of a joint configuration. Otherwise,
        // one failure during its removal would leave the old half without a quorum.
        let Some(witness_id) = self.history.current().witness() else {
            self.witness = None;
            return false;
        };

        self.ensure_proxy_for(witness_id);

        // The witness receives no entries. The proxy decides what to acknowledge from the progress
        // of this server and the other one (the partner).
        self.suppress_appends(witness_id);
        self.observe_partner();
        let view = self.view();
        let Some(Witness { proxy, .. }) = self.witness.as_deref_mut() else { return false };
        proxy.observe(&view);

        let responses = std::mem::take(&mut proxy.responses);
        let has_responses = !responses.is_empty();
        self.deliver_witness_responses(witness_id, responses);
        has_responses
    }

    /// Creates a proxy for a new witness, which replaces the proxy of any earlier one.
    fn ensure_proxy_for(&mut self, witness_id: RaftId) {
        let own_id = self.raft_id();
        if !self.is_witness(witness_id) {
            let proxy = WitnessProxy::new(witness_id, own_id, self.clock.election_ticks());
            self.witness = Some(Box::new(Witness { proxy, partner: None }));
        }
    }

    /// Passes responses of the witness directly to raft-rs, so that they never extend a lease. The
    /// witness does not promise to withhold its vote, so a lease read could return stale data.
    fn deliver_witness_responses(&mut self, witness_id: RaftId, responses: Vec<RaftMessage>) {
        for response in responses {
            let message = convert::message_to_engine(witness_id, self.raft_id(), response);
            // A message that the engine rejects is dropped. Raft tolerates lost messages.
            let _ = self.raw.step(message);
        }
    }

    /// Keeps the progress of the witness in the snapshot state, in which a leader sends no appends.
    /// Otherwise, the engine would read entries from the disk for the witness.
    fn suppress_appends(&mut self, witness_id: RaftId) {
        if self.is_leader()
            && let Some(progress) = self.raw.raft.mut_prs().get_mut(witness_id.0)
        {
            progress.become_snapshot(u64::MAX);
        }
    }

    /// Records how far the other server (the partner) has acknowledged the log, if this server
    /// leads a pair with a witness. This decides whether commits need the witness instead.
    fn observe_partner(&mut self) {
        let is_leader = self.is_leader();
        let Some(witness) = &mut self.witness else { return };
        if !is_leader {
            witness.partner = None;
            return;
        }

        // The observation starts anew in each term.
        let raft = &self.raw.raft;
        let last_index = raft.raft_log.last_index();
        let partner = match &mut witness.partner {
            Some(partner) if partner.term == raft.term => partner,
            slot => slot.insert(Partner::new(raft.term, last_index, self.clock.election_ticks())),
        };

        // In a joint configuration, there can be several other voters. Those of both halves count.
        let membership = self.history.current();
        let voters = membership.members.values().filter(|member| membership.is_voter(member.id));
        let matched_indexes = voters
            .chain(membership.outgoing.values())
            .map(|voter| voter.id.to_raft())
            .filter(|id| id.0 != raft.id)
            .map(|id| (id, raft.prs().get(id.0).map_or(0, |progress| progress.matched)));
        partner.observe(matched_indexes, last_index);
    }

    /// Describes this server's log, or returns `None` if the server is or may be a voter.
    fn non_voter(&self) -> Option<NonVoter> {
        let log = &self.raw.raft.raft_log;
        // A committed change that is not applied yet may make this server a voter.
        if self.raw.raft.promotable() || log.applied < log.committed {
            return None;
        }

        let committed = LogId { term: log.term(log.committed).ok()?, index: log.committed };
        let last = LogId { term: log.last_term(), index: log.last_index() };
        Some(NonVoter { committed, last, led_term: self.terms.led })
    }

    /// Returns the state of the engine, as far as the proxy needs it.
    fn view(&self) -> View {
        let raft = &self.raw.raft;
        let mut view = View {
            term: raft.term,
            campaigns: self.is_campaigning(),
            knows_leader: raft.leader_id != raft::INVALID_ID,
            non_voter: self.non_voter(),
            is_saved: self.is_log_durable() && self.barriers.is_vote_durable(),
            durable_index: raft.raft_log.persisted,
            ..View::default()
        };

        // For the proxy, a server leads only once it observes the other server in this term.
        if self.is_leader()
            && let Some(witness) = &self.witness
            && let Some(partner) = &witness.partner
            && partner.term == raft.term
        {
            view.leads = true;
            partner.fill_view(&mut view, self.history.current().index);
        }
        view
    }
}
