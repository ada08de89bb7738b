//! Applies committed entries in the order of the log.

use std::iter;
use std::ops::Range;

use bytes::Bytes;

use super::access::NodeAccess;
use super::applier::Applier;
use super::commands::CommandBuffer;
use super::progress::Work;
use super::recent_responses::RecentResponses;
use super::task::AppliedEntries;
use crate::common::id::LogId;
use crate::common::position::{EntryIndex, Positions};
use crate::core::ApplyJob;
use crate::driver::shared::READ_RETRY_DELAY;
use crate::error::StopReason;
use crate::membership::Membership;
use crate::results::operations::ProposeError;
use crate::state::batch::Batch;
use crate::storage::{Entry, EntryKind, StorageError};

impl Applier {
    /// Applies the committed entries of `job`, responds to their callers, and returns a summary for
    /// the event loop.
    ///
    /// If `kept_responses` is given, it also collects the responses. It serves the callers of
    /// forwarded commands whose positions the leader has not reported yet.
    pub(super) async fn apply(
        &mut self,
        job: ApplyJob,
        mut kept_responses: Option<RecentResponses>,
    ) -> Result<AppliedEntries, StopReason> {
        // Store this server's id in the database first, so that no second server can share it.
        if !self.database.has_owner {
            self.claim_database().await?;
        }

        // `missing` is the range of older entries that are no longer in memory. Each `read_chunk`
        // reads some from the log, and shortens the range.
        let ApplyJob { mut missing, entries, memberships, positions, last, .. } = job;
        while !missing.is_empty() {
            let chunk = self.read_chunk(&mut missing).await?;
            self.apply_entries(chunk, positions, &memberships, &mut kept_responses).await?;
        }
        self.apply_entries(entries, positions, &memberships, &mut kept_responses).await?;

        // If a caller still waits, another entry has taken the position of its command.
        for (_, caller) in self.node.shared.applying_callers.take_up_to(last.index) {
            caller.respond(Err(ProposeError::Superseded));
        }

        let for_features = self.after_entries().await?;
        let Work { count, cost, commands } = self.progress.finish_job(positions.entry(last.index));
        Ok(AppliedEntries { last, count, cost, commands, responses: kept_responses, for_features })
    }

    /// Reads the first entries of `missing` from the log, and removes them from that range. Retries
    /// while the process is out of file descriptors.
    async fn read_chunk(
        &self,
        missing: &mut Range<EntryIndex>,
    ) -> Result<Vec<Entry>, StorageError> {
        let NodeAccess { log, runtime, shared, .. } = &self.node;
        let limit = &shared.limits.max_apply_read_bytes;
        let entries = loop {
            match log.read(missing.start.0..missing.end.0, limit.max() as u64).await {
                Ok(entries) => break entries,
                Err(error) if error.is_out_of_files() && shared.stop_reason().is_none() => {
                    shared.warn_out_of_files(&error);
                    runtime.timer(runtime.now() + READ_RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        };

        let Some(last) = entries.last() else {
            let reason = format!("entry {} is missing", missing.start.0);
            return Err(StorageError::Corrupt { location: "the log".into(), offset: 0, reason });
        };
        missing.start = EntryIndex(last.log_id().index).next();
        let has_reached_limit = !missing.is_empty();
        limit.count_if(has_reached_limit);
        Ok(entries)
    }

    /// Applies consecutive entries. `memberships` has the new membership for each change among them
    /// that the state machine must see. An entry can hold a batch of commands, each with its own
    /// position, and `numbering` maps an entry to the position of its last command.
    ///
    /// Commands are buffered, so that the state machine receives many in one call. To keep the
    /// order of the log, the buffer is flushed before any other entry takes effect.
    async fn apply_entries(
        &mut self,
        entries: Vec<Entry>,
        numbering: Positions,
        memberships: &[Membership],
        kept_responses: &mut Option<RecentResponses>,
    ) -> Result<(), StopReason> {
        let mut buffer = CommandBuffer::default();
        for entry in entries {
            let position = numbering.of_id(entry.log_id());
            // Every entry counts as one command, except for a batch.
            let mut command_count = 1;

            match entry.kind {
                EntryKind::Application | EntryKind::Session => {
                    let command = iter::once((position, entry.data));
                    self.add_commands(entry.kind, command, &mut buffer, kept_responses).await?;
                }
                // A system entry is either a batch of commands, or an entry of the library itself,
                // such as the registration of a client session.
                EntryKind::System => match Batch::of(&entry, numbering) {
                    Some(batch) => {
                        command_count = batch.len() as u64;
                        self.add_batch(batch, position, &mut buffer, kept_responses).await?;
                    }
                    None => {
                        self.flush(&mut buffer, kept_responses).await?;
                        let response = self.apply_internal_timed(&entry, position).await?;
                        self.respond_to_callers(&[position], vec![response], kept_responses);
                    }
                },
                EntryKind::Change => {
                    let membership =
                        memberships.iter().find(|changed| changed.index() == position.index);
                    if let Some(membership) = membership {
                        self.flush(&mut buffer, kept_responses).await?;
                        self.membership_changed(position, membership).await?;
                    }
                }
                EntryKind::Empty => {
                    self.handle_empty_entry(numbering.entry(position.index), position)
                }
                // These kinds only occur inside of a batch.
                EntryKind::Envelope | EntryKind::SessionEnvelope => {}
            }

            self.progress.count(position, command_count);
        }
        self.flush(&mut buffer, kept_responses).await
    }

    /// Applies an internal entry, and records its cost. Some are as expensive as many commands.
    async fn apply_internal_timed(
        &mut self,
        entry: &Entry,
        position: LogId,
    ) -> Result<Bytes, StopReason> {
        let began = self.node.now();
        let response = self.apply_internal(entry, position).await?;
        self.progress.add_time(self.node.elapsed_since(began));
        self.progress.add_bytes(entry.data.len());
        Ok(response)
    }
}
