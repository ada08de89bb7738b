//! The state of a stopped server.

use std::collections::BTreeSet;

use super::skip::{Content, SkippedKind, contents};
use super::{RecoveryError, StoppedServer};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::position::Positions;
use crate::core::committed_membership;
use crate::driver::{SessionTable, read_sessions};
use crate::membership::Membership;
use crate::state::machine::{BoxError, Command, StateMachine};
use crate::state::sessions::CommandId;
use crate::storage::{Entry, StorageError};

impl StoppedServer {
    /// Rebuilds the state of a stopped server in `machine`, which keeps its state in memory:
    /// restores the newest snapshot, and applies all later commands of the log, even those that may
    /// not be committed.
    pub(crate) async fn load(
        &mut self,
        machine: &mut dyn StateMachine,
    ) -> Result<(), RecoveryError> {
        // The log is compacted up to its base, so the snapshot must reach at least that far.
        let (snapshot_end, sessions) = self.restore_snapshot(machine).await?;
        if snapshot_end.index < self.base().index {
            let reason = format!("there is no snapshot of {}, after which it begins", self.base());
            return Err(RecoveryError::Inconsistent(reason));
        }

        // Positions number commands, of which one log entry can hold several.
        let positions = self.positions();
        let last_in_snapshot = positions.entry(snapshot_end.index);
        let mut suffix = self.entries_from(last_in_snapshot.next());

        let mut seen_ids = BTreeSet::new();
        while let Some(entries) = suffix.next().await? {
            let commands = commands_to_apply(&entries, positions, &sessions, &mut seen_ids)?;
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

    /// Restores the newest snapshot to `machine`. Returns its position, which is zero if there is
    /// none, and its client sessions.
    async fn restore_snapshot(
        &self,
        machine: &mut dyn StateMachine,
    ) -> Result<(LogId, SessionTable), RecoveryError> {
        let Some(meta) = self.newest_snapshot().await? else {
            return Ok((LogId::default(), SessionTable::default()));
        };

        // The sessions precede the state.
        let mut state = self.snapshots.open(&meta, 0).await?;
        let sessions =
            read_sessions(&mut state).await.map_err(StorageError::io("reading a snapshot"))?;
        machine.restore(&meta, state).await.map_err(unreadable)?;
        Ok((meta.log_id, sessions))
    }
}

/// Extracts the application's commands from `entries`. `seen_ids` collects the ids of the commands
/// of client sessions across calls, so that their retries are left out.
fn commands_to_apply(
    entries: &[Entry],
    positions: Positions,
    snapshot_sessions: &SessionTable,
    seen_ids: &mut BTreeSet<CommandId>,
) -> Result<Vec<Command>, RecoveryError> {
    let mut commands = Vec::new();
    for (log_id, content) in entries.iter().flat_map(|entry| contents(entry, positions)) {
        match content {
            // This entry replaces the whole state by a backup, which is not replayed here.
            Content::Command(SkippedKind::Restoration, _) => {
                let reason = format!("it contains a restored backup at {log_id}");
                return Err(RecoveryError::Inconsistent(reason));
            }
            Content::Command(SkippedKind::Session(id), data) => {
                // A client may retry a command, but only the first attempt has an effect.
                let is_new_in_log = seen_ids.insert(id);
                if is_new_in_log && !snapshot_sessions.has_applied(id) {
                    commands.push(Command { log_id, data });
                }
            }
            Content::Command(_, data) => commands.push(Command { log_id, data }),
            Content::Other(_) | Content::Skipped => {}
        }
    }
    Ok(commands)
}

fn unreadable(error: BoxError) -> RecoveryError {
    RecoveryError::Inconsistent(format!("its state cannot be read: {}", Chain(&*error)))
}
