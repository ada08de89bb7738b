//! What the task of the state machine does for a state in a database.
//!
//! It lets the database fsync before a [`Checkpoint`] is written, records this server as the owner
//! of the database, and captures the database for followers and backups.
//!
//! An *upload* restores a backup into a running cluster. The backup travels through the log in many
//! entries, and replaces the state at the last one. No command is applied in between.

use std::sync::Arc;

use super::applier::Applier;
use super::disk_failure::machine_failed;
use super::task_state::Database;
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::lock::lock;
use crate::common::version::Version;
use crate::driver::existing_data::{seems_to_have_data, warn_of_unprotected};
use crate::driver::jobs::call_application;
use crate::driver::messages::{JobDone, SaveError, SnapshotKind, UploadEvent};
use crate::driver::snapshots::save::{Checkpoint, export, write_checkpoint, write_snapshot};
use crate::error::StopReason;
use crate::membership::Membership;
use crate::results::database::DatabaseMismatch;
use crate::state::machine::{BoxError, Snapshot};
use crate::storage::SnapshotMeta;

/// What the node does when a snapshot is due.
enum SavePlan {
    /// It retries later, because the database has not fsynced its last change yet.
    AwaitSync {
        synced: LogId,
        last_change: LogId,
    },
    Checkpoint(SnapshotMeta, Checkpoint),
    /// It writes the whole state to a file.
    Snapshot(SnapshotMeta),
}

/// What protects the state against a power failure.
enum Durability {
    /// The state machine has fsynced its database up to this position.
    Database {
        synced: LogId,
    },
    SnapshotFiles,
}

impl Applier {
    /// Starts to write a checkpoint if the state is in a database, and otherwise a snapshot.
    pub(super) async fn save(&mut self, meta: SnapshotMeta) -> Result<JobDone, StopReason> {
        self.database.may_be_unreplicated = false;
        self.report_changes().await?;

        match self.plan_save(meta).await? {
            SavePlan::AwaitSync { synced, last_change } => {
                self.node.shared.job_done(JobDone::NotSynced { synced, last_change });
            }
            SavePlan::Checkpoint(meta, checkpoint) => {
                let snapshots = Arc::clone(&self.node.snapshots);
                let shared = Arc::clone(&self.node.shared);
                self.node.spawn_job(async move {
                    let written = write_checkpoint(&*snapshots, &shared, meta, &checkpoint).await;
                    JobDone::SnapshotTaken(written)
                });
            }
            SavePlan::Snapshot(meta) => return Ok(self.capture(meta).await),
        }
        Ok(JobDone::ApplierIdle)
    }

    /// Decides how to save the state at the position in `meta`. A state in memory needs a complete
    /// snapshot. A database needs only a checkpoint, but must first have fsynced its last change.
    async fn plan_save(&mut self, meta: SnapshotMeta) -> Result<SavePlan, StopReason> {
        // After a rollback, an older release could not read a checkpoint, and would not start. The
        // first snapshot of a cluster always has version 1. So it is complete, and includes what
        // the database contained before the cluster existed, which no log entry could restore.
        let version = Membership::decode(meta.system.clone()).unwrap_or_default().version();
        if version.kontiki < Version::CHECKPOINTS {
            return Ok(SavePlan::Snapshot(meta));
        }

        let Durability::Database { synced } = self.sync().await? else {
            return Ok(SavePlan::Snapshot(meta));
        };

        // A deadline or a membership change may have changed the database after the last command.
        // Only the state machine knows that.
        let applied = self.machine.applied().await;
        let applied = applied.map_err(|error| stop_reason("applied", &error))?;
        // The position in `meta` would be wrong here. The database never sees most internal
        // entries, so in an idle cluster, it would never reach that position.
        let last_change = applied.max(self.database.last_command);

        // The sessions must be those at the position of the checkpoint. With newer ones, a command
        // that is replayed after a restart would count as a duplicate, and be skipped.
        let sessions = self.sessions.encode_without_responses();
        let (meta, checkpoint) = match self.database.pending_checkpoint.take() {
            // An fsync in the background always lags under load. It reaches the earlier position
            // in the end, but never a position that moves with each attempt.
            Some(earlier) if synced < last_change => earlier,
            _ => (meta, Checkpoint { last_change, sessions }),
        };

        // A checkpoint permits log compaction. If the power failed before the fsync, the last
        // commands would be neither in the database nor in the log.
        let needed = checkpoint.last_change;
        if synced < needed {
            self.database.pending_checkpoint = Some((meta, checkpoint));
            return Ok(SavePlan::AwaitSync { synced, last_change: needed });
        }
        Ok(SavePlan::Checkpoint(meta, checkpoint))
    }

    /// Captures the state `copies` times, and starts to export it to another server or a backup.
    pub(super) async fn export(
        &mut self,
        meta: SnapshotMeta,
        copies: usize,
    ) -> Result<JobDone, StopReason> {
        self.report_changes().await?;

        // During the upload of a backup, the state from before the upload may be captured already.
        let has_started = self.export_old_state(&meta, copies);
        if has_started {
            return Ok(JobDone::ApplierIdle);
        }

        let states = match self.capture_copies(meta.log_id, copies).await {
            Ok(states) => states,
            Err(reason) => {
                self.node.shared.job_done(JobDone::SnapshotTaken(Err(SaveError::State(reason))));
                return Ok(JobDone::ApplierIdle);
            }
        };

        // The export may write a file at this position. A checkpoint at an earlier position must
        // not be written after it, because the newest snapshot would then go back.
        self.database.pending_checkpoint = None;

        // During an upload, the export has the position and the sessions from before the upload.
        let sessions = match self.uploads.current() {
            Some(upload) => upload.sessions.clone(),
            None => self.sessions.encode(),
        };
        let snapshots = Arc::clone(&self.node.snapshots);
        let shared = Arc::clone(&self.node.shared);
        let job = async move { export(&*snapshots, &shared, meta, sessions, states).await };
        self.node.spawn_job(job);
        Ok(JobDone::ApplierIdle)
    }

    /// Captures a database before a deadline or a membership change at `position`, if that may be
    /// the first change of the database during an upload.
    ///
    /// A follower that needs a snapshot must start before the upload, or it would miss parts of the
    /// backup. If the quorum needs this follower, the upload cannot end without it. So if the
    /// earlier state were gone, the cluster would be stuck. That state is therefore written to an
    /// ordinary snapshot. A capture can be read only once, so there are spare ones for failures.
    pub(super) async fn capture_pre_upload_state(
        &mut self,
        position: LogId,
    ) -> Option<Vec<Box<dyn Snapshot>>> {
        let begun_at = self.uploads.current()?.begun_at;
        if position <= begun_at {
            return None;
        }

        let applied = self.machine.applied().await.ok()?;
        // A state in memory already has a snapshot from before the upload. If the database has
        // changed since then, the first change has captured it.
        if applied == LogId::default() || applied > begun_at {
            return None;
        }

        let mut states = Vec::new();
        for _ in 0..MAX_OLD_STATES {
            match self.capture_machine().await {
                Ok(state) => states.push(state),
                Err(reason) => tracing::warn!(reason, "cannot capture the state"),
            }
        }
        (!states.is_empty()).then_some(states)
    }

    /// Keeps the result of [`capture_pre_upload_state`](Self::capture_pre_upload_state) until it is
    /// written to a file. Drops it if the database has not changed after all.
    pub(super) async fn keep_old_state_if_changed(
        &mut self,
        old_states: Option<Vec<Box<dyn Snapshot>>>,
    ) {
        let Some(states) = old_states else { return };
        let Some(upload) = self.uploads.current() else { return };

        let applied = self.machine.applied().await;
        let is_unchanged = applied.is_ok_and(|applied| applied < upload.begun_at);
        if !is_unchanged {
            *lock(&upload.old_states) = states;
            self.node.shared.job_done(JobDone::Upload(UploadEvent::OldStateKept(upload.id)));
        }
    }

    /// Starts to export the state that was captured before the current upload changed the database.
    /// Returns `false` if no such capture is available.
    ///
    /// The first attempt writes a file, which serves several transfers and survives a restart.
    /// After a failure, the disk may stay full, so later attempts stream the state if they can.
    fn export_old_state(&mut self, meta: &SnapshotMeta, copies: usize) -> bool {
        let Some(upload) = self.uploads.current() else { return false };

        // Each attempt consumes one capture. A backup that reads the state twice must not use up
        // the captures that a follower needs.
        let mut captures = lock(&upload.old_states);
        let is_first_attempt = captures.len() == MAX_OLD_STATES;
        if !is_first_attempt && copies != 1 {
            return false;
        }
        let Some(state) = captures.pop() else { return false };

        // An earlier checkpoint must not follow this file, or the newest snapshot would go back.
        self.database.pending_checkpoint = None;

        let spare_captures = Arc::downgrade(&upload.old_states);
        let meta = meta.clone();
        let sessions = upload.sessions.clone();
        let snapshots = Arc::clone(&self.node.snapshots);
        let shared = Arc::clone(&self.node.shared);
        self.node.spawn_job(async move {
            let done = if is_first_attempt {
                let kind = SnapshotKind::Copy;
                let written = write_snapshot(&*snapshots, &shared, meta, sessions, state, kind);
                JobDone::SnapshotTaken(written.await)
            } else {
                export(&*snapshots, &shared, meta, sessions, vec![state]).await
            };

            // Each capture keeps the database from reusing space, so drop them once a file exists.
            let has_file = matches!(done, JobDone::SnapshotTaken(Ok(_)));
            if has_file && let Some(spare_captures) = spare_captures.upgrade() {
                lock(&spare_captures).clear();
            }
            done
        });
        true
    }

    /// Captures the state at `position` several times. Returns the reason if this fails.
    async fn capture_copies(
        &mut self,
        position: LogId,
        copies: usize,
    ) -> Result<Vec<Box<dyn Snapshot>>, String> {
        // During an upload, `position` is before the upload. If a newer state were sent under that
        // position, the follower would apply the later changes a second time.
        if self.uploads.is_active() {
            let applied =
                self.machine.applied().await.map_err(|error| Chain(&*error).to_string())?;
            if applied > position {
                return Err("the state has changed during an unfinished restore".into());
            }
        }

        let mut states = Vec::new();
        for _ in 0..copies {
            states.push(self.capture_machine().await?);
        }
        Ok(states)
    }

    /// Records this server as the owner of the database. Stops the node if another server owns it:
    /// two servers that share a database would apply each command twice.
    pub(super) async fn bind_owner(&mut self) -> Result<(), StopReason> {
        let id = self.node.shared.id();
        let owner = call_application(self.machine.lock().await.claim(id)).await;
        let owner = owner.map_err(|error| stop_reason("claim", &error))?;
        if owner != id {
            let mismatch = DatabaseMismatch::OtherOwner { owner, id };
            return Err(StopReason::StateMachine(mismatch.to_string().into()));
        }

        self.database.has_owner = true;
        Ok(())
    }

    /// Warns if the state of the cluster is about to replace what seems to be existing data.
    pub(super) async fn warn_before_first_restore(&mut self) {
        if !self.database.may_be_unreplicated {
            return;
        }
        self.database.may_be_unreplicated = false;

        let has_data = seems_to_have_data(&mut **self.machine.lock().await).await;
        if has_data {
            warn_of_unprotected("and the state of the cluster replaces it");
        }
    }

    /// Makes a newly restored state durable, with this server as its owner. Returns the kind of the
    /// file that it came from.
    pub(super) async fn finish_restore(&mut self) -> Result<SnapshotKind, StopReason> {
        self.database = Database::default();
        self.bind_owner().await?;
        Ok(match self.sync().await? {
            Durability::Database { .. } => SnapshotKind::Copy,
            Durability::SnapshotFiles => SnapshotKind::State,
        })
    }

    /// Lets the database fsync. A failure stops the node, because the kernel may have dropped the
    /// unwritten pages, so that a second fsync would succeed without them.
    async fn sync(&mut self) -> Result<Durability, StopReason> {
        let synced = call_application(self.machine.lock().await.sync()).await;
        let synced = synced.map_err(|error| stop_reason("sync", &error))?;
        if synced == LogId::default() {
            return Ok(Durability::SnapshotFiles);
        }
        Ok(Durability::Database { synced })
    }
}

fn stop_reason(method: &str, error: &BoxError) -> StopReason {
    let problem = format!("`{method}` failed: {}", Chain(&**error));
    machine_failed(problem, error)
}

/// The number of attempts to export the state from before an upload.
const MAX_OLD_STATES: usize = 4;
