//! Recent responses of the state machine.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::results::operations::{Applied, ProposeError};

/// Keeps responses for callers that learn the position of their command only after it was applied,
/// because the leader's response to the forwarded command arrived late.
#[derive(Debug, Default)]
pub(crate) struct RecentResponses {
    /// In order of index.
    responses: VecDeque<(LogId, Bytes)>,
    bytes: usize,
    /// From this index on, no response is missing.
    complete_from: Option<u64>,
}

impl RecentResponses {
    /// Announces that all responses from `index` on will be added.
    pub(crate) fn expect_from(&mut self, index: u64) {
        self.complete_from.get_or_insert(index);
    }

    /// Adds a response, and drops the oldest ones beyond the limits on their number and bytes.
    pub(crate) fn push(
        &mut self,
        log_id: LogId,
        response: Bytes,
        limits: &Limits,
        max_bytes: usize,
    ) {
        self.bytes += response.len();
        self.responses.push_back((log_id, response));

        let max_responses = &limits.max_recent_responses;
        while (max_responses.is_exceeded(self.responses.len() as u64) || self.bytes > max_bytes)
            && let Some((dropped_id, dropped)) = self.responses.pop_front()
        {
            self.bytes -= dropped.len();
            self.complete_from = Some(dropped_id.index + 1);
        }
    }

    /// Adds the responses to later entries.
    pub(crate) fn append(&mut self, later: Self, limits: &Limits, max_bytes: usize) {
        if later.complete_from.is_some() {
            // `later` has reached the limits and dropped its oldest responses, which leaves a gap.
            self.clear();
            self.complete_from = later.complete_from;
        }
        for (log_id, response) in later.responses {
            self.push(log_id, response, limits, max_bytes);
        }
    }

    /// Records that responses are missing.
    pub(crate) fn set_incomplete(&mut self) {
        self.complete_from = None;
    }

    pub(crate) fn clear(&mut self) {
        self.responses.clear();
        self.bytes = 0;
        self.complete_from = None;
    }

    /// Returns the result of the command that was appended at `log_id`. The state machine must have
    /// applied the log up to this index.
    pub(crate) fn find(&self, log_id: LogId) -> Result<Applied, ProposeError> {
        let search = self.responses.binary_search_by_key(&log_id.index, |(id, _)| id.index);
        let Ok(offset) = search else {
            // A missing response proves something only if no response from this index was dropped.
            let is_complete = self.complete_from.is_some_and(|from| from <= log_id.index);
            return Err(if is_complete { ProposeError::Superseded } else { ProposeError::Unknown });
        };

        let (applied_id, response) = &self.responses[offset];
        if *applied_id != log_id {
            // The leader of another term has used this index.
            return Err(ProposeError::Superseded);
        }
        Ok(Applied { log_id, response: response.clone() })
    }
}
