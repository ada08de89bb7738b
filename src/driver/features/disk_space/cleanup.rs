//! The bytes that a leader accepts despite full disks, so that an operator can delete data.
//!
//! Only the leader knows about a cleanup. Its followers see the usual request to store the rest of
//! the log (`followers::complete_log`), so a cleanup needs no new data version.

use std::collections::VecDeque;
use std::time::Instant;

use crate::driver::context::NodeContext;
use crate::transport::probe::CleanupRequest;

#[derive(Default)]
pub(super) struct Cleanup {
    grant: Option<Grant>,
    /// The numbers of the last requests, and the bytes that each was granted.
    responses: VecDeque<(u64, u64)>,
}

struct Grant {
    term: u64,
    remaining_bytes: u64,
    expires_at: Instant,
}

impl Cleanup {
    /// Replaces the current grant, and returns the bytes of the new one.
    pub(super) fn grant(
        &mut self,
        node: &NodeContext,
        request: CleanupRequest,
        available_bytes: u64,
    ) -> u64 {
        // A repeated request must not restore the bytes that commands have used since.
        let earlier = self.responses.iter().find(|(number, _)| *number == request.number);
        if let Some((_, bytes)) = earlier {
            return *bytes;
        }

        let bytes = request.max_bytes.min(available_bytes);
        self.responses.push_front((request.number, bytes));
        self.responses.truncate(MAX_RESPONSES);

        let duration = request.duration.min(CleanupRequest::MAX_DURATION);
        let expires_at = node.now + duration;
        self.grant = Some(Grant { term: node.core.term(), remaining_bytes: bytes, expires_at });

        // The catalog of a `Host` requests a cleanup whenever the removal of a group is slow.
        if !node.env.server.is_catalog() {
            tracing::info!(bytes, ?duration, "commands are accepted despite full disks");
        }
        bytes
    }

    pub(super) fn spend(&mut self, bytes: u64) {
        if let Some(grant) = &mut self.grant {
            grant.remaining_bytes = grant.remaining_bytes.saturating_sub(bytes);
        }
    }

    pub(super) fn remaining_bytes(&self, node: &NodeContext) -> u64 {
        let is_valid =
            |grant: &&Grant| grant.term == node.core.term() && node.now < grant.expires_at;
        self.grant.as_ref().filter(is_valid).map_or(0, |grant| grant.remaining_bytes)
    }
}

const MAX_RESPONSES: usize = 16;
