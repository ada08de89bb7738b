//! Passes the results of jobs to the features that have started them.

use crate::common::id::LogId;
use crate::driver::features::Features;
use crate::driver::features::events::{ComparisonEvent, FeatureResult, PruneError, UploadEvent};
use crate::driver::job_done::JobDone;
use crate::driver::plain::Plain;

impl Features {
    pub(crate) fn handle_result(&mut self, plain: &mut Plain, result: FeatureResult) {
        let Plain { node, snapshots, .. } = plain;
        match result {
            FeatureResult::Comparison(event) => {
                self.comparisons.handle_event(node, event);
                if node.shared.fence.is_closed() {
                    snapshots.fail_transfers(node);
                }
                // A new report is proposed in the same turn.
                self.propose_for_comparison(plain);
            }
            FeatureResult::OldDataDeleted(result) => self.directory.old_data_deleted(node, result),
            FeatureResult::Pruned(kept, result) => self.handle_pruned(plain, kept, result),
            FeatureResult::Scrubbed(corrupt) => {
                if !corrupt.is_empty() {
                    self.reclaim.corruption_found(node);
                }
                self.scrubber.scrubbed(node, snapshots, corrupt);
            }
            FeatureResult::Upload(event) => {
                let has_kept_old_state = self.restore.handle_upload(node, &event);
                if has_kept_old_state {
                    snapshots.request_file();
                }
                // Reads may have waited for the check of the backup.
                plain.send_confirmed();
            }
        }
    }

    /// Handles the result of the job that removes the snapshots before `kept`.
    fn handle_pruned(&mut self, plain: &mut Plain, kept: LogId, result: Result<(), PruneError>) {
        let Plain { node, snapshots, .. } = plain;
        self.reclaim.pruned(node, snapshots, self.corruption(), kept, result.is_ok());
        self.forget_removed_corruption();

        if let Err(PruneError::Corrupt(error)) = result {
            self.scrubber.note_corrupt(node, snapshots, kept, &error);
        }
    }
}

impl From<UploadEvent> for JobDone {
    fn from(event: UploadEvent) -> Self {
        Self::Feature(FeatureResult::Upload(event))
    }
}

impl From<ComparisonEvent> for JobDone {
    fn from(event: ComparisonEvent) -> Self {
        Self::Feature(FeatureResult::Comparison(event))
    }
}
