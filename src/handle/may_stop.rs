//! Checks whether the cluster keeps its quorum without this server.
//!
//! The check never waits for the own state machine, because an operator must be able to restart a
//! server whose state machine hangs or lags.

use std::time::{Duration, Instant};

use super::Raft;
use crate::common::id::NodeId;
use crate::core::witness::ObjectId;
use crate::driver::{Call, ChangeRequest, NodeState, PeerTestState, Responder, WitnessStore};
use crate::error::NoLeader;
use crate::membership::{
    Change, ChangeOptions, Intent, Member, Membership, MembershipError, WitnessStatus,
};
use crate::results::may_stop::MayStopError;
use crate::results::status::Progress;
use crate::runtime::LONGEST;

impl Raft {
    /// Checks whether this server may be stopped now without quorum loss. Repeats the check for up
    /// to `wait` until it succeeds.
    ///
    /// The check succeeds if the other voters form a quorum, have responded to the leader since the
    /// check began, and have all entries that the leader had then. If the quorum needs a
    /// [witness](crate::guide::witness), its status must be `Ready`, and both servers must read its
    /// record and write to its store during the check. A server whose release lacks this method
    /// does not test the store on request, so only its last regular check counts.
    ///
    /// A learner may stop, unless its promotion is pending and would leave no redundancy. So may a
    /// node that has stopped, was removed, or is not part of a cluster. For a host, use
    /// [`Host::may_stop`](crate::Host::may_stop).
    ///
    /// **The check reserves nothing.** Two servers that ask at the same time can both get `Ok`, so
    /// check and stop one server at a time. Do not use it as a readiness probe: a server that must
    /// not stop is the one that clients need most.
    ///
    /// ```no_run
    /// # async fn example(raft: kontiki::Raft) -> Result<(), kontiki::Error> {
    /// raft.may_stop(std::time::Duration::from_secs(60)).await?;
    /// raft.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the reason of the last attempt. An attempt that has begun is completed, also after
    /// `wait`; it usually takes a few heartbeats, and less than 20 election timeouts. A
    /// [permanent](MayStopError::is_permanent) error is returned at once.
    #[doc(alias("ok-to-stop", "quorum_critical", "safe_to_stop"))]
    pub async fn may_stop(&self, wait: Duration) -> Result<(), MayStopError> {
        let deadline = self.runtime().now() + wait.min(LONGEST);
        loop {
            let result = self.check_stop().await;
            let is_final = result.as_ref().err().is_none_or(MayStopError::is_permanent);
            if is_final || !self.pause_before_check(deadline).await {
                return result;
            }
        }
    }

    /// Waits before the next attempt. Returns `false` if `deadline` has passed.
    pub(crate) async fn pause_before_check(&self, deadline: Instant) -> bool {
        let now = self.runtime().now();
        if now >= deadline {
            return false;
        }
        self.runtime().timer(deadline.min(now + self.election_timeout() / 2)).await;
        true
    }

    /// Returns an error if the members that this server knows have no quorum without it. This needs
    /// no leader, so a cluster that can never tolerate a stop says so at once.
    pub(crate) fn check_redundancy(&self) -> Result<(), MayStopError> {
        let node = self.node_state();
        if is_outside(&node) { Ok(()) } else { self.check_members(&node.membership) }
    }

    /// Returns whether the node runs, and is a member as far as it knows.
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) fn is_in_cluster(&self) -> bool {
        !is_outside(&self.node_state())
    }

    /// Makes one attempt.
    pub(crate) async fn check_stop(&self) -> Result<(), MayStopError> {
        self.check_redundancy()?;
        let own = self.node_state();
        if is_outside(&own) {
            return Ok(());
        }
        let votes = |members: &Membership| {
            members.is_voter(own.id) || members.outgoing_voters().any(|one| one.id == own.id)
        };
        let members = match self.confirmed_membership(&own).await {
            Ok(members) => members,
            // A learner does not help to elect a leader either.
            Err(MayStopError::NoLeader) if !votes(&own.membership) => return Ok(()),
            Err(error) => return Err(error),
        };
        self.check_members(&members)?;
        if !votes(&members) {
            return Ok(());
        }
        let before = self.node_state();
        self.check_voters(&members, before.leader.ok_or(MayStopError::NoLeader)?).await?;
        if let Some(witness) = members.witness() {
            let object = ObjectId { cluster: before.cluster, witness };
            self.check_witness(&members, object, before.term).await?;
        }
        // All evidence must concern one leader, and the voters that count now.
        let after = self.node_state();
        if (after.term, after.leader) != (before.term, before.leader) {
            return Err(MayStopError::NoLeader);
        }
        let has_changed =
            after.membership.index() > members.index() && !after.membership.has_voters_of(&members);
        if has_changed { Err(MayStopError::ChangeInProgress) } else { Ok(()) }
    }

    /// Checks that there would be a quorum without this server if all other voters worked.
    fn check_members(&self, members: &Membership) -> Result<(), MayStopError> {
        let own = self.id();
        let is_redundant = |members: &Membership| members.has_majority(|id| id != own.raft_id());
        let is_promoted = |id: &NodeId| members.is_staging(*id) && !members.is_standby(*id);
        if is_redundant(members) {
            // The leader could promote this learner while it shuts down, and then wait for it.
            let will_be_needed = is_promoted(&own) && !is_redundant(&members.target());
            return if will_be_needed { Err(MayStopError::ChangeInProgress) } else { Ok(()) };
        }
        let voters = members.voters().count();
        let has_store = self.shared().with_config(|config| config.witness.is_some());
        let is_changing = members.staging.iter().any(is_promoted) || !members.leaving.is_empty();
        if members.is_joint() || is_changing && is_redundant(&members.target()) {
            Err(MayStopError::ChangeInProgress)
        } else if let Some(server) = members.vacant_place() {
            Err(MayStopError::VacantPlace { server: server.to_owned() })
        } else if has_store && members.wants_witness() && members.target().voters().count() == 2 {
            let status = self.node_state().witness.filter(|status| *status != WitnessStatus::Ready);
            Err(MayStopError::WitnessNotReady(status.unwrap_or(WitnessStatus::NotAdded)))
        } else {
            Err(MayStopError::NoRedundancy { voters })
        }
    }

    /// Returns the membership of the leader, which a quorum has confirmed. The own one may be old.
    ///
    /// This is the preview of a change without an effect. The leader rejects it during a joint
    /// configuration, and while a change is not committed, which could make this server necessary.
    async fn confirmed_membership(&self, own: &NodeState) -> Result<Membership, MayStopError> {
        let deadline = self.runtime().now() + 2 * self.election_timeout();
        let mut reason = MayStopError::NoLeader;
        while self.runtime().now() < deadline {
            let intent = Intent::Plain(Change::HoldVersion(own.membership.is_version_held()));
            let options = ChangeOptions { is_preview: true, ..ChangeOptions::default() };
            let request = |responder| ChangeRequest { intent, options, responder, deadline };
            let call = |responder| Call::Change(Box::new(request(responder)));
            match self.until(deadline, self.call(call, |_| NoLeader::default().into())).await {
                Some(Ok(members)) => return Ok(members),
                Some(Err(MembershipError::InProgress)) => reason = MayStopError::ChangeInProgress,
                Some(Err(_)) | None => {}
            }
            self.pause_for_heartbeat().await;
        }
        Err(reason)
    }

    /// Waits for an election timeout until a quorum without this server has responded to `leader`,
    /// and has the entries that exist now. A witness counts, because it is checked afterwards.
    async fn check_voters(&self, members: &Membership, leader: NodeId) -> Result<(), MayStopError> {
        let first = self.leader_progress().await?;
        let needed = first.iter().map(|one| one.matched).max().unwrap_or_default();
        let deadline = self.runtime().now() + self.election_timeout();
        // A voter that has just failed still counts as active for an election timeout. Only a
        // message after the first report proves anything. The leader measures silence in ticks,
        // which are late on a busy machine, so the time since that report must come from it too.
        let clock = |all: &[Progress]| find(all, leader).map(|one| one.unchanged_for);
        let (mut last, mut elapsed) = (clock(&first), Duration::ZERO);
        loop {
            self.pause_for_heartbeat().await;
            let all = self.leader_progress().await?;
            let (earlier, now) = last.zip(clock(&all)).ok_or(MayStopError::NoLeader)?;
            // This clock starts again when the health of the leader changes. The sum is then too
            // low, which only delays the result.
            elapsed += now.checked_sub(earlier).unwrap_or(now);
            last = Some(now);
            let responds = |id| find(&all, id).is_some_and(|one| one.silent_for < elapsed);
            let has_entries = |id| find(&all, id).is_some_and(|one| one.matched >= needed);
            let result = match self.missing_voters(members, responds) {
                Some(servers) => Err(MayStopError::Silent { servers }),
                None => self
                    .missing_voters(members, |id| responds(id) && has_entries(id))
                    .map_or(Ok(()), |servers| Err(MayStopError::Behind { servers })),
            };
            if result.is_ok() || self.runtime().now() >= deadline {
                return result;
            }
        }
    }

    /// Returns the other voters that do not count, unless the remaining ones are a quorum.
    fn missing_voters(
        &self,
        members: &Membership,
        counts: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<String>> {
        let is_other = |one: &&Member| one.id != self.id();
        let helps = |id| members.by_raft_id(id).filter(is_other).is_some_and(|one| counts(one.id));
        if members.has_majority(|id| helps(id) || members.witness() == Some(id)) {
            return None;
        }
        let missing = members.voters().filter(is_other).filter(|one| !counts(one.id));
        Some(missing.map(|one| one.label().to_owned()).collect())
    }

    /// Checks that the other server of a pair could continue with the witness.
    async fn check_witness(
        &self,
        members: &Membership,
        object: ObjectId,
        term: u64,
    ) -> Result<(), MayStopError> {
        let unusable = |is_own: bool, reason| {
            let server = members.voters().find(|one| (one.id == self.id()) == is_own);
            let server = server.map(Member::label).unwrap_or_default().to_owned();
            MayStopError::WitnessUnusable { server, reason }
        };
        self.check_witness_status()?;
        let witness = self.shared().with_config(|config| config.witness.clone());
        let witness = witness.ok_or(MayStopError::WitnessNotReady(WitnessStatus::NotConfigured))?;
        let (runtime, timeout) = (self.handle.runtime.clone(), self.election_timeout());
        let store = WitnessStore { witness, runtime, timeout };
        store.verify(object, term).await.map_err(|reason| unusable(true, reason))?;
        self.test_other_server().await.map_err(|reason| unusable(false, reason))?;
        // The leader may have made the record solo in the meantime.
        self.check_witness_status()
    }

    fn check_witness_status(&self) -> Result<(), MayStopError> {
        match self.node_state().witness.unwrap_or(WitnessStatus::NotReady) {
            WitnessStatus::Ready => Ok(()),
            status => Err(MayStopError::WitnessNotReady(status)),
        }
    }

    /// Lets the other server test the store. Its route, mount or credentials may have failed while
    /// those of this server work, and it is the one that must write the record after the stop.
    async fn test_other_server(&self) -> Result<(), String> {
        let (began, timeout) = (self.runtime().now(), self.election_timeout());
        let mut since = None;
        loop {
            let (responder, response) = Responder::local();
            // If the node rejects the call, the responder is dropped.
            let _ = self.shared().calls.push(Call::TestPeer(since, responder));
            let (first, state) = response.await.map_err(|_| "this server cannot request a test")?;
            let waited = self.runtime().now().saturating_duration_since(began);
            match state {
                PeerTestState::Done(result) => return result,
                // It has just responded to the leader, so its release ignores the request.
                PeerTestState::Ignored if waited >= timeout => return Ok(()),
                _ if waited >= PEER_TEST_TIMEOUTS * timeout => {
                    return Err(format!("its test has not ended within {waited:.0?}"));
                }
                _ => since = Some(first),
            }
            self.pause_for_heartbeat().await;
        }
    }

    async fn leader_progress(&self) -> Result<Vec<Progress>, MayStopError> {
        let deadline = self.runtime().now() + self.election_timeout();
        let progress = self.until(deadline, self.progress()).await;
        progress.and_then(Result::ok).ok_or(MayStopError::NoLeader)
    }

    async fn pause_for_heartbeat(&self) {
        let interval = self.shared().with_config(|config| config.heartbeat_interval);
        self.runtime().timer(self.runtime().now() + interval).await;
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        self.shared().with_config(|config| config.election_timeout)
    }
}

/// Returns whether the node takes part in no quorum.
fn is_outside(node: &NodeState) -> bool {
    node.stop_reason.is_some() || node.removed.is_some() || node.membership.index() == 0
}

fn find(progress: &[Progress], id: NodeId) -> Option<&Progress> {
    progress.iter().find(|one| one.id == id)
}

/// The election timeouts for which the check waits for the test of the other server. That test ends
/// after five.
const PEER_TEST_TIMEOUTS: u32 = 6;
