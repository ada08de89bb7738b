//! Lets the [companion](crate::Companion) of the state machine put commands into envelopes.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::detached::Detached;
use super::results::{Results, only};
use super::send::TimeLimit;
use super::versions::may_support;
use crate::common::error_chain::Chain;
use crate::common::version::Version;
use crate::driver::Presence;
use crate::error::NoLeader;
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::state::batch::Batch;
use crate::state::sessions::COMMAND_HEAD_BYTES;
use crate::storage::EntryKind;

/// What a handle remembers about the version of the cluster, which never decreases.
#[derive(Debug, Default)]
pub(in crate::handle) struct Envelopes {
    are_active: AtomicBool,
    /// Whether the companion has work to do before the first command.
    pub(in crate::handle) are_delayed: AtomicBool,
    has_waited: AtomicBool,
    /// The end of the wait. A member that never starts must delay only the first commands.
    wait_until: OnceLock<Instant>,
    /// The start of this node, if it is a replica in a `Host`.
    replica_since: Option<Instant>,
}

impl Envelopes {
    pub(in crate::handle) fn new(replica_since: Option<Instant>) -> Self {
        Self { replica_since, ..Self::default() }
    }
}

impl Raft {
    /// Returns whether the next command must call [`await_envelopes`](Self::await_envelopes).
    #[inline]
    pub(super) fn must_await_envelopes(&self) -> bool {
        self.shared().companion.is_some()
            && !self.handle.envelopes.has_waited.load(Ordering::Relaxed)
    }

    /// Proposes valid commands after [`await_envelopes`](Self::await_envelopes). Like other
    /// commands, they are not cancelled if the caller drops the future.
    pub(super) fn propose_after_wait(&self, mut commands: Vec<Bytes>) -> Detached<Results> {
        let raft = self.clone();
        Detached::new(&self.handle.runtime, |presence| async move {
            let deadline = raft.deadline();
            match raft.prepare_after_wait(raft.command_kind(), &mut commands, deadline).await {
                Ok(kind) => raft.propose_parts(kind, commands, Some(deadline), presence).await,
                Err(refusal) => refusal.into_results(commands.len()).await,
            }
        })
    }

    /// Proposes a valid envelope of the companion, which an overload does not hold back.
    pub(in crate::handle) async fn propose_for_companion(
        &self,
        kind: EntryKind,
        envelope: Bytes,
    ) -> Result<Applied, ProposeError> {
        if kind.has_command_id() {
            let propose =
                |_| self.clone().propose_parts(kind, vec![envelope], None, Presence::Internal);
            return only(Detached::new(&self.handle.runtime, propose).await);
        }

        let response = self.send_entry(kind, envelope, TimeLimit::UntilCommitted, None)?;
        self.advise(response.await.unwrap_or(Err(ProposeError::Unknown)))
    }

    /// Delays the first commands of this node until they can be proposed as envelopes: together
    /// with values that the state machine adds, such as the time and a random seed.
    ///
    /// A new cluster activates that format only when all members have announced that they support
    /// it. Without the wait, its first commands would lack these values. If the format is not
    /// activated soon, this still returns `Ok`, and the commands are proposed without envelopes.
    pub(super) async fn await_envelopes(
        &self,
        request_deadline: Instant,
    ) -> Result<(), ProposeError> {
        let envelopes = &self.handle.envelopes;
        let runtime = self.runtime();
        let mut watch = self.watch();

        // In a Raft group that a `Host` has just created, members may still announce support.
        let max_wait = self.max_envelope_wait();
        let may_be_new_group = self.is_replica_younger_than(max_wait);

        if self.are_envelopes_pending() {
            // Catch up with the leader first. A server that has just restarted or joined may not
            // know that the format is active already.
            self.read_barrier().await?;
        }

        // Wait while the format is not ready, but can still be expected. All calls share the end of
        // the wait, so that a member that never starts delays only the first commands.
        let wait_end = *envelopes.wait_until.get_or_init(|| runtime.now() + max_wait);
        while self.are_envelopes_pending()
            && runtime.now() < wait_end
            && self.expects_envelopes(may_be_new_group)
        {
            let is_wait_over =
                !self.wait_for_change(&mut watch, wait_end.min(request_deadline)).await;

            // Reaching `wait_end` is no error. An earlier end means that the node has stopped or
            // the request has timed out.
            if is_wait_over && runtime.now() < wait_end {
                return Err(self.interrupted_wait_error());
            }
        }

        // Later commands skip this function.
        envelopes.has_waited.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns how long a command may wait for envelopes. Its proposal needs a part of the request
    /// timeout, too.
    fn max_envelope_wait(&self) -> Duration {
        (MAX_WAIT_ELECTION_TIMEOUTS * self.election_timeout()).min(self.handle.request_timeout / 2)
    }

    /// Returns whether this node has started in a multi-group server less than `age` ago. The
    /// members of a new Raft group may seem to lack support for envelopes only because they have
    /// not announced their own versions yet.
    fn is_replica_younger_than(&self, age: Duration) -> bool {
        let Some(started) = self.handle.envelopes.replica_since else { return false };
        self.runtime().now() < started + age
    }

    /// Returns the error for a command that was not proposed, because the node has stopped or the
    /// request has timed out. `NoLeader` tells the caller that it can safely retry.
    fn interrupted_wait_error(&self) -> ProposeError {
        match self.shared().stop_reason() {
            Some(reason) => reason.into(),
            None => NoLeader::default().into(),
        }
    }

    /// Returns whether the first commands should still wait, for envelopes or for the companion.
    fn are_envelopes_pending(&self) -> bool {
        !self.uses_envelopes() || self.handle.envelopes.are_delayed.load(Ordering::Relaxed)
    }

    /// Returns whether the cluster uses envelopes, or may do so soon.
    fn expects_envelopes(&self, may_be_new_group: bool) -> bool {
        if self.uses_envelopes() {
            return true;
        }

        self.with_state(|node| {
            // The members of a new group begin with the version of their servers, not with an
            // unknown one, so they may still announce a higher version.
            let may_announce = may_be_new_group && !node.membership.is_version_held();
            may_support(&node.membership, ENVELOPE_VERSION) || may_announce
        })
    }

    /// Returns the kind with which commands of this `kind` are proposed now.
    #[inline]
    pub(super) fn current_kind(&self, kind: EntryKind) -> EntryKind {
        let is_wrapped = self.shared().companion.is_some() && self.uses_envelopes();
        if is_wrapped { kind.as_envelope() } else { kind }
    }

    /// Returns what is proposed for a command, given the result of
    /// [`current_kind`](Self::current_kind).
    #[inline]
    pub(super) fn wrap(&self, kind: EntryKind, command: Bytes) -> Result<Bytes, ProposeError> {
        let companion = match &self.shared().companion {
            Some(companion) if kind.is_envelope() => companion,
            _ => return Ok(command),
        };

        let envelope =
            companion.wrap(&command).map_err(|error| match self.shared().stop_reason() {
                Some(reason) => reason.into(),
                None => ProposeError::Encoding { reason: Chain(&*error).to_string() },
            })?;
        self.check_envelope(kind, &envelope)?;
        Ok(envelope)
    }

    /// Returns an error if this envelope cannot be proposed.
    pub(in crate::handle) fn check_envelope(
        &self,
        kind: EntryKind,
        envelope: &Bytes,
    ) -> Result<(), ProposeError> {
        if self.shared().applying.is_on_this_thread() {
            return Err(ProposeError::InsideApply);
        }
        let id_bytes = if kind.has_command_id() { COMMAND_HEAD_BYTES } else { 0 };
        self.check_size(Batch::BYTES_AROUND_ONE + id_bytes + envelope.len())
    }

    /// Returns whether the active version of the cluster has envelopes.
    ///
    /// If so, the change that activated the version is committed. That change therefore precedes a
    /// new envelope in every log, and stops a server that could not apply the envelope.
    fn uses_envelopes(&self) -> bool {
        let are_active = &self.handle.envelopes.are_active;
        if are_active.load(Ordering::Relaxed) {
            return true;
        }

        let is_active =
            self.with_state(|node| node.membership.version().includes(ENVELOPE_VERSION));
        are_active.fetch_or(is_active, Ordering::Relaxed);
        is_active
    }
}

const ENVELOPE_VERSION: Version = Version { kontiki: Version::ENVELOPES, application: 0 };
/// The election timeouts for which commands wait while there is a leader. The documentation of
/// `Companion` contains this number.
const MAX_WAIT_ELECTION_TIMEOUTS: u32 = 4;
