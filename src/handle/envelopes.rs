//! Lets the [companion](crate::Companion) of the state machine put commands into envelopes.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::Raft;
use super::commands::may_support;
use crate::common::error_chain::Chain;
use crate::common::version::Version;
use crate::error::NoLeader;
use crate::results::operations::ProposeError;
use crate::results::status::Status;
use crate::state::batch::Batch;
use crate::state::sessions::COMMAND_HEAD_BYTES;
use crate::storage::EntryKind;

/// What a handle remembers about the version of the cluster, which never decreases.
#[derive(Debug, Default)]
pub(super) struct Envelopes {
    are_active: AtomicBool,
    /// A member that never starts must delay only the first commands.
    has_waited: AtomicBool,
}

impl Raft {
    /// Returns whether the next command must call [`await_versions`](Self::await_versions).
    #[inline]
    pub(super) fn must_await_versions(&self) -> bool {
        self.shared().companion.is_some()
            && !self.handle.envelopes.has_waited.load(Ordering::Relaxed)
    }

    /// Waits until the cluster uses envelopes, or will not do so soon. Otherwise, the first
    /// commands of each new cluster would be applied by the rules of older releases.
    pub(super) async fn await_versions(&self) -> Result<(), ProposeError> {
        let (mut watch, mut deadline, mut has_leader) = (self.watch(), self.deadline(), false);
        let timeout = self.shared().with_config(|config| config.election_timeout);
        let may_follow = |status: &Status| {
            let is_final = status.removed.is_some() || status.stop_reason.is_some();
            !is_final && may_support(&status.membership, NEEDS)
        };
        while !self.uses_envelopes() && self.shared().status.get(may_follow) {
            if self.shared().status.get(|status| status.leader.is_some()) {
                deadline = deadline.min(self.runtime().now() + MAX_TIMEOUTS * timeout);
                has_leader = true;
            }
            match self.wait_for_change(&mut watch, deadline).await {
                true => {}
                false if has_leader || self.shared().stop_reason().is_some() => break,
                false => return self.advise(Err(NoLeader::default().into())),
            }
        }
        self.handle.envelopes.has_waited.store(true, Ordering::Relaxed);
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
    pub(super) fn check_envelope(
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
        let now = self.shared().status.get(|status| status.membership.version().includes(NEEDS));
        are_active.fetch_or(now, Ordering::Relaxed);
        now
    }
}

const NEEDS: Version = Version { kontiki: Version::ENVELOPES, application: 0 };
/// The election timeouts for which commands wait while there is a leader. The documentation of
/// `Companion` contains this number.
const MAX_TIMEOUTS: u32 = 4;
