//! Permits a change of the voters only with evidence that a quorum of the new voters works.

use super::Core;
use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::membership::{Member, Membership, MembershipError};
use crate::transport::health::{Finding, MemberHealth, Survey, SurveyRequest};

/// A series of attempts to change the voters. Callers repeat a change while it is `InProgress`.
#[derive(Clone, Debug)]
pub(super) struct Attempts {
    /// The term, and the index of the membership.
    concerns: (u64, u64),
    voters: Vec<NodeId>,
    first_tick: Tick,
    last_tick: Tick,
    /// The entry that was committed at the first attempt.
    committed: u64,
}

impl Core {
    /// Checks that the cluster continues to work `after` a change. Returns `InProgress` while the
    /// members test their disks and links.
    pub(crate) fn check_evidence(&mut self, after: &Membership) -> Result<(), MembershipError> {
        if after.has_voters_of(self.membership()) {
            return Ok(());
        }
        self.engine.observe_progress();
        let (attempts, timeout) = (self.take_attempts(after), self.health().election_ticks());
        let survey = self.health().survey(attempts.first_tick.saturating_sub(timeout));
        let counts = self.needed_health(after, &survey);
        let voters = || after.voters().filter_map(|voter| survey.member(voter.id.to_raft()));
        let is_proven = |one: &&Finding| {
            let progress = self.engine.progress(one.raft_id);
            // A full disk is not tested.
            (one.has_stored || !one.health.has_space)
                && progress.is_some_and(|progress| progress.matched >= attempts.committed)
        };
        let healthy = || voters().filter(|one| counts(one.health));
        let candidates: Vec<RaftId> = healthy().map(|one| one.raft_id).collect();
        let proven: Vec<RaftId> = healthy().filter(is_proven).map(|one| one.raft_id).collect();
        // Without this leader, the others must elect one of themselves.
        let stays = candidates.contains(&self.raft_id());
        let connected = if stays { proven.clone() } else { survey.connected(proven.clone()) };
        let Some(missing) = self.missing_voter(after, &connected) else { return Ok(()) };

        let waited = attempts.last_tick - attempts.first_tick;
        let unreachable = match self.missing_voter(after, &candidates) {
            // The report of a server that has just recovered may be on its way.
            Some(broken) => (waited >= timeout / 2).then_some(broken),
            None if self.missing_voter(after, &proven).is_some() => None,
            None => (waited >= LINK_TIMEOUTS * timeout).then_some(missing),
        };
        self.attempts.insert(0, attempts);
        self.attempts.truncate(MAX_SERIES);
        let linked = if stays { Vec::new() } else { candidates };
        self.observe().want(SurveyRequest { since: survey.since, linked });
        Err(match unreachable {
            Some(unreachable) => MembershipError::WouldLoseQuorum { unreachable },
            None => MembershipError::InProgress,
        })
    }

    /// Returns which voters count. If no quorum works, for example because all disks are full, an
    /// operator must still be able to replace the servers that do not work.
    fn needed_health(&self, after: &Membership, survey: &Survey) -> fn(MemberHealth) -> bool {
        let now = self.membership();
        let is_at_stake = |test: &fn(MemberHealth) -> bool| {
            let passes = |id| survey.member(id).is_some_and(|one| test(one.health));
            let is_loss = |voter: &Member| !after.is_voter(voter.id) && passes(voter.id.to_raft());
            now.has_majority(|id| passes(id) || now.witness() == Some(id))
                || now.voters().any(is_loss)
        };
        let tests = [MemberHealth::works, MemberHealth::stores];
        tests.into_iter().find(is_at_stake).unwrap_or(MemberHealth::acknowledges)
    }

    /// Returns a voter that does not count, unless those that do are a quorum `after` the change.
    fn missing_voter(&self, after: &Membership, counted: &[RaftId]) -> Option<NodeId> {
        let voters = after.voters().map(|voter| voter.id);
        let missing: Vec<NodeId> = voters.filter(|id| !counted.contains(&id.to_raft())).collect();
        let failed = missing.len() + usize::from(self.lacks_witness(after));
        missing.first().copied().filter(|_| failed > after.tolerated_failures())
    }

    /// Returns the series to which this attempt belongs. Another change needs its own evidence.
    fn take_attempts(&mut self, after: &Membership) -> Attempts {
        let (now, timeout) = (self.now(), self.health().election_ticks());
        let concerns = (self.term(), self.membership().index);
        let continues = |it: &Attempts| {
            it.concerns == concerns
                && now - it.last_tick <= timeout + RETRY_TICKS
                && now - it.first_tick <= MAX_AGE_TIMEOUTS * timeout
        };
        self.attempts.retain(continues);
        let voters: Vec<NodeId> = after.voters().map(|voter| voter.id).collect();
        let committed = self.engine.status().committed;
        match self.attempts.iter().position(|it| it.voters == voters) {
            Some(at) => Attempts { last_tick: now, ..self.attempts.remove(at) },
            None => Attempts { concerns, voters, first_tick: now, last_tick: now, committed },
        }
    }
}

/// The election timeouts in which two voters must connect to each other.
const LINK_TIMEOUTS: u64 = 3;
/// The election timeouts after which a series of attempts needs new evidence.
const MAX_AGE_TIMEOUTS: u64 = 10;
/// The pause of a handle between two attempts.
const RETRY_TICKS: u64 = 4;
/// The number of different changes that can wait for evidence. The oldest one begins again.
const MAX_SERIES: usize = 8;
