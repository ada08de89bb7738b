//! Applies the entries that the library itself appends to the log.

use bytes::Bytes;

use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::driver::apply::applier::Applier;
use crate::driver::comparison_record::ComparisonRecord;
use crate::driver::features::restore::uploads::Upload;
use crate::driver::internal_entry::{EFFECTIVE, InternalEntry};
use crate::driver::responder::Responder;
use crate::error::StopReason;
use crate::results::status::RestoreStep;
use crate::storage::Entry;

impl Applier {
    /// Applies an entry that the library itself has appended, and returns its response.
    ///
    /// Most of these entries belong to an *upload*, which restores a backup through the log: after
    /// `Begin`, each `Part` carries a chunk, `Check` validates the backup, and `Replace` loads it.
    /// The response is [`EFFECTIVE`] if the entry has continued or completed the current upload.
    /// All other responses are empty.
    pub(crate) async fn apply_internal(
        &mut self,
        entry: &Entry,
        position: LogId,
    ) -> Result<Bytes, StopReason> {
        // `index` counts entries, as the log store does, while `position` counts commands.
        let index = EntryIndex(entry.log_id().index);
        // An invalid entry has no effect on any server.
        let Some(content) = InternalEntry::decode(entry.payload().clone()) else {
            return Ok(Bytes::new());
        };

        match content {
            // The entries of an interrupted upload have no effect.
            InternalEntry::Begin { upload: upload_id } => {
                // Cache the state machine's next TTL deadline now, because the state machine will
                // be locked while it validates the backup.
                self.refresh_deadline()?;
                self.features.uploads.begin(upload_id, index, position, self.sessions.encode());
                self.report_restore(RestoreStep::Replacing, index);
            }
            InternalEntry::Part { upload: upload_id, data } => {
                if self.features.uploads.is_current(upload_id) {
                    self.features.uploads.add_part(&data);
                    return Ok(EFFECTIVE);
                }
            }
            InternalEntry::Check { upload: upload_id } => {
                if self.features.uploads.is_current(upload_id) {
                    self.validate_upload_once(index).await;
                    return Ok(EFFECTIVE);
                }
            }
            InternalEntry::Replace { upload: upload_id } => {
                if let Some(finished) = self.features.uploads.finish(upload_id) {
                    self.install_upload(finished, index, position).await?;
                    self.report_restore(RestoreStep::Done { at: position }, index);
                    return Ok(EFFECTIVE);
                }
            }
            InternalEntry::Cancel { upload: upload_id } => {
                // Without an id, the entry cancels any upload.
                let is_meant = upload_id.is_none_or(|id| self.features.uploads.is_current(id));
                if is_meant && self.features.uploads.cancel().is_some() {
                    self.report_restore(RestoreStep::Cancelled, index);
                }
            }

            // The replicated clock for the state machine's TTLs.
            InternalEntry::AdvanceStateTime { step, may_expire } => {
                self.sessions.state_time += step;
                if may_expire {
                    self.expire(position).await?;
                }
            }
            // Client sessions have a replicated clock of their own.
            InternalEntry::AdvanceTime { step } => self.sessions.advance(step),
            InternalEntry::RegisterSession { session, limits } => {
                self.sessions.register(session, limits);
            }

            // Each member computes a fingerprint of its state, and reports it in the log.
            InternalEntry::CompareStates { plan } => {
                self.begin_comparison(index, position, plan).await?;
            }
            InternalEntry::ReportState { report } => {
                self.change_record(|record| record.add(report))
            }
        }
        Ok(Bytes::new())
    }

    /// Starts to validate the backup whose parts precede the entry `index`, unless that has been
    /// done. An entry that is replayed after a restart is skipped, because its check may have run.
    async fn validate_upload_once(&mut self, index: EntryIndex) {
        if !self.features.uploads.is_checked() && self.progress.is_appended_since_start(index) {
            self.start_check(index, Responder::None).await;
        }
    }

    /// Replaces the state by a completely uploaded backup, and stores the id of this server as the
    /// owner of the new database.
    async fn install_upload(
        &mut self,
        upload: Upload,
        index: EntryIndex,
        position: LogId,
    ) -> Result<(), StopReason> {
        self.deliver_membership_changes().await?;
        self.replace_state(upload, index, position).await?;

        // All servers have the same state now, whatever was found in this cluster or the backup's.
        let owner = self.node.shared.id().to_raft();
        self.change_record(|record| *record = ComparisonRecord::new(owner));
        self.features.fingerprints.has_state_changed = true;
        self.claim_database().await
    }
}
