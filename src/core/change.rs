//! The leader plans and proposes membership changes. The engine puts them into force.

use super::Core;
use crate::common::id::{LogId, NodeId};
use crate::common::version::UnsupportedVersion;
use crate::membership::{Change, ChangeOptions, ChangeRecord, Intent, Membership, MembershipError};

impl Core {
    /// Proposes a change that [`plan_change`](Self::plan_change) has just returned.
    pub(crate) fn handle_change(
        &mut self,
        record: &ChangeRecord,
    ) -> Result<LogId, MembershipError> {
        let entry = self.step(|engine| engine.propose_change(record));
        let entry = entry.ok_or(MembershipError::InProgress)?;
        Ok(self.positions.of_id(entry))
    }

    /// Plans a membership change, and checks that this leader may make it now. Returns `Ok(None)`
    /// if the change has no effect.
    pub(crate) fn plan_change(
        &self,
        intent: &Intent,
        options: ChangeOptions,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        // The caller may require that the membership is still the one that it has seen.
        let current_index = self.membership().index();
        if options.planned_on.is_some_and(|planned| planned != current_index) {
            return Err(MembershipError::Superseded { now: current_index });
        }
        if self.engine.is_changing() {
            return Err(MembershipError::InProgress);
        }

        let Some(record) = intent.plan(self.membership())? else { return Ok(None) };

        // After a rollback to an earlier release, the membership may still list a newer version for
        // this server than it supports.
        UnsupportedVersion::check(self.supported_version, record.after.version())?;
        self.check_ready(&record)?;
        if !options.is_forced {
            self.check_quorum(intent, &record.after)?;
        }
        Ok(Some(record))
    }

    /// Rejects a change of the voters after which this leader could not reach a quorum.
    ///
    /// `SetTarget` only records the desired membership (the target), which the leader reaches
    /// later. For that change, the voters of the target are checked.
    fn check_quorum(&self, intent: &Intent, after: &Membership) -> Result<(), MembershipError> {
        let current = self.membership();
        let sets_target = matches!(intent, Intent::Plain(Change::SetTarget(_)));
        let after = if sets_target { after.target() } else { after.clone() };
        if after.has_voters_of(current) {
            return Ok(());
        }

        // A target takes effect only when its new voters have caught up, so they need not respond
        // yet.
        let must_respond = |id: &NodeId| !sets_target || current.is_voter(*id);
        let unreachable: Vec<NodeId> = after
            .voters()
            .map(|voter| voter.id)
            .filter(|id| must_respond(id) && !self.is_reachable(*id))
            .collect();
        let Some(&first_unreachable) = unreachable.first() else { return Ok(()) };
        if self.keeps_quorum(&after, unreachable.len()) {
            return Ok(());
        }

        // A new leader does not know yet which servers respond, so the caller should retry.
        if self.is_new_leader() {
            return Err(MembershipError::InProgress);
        }
        Err(MembershipError::WouldLoseQuorum { unreachable: first_unreachable })
    }

    /// Returns whether this leader can count on a server for its quorum.
    fn is_reachable(&self, id: NodeId) -> bool {
        // The other server of a pair responds even while its disk hangs. Without the witness, all
        // commits would wait for that disk.
        let is_other_voter = self.membership().is_voter(id) && id.to_raft() != self.raft_id();
        let is_behind = is_other_voter && self.is_partner_behind();
        !is_behind && self.responds(id.to_raft())
    }

    /// Returns whether the membership `after` a change has a quorum without `failed_voters` of its
    /// servers, and without a witness that cannot be relied on.
    pub(super) fn keeps_quorum(&self, after: &Membership, failed_voters: usize) -> bool {
        let mut failures = failed_voters;
        if self.lacks_witness(after) {
            failures += 1;
        }
        failures <= after.tolerated_failures()
    }

    /// Returns whether a witness counts as failed `after` a change.
    fn lacks_witness(&self, after: &Membership) -> bool {
        // This leader knows only whether it can reach the witness itself. If the leader left, a
        // successor without access to the store would stop a cluster that has worked until then.
        let leader_stays = after.voters().any(|voter| voter.id.to_raft() == self.raft_id());
        let is_reachable = leader_stays && self.is_witness_reachable();
        after.has_witness() && !is_reachable
    }

    /// Rejects new voters that have never acknowledged an entry.
    ///
    /// Such a server may not know yet that it was added. In a small cluster its missing vote could
    /// block all commits, including its own removal.
    fn check_ready(&self, record: &ChangeRecord) -> Result<(), MembershipError> {
        let current = self.membership();
        let has_acknowledged =
            |id: NodeId| self.progress(id.to_raft()).is_some_and(|progress| progress.matched > 0);
        let mut new_voters =
            record.after.voters().map(|voter| voter.id).filter(|id| !current.is_voter(*id));

        match new_voters.find(|id| !has_acknowledged(*id)) {
            // The learner may not have responded to this leader yet, for example after a transfer.
            Some(_) if self.is_new_leader() => Err(MembershipError::InProgress),
            Some(id) => Err(MembershipError::NotReady { id }),
            None => Ok(()),
        }
    }
}
