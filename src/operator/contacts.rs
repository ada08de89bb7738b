//! The health of the other servers, as the API reports it.

use std::time::{Duration, Instant};

use super::OperatorApi;
use super::groups::Groups;
use crate::common::id::NodeId;
use crate::config::Config;
use crate::error::OUT_OF_DESCRIPTORS;
use crate::membership::{Member, Membership, WitnessStatus};
use crate::results::status::{Health, Progress, Status};
use crate::transport::health::{Finding, MemberHealth, Storing, Survey, SurveyRequest};

/// What this server knows about the others.
pub(super) struct PeerContacts {
    local_id: NodeId,
    leader: Option<NodeId>,
    /// The progress of all members, or `None` if no leader responds.
    pub(super) progress: Option<Vec<Progress>>,
    survey: Option<Survey>,
    /// The members that do not respond to this server.
    silent: Vec<NodeId>,
}

impl PeerContacts {
    /// Returns whether a server responds, or `None` if that is unknown.
    pub(super) fn responds(&self, id: NodeId) -> Option<bool> {
        if id == self.local_id || Some(id) == self.leader {
            return Some(!self.silent.contains(&id));
        }
        if let Some(health) = self.health(id) {
            return Some(health.responds);
        }

        match &self.progress {
            Some(members) => {
                Some(members.iter().any(|member| member.id == id && member.recently_active))
            }
            None if self.silent.contains(&id) => Some(false),
            None => None,
        }
    }

    /// Returns the replication progress of a member, if the leader has reported it.
    pub(super) fn progress_of(&self, id: NodeId) -> Option<&Progress> {
        self.progress.as_ref()?.iter().find(|member| member.id == id)
    }

    /// Returns whether so many voters are known to be silent that the others are no quorum.
    pub(super) fn is_majority_lost(&self, status: &Status) -> bool {
        let membership = &status.membership;
        let useless_witness = status.useless_witness();
        let is_silent = |member: &Member| self.responds(member.id) == Some(false);
        let may_respond =
            |id| Some(id) != useless_witness && !membership.by_raft_id(id).is_some_and(is_silent);
        membership.all_members().any(is_silent) && !membership.has_majority(may_respond)
    }

    /// Returns how many servers may still fail, or `None` if no leader responds.
    pub(super) fn tolerated_failures(
        &self,
        api: &OperatorApi,
        membership: &Membership,
    ) -> Option<usize> {
        self.progress.as_ref()?;
        Some(api.tolerated_failures(membership, |id| self.problem(id).is_none()))
    }

    /// Returns why a server is unhealthy, as the rest of a sentence that begins with its name.
    pub(super) fn problem(&self, id: NodeId) -> Option<&'static str> {
        match self.health(id) {
            Some(health) => health.problem(),
            None if self.responds(id) == Some(false) => Some("does not respond"),
            None => None,
        }
    }

    /// Returns whether a server is known to have corrupt files that it has not replaced yet.
    pub(super) fn has_corrupt_files(&self, api: &OperatorApi, id: NodeId) -> bool {
        if id != self.local_id {
            let Some(survey) = &self.survey else { return false };
            return survey.corrupt.contains(&id.to_raft());
        }

        let has_corrupt_group = api.groups.as_ref().is_some_and(Groups::has_corrupt_files);
        has_corrupt_group || api.raft.with_status(|status| status.has_corrupt_files)
    }

    /// Returns why the commands of this server fail, or `None` if no other cause than a missing
    /// leader is known.
    pub(super) fn outage(&self, api: &OperatorApi, status: &Status) -> Option<String> {
        if api.is_cut_off_by_descriptors(&status.health()) {
            return Some(OUT_OF_DESCRIPTORS.to_owned());
        }

        if let health @ Health::CommitsStalled { .. } = status.health() {
            return Some(health.to_string());
        }

        // The survey is the leader's report on the health of all members. Without it, the only
        // outage that this server can detect is that it cannot reach the leader.
        let Some(survey) = &self.survey else {
            let is_cut_off = status.health() == Health::LeaderUnreachable;
            return is_cut_off.then(|| status.health().to_string());
        };
        if survey.is_log_full {
            return Some("nothing can commit: the leader cannot compact its full log".to_owned());
        }

        // Find out whether commands stall at the commit or in the state machines.
        let hang_timeout = api.raft.shared().with_config(Config::hang_timeout);
        let is_commit_stuck = survey.commit_wait >= hang_timeout;
        let any_member_applies =
            survey.members.iter().any(|member| member.health.responds && member.health.applies);
        let is_stalled_here = status.is_busy_for_long;
        let is_apply_stuck = is_stalled_here && !any_member_applies;
        let effect = if is_commit_stuck || disks_prevent_quorum(survey, status) {
            "nothing can commit"
        } else if is_apply_stuck {
            "no server applies commands"
        } else {
            return None;
        };

        // Name the unhealthy voters as the cause.
        let mut causes = Vec::new();
        for voter in status.membership.voters() {
            if let Some(problem) = self.problem(voter.id) {
                causes.push(format!("{} {problem}", voter.label()));
            }
        }
        if causes.is_empty() {
            return Some(format!("{effect}: the disks or the links are too slow"));
        }
        Some(format!("{effect}: {}", causes.join("; ")))
    }

    /// Returns whether it is worth waiting for more evidence about a member, after a survey has run
    /// for the time `waited`.
    fn is_result_pending(&self, finding: &Finding, waited: Duration) -> bool {
        if finding.health.responds {
            return is_disk_untested(finding);
        }

        // If the release of the leader is too old for a survey, this server has only just contacted
        // the members itself. Give those that the leader hears from some time to respond.
        let Some(members) = &self.progress else { return false };
        let is_heard_by_leader = members
            .iter()
            .any(|member| member.id.to_raft() == finding.raft_id && member.recently_active);
        is_heard_by_leader && waited < PROGRESS_TIMEOUT
    }

    fn health(&self, id: NodeId) -> Option<MemberHealth> {
        Some(self.survey.as_ref()?.member(id.to_raft())?.health)
    }
}

impl OperatorApi {
    /// Returns how many servers may still fail without interrupting the cluster or a group.
    pub(super) fn tolerated_failures(
        &self,
        membership: &Membership,
        responds: impl Fn(NodeId) -> bool,
    ) -> usize {
        let ready_witness = match self.raft.status().witness {
            Some(WitnessStatus::Ready) => membership.witness(),
            _ => None,
        };
        let spare_servers =
            membership.spare_voters(|id| Some(id.to_raft()) == ready_witness || responds(id));

        let Some(groups) = &self.groups else { return spare_servers };
        let works = |id: NodeId| membership.member(id).is_some() && responds(id);
        groups.tolerated_failures(works).min(spare_servers)
    }

    /// Returns which servers respond to the leader, or without one, to this server.
    pub(super) async fn contacts(&self, deadline: Instant) -> PeerContacts {
        let mut progress = None;
        if self.raft.status().leader.is_some() {
            let deadline = deadline.min(self.raft.runtime().now() + PROGRESS_TIMEOUT);
            let response = self.raft.until(deadline, self.raft.progress()).await;
            progress = response.and_then(Result::ok);
        }

        let status = self.raft.status();
        PeerContacts {
            local_id: status.id,
            leader: status.leader,
            progress,
            survey: None,
            silent: status.silent,
        }
    }

    /// Returns which members respond, together with the leader's latest report on their health (the
    /// survey). The survey is missing if the leader never responds, and may be incomplete if the
    /// leader stops responding.
    ///
    /// An idle member must first test its disk with an fsync, so this polls the leader for a
    /// limited time. A disk whose test has not finished by then is reported as hung.
    pub(super) async fn contacts_with_health(&self, deadline: Instant) -> PeerContacts {
        let mut contacts = self.contacts(deadline).await;
        let runtime = self.raft.runtime();
        let (tick, hang_timeout) =
            self.raft.shared().with_config(|config| (config.tick, config.hang_timeout()));
        let disk_test_timeout = (hang_timeout / 2).min(MAX_TEST_TIME);
        let started_at = runtime.now();

        // `progress` comes from the leader, so without it there is no leader to poll.
        if contacts.progress.is_none() {
            return contacts;
        }

        // Repeat the request once per tick until the tests of all members are complete.
        let mut request = SurveyRequest::default();
        loop {
            let request_deadline = deadline.min(runtime.now() + PROGRESS_TIMEOUT);
            let Some(mut survey) = self.raft.survey(&request, request_deadline).await else {
                return contacts;
            };

            // The first response fixes the time from which test results count. Later requests
            // repeat it, so that they wait for the same tests.
            request.since = survey.since;

            // A result is pending while a member tests its disk, or may still respond.
            let waited = runtime.now().saturating_duration_since(started_at);
            let is_complete =
                !survey.members.iter().any(|member| contacts.is_result_pending(member, waited));
            if is_complete || waited >= disk_test_timeout {
                // Untested disks remain only after the timeout.
                mark_untested_disks_as_hung(&mut survey);
                contacts.survey = Some(survey);
                return contacts;
            }

            // Keep the partial result, in case the next request gets no response.
            contacts.survey = Some(survey);
            runtime.timer(runtime.now() + tick).await;
        }
    }
}

/// Returns whether no quorum can store entries, and a full or hung disk is among the causes.
/// [`PeerContacts::is_majority_lost`] reports a quorum that is lost through silence alone.
fn disks_prevent_quorum(survey: &Survey, status: &Status) -> bool {
    let has_bad_disk =
        survey.members.iter().any(|member| member.health.responds && !can_store(member));

    let membership = &status.membership;
    let voting_witness =
        if status.useless_witness().is_none() { membership.witness() } else { None };
    let has_quorum = membership
        .has_majority(|id| Some(id) == voting_witness || survey.member(id).is_none_or(can_store));

    has_bad_disk && !has_quorum
}

fn can_store(member: &Finding) -> bool {
    member.health.responds && member.health.has_space && member.health.storing != Storing::Hangs
}

fn mark_untested_disks_as_hung(survey: &mut Survey) {
    for member in &mut survey.members {
        if is_disk_untested(member) {
            member.health.storing = Storing::Hangs;
        }
    }
}

/// Returns whether a member seems healthy, but has completed no fsync for the survey yet.
fn is_disk_untested(member: &Finding) -> bool {
    member.health.works() && !member.has_stored
}

/// The maximum time to wait for the tests of idle disks. Below the default time of a request.
const MAX_TEST_TIME: Duration = Duration::from_secs(4);
/// The maximum time to wait for the leader. It may have failed, and the response needs no leader.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
