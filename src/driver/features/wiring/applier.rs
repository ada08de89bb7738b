//! The calls of the state machine's task into the features. `internal_entries.rs` and
//! `callbacks.rs` have those for the entries of the log that are no commands.

use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::driver::apply::applier::Applier;
use crate::driver::features::events::{AppliedFacts, FeatureTask};
use crate::driver::features::task_state::Callbacks;
use crate::driver::job_done::JobDone;
use crate::driver::shared::node_state::NodeState;
use crate::error::StopReason;
use crate::storage::SnapshotMeta;

impl Applier {
    pub(crate) async fn start_features(&mut self) {
        self.publish_time();
        self.test_snapshot_if_due().await;
    }

    pub(crate) async fn run_feature_task(
        &mut self,
        task: FeatureTask,
    ) -> Result<JobDone, StopReason> {
        match task {
            FeatureTask::CheckUpload(responder) => {
                self.start_check(self.progress.next_entry(), responder).await;
            }
            FeatureTask::KeepState(since) => self.keep_outvoted_state(since).await,
            FeatureTask::ReportChanges => self.report_or_defer_changes().await?,
        }
        Ok(JobDone::ApplierIdle)
    }

    /// Lets the state machine know once this server has begun to serve.
    pub(crate) fn before_tasks(&self) {
        let shared = &self.node.shared;
        if !shared.applying.loss.is_serving() && shared.with_state(NodeState::has_served) {
            shared.applying.loss.begin_serving();
        }
    }

    pub(crate) async fn after_tasks(&mut self) {
        self.publish_record();
        self.report_loss();
        self.test_snapshot_if_due().await;
    }

    /// A batch aborts an unfinished restore of a backup, even if all its commands are skipped.
    pub(crate) fn before_batch(&mut self) {
        self.cancel_upload_by_command();
    }

    pub(crate) async fn before_commands(&mut self, count: usize) -> Result<(), StopReason> {
        // Any command aborts an unfinished restore of a backup. Membership changes were deferred
        // while the state machine validated that backup, and must reach it before these commands.
        self.cancel_upload_by_command();
        if !self.features.callbacks.changes.is_empty() {
            self.deliver_membership_changes().await?;
        }

        self.features.state_tests.applied(count);
        self.features.fingerprints.has_state_changed = true;
        Ok(())
    }

    /// Notices the several empty entries of one term with which a disaster recovery skips
    /// positions. A leader begins its term with only one.
    pub(crate) fn handle_empty_entry(&mut self, entry: EntryIndex, position: LogId) {
        let previous = self.features.last_empty.replace((entry, position.term));
        if previous.is_some_and(|(last, term)| last.next() == entry && term == position.term) {
            self.node.shared.skipped_positions.record(position.index);
        }
    }

    /// Ends a job that has applied entries.
    pub(crate) async fn after_entries(&mut self) -> Result<AppliedFacts, StopReason> {
        // Deliver the deferred membership changes if these entries have ended an upload.
        if !self.features.uploads.is_active() && !self.features.callbacks.changes.is_empty() {
            self.deliver_membership_changes().await?;
        }

        Ok(AppliedFacts {
            has_uncompared_changes: self.features.fingerprints.has_state_changed,
            upload: self.features.uploads.progress(),
            has_upload_ended: self.features.uploads.take_ended(),
            time_step: self.sessions.step(),
            time_to_deadline: self.refresh_deadline()?,
        })
    }

    /// Prepares for the state in the snapshot `meta`, whose sessions have just been loaded.
    pub(crate) fn before_snapshot_load(&mut self, meta: &SnapshotMeta) {
        // Drop what belongs to the old state: a partly uploaded backup, and pending callbacks.
        if self.features.uploads.cancel().is_some() {
            // The snapshot does not tell how the restore has ended.
            self.node.shared.show(|status| status.restore = None);
        }
        self.features.callbacks = Callbacks::default();

        // The replicated clock was loaded with the sessions.
        self.publish_time();
        self.features.state_tests.restored(meta.size_bytes);
    }

    pub(crate) fn after_snapshot_load(&mut self, meta: &SnapshotMeta) {
        let owner = self.node.shared.id().to_raft();
        self.change_record(|record| record.received(owner, meta.log_id.index));
    }

    /// Starts to test whether the state can be saved and read back, if such a test is due.
    async fn test_snapshot_if_due(&mut self) {
        // A check of an uploaded state uses the state machine, and this task must not wait for it.
        if self.features.state_tests.is_due()
            && !self.features.uploads.is_active()
            && self.node.shared.takes_snapshots()
            && let Some(decoder) = self.node.shared.snapshot_decoder()
        {
            let state = self.capture_machine().await;
            self.features.state_tests.start(state, decoder, &*self.node.runtime, &self.node.shared);
        }
    }

    /// Reports that the state has lost stored data, or is complete again, like a test result.
    fn report_loss(&mut self) {
        let loss = self.node.shared.applying.loss.reason();
        if self.features.state_tests.has_reported_loss != loss.is_some() {
            self.features.state_tests.has_reported_loss = loss.is_some();
            let result = loss.map_or(Ok(()), Err);
            self.node.shared.job_done(JobDone::StateTested(Some(result)));
        }
    }
}
