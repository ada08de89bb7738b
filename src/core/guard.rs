//! Permits a change of the voters only with evidence that a quorum of the new voters is healthy.

use super::Core;
use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::membership::{Membership, MembershipError};
use crate::transport::health::{Finding, MemberHealth, Survey, SurveyRequest};

/// A series of attempts to change the voters. Callers repeat a change while it is `InProgress`.
#[derive(Clone, Debug)]
pub(super) struct Attempts {
    term: u64,
    /// The index of the membership before the change.
    membership_index: u64,
    /// The voters after the change.
    voters: Vec<NodeId>,
    first_tick: Tick,
    last_tick: Tick,
    /// The entry that was committed at the first attempt.
    committed: u64,
}

/// The voters after a change, by the evidence about them. Each list is a subset of the one before.
struct VoterEvidence {
    /// The voters without a known fault that matters for this change.
    healthy: Vec<RaftId>,
    /// The healthy voters that have shown that they store entries.
    proven: Vec<RaftId>,
    /// The proven voters that reach each other. If the leader stays, all proven voters count.
    connected: Vec<RaftId>,
    /// Whether this leader is one of the healthy voters.
    leader_stays: bool,
}

impl Core {
    /// Checks that a quorum of the voters `after` a membership change has recently shown that it is
    /// healthy. In an idle cluster, a hanging disk or a broken link would otherwise go unnoticed.
    ///
    /// Returns `InProgress` while the members test their disks and links. The caller then retries,
    /// and the attempts for the same voters share their test results.
    pub(crate) fn check_evidence(&mut self, after: &Membership) -> Result<(), MembershipError> {
        if after.has_voters_of(self.membership()) {
            return Ok(());
        }

        // Collect the test results (the survey), from one election timeout before the first attempt
        // on.
        self.engine.observe_progress();
        let attempts = self.take_attempts(after);
        let since = attempts.first_tick.saturating_sub(self.health().election_ticks());
        let survey = self.health().survey(since);
        let evidence = self.voter_evidence(after, &survey, attempts.committed);

        let waited_ticks = attempts.last_tick - attempts.first_tick;
        let Err(error) = self.judge_evidence(after, &evidence, waited_ticks) else {
            return Ok(());
        };

        // Remember the attempts for the retry. If too many changes wait, forget the oldest one.
        self.attempts.insert(0, attempts);
        self.attempts.truncate(MAX_WAITING_CHANGES);

        // Request the missing tests. Links between the voters matter only if they must elect a new
        // leader.
        let must_reach_each_other =
            if evidence.leader_stays { Vec::new() } else { evidence.healthy };
        self.observe().want(SurveyRequest { since: survey.since, linked: must_reach_each_other });
        Err(error)
    }

    /// Sorts the voters `after` a change by what a survey shows about them. A proven voter must
    /// have acknowledged the entry `committed`.
    fn voter_evidence(&self, after: &Membership, survey: &Survey, committed: u64) -> VoterEvidence {
        let is_healthy = self.needed_health(after, survey);
        let mut healthy = Vec::new();
        let mut proven = Vec::new();
        for voter in after.voters() {
            let Some(finding) = survey.member(voter.id.to_raft()) else { continue };
            if !is_healthy(finding.health) {
                continue;
            }
            healthy.push(finding.raft_id);
            if self.is_proven(finding, committed) {
                proven.push(finding.raft_id);
            }
        }

        // Without this leader, the other voters must reach each other to elect a new one.
        let leader_stays = healthy.contains(&self.raft_id());
        let connected =
            if leader_stays { proven.clone() } else { survey.connected(proven.clone()) };
        VoterEvidence { healthy, proven, connected, leader_stays }
    }

    /// Returns whether a member has passed the test of its disk, and has the entry `committed`.
    fn is_proven(&self, finding: &Finding, committed: u64) -> bool {
        // A full disk is not tested.
        let has_passed_test = finding.has_stored || !finding.health.has_space;
        let progress = self.engine.progress(finding.raft_id);
        has_passed_test && progress.is_some_and(|progress| progress.matched >= committed)
    }

    /// Decides whether enough voters are healthy to form a quorum of the `proposed` membership. If
    /// not, returns `InProgress` while test results may still arrive, and `WouldLoseQuorum` after
    /// that.
    ///
    /// `evidence` lists the voters that pass three increasingly strict tests: `healthy` ones have
    /// no known fault, `proven` ones also store entries, and `connected` ones also reach each
    /// other.
    fn judge_evidence(
        &self,
        proposed: &Membership,
        evidence: &VoterEvidence,
        waited_ticks: u64,
    ) -> Result<(), MembershipError> {
        // The change is safe if a quorum passes the strictest test.
        let Some(unconnected) = self.voter_missing_for_quorum(proposed, &evidence.connected) else {
            return Ok(());
        };
        let election_ticks = self.health().election_ticks();

        // Too many voters have a known fault. Wait briefly, because the report of a server that has
        // just recovered may be on its way.
        if let Some(unhealthy) = self.voter_missing_for_quorum(proposed, &evidence.healthy) {
            if waited_ticks < election_ticks / 2 {
                return Err(MembershipError::InProgress);
            }
            return Err(MembershipError::WouldLoseQuorum { unreachable: unhealthy });
        }

        // Enough voters are healthy, but some are still testing their disks or catching up.
        if self.voter_missing_for_quorum(proposed, &evidence.proven).is_some() {
            return Err(MembershipError::InProgress);
        }

        // Only links between the voters are missing. Give them time to connect.
        let max_connect_ticks = LINK_TIMEOUTS * election_ticks;
        if waited_ticks < max_connect_ticks {
            return Err(MembershipError::InProgress);
        }
        Err(MembershipError::WouldLoseQuorum { unreachable: unconnected })
    }

    /// Returns the test of health that a voter must pass to count for the quorum `after` a change.
    ///
    /// Normally, voters must be healthy. If no quorum is healthy, for example because all disks are
    /// full, an operator must still be able to replace the unhealthy servers. A weaker test then
    /// applies, unless the change takes away a voter that passes the stricter one.
    fn needed_health(&self, after: &Membership, survey: &Survey) -> fn(MemberHealth) -> bool {
        let current = self.membership();
        for test in [MemberHealth::works, MemberHealth::stores] {
            let passes = |id| survey.member(id).is_some_and(|finding| test(finding.health));
            let quorum_passes =
                current.has_majority(|id| passes(id) || current.witness() == Some(id));
            let mut leaving = current.voters().filter(|voter| !after.is_voter(voter.id));
            if quorum_passes || leaving.any(|voter| passes(voter.id.to_raft())) {
                return test;
            }
        }
        MemberHealth::acknowledges
    }

    /// Returns a voter that is not in `counted`, or `None` if the counted voters are a quorum
    /// `after` the change.
    fn voter_missing_for_quorum(&self, after: &Membership, counted: &[RaftId]) -> Option<NodeId> {
        let voters = after.voters().map(|voter| voter.id);
        let missing: Vec<NodeId> = voters.filter(|id| !counted.contains(&id.to_raft())).collect();
        if self.keeps_quorum(after, missing.len()) {
            return None;
        }
        missing.first().copied()
    }

    /// Removes and returns the series to which an attempt belongs, or starts a new series. Each set
    /// of new voters has its own series, because it needs its own evidence.
    fn take_attempts(&mut self, after: &Membership) -> Attempts {
        let now = self.now();
        let election_ticks = self.health().election_ticks();
        let term = self.term();
        let membership_index = self.membership().index;

        // Forget the series that are outdated, or that their callers have given up.
        self.attempts.retain(|series| {
            let is_current = series.term == term && series.membership_index == membership_index;
            let is_retried = now - series.last_tick <= election_ticks + RETRY_TICKS;
            let is_recent = now - series.first_tick <= MAX_AGE_TIMEOUTS * election_ticks;
            is_current && is_retried && is_recent
        });

        let voters: Vec<NodeId> = after.voters().map(|voter| voter.id).collect();
        if let Some(slot) = self.attempts.iter().position(|series| series.voters == voters) {
            let series = self.attempts.remove(slot);
            return Attempts { last_tick: now, ..series };
        }

        let committed = self.engine.status().committed;
        Attempts { term, membership_index, voters, first_tick: now, last_tick: now, committed }
    }
}

/// The election timeouts in which two voters must connect to each other.
const LINK_TIMEOUTS: u64 = 3;
/// The election timeouts after which a series of attempts needs new evidence.
const MAX_AGE_TIMEOUTS: u64 = 10;
/// The pause of a handle between two attempts.
const RETRY_TICKS: u64 = 4;
/// The number of different changes that can wait for evidence. The oldest one begins again.
const MAX_WAITING_CHANGES: usize = 8;
