//! Applies the entries that the library itself appends to the log.

use bytes::Bytes;

use super::applier::{Applier, Upload};
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::driver::internal_entry::{EFFECTIVE, InternalEntry};
use crate::driver::messages::{JobDone, Responder};
use crate::error::StopReason;
use crate::storage::Entry;

impl Applier {
    /// Applies the internal entry at the position `at`, and returns the response: 1 if the entry of
    /// an upload had an effect.
    pub(super) async fn apply_internal(
        &mut self,
        entry: &Entry,
        at: LogId,
    ) -> Result<Bytes, StopReason> {
        let index = EntryIndex(entry.log_id().index);
        match InternalEntry::decode(entry.payload().clone()) {
            Some(InternalEntry::Begin { upload }) => {
                // The deadline is unavailable during the check.
                self.time_to_deadline()?;
                self.upload = Some(Upload::new(upload, index, at, self.sessions.encode()));
            }
            Some(InternalEntry::Part { upload, data }) if self.is_uploading(upload) => {
                if let Some(current) = self.upload.as_mut().filter(|_| !data.is_empty()) {
                    // A check that another restoration has requested did not see this part.
                    current.is_checked = false;
                }
                return Ok(EFFECTIVE);
            }
            Some(InternalEntry::Part { .. }) => {}
            Some(InternalEntry::Replace { upload }) => {
                self.upload_ended = true;
                if let Some(upload) = self.upload.take_if(|current| current.id == upload) {
                    self.report_changes().await?;
                    self.replace_state(upload, index, at).await?;
                    self.bind_owner().await?;
                    return Ok(EFFECTIVE);
                }
            }
            Some(InternalEntry::Check { upload }) if self.is_uploading(upload) => {
                let is_checked = self.upload.as_ref().is_some_and(|current| current.is_checked);
                if !is_checked && index > self.last_at_start {
                    self.start_check(index, Responder::None).await;
                }
                return Ok(EFFECTIVE);
            }
            Some(InternalEntry::Check { .. }) => {}
            Some(InternalEntry::Cancel { upload }) => {
                self.upload.take_if(|current| upload.is_none_or(|upload| current.id == upload));
            }
            Some(InternalEntry::AdvanceStateTime { step, may_expire }) => {
                self.sessions.state_time += step;
                if may_expire {
                    self.expire(at).await?;
                }
            }
            Some(InternalEntry::AdvanceTime { step }) => self.sessions.advance(step),
            Some(InternalEntry::RegisterSession { session, limits }) => {
                self.sessions.register(session, limits);
            }
            Some(InternalEntry::CompareStates)
                if index <= self.last_at_start || !self.is_comparable => {}
            Some(InternalEntry::CompareStates) => {
                self.report_changes().await?;
                self.start_digest(at.index).await;
            }
            Some(InternalEntry::ReportState { server, at, digest }) => {
                self.shared.job_done(JobDone::StateReported { server, at, digest });
            }
            None => {}
        }
        Ok(Bytes::new())
    }

    fn is_uploading(&self, upload: u64) -> bool {
        self.upload.as_ref().is_some_and(|current| current.id == upload)
    }
}
