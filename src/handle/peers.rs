//! What a companion can do with its node.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::future::select;

use super::Raft;
use crate::common::id::{NodeId, RaftId};
use crate::common::version::Version;
use crate::driver::Call;
use crate::driver::shared::queries::{MAX_QUERY_BYTES, PendingQuery};
use crate::error::StopReason;
use crate::results::operations::{Applied, ProposeError};
use crate::transport::probe::QueryMessage;

/// Connects a [`Companion`](crate::Companion) to its node and to the other members. It does not
/// keep the node running.
#[derive(Clone, Debug)]
pub struct Peers {
    pub(super) raft: Raft,
}

impl Peers {
    /// Returns a handle of the node, like that of a [task](Raft::spawn).
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Proposes an envelope that the companion has made itself. Otherwise like [`Raft::propose`].
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NotYet`] until the cluster uses envelopes.
    pub async fn propose_envelope(&self, envelope: Bytes) -> Result<Applied, ProposeError> {
        let raft = &self.raft;
        let kind = raft.command_kind().as_envelope();
        raft.check_envelope(kind, &envelope)?;
        let _pass = match raft.begin_call() {
            Ok(pass) => pass,
            Err(refusal) => return Err(refusal.into_error().await),
        };
        self.ensure_version(Version { kontiki: Version::ENVELOPES, application: 0 }).await?;

        raft.propose_for_companion(kind, envelope).await
    }

    /// Sets whether the first commands of this node wait for the companion, as they do for the
    /// versions of a new cluster. Set it in [`start`](crate::Companion::start).
    pub fn delay_first_commands(&self, are_delayed: bool) {
        self.raft.handle.envelopes.are_delayed.store(are_delayed, Ordering::Relaxed);
        // An empty update of the status wakes the waiting commands.
        self.raft.shared().show(|_| {});
    }

    /// Like [`Raft::ensure_version`], but also waits for a data version.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NotYet`] while a member lacks one of the versions, or while older
    /// ones are pinned.
    pub async fn ensure_version(&self, needs: Version) -> Result<(), ProposeError> {
        self.raft.ensure_versions(needs).await
    }

    /// Returns the active version, without the cost of a whole status.
    #[must_use]
    pub fn version(&self) -> Version {
        self.raft.active_version()
    }

    /// Returns whether envelopes and this version of the application are active, or will be soon,
    /// because all members have announced them.
    #[must_use]
    pub fn may_use_version(&self, application: u32) -> bool {
        let needs = Version { kontiki: Version::ENVELOPES, application };
        self.raft.with_state(|node| {
            let members = &node.membership;
            let usable = if members.is_version_held() {
                members.version()
            } else {
                members.supported_version()
            };
            node.removed.is_none() && usable.includes(needs)
        })
    }

    /// Sends a query of at most 32 KiB to the companions of all other members. Returns the
    /// [responses](crate::Companion::respond) that arrive within an election timeout.
    ///
    /// Queries do not pass through the log. They need no leader, and the state machine may wait for
    /// them inside `apply`. The network may lose or repeat them. A larger query is not sent, so it
    /// gets no responses.
    ///
    /// # Errors
    ///
    /// Returns the reason if the node stops. The state machine must then return from `apply`.
    pub async fn query(&self, content: Bytes) -> Result<BTreeMap<NodeId, Bytes>, StopReason> {
        let shared = self.raft.shared();
        let runtime = self.raft.runtime();

        // Register the query, and send it to all other members.
        let peer_count = shared.with_state(|node| {
            node.membership.members().filter(|member| member.id != node.id).count()
        });
        let number = runtime.random();
        let mut pending = PendingQuery::new(&shared.queries, number, peer_count);
        if content.len() <= MAX_QUERY_BYTES && peer_count > 0 {
            // If the queue is full, the query is lost like any message.
            let _ = shared.calls.push(Call::Query(QueryMessage::Query { number, content }));
        }

        // Wait until all have responded, the time is up, or the node begins to stop.
        let deadline = runtime.now() + shared.with_config(|config| config.election_timeout);
        let stopping = pin!(self.wait_until_stopping());
        self.raft.until(deadline, select(&mut pending.completion, stopping)).await;

        match shared.stop_reason() {
            Some(reason) => Err(reason),
            None => Ok(pending.take_responses()),
        }
    }

    /// Waits until the node begins to stop. Unlike `Raft::stopped`, this does not wait for `apply`,
    /// which may be the caller.
    async fn wait_until_stopping(&self) {
        let mut watch = self.raft.watch();
        while !self.is_stopping() {
            watch.next_state().await;
        }
    }

    /// Returns whether the members for which `includes` returns `true` are a quorum of the voters.
    /// A witness has no state, so it counts against them.
    pub fn is_quorum(&self, includes: impl Fn(NodeId) -> bool) -> bool {
        let membership = self.raft.node_state().membership;
        let ids = membership.all_members().map(|member| member.id).filter(|id| includes(*id));
        let ids: Vec<RaftId> = ids.map(NodeId::to_raft).collect();
        !ids.is_empty() && membership.has_majority(|id| ids.contains(&id))
    }

    /// Returns whether the health is [`Diverged`](crate::Health::Diverged), without the cost of a
    /// whole status. The database must then serve no reads.
    #[must_use]
    pub fn has_diverged(&self) -> bool {
        self.raft.check_fence().is_err()
    }

    /// Sets [`Status::migration_error`](crate::Status::migration_error).
    pub fn set_migration_error(&self, error: Option<String>) {
        self.raft.shared().show(|status| status.migration_error = error);
    }

    /// Sets [`Status::pending_migration`](crate::Status::pending_migration).
    pub fn set_pending_migration(&self, reason: Option<String>) {
        self.raft.shared().show(|status| status.pending_migration = reason);
    }

    /// Sets [`Status::busy_with`](crate::Status::busy_with). While there is such work, a command
    /// that does not end is not reported as a hang, and `/live` keeps succeeding.
    pub fn set_busy_with(&self, work: Option<String>) {
        let shared = self.raft.shared();
        shared.applying.expect_stall(work.is_some());
        shared.show(|status| status.busy_with = work);
    }

    /// Sets what the operator API tells the operator after it has restored a backup. Call this in
    /// each [`StateMachine::check`](crate::StateMachine::check). The text must be one ASCII line.
    pub fn set_restore_notice(&self, notice: Option<String>) {
        self.raft.shared().show(|status| status.restore_notice = notice);
    }

    /// Logs an error, and records it as the event
    /// [`StateMachineProblem`](crate::EventKind::StateMachineProblem).
    pub fn report(&self, reason: String) {
        self.raft.shared().record(crate::EventKind::StateMachineProblem { reason });
    }

    /// Returns whether the node has stopped, or waits for its state machine in order to stop.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.raft.shared().stop_reason().is_some()
    }

    /// Stops the node.
    pub fn stop(&self, reason: StopReason) {
        self.raft.shared().fail(reason);
    }
}
