//! What the task of the state machine does for a state in a database.
//!
//! It lets the database fsync before a [`Checkpoint`] is written, records this server as the owner
//! of the database, and captures the database for followers and backups.
//!
//! An *upload* restores a backup into a running cluster. The backup travels through the log in many
//! entries, and replaces the state at the last one. No command is applied in between.

use std::sync::{Arc, Mutex, Weak};

use super::applier::Applier;
use super::buffered::buffered_copies;
use super::counted::with_counted_size;
use super::disk_failure::machine_failed;
use super::progress::Database;
use super::task::UnknownSize;
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::lock::lock;
use crate::common::version::Version;
use crate::driver::features::events::{FeatureResult, UploadEvent};
use crate::driver::features::restore::uploads::OldStates;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::call_application;
use crate::driver::snapshots::results::{SaveError, SnapshotKind};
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
    pub(crate) async fn save(&mut self, meta: SnapshotMeta) -> Result<JobDone, StopReason> {
        self.deliver_membership_changes().await?;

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

    /// Decides how to save the state at the position in `meta`, so that the log can be compacted.
    ///
    /// A state in memory needs a complete snapshot. A database is on disk already, and needs only a
    /// checkpoint: a small file with its position and the client sessions. The checkpoint must wait
    /// until the database has fsynced its last change.
    async fn plan_save(&mut self, meta: SnapshotMeta) -> Result<SavePlan, StopReason> {
        // Write complete snapshots until the cluster's format version has checkpoints, because an
        // older release could not start from one. A new cluster begins at the oldest version, so
        // its first snapshot is complete, too. That preserves data that predates the log.
        let version = Membership::decode(meta.system.clone()).unwrap_or_default().version();
        if version.kontiki < Version::CHECKPOINTS {
            return Ok(SavePlan::Snapshot(meta));
        }

        let Durability::Database { synced } = self.sync().await? else {
            return Ok(SavePlan::Snapshot(meta));
        };

        // Find the last change of the database. An expired TTL or a membership change may have
        // followed the last command, which only the state machine knows.
        let applied = self.machine.applied().await;
        let applied = applied.map_err(|error| stop_reason("applied", &error))?;
        // Do not wait for the position in `meta` instead. It may be an internal entry that the
        // database never sees, so in an idle cluster, `synced` would never reach it.
        let last_change = applied.max(self.database.last_command);

        // The sessions must be those at the position of the checkpoint. With newer ones, a command
        // that is replayed after a restart would count as a duplicate, and be skipped.
        let sessions = self.sessions.encode_without_responses();
        let (meta, checkpoint) = match self.database.pending_checkpoint.take() {
            // Keep the checkpoint of the previous attempt. Under load, a background fsync always
            // lags behind the newest change, so a new checkpoint in each attempt would starve.
            Some(earlier) if synced < last_change => earlier,
            // There was no previous attempt, or the fsync has caught up.
            Some(_) | None => (meta, Checkpoint { last_change, sessions }),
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

    /// Starts to export the state to a lagging follower or a backup. A capture (a point-in-time
    /// view of the state) can be read only once, so this takes `copies` of them. The outcome is
    /// reported separately: the result only says that this task is free again.
    ///
    /// A special case is an *upload*, in which a backup is being restored through a series of log
    /// entries. A follower must replay that whole series, so it gets the state from before it.
    pub(crate) async fn export(
        &mut self,
        meta: SnapshotMeta,
        copies: usize,
        unknown_size: UnknownSize,
    ) -> Result<JobDone, StopReason> {
        self.deliver_membership_changes().await?;

        // If the database has changed during an upload, its earlier state is captured already.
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

        // During an upload, the export has the position and the sessions from before the upload.
        let sessions = match self.uploads.current() {
            Some(upload) => upload.sessions.clone(),
            None => self.sessions.encode(),
        };
        let snapshots = Arc::clone(&self.node.snapshots);
        let shared = Arc::clone(&self.node.shared);
        let job = async move { export(&*snapshots, &shared, meta, sessions, states).await };
        self.node.spawn_job(job);
    }

    /// Preserves the state of a database before the entry at `position` may change it during an
    /// *upload*, in which a backup is being restored through a series of log entries. Returns
    /// `None` if that is unnecessary or has failed.
    ///
    /// A lagging follower must replay the whole series, so it needs a snapshot from before the
    /// upload. If that state were gone and the quorum needed this follower, the cluster would be
    /// stuck. A capture can be read only once, so this returns several, for retries.
    pub(crate) async fn capture_pre_upload_state(
        &mut self,
        position: LogId,
    ) -> Option<Vec<Box<dyn Snapshot>>> {
        let begun_at = self.uploads.current()?.begun_at;
        if position <= begun_at {
            return None;
        }

        let applied = self.machine.applied().await.ok()?;
        // A state in memory reports no position, and already has a snapshot from before the upload.
        // A database beyond `begun_at` has changed before, and was captured at that first change.
        if applied == LogId::default() || applied > begun_at {
            return None;
        }

        let mut states = Vec::new();
        for _ in 0..MAX_EXPORT_ATTEMPTS {
            match self.capture_machine().await {
                Ok(state) => states.push(state),
                Err(reason) => {
                    tracing::warn!(reason, "cannot capture the state before a backup replaces it")
                }
            }
        }
        (!states.is_empty()).then_some(states)
    }

    /// Keeps the result of [`capture_pre_upload_state`](Self::capture_pre_upload_state) until it is
    /// written to a file. Drops it if the database has not changed after all.
    pub(crate) async fn keep_old_state_if_changed(
        &mut self,
        old_states: Option<Vec<Box<dyn Snapshot>>>,
    ) {
        let Some(states) = old_states else { return };
        let Some(upload) = self.uploads.current() else { return };

        let applied = self.machine.applied().await;
        let is_unchanged = applied.is_ok_and(|applied| applied < upload.begun_at);
        if !is_unchanged {
            *lock(&upload.old_states) = OldStates { captures: states, was_attempted: false };
            self.node.shared.job_done(JobDone::Feature(FeatureResult::Upload(
                UploadEvent::OldStateKept(upload.id),
            )));
        }
    }

    /// Starts to export the state from before the current *upload*, in which a backup is being
    /// restored through the log. A lagging follower needs that state to replay the whole upload.
    /// Returns `false` if no capture of that state is available.
    ///
    /// The first attempt writes a file, which serves several transfers and survives a restart.
    /// After a failure, the disk may stay full, so later attempts stream the state if they can.
    fn export_old_state(&mut self, meta: &SnapshotMeta, copies: usize) -> bool {
        let Some(upload) = self.uploads.current() else { return false };

        // A capture is a point-in-time view of the state, and each attempt consumes one. A file can
        // serve any number of `copies`, but a stream only one. Streaming several would use up the
        // captures that a follower needs.
        let mut old_states = lock(&upload.old_states);
        let is_first_attempt = !old_states.was_attempted;
        if !is_first_attempt && copies != 1 {
            return false;
        }
        let Some(state) = old_states.captures.pop() else { return false };
        old_states.was_attempted = true;

        // The pending checkpoint would be written after this file, but with an older position.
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

            // The file replaces the spare captures, which keep the database from reusing space.
            if matches!(done, JobDone::SnapshotTaken(Ok(_))) {
                release_captures(&spare_captures);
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
    pub(crate) async fn claim_database(&mut self) -> Result<(), StopReason> {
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

    /// Makes a newly restored state durable, with this server as its owner. Returns the kind of the
    /// file that it came from.
    pub(crate) async fn finish_restore(&mut self) -> Result<SnapshotKind, StopReason> {
        self.database = Database::default();
        self.claim_database().await?;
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

/// Drops the remaining captures of a state that now exists as a file. Each capture keeps the
/// database from reusing space.
fn release_captures(old_states: &Weak<Mutex<OldStates>>) {
    if let Some(old_states) = old_states.upgrade() {
        lock(&old_states).captures.clear();
    }
}

fn stop_reason(method: &str, error: &BoxError) -> StopReason {
    let problem = format!("`{method}` failed: {}", Chain(&**error));
    machine_failed(problem, error)
}

/// The number of attempts to export the state from before an upload.
const MAX_EXPORT_ATTEMPTS: usize = 4;
