//! Restores the sessions of a server whose state machine stores its state on disk.
//!
//! Such a state machine may have applied commands after the last snapshot, which contains the
//! sessions. The node reads these commands again, but does not pass them to the state machine. The
//! last one may be in the middle of an entry.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::lock::Mutex;

use super::applier::Applier;
use crate::common::error_chain::Chain;
use crate::core::ApplyJob;
use crate::error::StopReason;
use crate::results::operations::StartError;
use crate::runtime::ByteReader;
use crate::state::machine::{BoxError, Command, Snapshot, StateMachine};
use crate::storage::SnapshotMeta;

impl Applier {
    /// Reads the commands that the state machine has applied since the last snapshot. Returns their
    /// number. Call this before the node starts, because a snapshot of the leader could remove
    /// them.
    pub(crate) async fn restore_sessions(&mut self, applied: ApplyJob) -> Result<u64, StartError> {
        let next = applied.last.index + 1;
        if applied.missing.is_empty() {
            self.range = next..u64::MAX;
            return Ok(0);
        }
        let stand_in: Box<dyn StateMachine> = Box::new(AlreadyApplied);
        let machine = std::mem::replace(&mut self.machine, Arc::new(Mutex::new(stand_in)));
        self.range = 0..next;
        let result = self.apply(applied, false).await;
        self.range = next..u64::MAX;
        self.machine = machine;
        // The responses to these commands are unknown.
        self.sessions.clear_responses();
        match result {
            Ok(applied) => Ok(applied.count),
            Err(StopReason::Storage(error)) => Err(error.into()),
            Err(reason) => Err(StartError::Inconsistent(Chain(&reason).to_string())),
        }
    }
}

/// Replaces the state machine while commands are read that it has applied already.
struct AlreadyApplied;

#[async_trait]
impl StateMachine for AlreadyApplied {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.apply(commands).await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Err("the node has not started yet".into())
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }
}
