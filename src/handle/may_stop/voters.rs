//! Collects evidence that the voters that remain after a stop are healthy.

use std::time::{Duration, Instant};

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
    /// The position that a voter must have stored.
    must_store: u64,
    /// The position that a voter must have applied.
    must_apply: u64,
    /// The time since the check began, by the clock of the leader.
    elapsed_on_leader: Duration,
    /// The replication progress of the members, as the leader reports it.
    progress: Vec<Progress>,
    survey: Survey,
}

impl Raft {
    /// Waits until a quorum without `stopping_server` has shown that it responds, stores and
    /// applies entries.
    ///
    /// This polls the leader for the replication progress of the members, and for a survey: the
    /// results of the disk and link tests that it lets them run. A witness (tiebreaker) is assumed
    /// to work, so the caller must check it separately.
    pub(super) async fn check_voters(
        &self,
        stopping_server: NodeId,
        members: &Membership,
        leader: NodeId,
    ) -> Result<(), MayStopError> {
        // If the leader stops, the other voters must reach each other to elect a new one. `linked`
        // lists the servers that must test this.
        let mut request = SurveyRequest { since: SurveyRequest::FROM_NOW, linked: Vec::new() };
        if stopping_server == leader {
            let others = members.voters().filter(|voter| voter.id != stopping_server);
            request.linked = others.map(|voter| voter.id.to_raft()).collect();
        }

        // The first response sets the baseline: only tests since then count, and the voters must
        // store and apply the log as far as it has advanced by then.
        let (progress, survey) = self.ask_leader(&request).await?;
        let survey_began_at = self.runtime().now();
        request.since = survey.since;
        let evidence = Evidence {
            members,
            server: stopping_server,
            leader,
            must_store: progress.iter().map(|member| member.matched).max().unwrap_or_default(),
            must_apply: survey.commit,
            elapsed_on_leader: Duration::ZERO,
            progress,
            survey,
        };

        self.poll_until_proven(evidence, request, survey_began_at).await
    }

    /// Repeats `request` until the evidence shows a healthy quorum. The timeout counts from
    /// `began`, and depends on what is still missing.
    async fn poll_until_proven(
        &self,
        mut evidence: Evidence<'_>,
        mut request: SurveyRequest,
        began: Instant,
    ) -> Result<(), MayStopError> {
        loop {
            self.pause_for_heartbeat().await;
            let (progress, survey) = self.ask_leader(&request).await?;
            evidence.update(progress, survey)?;
            let Err(error) = evidence.check() else { return Ok(()) };

            if matches!(error, MayStopError::NotConnected { .. }) {
                // An election is also needed if the leader stays, but is unhealthy. The first
                // request has not asked for link tests in that case.
                request.linked = evidence.others().map(|voter| voter.id.to_raft()).collect();
            }
            let max_wait = evidence.timeouts_to_wait(&error) * self.election_timeout();
            if self.runtime().now() >= began + max_wait {
                return Err(error);
            }
        }
    }

    /// Requests the progress of the members and a survey, each within an election timeout.
    async fn ask_leader(
        &self,
        request: &SurveyRequest,
    ) -> Result<(Vec<Progress>, Survey), MayStopError> {
        let deadline = self.runtime().now() + self.election_timeout();
        let Some(Ok(progress)) = self.until(deadline, self.progress()).await else {
            return Err(MayStopError::NoLeader);
        };

        let deadline = self.runtime().now() + self.election_timeout();
        let survey = self.survey(request, deadline).await.ok_or(MayStopError::NoLeader)?;
        Ok((progress, survey))
    }
}

impl Evidence<'_> {
    /// Records a newer report of the leader, and the time that has passed since the last one.
    fn update(&mut self, progress: Vec<Progress>, survey: Survey) -> Result<(), MayStopError> {
        // A voter that has just failed still counts as active for an election timeout. Only a
        // message after the first report proves anything. The leader measures silence in ticks,
        // which are late on a busy machine, so the time since that report must come from it too.
        let leader = self.leader.to_raft();
        let earlier = find(&self.progress, leader).ok_or(MayStopError::NoLeader)?.unchanged_for;
        let now = find(&progress, leader).ok_or(MayStopError::NoLeader)?.unchanged_for;
        // This clock starts again when the health of the leader changes. The sum is then too low,
        // which only delays the result.
        self.elapsed_on_leader += now.checked_sub(earlier).unwrap_or(now);

        self.progress = progress;
        self.survey = survey;
        Ok(())
    }

    /// Checks that a quorum of the other voters is healthy. The requirements become stricter with
    /// each step, so that the error names the most basic problem.
    fn check(&self) -> Result<(), MayStopError> {
        if let Some(missing) = self.missing_for_quorum(&|voter| self.responds(voter)) {
            return Err(MayStopError::Silent { servers: labels(&missing) });
        }

        // A full disk is the better explanation for missing entries, so the next step reports it.
        let is_current_or_full =
            |voter: &Finding| self.has_entries(voter) || !voter.health.has_space;
        if let Some(missing) = self.missing_for_quorum(&is_current_or_full) {
            return Err(MayStopError::Behind { servers: labels(&missing) });
        }

        if let Some(missing) = self.missing_for_quorum(&|voter| self.works(voter)) {
            return Err(self.explain(&missing));
        }

        self.check_links()
    }

    /// Checks that the healthy voters can elect a leader, unless one of them leads already.
    fn check_links(&self) -> Result<(), MayStopError> {
        let working: Vec<RaftId> = self
            .others()
            .filter_map(|voter| self.finding(voter))
            .filter(|voter| self.works(voter))
            .map(|voter| voter.raft_id)
            .collect();
        if working.contains(&self.leader.to_raft()) {
            return Ok(());
        }

        let connected = self.survey.connected(working);
        match self.missing_for_quorum(&|voter| connected.contains(&voter.raft_id)) {
            Some(missing) => Err(MayStopError::NotConnected { servers: labels(&missing) }),
            None => Ok(()),
        }
    }

    /// Returns the number of election timeouts after which an attempt fails with `error`.
    fn timeouts_to_wait(&self, error: &MayStopError) -> u32 {
        match error {
            MayStopError::NotConnected { .. } => LINK_TIMEOUTS,
            MayStopError::Silent { .. } => FAULT_TIMEOUTS,
            _ if self.missing_for_quorum(&|voter| voter.health.works()).is_some() => FAULT_TIMEOUTS,
            _ => SLOW_TIMEOUTS,
        }
    }

    /// Returns whether a voter has responded since the check began.
    fn responds(&self, voter: &Finding) -> bool {
        let progress = find(&self.progress, voter.raft_id);
        voter.has_responded
            && progress.is_some_and(|progress| progress.silent_for < self.elapsed_on_leader)
    }

    /// Returns whether a voter responds, and has the entries that existed when the check began.
    fn has_entries(&self, voter: &Finding) -> bool {
        let progress = find(&self.progress, voter.raft_id);
        self.responds(voter) && progress.is_some_and(|progress| progress.matched >= self.must_store)
    }

    fn works(&self, voter: &Finding) -> bool {
        self.has_entries(voter) && self.problem(voter).is_none()
    }

    fn problem(&self, voter: &Finding) -> Option<&'static str> {
        match voter.health.problem() {
            None if !voter.has_stored => Some("has not completed an fsync during the check"),
            None if voter.applied < self.must_apply => {
                Some("has not applied all committed commands")
            }
            problem => problem,
        }
    }

    /// Returns an error that names the first of the `missing` voters with a known problem.
    fn explain(&self, missing: &[&Member]) -> MayStopError {
        for voter in missing {
            if let Some(finding) = self.finding(voter)
                && let Some(problem) = self.problem(finding)
            {
                let server = voter.label();
                return MayStopError::NotWorking { server, reason: problem.to_owned() };
            }
        }
        MayStopError::Behind { servers: labels(missing) }
    }

    /// Returns `None` if the other voters that satisfy `counts` form a quorum, together with the
    /// witness. If they do not, returns the other voters that fail the condition.
    fn missing_for_quorum(&self, counts: &dyn Fn(&Finding) -> bool) -> Option<Vec<&Member>> {
        let helps = |id| id != self.server.to_raft() && self.survey.member(id).is_some_and(counts);
        let is_quorum =
            self.members.has_majority(|id| helps(id) || self.members.witness() == Some(id));
        if is_quorum {
            return None;
        }
        Some(self.others().filter(|voter| !helps(voter.id.to_raft())).collect())
    }

    fn others(&self) -> impl Iterator<Item = &Member> {
        self.members.voters().filter(|voter| voter.id != self.server)
    }

    fn finding(&self, voter: &Member) -> Option<&Finding> {
        self.survey.member(voter.id.to_raft())
    }
}

fn find(progress: &[Progress], raft_id: RaftId) -> Option<&Progress> {
    progress.iter().find(|member| member.id.to_raft() == raft_id)
}

fn labels(members: &[&Member]) -> Vec<String> {
    members.iter().copied().map(Member::label).collect()
}

/// The election timeouts for which an attempt waits for voters that are silent or unhealthy.
const FAULT_TIMEOUTS: u32 = 1;
/// The election timeouts in which two voters must connect to each other.
const LINK_TIMEOUTS: u32 = 3;
/// The election timeouts for which an attempt waits for voters that are slow, but have no fault.
const SLOW_TIMEOUTS: u32 = 8;
