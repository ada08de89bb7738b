//! Puts membership changes into force when they are committed, and finds their outcomes.
//!
//! Voters are written as in etcd: `(1 2 4)&&(1 2 3)` is the joint configuration on the way from
//! `(1 2 3)` to `(1 2 4)`.

use raft::{StateRole, eraftpb};

use super::{Engine, Proposal, convert};
use crate::common::id::LogId;
use crate::common::version::UnsupportedVersion;
use crate::core::history::notation;
use crate::core::output::{ChangeOutcome, Outgoing};
use crate::membership::ChangeRecord;
use crate::storage::EntryKind;
use crate::transport::{RaftKind, RaftMessage};

impl Engine {
    /// Appends a change as the leader. Returns `None` if another one is in progress.
    pub(crate) fn propose_change(&mut self, record: &ChangeRecord) -> Option<LogId> {
        let mut at = None;
        self.guarded(|engine| {
            let appended = engine.append(Proposal::of(EntryKind::Change, [record.encode()]));
            // The engine replaces a change that it rejects with an empty entry and reports success.
            at = appended.filter(|at| engine.raw.raft.pending_conf_index == at.index);
            engine.pending_change = at.map(|log_id| (log_id, record.is_joint()));
        });
        at
    }

    /// Returns whether a change is in progress, or may be: a new leader does not know its log yet.
    pub(crate) fn is_changing(&self) -> bool {
        self.pending_change.is_some() || self.raw.raft.has_pending_conf()
    }

    pub(crate) fn is_membership_durable(&self) -> bool {
        self.change_barrier <= self.durable
    }

    /// Puts a committed change into force. An invalid change has no effect on any engine.
    pub(super) fn apply_change(&mut self, entry: &eraftpb::Entry) {
        let Some(change) = convert::parse_change(&entry.data) else { return };
        let record = ChangeRecord::decode(convert::change_from_engine(&entry.data)).ok();
        let after = self.history.current().after(record.as_ref(), entry.index);
        let Some(membership) = after else { return };
        let supported = self.supported_version;
        if let Err(error) = UnsupportedVersion::check(supported, membership.version()) {
            self.stop_reason = Some(error.into());
            return;
        }
        let state = self.raw.apply_conf_change(&change);
        let state = state.expect("the engine accepts every valid change");
        assert!(
            convert::same_conf_state(&membership, &state),
            "the engine's configuration {state:?} differs from {}",
            notation(&membership)
        );
        let (node, index) = (self.raw.raft.id, entry.index);
        tracing::debug!(node, index, members = notation(&membership), "a change is in force");
        self.health.handle_membership(&membership);
        self.history.push(entry.index, membership);
        self.step_down_if_removed();
        if self.is_campaigning() {
            // Votes received so far came from voters of the old configuration.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
    }

    /// Makes a leader step down when it is no longer a voter (section 3.10 of the Raft thesis).
    ///
    /// The engine does not do this. The old leader would continue to lead, and no other server
    /// would be elected.
    fn step_down_if_removed(&mut self) {
        let id = self.raw.raft.id;
        let votes = self.raw.raft.prs().conf().to_conf_state();
        let votes = votes.voters.contains(&id) || votes.voters_outgoing.contains(&id);
        if self.raw.raft.state == StateRole::Leader && !votes {
            self.step_down();
        }
    }

    /// Checks whether the committed entries up to `index` decide the outcome of the pending change.
    pub(super) fn check_pending_change(&mut self, index: u64, number: u64) {
        let Some((at, joint)) = self.pending_change else { return };
        if index < at.index {
            return;
        }
        // While the membership is joint, the committed change may be compacted.
        if self.raw.store().term_of(at.index).is_some_and(|term| term != at.term) {
            self.pending_change = None;
            self.changes_done.push((number, ChangeOutcome::Superseded));
            return;
        }
        if joint && self.history.current().is_joint() {
            return;
        }
        self.pending_change = None;
        let membership = Box::new(self.history.current().clone());
        self.changes_done.push((number, ChangeOutcome::Done(membership)));
    }

    /// Adds the outcomes that are durable to the output.
    pub(super) fn release_changes(&mut self) {
        if !self.changes_done.is_empty() {
            let durable = self.changes_done.extract_if(.., |(number, _)| *number <= self.durable);
            self.output.changes.extend(durable.map(|(_, outcome)| outcome));
        }
    }

    /// Informs the leader as soon as the commit of a change is durable. The next heartbeat would be
    /// later, and a leader that has removed itself sends none.
    pub(super) fn confirm_change(&mut self, index: u64) {
        if let Some(leader) = self.leader()
            && leader != self.id()
        {
            let (kind, term) = (RaftKind::HeartbeatResponse, self.raw.raft.term);
            let message = RaftMessage { kind, term, commit: index, ..RaftMessage::default() };
            self.writes.then_send(Outgoing { to: leader, message });
        }
    }

    /// Lowers the commit index in a response, so that it confirms no change that this server could
    /// forget in a restart.
    pub(super) fn limit_confirmation(&self, message: &mut RaftMessage) {
        if !matches!(message.kind, RaftKind::AppendResponse | RaftKind::HeartbeatResponse) {
            return;
        }
        let next_change = self.raw.store().changes_after(self.ready_to_apply).next();
        let max = match self.is_membership_durable() {
            true => next_change.map_or(u64::MAX, |change| change.index - 1),
            false => 0,
        };
        message.commit = message.commit.min(max);
    }
}
