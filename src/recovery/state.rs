//! The state of a stopped server.

use std::collections::BTreeSet;
use std::sync::PoisonError;

use super::skip::{Content, SkippedKind, contents};
use super::{LogEnd, RecoveryError, Skipped, StoppedServer};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::core::committed_membership;
use crate::driver::read_sessions;
use crate::membership::Membership;
use crate::state::machine::{BoxError, Command, StateMachine};
use crate::storage::StorageError;

impl StoppedServer {
    /// Restores the newest snapshot to `machine`, which keeps its state in memory, and applies all
    /// later commands of the log. The last ones may not be committed.
    pub(crate) async fn load(
        &mut self,
        machine: &mut dyn StateMachine,
    ) -> Result<(), RecoveryError> {
        let (positions, snapshot) = (self.positions(), self.newest_snapshot().await?);
        let mut applied = LogId::default();
        if let Some(meta) = snapshot {
            let mut state = self.snapshots.open(&meta, 0).await?;
            read_sessions(&mut state).await.map_err(StorageError::io("reading a snapshot"))?;
            machine.restore(&meta, state).await.map_err(unreadable)?;
            applied = meta.log_id;
        }
        if applied.index < self.base().index {
            let reason = format!("there is no snapshot of {}, after which it begins", self.base());
            return Err(RecoveryError::Inconsistent(reason));
        }
        let log = self.log.get_mut().unwrap_or_else(PoisonError::into_inner);
        let first = positions.entry(applied.index).next().0;
        let rest = first..self.recovered.last.index + 1;
        let skipped = Skipped::new(positions);
        let mut end = LogEnd { reader: log.store().reader(), rest, skipped };
        let mut attempts = BTreeSet::new();
        while let Some(entries) = end.next().await? {
            let mut commands = Vec::new();
            for (log_id, content) in entries.iter().flat_map(|entry| contents(entry, positions)) {
                match content {
                    Content::Command(SkippedKind::Restoration, _) => {
                        let reason = format!("it contains a restored backup at {log_id}");
                        return Err(RecoveryError::Inconsistent(reason));
                    }
                    // Only the first attempt has an effect.
                    Content::Command(SkippedKind::Session(id), _) if !attempts.insert(id) => {}
                    Content::Command(_, data) => commands.push(Command { log_id, data }),
                    Content::Other(_) | Content::Skipped => {}
                }
            }
            machine.apply_without_responses(commands).await.map_err(unreadable)?;
        }
        Ok(())
    }

    /// Returns the newest membership that is known to be committed.
    pub(crate) async fn committed_membership(&self) -> Result<Membership, RecoveryError> {
        let snapshot = self.newest_snapshot().await?;
        let committed = committed_membership(&self.recovered, snapshot.as_ref());
        committed.map_err(RecoveryError::Inconsistent)
    }
}

fn unreadable(error: BoxError) -> RecoveryError {
    RecoveryError::Inconsistent(format!("its state cannot be read: {}", Chain(&*error)))
}
