//! The health of the other servers, as the API reports it.

use std::time::{Duration, Instant};

use super::OperatorApi;
use crate::common::id::NodeId;
use crate::config::Config;
use crate::membership::{Member, Membership, WitnessStatus};
use crate::results::status::{Health, Progress, Status};
use crate::transport::health::{Finding, MemberHealth, Storing, Survey, SurveyRequest};

/// What this server knows about the others.
pub(super) struct PeerContacts {
    own: NodeId,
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
        if id == self.own || Some(id) == self.leader {
            return Some(!self.silent.contains(&id));
        }
        if let Some(health) = self.health(id) {
            return Some(health.responds);
        }
        let Some(all) = &self.progress else { return self.silent.contains(&id).then_some(false) };
        Some(all.iter().any(|one| one.id == id && one.recently_active))
    }

    /// Returns whether so many voters are known to be silent that the others are no majority.
    pub(super) fn is_majority_lost(&self, status: &Status) -> bool {
        let (membership, witness) = (&status.membership, status.useless_witness());
        let is_silent = |member: &Member| self.responds(member.id) == Some(false);
        let may_respond =
            |id| Some(id) != witness && !membership.by_raft_id(id).is_some_and(is_silent);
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

    /// Returns why a server does not work, as the rest of a sentence that begins with its name.
    pub(super) fn problem(&self, id: NodeId) -> Option<&'static str> {
        match self.health(id) {
            Some(health) => health.problem(),
            None => (self.responds(id) == Some(false)).then_some("does not respond"),
        }
    }

    /// Returns why the commands of this server fail although it knows a leader.
    pub(super) fn outage(&self, api: &OperatorApi, status: &Status) -> Option<String> {
        let Some(survey) = &self.survey else {
            let is_cut_off = status.health() == Health::LeaderUnreachable;
            return is_cut_off.then(|| status.health().to_string());
        };
        if survey.is_log_full {
            return Some("nothing can commit: the leader cannot compact its full log".to_owned());
        }
        let members = &status.membership;
        let witness = members.witness().filter(|_| status.useless_witness().is_none());
        let can_store = |it: &Finding| {
            it.health.responds && it.health.has_space && it.health.storing != Storing::Hangs
        };
        // `MajorityLost` reports a quorum that is lost through silence alone.
        let has_bad_disk = survey.members.iter().any(|it| it.health.responds && !can_store(it));
        let has_quorum = members
            .has_majority(|id| Some(id) == witness || survey.member(id).is_none_or(can_store));
        let is_stuck = survey.commit_wait >= api.raft.shared().with_config(Config::hang_timeout);
        let applies = |it: &Finding| it.health.responds && it.health.applies;
        let effect = if is_stuck || has_bad_disk && !has_quorum {
            "nothing can commit"
        } else if status.stalled_at.is_some() && !survey.members.iter().any(applies) {
            "no server applies commands"
        } else {
            return None;
        };
        let causes = members.voters().filter_map(|voter| {
            self.problem(voter.id).map(|problem| format!("{} {problem}", voter.label()))
        });
        let causes = causes.collect::<Vec<_>>().join("; ");
        let causes =
            if causes.is_empty() { "the disks or the links are too slow" } else { &causes };
        Some(format!("{effect}: {causes}"))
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
        let is_ready = self.raft.status().witness == Some(WitnessStatus::Ready);
        let witness = membership.witness().filter(|_| is_ready);
        let servers = membership.spare_voters(|id| Some(id.to_raft()) == witness || responds(id));
        let works = |id: NodeId| membership.member(id).is_some() && responds(id);
        let groups = self.groups.as_ref().map(|groups| groups.tolerated_failures(works));
        groups.map_or(servers, |groups| groups.min(servers))
    }

    /// Returns which servers respond to the leader, or without one, to this server.
    pub(super) async fn contacts(&self, deadline: Instant) -> PeerContacts {
        let mut progress = None;
        if self.raft.status().leader.is_some() {
            let soon = self.raft.runtime().now() + PROGRESS_TIMEOUT;
            let known = self.raft.until(deadline.min(soon), self.raft.progress()).await;
            progress = known.and_then(Result::ok);
        }
        let status = self.raft.status();
        PeerContacts {
            own: status.id,
            leader: status.leader,
            progress,
            survey: None,
            silent: status.silent,
        }
    }

    /// Like [`contacts`](Self::contacts), with the health of the servers. Idle ones test their
    /// disks first.
    pub(super) async fn examine(&self, deadline: Instant) -> PeerContacts {
        let (mut contacts, runtime) = (self.contacts(deadline).await, self.raft.runtime());
        let (tick, max_wait) =
            self.raft.shared().with_config(|it| (it.tick, it.hang_timeout() / 2));
        let (began, mut request) = (runtime.now(), SurveyRequest::default());
        let soon = || deadline.min(runtime.now() + PROGRESS_TIMEOUT);
        while contacts.progress.is_some()
            && let Some(survey) = self.raft.survey(&request, soon()).await
        {
            request.since = survey.since;
            let waited = runtime.now().saturating_duration_since(began);
            let is_awaited = |one: &Finding| {
                let is_heard = |it: &Progress| it.id.to_raft() == one.raft_id && it.recently_active;
                match one.health.responds {
                    true => one.health.works() && !one.has_stored,
                    // If the leader is too old for a survey, this server contacts the others now.
                    false => {
                        waited < PROGRESS_TIMEOUT
                            && contacts.progress.iter().flatten().any(is_heard)
                    }
                }
            };
            let is_complete = !survey.members.iter().any(is_awaited);
            let members = &mut contacts.survey.insert(survey).members;
            if is_complete || waited >= max_wait.min(MAX_TEST_TIME) {
                let untested = members.iter_mut().filter(|it| it.health.works() && !it.has_stored);
                untested.for_each(|it| it.health.storing = Storing::Hangs);
                break;
            }
            runtime.timer(runtime.now() + tick).await;
        }
        contacts
    }
}

/// The maximum time to wait for the tests of idle disks. Below the default time of a request.
const MAX_TEST_TIME: Duration = Duration::from_secs(4);
/// The maximum time to wait for the leader. It may have failed, and the response needs no leader.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
