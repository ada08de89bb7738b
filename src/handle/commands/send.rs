//! Passes a single command or internal entry to the event loop.

use std::time::Instant;

use bytes::Bytes;

use crate::common::oneshot::Receiver;
use crate::config::COMMAND_OVERHEAD_BYTES;
use crate::driver::{Call, Presence, ProposeCaller, Responder};
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::storage::EntryKind;

/// The step that an entry must reach before its request times out.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(in crate::handle) enum TimeLimit {
    /// This server must have applied the entry.
    UntilApplied,
    /// The entry must be committed. The state machine may then need any time for this entry, or
    /// for an earlier one.
    UntilCommitted,
}

impl Raft {
    /// Passes a command or an internal entry to the node, and returns the receiver of the response.
    /// If the runtime shuts down, the receiver gets no response, and the outcome is unknown.
    pub(in crate::handle) fn send_entry(
        &self,
        kind: EntryKind,
        command: Bytes,
        time_limit: TimeLimit,
    ) -> Result<Receiver<Result<Applied, ProposeError>>, ProposeError> {
        self.send_entry_until(kind, command, time_limit, None)
    }

    /// Passes a proposal to the node, and returns the receiver of its result. `deadline` replaces
    /// the request timeout, and `time_limit` says whether it also covers applying the entry.
    pub(super) fn send_entry_until(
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
