//! Passes a single command or internal entry to the event loop.

use std::time::Instant;

use bytes::Bytes;

use crate::common::oneshot::Receiver;
use crate::config::COMMAND_OVERHEAD_BYTES;
use crate::driver::{Call, InternalEntry, Presence, ProposeCaller, Responder};
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::storage::EntryKind;

/// The step that an entry must reach before its request times out.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum TimeLimit {
    /// This server must have applied the entry.
    UntilApplied,
    /// The entry must be committed. The state machine may then need any time for this entry, or
    /// for an earlier one.
    UntilCommitted,
}

impl Raft {
    /// Proposes an internal entry, and waits until this server has applied it.
    #[cfg(any(feature = "backup", all(feature = "storage-file", feature = "typed")))]
    pub(crate) async fn propose_internal(
        &self,
        entry: &InternalEntry,
    ) -> Result<Applied, ProposeError> {
        let response =
            self.send_entry(EntryKind::System, entry.encode(), TimeLimit::UntilApplied, None)?;
        response.await.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Proposes an internal entry, and waits as long as the state machine needs to apply it.
    pub(in crate::handle) async fn propose_long(
        &self,
        entry: &InternalEntry,
    ) -> Result<Applied, ProposeError> {
        let response =
            self.send_entry(EntryKind::System, entry.encode(), TimeLimit::UntilCommitted, None)?;
        self.advise(response.await.unwrap_or(Err(ProposeError::Unknown)))
    }

    /// Passes a command or an internal entry to the node, and returns the receiver of the response.
    /// If the runtime shuts down, the receiver gets no response, and the outcome is unknown.
    ///
    /// `deadline` replaces the request timeout, and `time_limit` says whether it also covers
    /// applying the entry.
    pub(super) fn send_entry(
        &self,
        kind: EntryKind,
        command: Bytes,
        time_limit: TimeLimit,
        deadline: Option<Instant>,
    ) -> Result<Receiver<Result<Applied, ProposeError>>, ProposeError> {
        self.check_size(command.len())?;

        // Reserve the command's share of the limit on pending bytes.
        let overloaded = |limit| ProposeError::Overloaded { limit };
        let bytes = command.len() + COMMAND_OVERHEAD_BYTES;
        let permit = self.shared().budget.take(bytes).map_err(overloaded)?;

        let (responder, response) = Responder::local();
        let caller = ProposeCaller {
            responder,
            deadline,
            permit,
            kind,
            may_take_long: time_limit == TimeLimit::UntilCommitted,
            continues_atomic_batch: false,
            has_entry_index: false,
            follows_unknown: false,
            presence: Presence::default(),
        };
        self.send(Call::Propose(command, caller), overloaded)?;
        Ok(response)
    }
}
