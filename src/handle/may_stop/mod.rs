//! Checks whether the cluster keeps its quorum without a server, which is usually this one.
//!
//! The check never waits for the state machine of that server, because an operator must be able to
//! restart a server whose state machine hangs or lags.

use std::time::{Duration, Instant};

mod voters;
mod witness;

use super::Raft;
use crate::common::id::NodeId;
use crate::core::witness::ObjectId;
use crate::driver::{Call, ChangeRequest, NodeState};
use crate::error::NoLeader;
use crate::membership::{
    Change, ChangeOptions, Intent, Membership, MembershipError, WitnessStatus,
};
use crate::results::may_stop::MayStopError;
use crate::runtime::LONGEST;
use crate::transport::health::SurveyRequest;

impl Raft {
    /// Checks whether this server may be stopped now without quorum loss. Repeats the check for up
    /// to `wait` until it succeeds.
    ///
    /// The check succeeds if a quorum of the other voters is healthy. Since the check began, each
    /// of them must have responded to the leader, completed an fsync, and stored and applied the
    /// entries that existed then. Their disks must have space. Unless the leader is one of them,
    /// they must also reach each other.
    ///
    /// If the quorum needs a [witness](crate::guide::witness), its status must be `Ready`, and both
    /// servers must read its record and write to its store during the check.
    ///
    /// A learner may stop, unless its promotion is pending and would leave no redundancy. So may a
    /// node that has stopped, was removed, or is not part of a cluster. For a `Host`, use
    /// [`Host::may_stop`](crate::Host::may_stop).
    ///
    /// No running member may stop while it has [corrupt files](MayStopError::CorruptFiles).
    ///
    /// **The check reserves nothing.** Two servers that ask at the same time can both get `Ok`, so
    /// check and stop one server at a time. A disk that is low on space passes, and can fill up
    /// afterwards. Do not use the check as a readiness probe: a server that must not stop is the
    /// one that clients need most.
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
    /// `wait`; it usually takes a few heartbeats, and less than 30 election timeouts. A
    /// [permanent](MayStopError::is_permanent) error is returned at once.
    #[doc(alias("ok-to-stop", "quorum_critical", "safe_to_stop"))]
    pub async fn may_stop(&self, wait: Duration) -> Result<(), MayStopError> {
        self.may_stop_server(self.id(), wait).await
    }

    /// Like [`may_stop`](Self::may_stop), for any member.
    pub(crate) async fn may_stop_server(
        &self,
        server: NodeId,
        wait: Duration,
    ) -> Result<(), MayStopError> {
        let deadline = self.runtime().now() + wait.min(LONGEST);
        loop {
            let Err(error) = self.check_stop(server).await else { return Ok(()) };
            if error.is_permanent() || !self.pause_before_check(deadline).await {
                return Err(error);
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

    /// Returns an error if the members that are known here have no quorum without `server`. This
    /// needs no leader, so a cluster that can never tolerate a stop says so at once.
    pub(crate) fn check_redundancy(&self, server: NodeId) -> Result<(), MayStopError> {
        let node = self.node_state();
        if is_outside_cluster(&node) {
            Ok(())
        } else {
            self.check_redundancy_in(server, &node.membership)
        }
    }

    /// Returns whether the node runs, and is a member as far as it knows.
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) fn is_in_cluster(&self) -> bool {
        !is_outside_cluster(&self.node_state())
    }

    /// Checks once whether `server` may stop now.
    pub(crate) async fn check_stop(&self, server: NodeId) -> Result<(), MayStopError> {
        // Corruption comes first, because the error for missing redundancy suggests a restart.
        if server == self.id() {
            self.check_own_files()?;
        }
        self.check_quorum_without(server).await?;

        // That check has taken some time, and has requested new reports from the members.
        self.check_files(server).await
    }

    /// Fails if this node is a member that may be unable to start again.
    pub(crate) fn check_own_files(&self) -> Result<(), MayStopError> {
        if self.with_state(|node| node.has_corrupt_files && !is_outside_cluster(node)) {
            return Err(MayStopError::CorruptFiles);
        }
        Ok(())
    }

    /// Like [`check_own_files`](Self::check_own_files), for any member.
    async fn check_files(&self, server: NodeId) -> Result<(), MayStopError> {
        if server == self.id() {
            return self.check_own_files();
        }

        let deadline = self.runtime().now() + self.election_timeout();
        let survey = self.survey(&SurveyRequest::default(), deadline).await;
        let survey = survey.ok_or(MayStopError::NoLeader)?;
        if survey.corrupt.contains(&server.to_raft()) {
            return Err(MayStopError::CorruptFiles);
        }
        Ok(())
    }

    /// Checks once whether the cluster keeps a healthy quorum if `server` stops now.
    async fn check_quorum_without(&self, server: NodeId) -> Result<(), MayStopError> {
        // Fail early if the local membership has too few other voters, even if all of them are
        // healthy.
        self.check_redundancy(server)?;

        let node = self.node_state();
        let is_this_server = server == node.id;
        if is_outside_cluster(&node) {
            // A node outside of the cluster may stop, but cannot judge other servers.
            return if is_this_server { Ok(()) } else { Err(MayStopError::NoLeader) };
        }

        // The local membership may be outdated, so repeat the check with the leader's.
        let confirmed = match self.confirmed_membership(&node).await {
            Ok(confirmed) => confirmed,
            // A learner may stop without a leader, because it does not help to elect one.
            Err(MayStopError::NoLeader)
                if is_this_server && !has_vote(&node.membership, server) =>
            {
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.check_redundancy_in(server, &confirmed)?;
        if !has_vote(&confirmed, server) {
            return Ok(());
        }

        self.test_remaining_quorum(server, &confirmed).await
    }

    /// Tests the voters of the `confirmed` membership other than `server`, and the witness (the
    /// tiebreaker of two servers) if there is one.
    async fn test_remaining_quorum(
        &self,
        server: NodeId,
        confirmed: &Membership,
    ) -> Result<(), MayStopError> {
        let before_tests = self.node_state();
        let leader = before_tests.leader.ok_or(MayStopError::NoLeader)?;
        self.check_voters(server, confirmed, leader).await?;
        if let Some(witness) = confirmed.witness() {
            let object = ObjectId { cluster: before_tests.cluster, witness };
            self.check_witness(server, confirmed, object, before_tests.term).await?;
        }

        // The results are valid only if the leader and the voters have stayed the same.
        let after_tests = self.node_state();
        if after_tests.term != before_tests.term || after_tests.leader != before_tests.leader {
            return Err(MayStopError::NoLeader);
        }
        let voters_changed = after_tests.membership.index() > confirmed.index()
            && !after_tests.membership.has_voters_of(confirmed);
        if voters_changed { Err(MayStopError::ChangeInProgress) } else { Ok(()) }
    }

    /// Checks that there would be a quorum without `server` if all other voters were healthy.
    fn check_redundancy_in(
        &self,
        server: NodeId,
        members: &Membership,
    ) -> Result<(), MayStopError> {
        if !has_quorum_without(members, server) {
            return Err(self.explain_missing_redundancy(server, members));
        }

        // If `server` is a learner, the leader could promote it while it shuts down, and then need
        // it for the quorum.
        if awaits_promotion(members, server) && !has_quorum_without(&members.target(), server) {
            return Err(MayStopError::ChangeInProgress);
        }
        Ok(())
    }

    /// Returns the most specific error for `members` that have no quorum without `server`.
    fn explain_missing_redundancy(&self, server: NodeId, members: &Membership) -> MayStopError {
        // Pending changes may solve the problem. `target()` is the membership after all of them.
        let has_promotions = members.staging.iter().any(|id| awaits_promotion(members, *id));
        let is_changing = has_promotions || !members.leaving.is_empty();
        if members.is_joint() || (is_changing && has_quorum_without(&members.target(), server)) {
            return MayStopError::ChangeInProgress;
        }

        // A voter was removed because it had lost its disk, and is not replaced yet.
        if let Some(lost_voter) = members.vacant_place() {
            return MayStopError::VacantPlace { server: lost_voter.to_owned() };
        }

        // One of two voters may stop once the leader has added their witness as a tiebreaker. This
        // membership lacks it, so a local status of `Ready` does not count.
        let is_witness_configured = self.shared().with_config(|config| config.witness.is_some());
        if is_witness_configured
            && members.wants_witness()
            && members.target().voters().count() == 2
        {
            let status = match self.node_state().witness {
                Some(WitnessStatus::Ready) | None => WitnessStatus::NotAdded,
                Some(status) => status,
            };
            return MayStopError::WitnessNotReady(status);
        }

        MayStopError::NoRedundancy { voters: members.voters().count() }
    }

    /// Returns the membership of the leader, which a quorum has confirmed.
    ///
    /// This is the preview of a change without an effect. The leader rejects it during a joint
    /// configuration, and while a change is not committed, which could make this server necessary.
    async fn confirmed_membership(&self, node: &NodeState) -> Result<Membership, MayStopError> {
        let deadline = self.runtime().now() + 2 * self.election_timeout();
        let mut reason = MayStopError::NoLeader;
        while self.runtime().now() < deadline {
            let intent = Intent::Plain(Change::HoldVersion(node.membership.is_version_held()));
            let options = ChangeOptions { is_preview: true, ..ChangeOptions::default() };
            let request = |responder| ChangeRequest { intent, options, responder, deadline };
            let call = |responder| Call::Change(Box::new(request(responder)));
            let preview = self.call(call, |_| NoLeader::default().into());

            match self.until(deadline, preview).await {
                Some(Ok(members)) => return Ok(members),
                Some(Err(MembershipError::InProgress)) => reason = MayStopError::ChangeInProgress,
                Some(Err(_)) | None => {}
            }
            self.pause_for_heartbeat().await;
        }
        Err(reason)
    }

    async fn pause_for_heartbeat(&self) {
        let interval = self.shared().with_config(|config| config.heartbeat_interval);
        self.runtime().timer(self.runtime().now() + interval).await;
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        self.shared().with_config(|config| config.election_timeout)
    }
}

/// Returns whether the voters other than `server` form a quorum.
fn has_quorum_without(members: &Membership, server: NodeId) -> bool {
    members.has_majority(|id| id != server.to_raft())
}

/// Returns whether `server` is a learner that becomes a voter when it has caught up.
fn awaits_promotion(members: &Membership, server: NodeId) -> bool {
    members.is_staging(server) && !members.is_standby(server)
}

/// Returns whether `server` is a voter, or an outgoing voter of a joint configuration.
fn has_vote(members: &Membership, server: NodeId) -> bool {
    members.is_voter(server) || members.outgoing_voters().any(|voter| voter.id == server)
}

/// Returns whether the node takes part in no quorum.
fn is_outside_cluster(node: &NodeState) -> bool {
    node.stop_reason.is_some() || node.removed.is_some() || node.membership.index() == 0
}
