//! The leader plans and proposes membership changes. The engine puts them into force.

use super::Core;
use crate::common::id::{LogId, NodeId};
use crate::common::version::UnsupportedVersion;
use crate::membership::{
    Change, ChangeOptions, ChangeRecord, Intent, Member, Membership, MembershipError,
};

impl Core {
    /// Proposes a change that [`plan_change`](Self::plan_change) has just returned.
    pub(crate) fn handle_change(
        &mut self,
        record: &ChangeRecord,
    ) -> Result<LogId, MembershipError> {
        let at = self.step(|engine| engine.propose_change(record));
        at.map(|at| self.positions.of_id(at)).ok_or(MembershipError::InProgress)
    }

    /// Checks a change. Returns `Ok(None)` if it has no effect.
    pub(crate) fn plan_change(
        &self,
        intent: &Intent,
        options: ChangeOptions,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        let now = self.membership().index();
        if options.planned_on.is_some_and(|planned| planned != now) {
            return Err(MembershipError::Superseded { now });
        }
        if self.engine.is_changing() {
            return Err(MembershipError::InProgress);
        }
        let Some(record) = intent.plan(self.membership())? else { return Ok(None) };
        // This server may have returned to an earlier release, and its entry is not updated yet.
        UnsupportedVersion::check(self.supported_version, record.after.version())?;
        self.check_ready(&record)?;
        if !options.is_forced {
            self.check_quorum(intent, &record.after)?;
        }
        Ok(Some(record))
    }

    /// Rejects changes after which this leader could not reach a majority of the voters.
    fn check_quorum(&self, intent: &Intent, after: &Membership) -> Result<(), MembershipError> {
        let now = self.membership();
        // A target takes effect only when its new voters have caught up.
        let sets_target = matches!(intent, Intent::Plain(Change::SetTarget(_)));
        let after = if sets_target { after.target() } else { after.clone() };
        let changes_voters = !after.has_voters_of(now);
        let is_other =
            |voter: &Member| now.is_voter(voter.id) && voter.id.to_raft() != self.raft_id();
        let is_silent = |voter: &&Member| {
            let will_respond = sets_target && !now.is_voter(voter.id);
            // The other server of a pair responds also while its disk hangs. Without the witness,
            // all commits would wait for it.
            let is_behind = is_other(voter) && self.is_partner_behind();
            !will_respond && (is_behind || !self.responds(voter.id.to_raft()))
        };
        let silent: Vec<&Member> = after.voters().filter(is_silent).collect();
        let failed = silent.len() + usize::from(self.lacks_witness(&after));
        match silent.first() {
            Some(voter) if changes_voters && failed > after.tolerated_failures() => {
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

    /// Returns whether a witness counts as failed `after` a change.
    pub(super) fn lacks_witness(&self, after: &Membership) -> bool {
        // This leader knows only that the witness serves itself. If it left, a successor without
        // access to the store would stop a cluster that has worked until then.
        let stays = after.voters().any(|voter| voter.id.to_raft() == self.raft_id());
        let has_witness = stays && self.is_witness_reachable();
        after.has_witness() && !has_witness
    }

    /// Rejects new voters that have never acknowledged an entry.
    ///
    /// Such a server may not know yet that it was added. In a small cluster its missing vote could
    /// block all commits, including its own removal.
    fn check_ready(&self, record: &ChangeRecord) -> Result<(), MembershipError> {
        let now = self.membership();
        let silent =
            |id: NodeId| self.progress(id.to_raft()).is_none_or(|progress| progress.matched == 0);
        let mut voters = record.after.voters().map(|voter| voter.id);
        match voters.find(|&id| !now.is_voter(id) && silent(id)) {
            // The learner may not have responded to this leader yet, for example after a transfer.
            Some(_) if self.is_new_leader() => Err(MembershipError::InProgress),
            Some(id) => Err(MembershipError::NotReady { id }),
            None => Ok(()),
        }
    }

    /// Returns whether this node will know after a restart that the current membership is
    /// committed. Only then may it report the membership to others.
    pub(crate) fn is_membership_durable(&self) -> bool {
        self.engine.is_membership_durable()
    }
}
