//! Rebuilds the client sessions at startup, for a state machine that stores its state on disk.
//!
//! The sessions, which deduplicate commands, are stored in the last snapshot or checkpoint. The
//! state machine may have applied later commands, and would apply them twice if a client retried
//! them. So the node replays these commands into the sessions, without passing them to the state
//! machine.

use async_trait::async_trait;
use bytes::Bytes;

use super::applier::Applier;
use crate::common::error_chain::Chain;
use crate::core::ApplyJob;
use crate::error::StopReason;
use crate::results::operations::StartError;
use crate::runtime::ByteReader;
use crate::state::machine::{BoxError, Command, Snapshot, StateMachine};
use crate::storage::SnapshotMeta;

impl Applier {
    /// Rebuilds the client sessions, which deduplicate commands, for a state machine on disk.
    ///
    /// The sessions come from the last snapshot, but the state machine has also applied the later
    /// commands in `job`. This replays them into the sessions only, and returns their number. Call
    /// it before the node starts, because a snapshot from the leader could remove them from the
    /// log.
    pub(crate) async fn restore_sessions(&mut self, job: ApplyJob) -> Result<u64, StartError> {
        // A log entry can hold several commands, and the state machine may have applied only some
        // of them. The replay covers the commands before `first_unapplied`, and normal operation
        // the rest, so that no command is repeated or skipped.
        let first_unapplied = job.last.index + 1;
        let has_entries_to_replay = !job.missing.is_empty();
        if !has_entries_to_replay {
            self.progress.apply_only(first_unapplied..u64::MAX);
            return Ok(0);
        }

        // Apply the commands as usual, but to a no-op state machine.
        let machine = self.machine.substitute(Box::new(AlreadyApplied));
        self.progress.apply_only(0..first_unapplied);
        let result = self.apply(job, None).await;
        self.progress.apply_only(first_unapplied..u64::MAX);
        self.machine = machine;

        // The no-op state machine has returned empty responses. A client that retries must not
        // receive one as the response to its command.
        self.sessions.clear_responses();

        match result {
            Ok(applied) => Ok(applied.count),
            Err(StopReason::Storage(error)) => Err(error.into()),
            Err(reason) => Err(StartError::Inconsistent(Chain(&reason).to_string())),
        }
    }
}

/// A no-op state machine that stands in for the real one during the replay.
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

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}
