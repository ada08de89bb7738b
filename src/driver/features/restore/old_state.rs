//! Keeps the state from before an upload available, in the state machine's task.
//!
//! A lagging follower must replay all entries of an upload, so it needs a snapshot from before the
//! first one. If that state were gone and the quorum needed this follower, the cluster would be
//! stuck. No command is applied during an upload, but a deadline or a membership change may still
//! change a database.

use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;

use super::uploads::OldStates;
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::lock::lock;
use crate::driver::apply::applier::Applier;
use crate::driver::features::events::UploadEvent;
use crate::driver::job_done::JobDone;
use crate::driver::snapshots::results::SnapshotKind;
use crate::driver::snapshots::save::{export, write_snapshot};
use crate::state::machine::Snapshot;
use crate::storage::SnapshotMeta;

impl Applier {
    /// Captures a database before the entry at `position` may change it during an upload. Returns
    /// `None` if that is unnecessary or has failed. A capture can be read only once, so this
    /// returns several, for retries.
    pub(crate) async fn capture_pre_upload_state(
        &mut self,
        position: LogId,
    ) -> Option<Vec<Box<dyn Snapshot>>> {
        let begun_at = self.features.uploads.current()?.begun_at;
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
        let Some(upload) = self.features.uploads.current() else { return };

        let applied = self.machine.applied().await;
        let is_unchanged = applied.is_ok_and(|applied| applied < upload.begun_at);
        if !is_unchanged {
            *lock(&upload.old_states) = OldStates { captures: states, was_attempted: false };
            self.node.shared.job_done(UploadEvent::OldStateKept(upload.id).into());
        }
    }

    /// Starts to export the state from before the current upload. Returns `false` if no capture of
    /// that state is available.
    ///
    /// The first attempt writes a file, which serves several transfers and survives a restart.
    /// After a failure, the disk may stay full, so later attempts stream the state if they can.
    pub(crate) fn export_old_state(&mut self, meta: &SnapshotMeta, copies: usize) -> bool {
        let Some(upload) = self.features.uploads.current() else { return false };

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

    /// Returns the encoded sessions for an export. During an upload, the export has the position
    /// and the sessions from before the upload.
    pub(crate) fn sessions_for_export(&self) -> Bytes {
        match self.features.uploads.current() {
            Some(upload) => upload.sessions.clone(),
            None => self.sessions.encode(),
        }
    }

    /// Returns an error if the state is newer than the `position` of an export. The follower would
    /// apply the later changes a second time.
    pub(crate) async fn check_unchanged_since(&mut self, position: LogId) -> Result<(), String> {
        if !self.features.uploads.is_active() {
            return Ok(());
        }

        let applied = self.machine.applied().await.map_err(|error| Chain(&*error).to_string())?;
        if applied > position {
            return Err("the state has changed during an unfinished restore".into());
        }
        Ok(())
    }
}

/// Drops the remaining captures of a state that now exists as a file. Each capture keeps the
/// database from reusing space.
fn release_captures(old_states: &Weak<Mutex<OldStates>>) {
    if let Some(old_states) = old_states.upgrade() {
        lock(&old_states).captures.clear();
    }
}

/// The number of attempts to export the state from before an upload.
const MAX_EXPORT_ATTEMPTS: usize = 4;
