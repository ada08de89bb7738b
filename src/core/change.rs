//! Membership changes: the leader plans and proposes them, and every node puts them into force when
//! they are committed.

use raft::{StateRole, eraftpb};

use super::{Core, engine};
use crate::common::id::{LogId, NodeId};
use crate::common::version::UnsupportedVersion;
use crate::membership::{Change, ChangeOptions, ChangeRecord, Member, Membership, MembershipError};
use crate::storage::EntryKind;

/// The outcome of a change that this node proposed.
#[derive(Debug)]
pub(crate) enum ChangeOutcome {
    /// The change is in force. A joint change is done when its joint configuration has been left.
    Done(Box<Membership>),
    /// A snapshot replaced the part of the log that contained the change. The outcome is unknown.
    Unknown,
    /// The entry of another leader replaced the change. It had no effect.
    Superseded,
}

impl Core {
    /// Proposes a change that [`plan_change`](Self::plan_change) has just returned.
    pub(crate) fn handle_change(
        &mut self,
        record: &ChangeRecord,
    ) -> Result<LogId, MembershipError> {
        let mut at = None;
        self.guarded(|node| {
            let entry = engine::proposed_entry(EntryKind::Change, record.encode());
            let appended = node.append(vec![entry]);
            // The engine replaces a change that it rejects with an empty entry and reports success.
            at = appended.filter(|at| node.raw.raft.pending_conf_index == at.index);
            node.pending_change = at.map(|log_id| (log_id, record.is_joint()));
        });
        at.map(|at| self.positions.of_id(at)).ok_or(MembershipError::InProgress)
    }

    /// Checks a change. Returns `Ok(None)` if it has no effect.
    pub(crate) fn plan_change(
        &self,
        change: &Change,
        options: ChangeOptions,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        let now = self.membership().index();
        if options.planned_on.is_some_and(|planned| planned != now) {
            return Err(MembershipError::Superseded { now });
        }
        if self.pending_change.is_some() || self.raw.raft.has_pending_conf() {
            return Err(MembershipError::InProgress);
        }
        let planned = match options.moved {
            Some(moved) => self.membership().plan_exchange(change, moved),
            None => self.membership().plan(change),
        };
        let Some(mut record) = planned? else { return Ok(None) };
        // This server may have returned to an earlier release, and its entry is not updated yet.
        UnsupportedVersion::check(self.supported_version, record.after.version())?;
        if options.is_by_autopilot {
            record.set_by_autopilot();
        }
        self.check_ready(&record)?;
        if !options.is_forced {
            self.check_quorum(change, &record.after)?;
        }
        Ok(Some(record))
    }

    /// Rejects changes after which this leader could not reach a majority of the voters.
    fn check_quorum(&self, change: &Change, after: &Membership) -> Result<(), MembershipError> {
        let now = self.membership();
        // A target takes effect only when its new voters have caught up.
        let sets_target = matches!(change, Change::SetTarget(_));
        let after = if sets_target { after.target() } else { after.clone() };
        let changes_voters = !after.has_voters_of(now);
        let is_silent = |voter: &&Member| {
            let will_respond = sets_target && !now.is_voter(voter.id);
            !will_respond && !self.is_reachable(voter.id.raft_id())
        };
        let silent: Vec<&Member> = after.voters().filter(is_silent).collect();
        match silent.first() {
            Some(voter) if changes_voters && silent.len() > after.tolerated_failures() => {
                // A new leader does not know yet which servers respond.
                Err(if self.is_new_leader() {
                    MembershipError::InProgress
                } else {
                    MembershipError::WouldLoseQuorum { unreachable: voter.id }
                })
            }
            _ => Ok(()),
        }
    }

    /// Rejects new voters that have never acknowledged an entry.
    ///
    /// Such a server may not know yet that it was added. In a small cluster its missing vote could
    /// block all commits, including its own removal.
    fn check_ready(&self, record: &ChangeRecord) -> Result<(), MembershipError> {
        let now = self.membership();
        let silent =
            |id: NodeId| self.progress(id.raft_id()).is_none_or(|(matched, _, _)| matched == 0);
        let mut voters = record.after.voters().map(|voter| voter.id);
        match voters.find(|&id| !now.is_voter(id) && silent(id)) {
            // The learner may not have responded to this leader yet, for example after a transfer.
            Some(_) if self.is_new_leader() => Err(MembershipError::InProgress),
            Some(id) => Err(MembershipError::NotReady { id }),
            None => Ok(()),
        }
    }

    /// Puts a committed change into force. An invalid change has no effect on any node.
    pub(super) fn apply_change(&mut self, entry: &eraftpb::Entry) {
        let Some(change) = engine::parse_change(&entry.data) else { return };
        let record = ChangeRecord::decode(engine::change_from_engine(&entry.data)).ok();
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
            engine::same_conf_state(&membership, &state),
            "the engine's configuration {state:?} differs from the membership {membership:?}"
        );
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

    /// Returns whether this node will know after a restart that the current membership is
    /// committed. Only then may it report the membership to others.
    pub(crate) fn is_membership_durable(&self) -> bool {
        self.change_barrier <= self.durable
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
        if joint && self.membership().is_joint() {
            return;
        }
        self.pending_change = None;
        self.changes_done.push((number, ChangeOutcome::Done(Box::new(self.membership().clone()))));
    }
}
