//! Captures the state of the state machine, and replaces it by a snapshot from the leader.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use super::applier::Applier;
use super::call_times::timed;
use super::disk_failure::machine_failed;
use super::progress::Callbacks;
use crate::common::error_chain::Chain;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::{call_application, caught};
use crate::driver::shared::node_state::NodeState;
use crate::driver::snapshots::results::{SaveError, SnapshotKind};
use crate::driver::snapshots::save::{prune, read_sessions, restore_cost, write_snapshot};
use crate::error::StopReason;
use crate::state::machine::Snapshot;
use crate::storage::{SnapshotMeta, StorageError};

impl Applier {
    /// Takes a point-in-time view of the state, and starts a job that writes it to a snapshot. The
    /// outcome is reported as `SnapshotTaken`. The result only says that this task is free again.
    pub(crate) async fn capture(&mut self, meta: SnapshotMeta) -> JobDone {
        let began = self.node.now();
        let state = match self.capture_machine().await {
            Ok(state) => state,
            Err(reason) => {
                self.node.shared.job_done(JobDone::SnapshotTaken(Err(SaveError::State(reason))));
                return JobDone::ApplierIdle;
            }
        };

        let sessions = self.sessions.encode();
        let pause = self.node.now().saturating_duration_since(began);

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
        JobDone::ApplierIdle
    }

    /// Starts to test whether the state can be saved and read back, if such a test is due.
    pub(crate) async fn test_snapshot_if_due(&mut self) {
        // A check of an uploaded state uses the state machine, and this task must not wait for it.
        if self.state_tests.is_due()
            && !self.uploads.is_active()
            && self.node.shared.takes_snapshots()
            && let Some(decoder) = self.node.shared.snapshot_decoder()
        {
            let state = self.capture_machine().await;
            self.state_tests.start(state, decoder, &*self.node.runtime, &self.node.shared);
        }
    }

    /// Lets the state machine know once this server has begun to serve.
    pub(crate) fn note_serving(&self) {
        let shared = &self.node.shared;
        if !shared.applying.loss.is_serving() && shared.with_state(NodeState::has_served) {
            shared.applying.loss.begin_serving();
        }
    }

    /// Reports that the state has lost stored data, or is complete again, like a test result.
    pub(crate) fn report_loss(&mut self) {
        let loss = self.node.shared.applying.loss.reason();
        if self.has_reported_loss != loss.is_some() {
            self.has_reported_loss = loss.is_some();
            let result = loss.map_or(Ok(()), Err);
            self.node.shared.job_done(JobDone::StateTested(Some(result)));
        }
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

        self.prepare_for_restored_state(&meta);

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

        let owner = self.node.shared.id().to_raft();
        self.change_record(|record| record.received(owner, meta.log_id.index));

        // Older snapshots are useless: the log begins at this one, or their state was outvoted.
        prune(&*self.node.snapshots, &self.node.shared, meta.log_id, 1).await;
        Ok(JobDone::Restored { log_id: meta.log_id, kind, cost })
    }

    /// Adapts this task to the snapshot `meta`, whose sessions have just been loaded.
    fn prepare_for_restored_state(&mut self, meta: &SnapshotMeta) {
        // Drop what belongs to the old state: a partly uploaded backup, and pending callbacks.
        if self.uploads.cancel().is_some() {
            // The snapshot does not tell how the restore has ended.
            self.node.shared.show(|status| status.restore = None);
        }
        self.callbacks = Callbacks::default();

        // The replicated clock was loaded with the sessions.
        self.publish_time();
        // The periodic test of encoding and decoding the state runs only if the state is small.
        self.state_tests.restored(meta.size_bytes);
    }
}

/// Returns whether opening a snapshot may succeed later, for example when descriptors are available
/// again.
fn is_transient(error: &StorageError) -> bool {
    matches!(error, StorageError::Io { source, .. } if source.kind() != io::ErrorKind::NotFound)
}
