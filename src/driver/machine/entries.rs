//! Applies committed entries in the order of the log.

use std::iter;
use std::time::Duration;

use super::applier::Applier;
use super::commands::Group;
use crate::common::position::{EntryIndex, Positions};
use crate::core::ApplyJob;
use crate::driver::messages::{AppliedEntries, Cost};
use crate::driver::recent_responses::RecentResponses;
use crate::error::StopReason;
use crate::membership::Membership;
use crate::results::operations::ProposeError;
use crate::state::batch::Batch;
use crate::storage::{Entry, EntryKind, StorageError};

impl Applier {
    pub(super) async fn apply(
        &mut self,
        job: ApplyJob,
        keep_responses: bool,
    ) -> Result<AppliedEntries, StopReason> {
        if !self.database.has_owner {
            self.bind_owner().await?;
        }
        let mut kept = keep_responses.then(RecentResponses::default);
        let mut next = job.missing.start;
        while next < job.missing.end {
            let missing = next.0..job.missing.end.0;
            let limit = &self.shared.limits.max_apply_read_bytes;
            let entries = match self.reader.read(missing, limit.max() as u64).await {
                Err(error) if error.is_out_of_files() && self.shared.stop_reason().is_none() => {
                    self.shared.warn_out_of_files(&error);
                    self.runtime.timer(self.runtime.now() + READ_RETRY_DELAY).await;
                    continue;
                }
                read => read?,
            };
            let Some(last) = entries.last() else {
                let (location, reason) = ("the log".into(), format!("entry {} is missing", next.0));
                return Err(StorageError::Corrupt { location, offset: 0, reason }.into());
            };
            next = EntryIndex(last.log_id().index).next();
            limit.count_if(next < job.missing.end);
            self.apply_entries(entries, job.positions, &job.memberships, &mut kept).await?;
        }
        self.apply_entries(job.entries, job.positions, &job.memberships, &mut kept).await?;
        for (_, caller) in self.shared.applying_callers.take_up_to(job.last.index) {
            caller.respond(Err(ProposeError::Superseded));
        }
        if self.upload.is_none() && !self.callbacks.changes.is_empty() {
            self.report_changes().await?;
        }
        self.applied = job.positions.entry(job.last.index);
        Ok(AppliedEntries {
            last: job.last,
            count: std::mem::take(&mut self.count),
            cost: std::mem::take(&mut self.cost),
            responses: kept,
            upload: self.current_upload(),
            has_upload_ended: std::mem::take(&mut self.upload_ended),
            time_step: self.sessions.step(),
            time_to_deadline: self.time_to_deadline()?,
        })
    }

    async fn apply_entries(
        &mut self,
        entries: Vec<Entry>,
        positions: Positions,
        memberships: &[Membership],
        kept: &mut Option<RecentResponses>,
    ) -> Result<(), StopReason> {
        let mut group = Group::default();
        for entry in entries {
            let log_id = positions.of_id(entry.log_id());
            let mut commands = 1;
            match entry.kind {
                EntryKind::Application | EntryKind::Session => {
                    let command = iter::once((log_id, entry.data));
                    self.add_commands(entry.kind, command, &mut group, kept).await?;
                }
                EntryKind::System => match Batch::of(&entry, positions) {
                    Some(batch) => {
                        commands = batch.len() as u64;
                        self.add_batch(batch, log_id, &mut group, kept).await?;
                    }
                    None => {
                        self.apply_group(std::mem::take(&mut group), kept).await?;
                        let began = self.runtime.now();
                        let response = self.apply_internal(&entry, log_id).await?;
                        // These entries contain whole backups, and let deadlines expire.
                        let time = self.runtime.now().saturating_duration_since(began);
                        self.cost.add(Cost { bytes: entry.data.len() as u64, time });
                        self.respond(&[log_id], vec![response], kept);
                    }
                },
                EntryKind::Change => {
                    if let Some(new) = memberships.iter().find(|new| new.index() == log_id.index) {
                        self.apply_group(std::mem::take(&mut group), kept).await?;
                        self.membership_changed(log_id, new).await?;
                    }
                }
                // Envelopes are always in batches.
                EntryKind::Empty | EntryKind::Envelope | EntryKind::SessionEnvelope => {}
            }
            if self.range.contains(&log_id.index) {
                self.count += commands;
            }
        }
        self.apply_group(group, kept).await
    }
}

/// The delay before the next attempt to read the log after file descriptors ran out.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);
