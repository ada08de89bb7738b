//! Captures the state of the state machine, and replaces it by a snapshot from the leader.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use super::applier::Applier;
use super::call_times::timed;
use super::disk_failure::machine_failed;
use crate::common::error_chain::Chain;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::{call_application, caught};
use crate::driver::snapshots::results::{SaveError, SnapshotKind};
use crate::driver::snapshots::save::{prune, read_sessions, restore_cost, write_snapshot};
use crate::error::StopReason;
use crate::state::machine::Snapshot;
use crate::storage::{SnapshotMeta, StorageError};

impl Applier {
    /// Starts to save the state at the position in `meta`, so that the log can be compacted. The
    /// outcome is reported as `SnapshotTaken`. The result only says that this task is free again.
    pub(super) async fn save(&mut self, meta: SnapshotMeta) -> Result<JobDone, StopReason> {
        self.deliver_membership_changes().await?;

        // A database is on disk already, and needs only a checkpoint.
        match self.sync_for_checkpoint(&meta).await? {
            Some(synced) => self.start_checkpoint(meta, synced).await?,
            None => self.capture(meta).await,
        }
        Ok(JobDone::ApplierIdle)
    }

    /// Takes a point-in-time view of the state, and starts a job that writes it to a snapshot.
    async fn capture(&mut self, meta: SnapshotMeta) {
        let began = self.node.now();
        let state = match self.capture_machine().await {
            Ok(state) => state,
            Err(reason) => {
                self.node.shared.job_done(JobDone::SnapshotTaken(Err(SaveError::State(reason))));
                return;
            }
        };

        let sessions = self.sessions.encode();
        let pause = self.node.elapsed_since(began);

        let snapshots = Arc::clone(&self.node.snapshots);
        let shared = Arc::clone(&self.node.shared);
        self.node.spawn_job(async move {
            let kind = SnapshotKind::State;
            let mut written =
                write_snapshot(&*snapshots, &shared, meta, sessions, state, kind).await;

            // The cost of the snapshot includes the time of the capture.
            let elapsed = shared.now().saturating_duration_since(began);
            if let Ok(snapshot) = &mut written {
                snapshot.cost.time = elapsed;
                snapshot.pause = pause;
            }
            JobDone::SnapshotTaken(written)
        });
    }

    /// Captures the state of the state machine. Returns the reason if this fails.
    pub(crate) async fn capture_machine(&mut self) -> Result<Box<dyn Snapshot>, String> {
        // The snapshot would replace the only copy of the data that the state lacks.
        if let Some(loss) = self.node.shared.applying.loss.reason() {
            return Err(loss);
        }

        let mut machine = self.machine.lock().await;
        let capture = self.node.shared.stragglers.track(caught(machine.snapshot()));
        let (captured, time) = timed(&*self.node.runtime, pin!(capture)).await;
        drop(machine);
        self.call_times.captured(time.total, &self.node.shared);

        match captured {
            Ok(Ok(state)) => Ok(state),
            Ok(Err(error)) => Err(Chain(&*error).to_string()),
            Err(panic) => Err(format!("capturing it panicked: {panic}")),
        }
    }

    /// Replaces the state and the sessions by a snapshot from the leader. If the file cannot be
    /// opened at the moment, returns `NotRestored`, and the event loop retries.
    pub(crate) async fn restore(&mut self, meta: SnapshotMeta) -> Result<JobDone, StopReason> {
        let began = self.node.now();
        let mut reader = match self.node.snapshots.open(&meta, 0).await {
            Ok(reader) => reader,
            Err(error) if is_transient(&error) => return Ok(JobDone::NotRestored(meta, error)),
            Err(error) => return Err(error.into()),
        };

        // The file begins with the sessions.
        let sessions = read_sessions(&mut reader).await;
        self.sessions = sessions.map_err(StorageError::io("reading a snapshot"))?;
        self.before_snapshot_load(&meta);

        // The state machine reads the rest of the file.
        let mut machine = self.machine.lock().await;
        let restore = self.node.shared.applying.restore(machine.restore(&meta, reader));
        let restored = call_application(restore).await;
        drop(machine);
        restored.map_err(|error| machine_failed(Chain(&*error).to_string(), &error))?;
        let time = self.node.elapsed_since(began);
        let cost = restore_cost(&meta, &self.sessions, time);

        // Make the new state durable. `kind` says whether the file was a copy of a database.
        let kind = self.finish_restore().await?;
        self.after_snapshot_load(&meta);

        // Older snapshots are useless: their state has been replaced.
        prune(&*self.node.snapshots, &self.node.shared, meta.log_id, 1).await;
        Ok(JobDone::Restored { log_id: meta.log_id, kind, cost })
    }
}

/// Returns whether opening a snapshot may succeed later, for example when descriptors are available
/// again.
fn is_transient(error: &StorageError) -> bool {
    matches!(error, StorageError::Io { source, .. } if source.kind() != io::ErrorKind::NotFound)
}
