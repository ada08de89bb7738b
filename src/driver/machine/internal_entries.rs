//! Applies the entries that the library itself appends to the log.

use bytes::Bytes;

use super::applier::Applier;
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::driver::internal_entry::{EFFECTIVE, InternalEntry};
use crate::driver::messages::{JobDone, Responder};
use crate::error::StopReason;
use crate::storage::Entry;

impl Applier {
    /// Applies the internal entry at `position`, and returns its response.
    ///
    /// The response is [`EFFECTIVE`] if the entry has continued or completed the current upload of
    /// a backup. All other responses are empty.
    pub(super) async fn apply_internal(
        &mut self,
        entry: &Entry,
        position: LogId,
    ) -> Result<Bytes, StopReason> {
        let index = EntryIndex(entry.log_id().index);
        // An invalid entry has no effect on any server.
        let Some(content) = InternalEntry::decode(entry.payload().clone()) else {
            return Ok(Bytes::new());
        };

        match content {
            // The upload of a backup. The entries of an interrupted upload have no effect.
            InternalEntry::Begin { upload } => {
                // The state machine cannot be asked for its deadline while it checks the backup.
                self.refresh_deadline()?;
                self.uploads.begin(upload, index, position, self.sessions.encode());
            }
            InternalEntry::Part { upload, data } => {
                if self.uploads.is_current(upload) {
                    self.uploads.add_part(&data);
                    return Ok(EFFECTIVE);
                }
            }
            InternalEntry::Check { upload } => {
                if self.uploads.is_current(upload) {
                    if !self.uploads.is_checked() && self.progress.is_new(index) {
                        self.start_check(index, Responder::None).await;
                    }
                    return Ok(EFFECTIVE);
                }
            }
            InternalEntry::Replace { upload } => {
                if let Some(finished) = self.uploads.finish(upload) {
                    self.report_changes().await?;
                    self.replace_state(finished, index, position).await?;
                    self.bind_owner().await?;
                    return Ok(EFFECTIVE);
                }
            }
            InternalEntry::Cancel { upload } => {
                if upload.is_none_or(|id| self.uploads.is_current(id)) {
                    self.uploads.cancel();
                }
            }

            // Time and sessions.
            InternalEntry::AdvanceStateTime { step, may_expire } => {
                self.sessions.state_time += step;
                if may_expire {
                    self.expire(position).await?;
                }
            }
            InternalEntry::AdvanceTime { step } => self.sessions.advance(step),
            InternalEntry::RegisterSession { session, limits } => {
                self.sessions.register(session, limits);
            }

            // The comparison of the states of all servers.
            InternalEntry::CompareStates => {
                if self.progress.is_new(index) && self.digests.are_comparable() {
                    self.report_changes().await?;
                    self.start_digest(position.index).await;
                }
            }
            InternalEntry::ReportState { server, at, digest } => {
                self.node.shared.job_done(JobDone::StateReported { server, at, digest });
            }
        }
        Ok(Bytes::new())
    }
}
