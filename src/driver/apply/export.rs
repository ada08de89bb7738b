//! Captures the state for a follower or a backup, if no snapshot file contains it.

use std::sync::Arc;

use super::applier::Applier;
use super::buffered::buffered_copies;
use super::counted::with_counted_size;
use super::task::UnknownSize;
use crate::common::id::LogId;
use crate::driver::job_done::JobDone;
use crate::driver::snapshots::results::SaveError;
use crate::driver::snapshots::save::export;
use crate::error::StopReason;
use crate::state::machine::Snapshot;
use crate::storage::SnapshotMeta;

impl Applier {
    /// Starts to export the state to a lagging follower or a backup. A capture (a point-in-time
    /// view of the state) can be read only once, so this takes `copies` of them. The outcome is
    /// reported separately: the result only says that this task is free again.
    pub(crate) async fn export(
        &mut self,
        meta: SnapshotMeta,
        copies: usize,
        unknown_size: UnknownSize,
    ) -> Result<JobDone, StopReason> {
        self.deliver_membership_changes().await?;

        // A feature may request the state at an earlier position, and may have kept that state.
        let has_started = self.export_old_state(&meta, copies);
        if has_started {
            return Ok(JobDone::ApplierIdle);
        }

        let captured = match unknown_size {
            UnknownSize::Count if self.is_state_in_memory().await => {
                let captured = self.capture_copies(meta.log_id, 1).await;
                captured.map(|mut states| buffered_copies(states.remove(0), copies))
            }
            UnknownSize::Count => {
                self.capture_copies(meta.log_id, copies + 1).await.map(with_counted_size)
            }
            UnknownSize::WriteFile => self.capture_copies(meta.log_id, copies).await,
        };
        match captured {
            Ok(states) => self.spawn_export(meta, states),
            Err(reason) => {
                self.node.shared.job_done(JobDone::SnapshotTaken(Err(SaveError::State(reason))));
            }
        }

        Ok(JobDone::ApplierIdle)
    }

    /// Returns whether the state machine reports no stored position, so that it is no database.
    async fn is_state_in_memory(&mut self) -> bool {
        self.machine.applied().await.is_ok_and(|applied| applied == LogId::default())
    }

    /// Starts a job that exports the captured `states` together with the client sessions.
    fn spawn_export(&mut self, meta: SnapshotMeta, states: Vec<Box<dyn Snapshot>>) {
        // The export may write a snapshot file at this position. Drop the pending checkpoint, which
        // would otherwise be written after that file, but with an older position.
        self.database.pending_checkpoint = None;

        let sessions = self.sessions_for_export();
        let snapshots = Arc::clone(&self.node.snapshots);
        let shared = Arc::clone(&self.node.shared);
        let job = async move { export(&*snapshots, &shared, meta, sessions, states).await };
        self.node.spawn_job(job);
    }

    /// Captures the state at `position` several times. Returns the reason if this fails.
    async fn capture_copies(
        &mut self,
        position: LogId,
        copies: usize,
    ) -> Result<Vec<Box<dyn Snapshot>>, String> {
        self.check_unchanged_since(position).await?;

        let mut states = Vec::new();
        for _ in 0..copies {
            states.push(self.capture_machine().await?);
        }
        Ok(states)
    }
}
