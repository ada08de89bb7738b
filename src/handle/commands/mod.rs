//! Commands. `propose`, `propose_many` and `propose_once` all begin in `prepare.rs`.

use std::slice;

use bytes::Bytes;

mod atomic_batch;
mod client_session;
mod detached;
mod envelopes;
mod first_attempt;
mod own_session;
mod prepare;
mod results;
mod send;
mod sessions;
mod versions;

pub(super) use self::atomic_batch::AtomicBatchLimits;
pub use self::client_session::Session;
pub(super) use self::envelopes::Envelopes;
pub(super) use self::own_session::OwnSession;
use self::results::only;
use self::send::TimeLimit;
use super::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::state::sessions::COMMAND_HEAD_BYTES;
use crate::storage::EntryKind;

impl Raft {
    /// Replicates a command, applies it, and returns the response of this server's state machine.
    ///
    /// Every server accepts commands. A server that does not lead forwards them to the leader, and
    /// responds after it has applied the command itself. A caller can therefore read its own writes
    /// on the same server.
    ///
    /// Dropping the future does not cancel the command. But an overloaded server discards the
    /// commands without a caller that are not in the log yet.
    ///
    /// # Errors
    ///
    /// See [`ProposeError`], which states for each error whether the command may have been applied.
    /// The call ends within [`Config::request_timeout`](crate::Config::request_timeout) and one
    /// tick after the node's task has received it. A blocked executor can delay that.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Applied, ProposeError> {
        let mut command = command.into();
        let prepared = match self.prepare(self.command_kind(), slice::from_mut(&mut command)) {
            Ok(prepared) => prepared,
            // Without the box, this rare case would enlarge the future of every call.
            Err(refusal) => return only(Box::pin(refusal.into_results(1)).await),
        };
        let Some(kind) = prepared.kind else {
            return only(self.propose_after_wait(vec![command]).await);
        };

        if let Some(session) = &self.handle.own_session {
            return self.propose_exactly_once(session, kind, command).await;
        }

        let response = self.send_entry(kind, command, TimeLimit::UntilApplied, None)?;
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
        // A stopped node rejects the command later, with the reason for its stop.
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
}
