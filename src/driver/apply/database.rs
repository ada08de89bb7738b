//! What the task of the state machine does for a state in a database: it lets the database fsync
//! before a [`Checkpoint`] is written, and records this server as the owner of the database.

use std::sync::Arc;

use super::applier::{Applier, Database};
use super::disk_failure::machine_failed;
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::version::Version;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::call_application;
use crate::driver::snapshots::results::SnapshotKind;
use crate::driver::snapshots::save::{Checkpoint, write_checkpoint};
use crate::error::StopReason;
use crate::membership::Membership;
use crate::results::database::DatabaseMismatch;
use crate::state::machine::BoxError;
use crate::storage::SnapshotMeta;

impl Applier {
    /// Lets a database fsync for a checkpoint at `meta`, and returns its synced position. Returns
    /// `None` if the state needs a complete snapshot instead.
    pub(super) async fn sync_for_checkpoint(
        &mut self,
        meta: &SnapshotMeta,
    ) -> Result<Option<LogId>, StopReason> {
        // Write complete snapshots until the cluster's format version has checkpoints, because an
        // older release could not start from one. A new cluster begins at the oldest version, so
        // its first snapshot is complete, too. That preserves data that predates the log.
        let version = Membership::decode(meta.system.clone()).unwrap_or_default().version();
        if version.kontiki < Version::CHECKPOINTS {
            return Ok(None);
        }
        self.sync().await
    }

    /// Starts to write a checkpoint: a small file with the position of the database and the client
    /// sessions. If the last change is beyond `synced`, the event loop must retry later.
    pub(super) async fn start_checkpoint(
        &mut self,
        meta: SnapshotMeta,
        synced: LogId,
    ) -> Result<(), StopReason> {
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
            self.node.shared.job_done(JobDone::NotSynced { synced, last_change: needed });
            return Ok(());
        }

        let snapshots = Arc::clone(&self.node.snapshots);
        let shared = Arc::clone(&self.node.shared);
        self.node.spawn_job(async move {
            let written = write_checkpoint(&*snapshots, &shared, meta, &checkpoint).await;
            JobDone::SnapshotTaken(written)
        });
        Ok(())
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
        let is_database = self.sync().await?.is_some();
        Ok(if is_database { SnapshotKind::Copy } else { SnapshotKind::State })
    }

    /// Lets the database fsync, and returns its synced position, or `None` for a state in memory.
    ///
    /// A failure stops the node, because the kernel may have dropped the unwritten pages, so that a
    /// second fsync would succeed without them.
    async fn sync(&mut self) -> Result<Option<LogId>, StopReason> {
        let synced = call_application(self.machine.lock().await.sync()).await;
        let synced = synced.map_err(|error| stop_reason("sync", &error))?;
        Ok((synced != LogId::default()).then_some(synced))
    }
}

fn stop_reason(method: &str, error: &BoxError) -> StopReason {
    let problem = format!("`{method}` failed: {}", Chain(&**error));
    machine_failed(problem, error)
}
