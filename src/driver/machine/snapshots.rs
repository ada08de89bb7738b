//! Captures the state of the state machine, and replaces it by a snapshot from the leader.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use super::applier::Applier;
use super::call_times::timed;
use super::disk_failure::{disk_failed, is_disk_failure};
use crate::common::error_chain::Chain;
use crate::driver::jobs::{call_application, caught, spawn_job};
use crate::driver::messages::{Cost, JobDone, SaveError, SnapshotKind, TakenSnapshot};
use crate::driver::snapshots::save::{prune, read_sessions, restore_cost, write_snapshot};
use crate::error::StopReason;
use crate::state::machine::Snapshot;
use crate::storage::{SnapshotMeta, StorageError};

impl Applier {
    /// Starts to write a snapshot.
    pub(super) async fn capture(&mut self, meta: SnapshotMeta) -> JobDone {
        let began = self.runtime.now();
        let state = match self.capture_machine().await {
            Ok(state) => state,
            Err(reason) => {
                self.shared.job_done(JobDone::SnapshotTaken(Err(SaveError::State(reason))));
                return JobDone::ApplierIdle;
            }
        };
        let sessions = self.sessions.encode();
        let (snapshots, shared) = (Arc::clone(&self.snapshots), Arc::clone(&self.shared));
        spawn_job(&*self.runtime, &self.shared, async move {
            let written =
                write_snapshot(&*snapshots, &shared, meta, sessions, state, SnapshotKind::State)
                    .await;
            let time = shared.now().saturating_duration_since(began);
            let with_time =
                |it: TakenSnapshot| TakenSnapshot { cost: Cost { time, ..it.cost }, ..it };
            JobDone::SnapshotTaken(written.map(with_time))
        });
        JobDone::ApplierIdle
    }

    /// Starts a test of the state if one is due.
    pub(super) async fn test_state(&mut self) {
        // A check of an uploaded state uses the state machine, and this task must not wait for it.
        if self.state_tests.is_due()
            && self.upload.is_none()
            && self.shared.takes_snapshots()
            && let Some(decoder) = self.shared.snapshot_decoder()
        {
            let state = self.capture_machine().await;
            self.state_tests.start(state, decoder, &*self.runtime, &self.shared);
        }
    }

    /// Captures the state of the state machine. Returns the reason if this fails.
    pub(super) async fn capture_machine(&mut self) -> Result<Box<dyn Snapshot>, String> {
        let mut machine = self.machine.lock().await;
        let capture = self.shared.stragglers.track(caught(machine.snapshot()));
        let (captured, time) = timed(&*self.runtime, pin!(capture)).await;
        drop(machine);
        self.call_times.captured(time.total, &self.shared);
        let captured = captured.map_err(|panic| format!("capturing it panicked: {panic}"))?;
        captured.map_err(|error| Chain(&*error).to_string())
    }

    pub(super) async fn restore(&mut self, meta: SnapshotMeta) -> Result<JobDone, StopReason> {
        let began = self.runtime.now();
        self.warn_before_first_restore().await;
        let mut reader = match self.snapshots.open(&meta, 0).await {
            Err(error) if is_transient(&error) => return Ok(JobDone::NotRestored(meta, error)),
            opened => opened?,
        };
        let sessions = read_sessions(&mut reader).await;
        self.sessions = sessions.map_err(StorageError::io("reading a snapshot"))?;
        (self.upload, self.callbacks) = Default::default();
        self.publish_time();
        self.state_tests.restored(meta.size_bytes);
        let restored = call_application(self.machine.lock().await.restore(&meta, reader)).await;
        restored.map_err(|error| {
            let problem = Chain(&*error).to_string();
            match is_disk_failure(&*error) {
                true => disk_failed(&problem),
                false => StopReason::StateMachine(problem.into()),
            }
        })?;
        let time = self.runtime.now().saturating_duration_since(began);
        let cost = restore_cost(&meta, &self.sessions, time);
        let kind = self.finish_restore().await?;
        // The log begins here now, so older snapshots are useless.
        prune(&*self.snapshots, &self.shared, meta.log_id, 1).await;
        Ok(JobDone::Restored { log_id: meta.log_id, kind, cost })
    }
}

/// Returns whether opening a snapshot may succeed later, for example when descriptors are available
/// again.
fn is_transient(error: &StorageError) -> bool {
    matches!(error, StorageError::Io { source, .. } if source.kind() != io::ErrorKind::NotFound)
}
