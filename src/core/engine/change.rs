//! Puts membership changes into force when they are committed, and finds their outcomes.
//!
//! Voters are written as in etcd: `(1 2 4)&&(1 2 3)` is the joint configuration on the way from
//! `(1 2 3)` to `(1 2 4)`.

use raft::eraftpb;

use super::{Engine, NewEntries, convert};
use crate::common::id::LogId;
use crate::common::version::UnsupportedVersion;
use crate::core::history::notation;
use crate::core::output::{ChangeOutcome, Outgoing};
use crate::membership::ChangeRecord;
use crate::storage::EntryKind;
use crate::transport::{RaftKind, RaftMessage};

/// The changes that this node has proposed, until their outcomes are reported.
#[derive(Default)]
pub(super) struct ProposedChanges {
    /// The last change, while its outcome is open.
    pending: Option<PendingChange>,
    decided: Vec<DecidedChange>,
}

impl ProposedChanges {
    /// Ends the pending change, if any, with an unknown outcome: a snapshot has replaced the log.
    pub(super) fn abandon_pending(&mut self, ready_number: u64) {
        if self.pending.is_some() {
            self.decide(ready_number, ChangeOutcome::Unknown);
        }
    }

    #[cfg(test)]
    pub(super) fn forget_pending(&mut self) {
        self.pending = None;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_none() && self.decided.is_empty()
    }

    fn decide(&mut self, ready_number: u64, outcome: ChangeOutcome) {
        self.pending = None;
        self.decided.push(DecidedChange { ready_number, outcome });
    }
}

#[derive(Clone, Copy)]
struct PendingChange {
    log_id: LogId,
    /// Whether the change passes through a joint configuration.
    is_joint: bool,
}

struct DecidedChange {
    /// The `Ready` that must be durable before the outcome is reported.
    ready_number: u64,
    outcome: ChangeOutcome,
}

impl Engine {
    /// Appends a change as the leader. Returns `None` if another one is in progress.
    pub(in crate::core) fn propose_change(&mut self, record: &ChangeRecord) -> Option<LogId> {
        let mut accepted = None;
        self.guarded(|engine| {
            let appended = engine.append(NewEntries::of(EntryKind::Change, [record.encode()]));

            // The engine replaces a change that it rejects with an empty entry and reports success.
            accepted = appended.filter(|log_id| log_id.index == engine.raw.raft.pending_conf_index);
            engine.changes.pending =
                accepted.map(|log_id| PendingChange { log_id, is_joint: record.is_joint() });
        });
        accepted
    }

    /// Returns whether the log of this leader may have a change that is not in force yet.
    pub(crate) fn is_changing(&self) -> bool {
        self.changes.pending.is_some() || self.raw.raft.has_pending_conf()
    }

    /// Returns whether this node will know after a restart that the current membership is
    /// committed. Only then may it report the membership to others.
    pub(crate) fn is_membership_durable(&self) -> bool {
        self.barriers.is_membership_durable()
    }

    /// Puts a committed change into force. An invalid change has no effect on any server.
    pub(super) fn apply_change(&mut self, entry: &eraftpb::Entry) {
        // The entry is decoded twice: as `change` for raft-rs, and as `record` for the history of
        // memberships.
        let Some(change) = convert::parse_change(&entry.data) else { return };
        let record = convert::change_record(entry);
        let Some(membership) = self.history.current().after(record.as_ref(), entry.index) else {
            return;
        };

        // A change can activate a version whose entries this node cannot process.
        if let Err(error) = UnsupportedVersion::check(self.supported_version, membership.version())
        {
            self.stop_reason = Some(error.into());
            return;
        }

        // raft-rs computes the new configuration on its own. Both results must agree.
        let conf_state =
            self.raw.apply_conf_change(&change).expect("the engine accepts every valid change");
        assert!(
            convert::same_conf_state(&membership, &conf_state),
            "the engine's configuration {conf_state:?} differs from {}",
            notation(&membership)
        );

        tracing::debug!(
            node = self.raw.raft.id,
            index = entry.index,
            members = notation(&membership),
            "a change is in force"
        );
        self.health.handle_membership(&membership);
        self.history.push(entry.index, membership);

        // Adapt this server's role to the new voters.
        self.step_down_if_removed();
        self.abandon_campaign();
    }

    /// Ends this server's campaign, if any, because its votes came from the old configuration.
    fn abandon_campaign(&mut self) {
        if self.is_campaigning() {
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
        let members = self.raw.raft.prs().conf().to_conf_state();
        let is_voter = members.voters.contains(&id) || members.voters_outgoing.contains(&id);
        if self.is_leader() && !is_voter {
            self.step_down();
        }
    }

    /// Checks whether the committed entries up to `index` decide the outcome of the pending change.
    pub(super) fn check_pending_change(&mut self, index: u64, ready_number: u64) {
        let Some(PendingChange { log_id, is_joint }) = self.changes.pending else { return };
        if index < log_id.index {
            return;
        }

        // Another leader may have replaced the entry. A missing entry does not show that: while
        // the membership is joint, the committed change may be compacted.
        let committed_term = self.raw.store().term_of(log_id.index);
        if committed_term.is_some_and(|term| term != log_id.term) {
            self.changes.decide(ready_number, ChangeOutcome::Superseded);
            return;
        }

        // A joint change is done only when its joint configuration has been left.
        if is_joint && self.history.current().is_joint() {
            return;
        }

        let membership = Box::new(self.history.current().clone());
        self.changes.decide(ready_number, ChangeOutcome::Done(membership));
    }

    /// Adds the outcomes that are durable to the output.
    pub(super) fn release_changes(&mut self) {
        if self.changes.decided.is_empty() {
            return;
        }

        let durable = self.barriers.durable();
        for change in self.changes.decided.extract_if(.., |change| change.ready_number <= durable) {
            self.output.changes.push(change.outcome);
        }
    }

    /// Informs the leader as soon as the commit of a change is durable. The next heartbeat would be
    /// later, and a leader that has removed itself sends none.
    pub(super) fn confirm_change(&mut self, index: u64) {
        if let Some(leader) = self.leader()
            && leader != self.raft_id()
        {
            let message = RaftMessage {
                kind: RaftKind::HeartbeatResponse,
                term: self.raw.raft.term,
                commit: index,
                ..RaftMessage::default()
            };
            self.writes.then_send(Outgoing { to: leader, message });
        }
    }

    /// Lowers the commit index in a response, so that it confirms no change that this server could
    /// forget in a restart.
    pub(super) fn limit_confirmation(&self, message: &mut RaftMessage) {
        if !matches!(message.kind, RaftKind::AppendResponse | RaftKind::HeartbeatResponse) {
            return;
        }

        if !self.is_membership_durable() {
            message.commit = 0;
        } else if let Some(next_change) = self.log().changes_after(self.apply.ready_index()).next()
        {
            message.commit = message.commit.min(next_change.index - 1);
        }
    }
}
