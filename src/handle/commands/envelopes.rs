//! Lets the [companion](crate::Companion) of the state machine put commands into envelopes.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;

use super::detached::Detached;
use super::results::Results;
use super::versions::may_support;
use crate::common::error_chain::Chain;
use crate::common::version::Version;
use crate::driver::NodeState;
use crate::error::NoLeader;
use crate::handle::Raft;
use crate::results::operations::ProposeError;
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
    /// The start of this node, if it is a replica in a host.
    replica_since: Option<Instant>,
}

impl Envelopes {
    pub(in crate::handle) fn new(replica_since: Option<Instant>) -> Self {
        Self { replica_since, ..Self::default() }
    }
}

impl Raft {
    /// Returns whether the next command must call [`await_versions`](Self::await_versions).
    #[inline]
    pub(super) fn must_await_versions(&self) -> bool {
        self.shared().companion.is_some()
            && !self.handle.envelopes.has_waited.load(Ordering::Relaxed)
    }

    /// Proposes valid commands after [`await_versions`](Self::await_versions). Like other commands,
    /// they are not cancelled if the caller drops the future.
    pub(super) fn propose_after_versions(&self, mut commands: Vec<Bytes>) -> Detached<Results> {
        let raft = self.clone();
        Detached::new(&self.handle.runtime, async move {
            let deadline = raft.deadline();
            match raft.prepare_after_versions(raft.command_kind(), &mut commands, deadline).await {
                Ok(kind) => raft.propose_parts(kind, commands, Some(deadline)).await,
                Err(refusal) => refusal.into_results(commands.len()).await,
            }
        })
    }

    /// Waits until the cluster uses envelopes, or will not do so soon. Otherwise, the first
    /// commands of each new cluster would be applied by the rules of older releases.
    pub(super) async fn await_versions(&self, deadline: Instant) -> Result<(), ProposeError> {
        let (envelopes, runtime, mut watch) =
            (&self.handle.envelopes, self.runtime(), self.watch());
        let timeout = self.shared().with_config(|config| config.election_timeout);
        // The command itself needs a part of the request timeout.
        let max_wait = (MAX_TIMEOUTS * timeout).min(self.handle.request_timeout / 2);
        // The members of a new group begin with the version of the hosts, not with an unknown one.
        let may_be_new = envelopes.replica_since.is_some_and(|at| runtime.now() < at + max_wait);
        let may_follow = |NodeState { membership, .. }: &NodeState| {
            may_support(membership, NEEDS) || may_be_new && !membership.is_version_held()
        };
        let must_wait = || !self.uses_envelopes() || envelopes.are_delayed.load(Ordering::Relaxed);
        if must_wait() {
            // A server that has just restarted or joined may have an outdated membership.
            self.ensure_linearizable().await?;
        }
        let end = *envelopes.wait_until.get_or_init(|| runtime.now() + max_wait);
        while must_wait()
            && runtime.now() < end
            && (self.uses_envelopes() || self.with_state(may_follow))
        {
            if !self.wait_for_change(&mut watch, end.min(deadline)).await && runtime.now() < end {
                let reason = self.shared().stop_reason();
                return Err(reason.map_or_else(|| NoLeader::default().into(), Into::into));
            }
        }
        envelopes.has_waited.store(true, Ordering::Relaxed);
        Ok(())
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
        let Some(companion) = self.shared().companion.as_ref().filter(|_| kind.is_envelope())
        else {
            return Ok(command);
        };
        let envelope =
            companion.wrap(&command).map_err(|error| match self.shared().stop_reason() {
                Some(reason) => reason.into(),
                None => ProposeError::Encoding { reason: Chain(&*error).to_string() },
            })?;
        self.check_envelope(kind, &envelope).map(|()| envelope)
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

    /// The change that activates the version is committed then. So it precedes the envelope in
    /// every log, and a server that cannot apply the envelope stops before it.
    fn uses_envelopes(&self) -> bool {
        let are_active = &self.handle.envelopes.are_active;
        if are_active.load(Ordering::Relaxed) {
            return true;
        }
        let now = self.with_state(|node| node.membership.version().includes(NEEDS));
        are_active.fetch_or(now, Ordering::Relaxed);
        now
    }
}

const NEEDS: Version = Version { kontiki: Version::ENVELOPES, application: 0 };
/// The election timeouts for which commands wait while there is a leader. The documentation of
/// `Companion` contains this number.
const MAX_TIMEOUTS: u32 = 4;
