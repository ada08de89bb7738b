//! Passes a single command or internal entry to the event loop.

use std::time::Instant;

use bytes::Bytes;

use crate::common::oneshot::Receiver;
use crate::config::COMMAND_OVERHEAD_BYTES;
use crate::driver::{Call, ProposeCaller, Responder};
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::storage::EntryKind;

impl Raft {
    /// Passes a command or an internal entry to the node, and returns the receiver of the response.
    /// If the runtime shuts down, it gets no response, and the outcome is unknown.
    ///
    /// Set `may_take_long` if the state machine may need long for this entry, or for one before it.
    /// The request timeout then limits only the time until the commit.
    pub(in crate::handle) fn send_entry(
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
}
