//! Collects evidence that the voters that remain after a stop work.

use std::time::Duration;

use crate::common::id::{NodeId, RaftId};
use crate::handle::Raft;
use crate::membership::{Member, Membership};
use crate::results::may_stop::MayStopError;
use crate::results::status::Progress;
use crate::transport::health::{Finding, Survey, SurveyRequest};

/// What is known about the voters other than `server`.
struct Evidence<'a> {
    members: &'a Membership,
    server: NodeId,
    leader: NodeId,
    /// The positions that a voter must have stored and applied.
    last: u64,
    commit: u64,
    /// The time since the check began, by the clock of the leader.
    elapsed: Duration,
    /// Every release of the leader reports this.
    progress: Vec<Progress>,
    survey: Survey,
}

impl Raft {
    /// Waits until a quorum without `server` has shown that it works. A witness counts, because it
    /// is checked afterwards.
    pub(super) async fn check_voters(
        &self,
        server: NodeId,
        members: &Membership,
        leader: NodeId,
    ) -> Result<(), MayStopError> {
        let others = members.voters().filter(|voter| server == leader && voter.id != server);
        let linked = others.map(|voter| voter.id.to_raft()).collect();
        let mut request = SurveyRequest { since: SurveyRequest::FROM_NOW, linked };
        let (progress, survey) = self.ask_leader(&request).await?;
        let last = progress.iter().map(|one| one.matched).max().unwrap_or_default();
        let (began, commit, elapsed) = (self.runtime().now(), survey.commit, Duration::ZERO);
        request.since = survey.since;
        let mut known =
            Evidence { members, server, leader, last, commit, elapsed, progress, survey };
        loop {
            self.pause_for_heartbeat().await;
            let (progress, survey) = self.ask_leader(&request).await?;
            known.update(progress, survey)?;
            let Err(error) = known.check() else { return Ok(()) };
            let timeouts = match error {
                MayStopError::NotConnected { .. } => {
                    request.linked = known.others().map(|voter| voter.id.to_raft()).collect();
                    LINK_TIMEOUTS
                }
                MayStopError::Silent { .. } => 1,
                _ if known.missing(&|one| one.health.works()).is_some() => 1,
                _ => SLOW_TIMEOUTS,
            };
            if self.runtime().now() >= began + timeouts * self.election_timeout() {
                return Err(error);
            }
        }
    }

    async fn ask_leader(
        &self,
        request: &SurveyRequest,
    ) -> Result<(Vec<Progress>, Survey), MayStopError> {
        let deadline = || self.runtime().now() + self.election_timeout();
        let progress = self.until(deadline(), self.progress()).await;
        let progress = progress.and_then(Result::ok).ok_or(MayStopError::NoLeader)?;
        Ok((progress, self.survey(request, deadline()).await.ok_or(MayStopError::NoLeader)?))
    }
}

impl Evidence<'_> {
    fn update(&mut self, progress: Vec<Progress>, survey: Survey) -> Result<(), MayStopError> {
        // A voter that has just failed still counts as active for an election timeout. Only a
        // message after the first report proves anything. The leader measures silence in ticks,
        // which are late on a busy machine, so the time since that report must come from it too.
        let clock = |all: &[Progress]| find(all, self.leader.to_raft()).map(|it| it.unchanged_for);
        let times = clock(&self.progress).zip(clock(&progress));
        let (earlier, now) = times.ok_or(MayStopError::NoLeader)?;
        // This clock starts again when the health of the leader changes. The sum is then too low,
        // which only delays the result.
        self.elapsed += now.checked_sub(earlier).unwrap_or(now);
        (self.progress, self.survey) = (progress, survey);
        Ok(())
    }

    fn check(&self) -> Result<(), MayStopError> {
        let progress = |one: &Finding| find(&self.progress, one.raft_id);
        let responds = |one: &Finding| {
            one.has_responded && progress(one).is_some_and(|it| it.silent_for < self.elapsed)
        };
        if let Some(missing) = self.missing(&responds) {
            return Err(MayStopError::Silent { servers: labels(&missing) });
        }
        let has_entries = |one: &Finding| {
            responds(one) && progress(one).is_some_and(|it| it.matched >= self.last)
        };
        // A full disk is the better explanation for missing entries.
        if let Some(missing) = self.missing(&|one| has_entries(one) || !one.health.has_space) {
            return Err(MayStopError::Behind { servers: labels(&missing) });
        }
        let works = |one: &Finding| has_entries(one) && self.problem(one).is_none();
        if let Some(missing) = self.missing(&works) {
            return Err(self.explain(&missing));
        }
        let working = self.others().filter_map(|voter| self.finding(voter)).filter(|it| works(it));
        let working: Vec<RaftId> = working.map(|one| one.raft_id).collect();
        if working.contains(&self.leader.to_raft()) {
            return Ok(());
        }
        // The others must elect a leader.
        let connected = self.survey.connected(working);
        let missing = self.missing(&|one| connected.contains(&one.raft_id));
        missing.map_or(Ok(()), |it| Err(MayStopError::NotConnected { servers: labels(&it) }))
    }

    fn problem(&self, voter: &Finding) -> Option<&'static str> {
        match voter.health.problem() {
            None if !voter.has_stored => Some("has not completed an fsync during the check"),
            None if voter.applied < self.commit => Some("has not applied all committed commands"),
            problem => problem,
        }
    }

    fn explain(&self, missing: &[&Member]) -> MayStopError {
        let explained = missing.iter().find_map(|voter| {
            let reason = self.problem(self.finding(voter)?)?.to_owned();
            Some(MayStopError::NotWorking { server: voter.label().to_owned(), reason })
        });
        explained.unwrap_or_else(|| MayStopError::Behind { servers: labels(missing) })
    }

    /// Returns the other voters that do not count, unless the remaining ones are a quorum.
    fn missing(&self, counts: &dyn Fn(&Finding) -> bool) -> Option<Vec<&Member>> {
        let helps = |id| id != self.server.to_raft() && self.survey.member(id).is_some_and(counts);
        let is_quorum =
            self.members.has_majority(|id| helps(id) || self.members.witness() == Some(id));
        (!is_quorum).then(|| self.others().filter(|voter| !helps(voter.id.to_raft())).collect())
    }

    fn others(&self) -> impl Iterator<Item = &Member> {
        self.members.voters().filter(|voter| voter.id != self.server)
    }

    fn finding(&self, voter: &Member) -> Option<&Finding> {
        self.survey.member(voter.id.to_raft())
    }
}

fn find(progress: &[Progress], raft_id: RaftId) -> Option<&Progress> {
    progress.iter().find(|one| one.id.to_raft() == raft_id)
}

fn labels(members: &[&Member]) -> Vec<String> {
    members.iter().map(|member| member.label().to_owned()).collect()
}

/// The election timeouts in which two voters must connect to each other.
const LINK_TIMEOUTS: u32 = 3;
/// The election timeouts for which an attempt waits for voters that are slow, but have no fault.
const SLOW_TIMEOUTS: u32 = 8;
