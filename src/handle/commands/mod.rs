//! Commands. `propose`, `propose_many` and `propose_once` all begin in `prepare.rs`.

use std::slice;
use std::time::Instant;

use bytes::Bytes;

mod atomic_batch;
mod client_session;
mod envelopes;
mod first_attempt;
mod prepare;
mod sessions;

pub(super) use self::atomic_batch::AtomicBatchLimits;
use self::atomic_batch::only;
pub use self::client_session::Session;
pub(super) use self::envelopes::Envelopes;
pub(super) use self::sessions::OwnSession;
use super::Raft;
use crate::common::oneshot::Receiver;
use crate::common::version::Version;
use crate::config::COMMAND_OVERHEAD_BYTES;
use crate::driver::{Call, ProposeCaller, Responder};
use crate::membership::Membership;
use crate::results::operations::{Applied, ProposeError};
use crate::state::sessions::COMMAND_HEAD_BYTES;
use crate::storage::EntryKind;

impl Raft {
    /// Replicates a command, applies it, and returns the response of this server's state machine.
    ///
    /// Every server accepts commands. A server that does not lead forwards them to the leader, and
    /// responds after it has applied the command itself. A caller can therefore read its own writes
    /// on the same server. Dropping the future does not cancel the command.
    ///
    /// # Errors
    ///
    /// See [`ProposeError`], which states for each error whether the command may have been applied.
    /// The call ends within [`Config::request_timeout`](crate::Config::request_timeout) and one
    /// tick.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Applied, ProposeError> {
        let mut command = command.into();
        let prepared = match self.prepare(self.command_kind(), slice::from_mut(&mut command)) {
            Ok(prepared) => prepared,
            Err(refusal) => return only(refusal.into_results(1).await),
        };
        let Some(kind) = prepared.kind else {
            return only(self.propose_after_versions(vec![command]).await);
        };
        if let Some(own) = &self.handle.own_session {
            return self.propose_exactly_once(own, kind, command).await;
        }
        let response = self.send_entry(kind, command, false)?;
        self.advise(response.await.unwrap_or(Err(ProposeError::Unknown)))
    }

    /// Returns the kind of entry of commands without an id.
    pub(super) fn command_kind(&self) -> EntryKind {
        match self.handle.own_session {
            Some(_) => EntryKind::Session,
            None => EntryKind::Application,
        }
    }

    /// Returns an error if no server could apply this command.
    #[inline]
    pub(super) fn check_command(
        &self,
        kind: EntryKind,
        command: &Bytes,
    ) -> Result<(), ProposeError> {
        let shared = self.shared();
        if shared.applying.is_on_this_thread() {
            return Err(ProposeError::InsideApply);
        }
        // The command is rejected for another reason.
        if shared.stop_reason().is_some() {
            return Ok(());
        }
        let head_bytes = if kind == EntryKind::Session { COMMAND_HEAD_BYTES } else { 0 };
        self.check_size(head_bytes + command.len())?;
        shared.check_command(command)
    }

    pub(super) fn check_size(&self, bytes: usize) -> Result<(), ProposeError> {
        let max_bytes = self.shared().max_command_bytes;
        if bytes > max_bytes { Err(ProposeError::TooLarge { bytes, max_bytes }) } else { Ok(()) }
    }

    /// Passes a command or an internal entry to the node, and returns the receiver of the response.
    /// If the runtime shuts down, it gets no response, and the outcome is unknown.
    ///
    /// Set `may_take_long` if the state machine may need long for this entry, or for one before it.
    /// The request timeout then limits only the time until the commit.
    pub(super) fn send_entry(
        &self,
        kind: EntryKind,
        command: Bytes,
        may_take_long: bool,
    ) -> Result<Receiver<Result<Applied, ProposeError>>, ProposeError> {
        self.send_entry_until(kind, command, may_take_long, None)
    }

    /// Like [`send_entry`](Self::send_entry), with a deadline instead of the request timeout.
    pub(super) fn send_entry_until(
        &self,
        kind: EntryKind,
        command: Bytes,
        may_take_long: bool,
        deadline: Option<Instant>,
    ) -> Result<Receiver<Result<Applied, ProposeError>>, ProposeError> {
        self.check_size(command.len())?;
        let permit = self.shared().budget.take(command.len() + COMMAND_OVERHEAD_BYTES);
        let permit = permit.map_err(|limit| ProposeError::Overloaded { limit })?;
        let (responder, response) = Responder::local();
        let caller = ProposeCaller {
            responder,
            deadline,
            permit,
            kind,
            may_take_long,
            continues_atomic_batch: false,
            has_entry_index: false,
        };
        self.send(Call::Propose(command, caller), |limit| ProposeError::Overloaded { limit })?;
        Ok(response)
    }

    /// Returns an error unless all members can apply commands of this version of the application.
    ///
    /// Call it before [`propose`](Self::propose) if the command needs a version higher than 1. A
    /// typed [`Node`](crate::Node) does so itself.
    ///
    /// In a new cluster, the call waits until the servers have announced their versions.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NotYet`] if a member runs a release with an older
    /// [`Config::application_version`](crate::Config::application_version), or if the version is
    /// [pinned](crate::Change::HoldVersion).
    pub async fn ensure_version(&self, application: u32) -> Result<(), ProposeError> {
        self.ensure_versions(Version { kontiki: 0, application }).await
    }

    /// Like [`ensure_version`](Self::ensure_version), but also for kontiki's own data.
    pub(crate) async fn ensure_versions(&self, needs: Version) -> Result<(), ProposeError> {
        let is_active = || self.with_state(|node| node.membership.version().includes(needs));
        if is_active() {
            return Ok(());
        }
        let (mut watch, deadline) = (self.watch(), self.deadline());
        // This server may not have applied the change of the version yet.
        self.ensure_linearizable().await?;
        while !is_active() {
            let may_follow = self.with_state(|node| may_support(&node.membership, needs));
            if !may_follow || !self.wait_for_change(&mut watch, deadline).await {
                let active = self.with_state(|node| node.membership.version());
                return Err(ProposeError::NotYet { needs: needs.max(active), active });
            }
        }
        Ok(())
    }
}

/// Returns whether the leader will make `needs` the active version, or may do so when all members
/// have announced their versions.
pub(super) fn may_support(membership: &Membership, needs: Version) -> bool {
    let supports = |version: Version| version.is_unknown() || version.includes(needs);
    !membership.is_version_held() && membership.members().all(|member| supports(member.version))
}
