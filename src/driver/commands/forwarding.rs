//! Forwards the commands of a follower to the leader, and handles the responses.

use std::time::Duration;

use bytes::Bytes;

use super::caller::Bundle;
use super::forwarded::memory_of;
use super::{Admit, Commands};
use crate::common::position::{EntryIndex, Run};
use crate::driver::context::NodeContext;
use crate::driver::peers::request_kind::RequestKind;
use crate::error::Removed;
use crate::results::operations::ProposeError;
use crate::transport::{Peer, Rejection, Reply, RequestBody};

impl Commands {
    /// Forwards the commands of callers in this process to the leader, and rejects those of other
    /// servers.
    pub(crate) fn forward(
        &mut self,
        node: &mut NodeContext,
        is_disk_full: bool,
        admit: impl Admit,
    ) {
        for id in self.forwarded.clear() {
            node.respond_to(id, Err(Rejection::NotLeader));
        }

        if self.own.queue.is_empty() || node.core.is_leader() {
            self.lacks_space_since = None;
            return;
        }

        // Commands wait while this server could not apply them, or must not contact the leader.
        self.note_space(node, !is_disk_full);
        if is_disk_full || node.core.is_installing() || node.requests.is_paused() {
            return;
        }

        if let Some(leader) = node.network.leader(&node.core) {
            self.send_queued(node, &leader, admit);
        }
    }

    /// Sends queued commands to the leader, until the queue is empty or a limit is reached.
    fn send_queued(&mut self, node: &mut NodeContext, leader: &Peer, mut admit: impl Admit) {
        while !self.own.queue.is_empty() && node.requests.may_forward(node.now) {
            let room = admit(self, node).own_commands;
            let bundle = self.own.queue.next_bundle(&node.env.config, room, u64::MAX);
            let Some(bundle) = bundle else { return };
            let queue_time = bundle.waited(node.now, node.env.config.request_timeout);

            // Limit the bytes in flight. The next response of the leader frees capacity.
            let Some(permit) = node.requests.reserve(memory_of(&bundle.commands)) else {
                // Record that the limit was reached.
                node.env.config.limits.max_forwarded_bytes.count_if(true);
                self.own.queue.put_back(bundle);
                return;
            };

            // The pending request keeps the commands, for a retry after a rejection.
            let commands = bundle.commands.clone();
            let body = RequestBody::Propose { kind: bundle.kind(), commands };
            let deadline = bundle.deadline().unwrap_or(node.now);
            let pending = RequestKind::Propose { bundle, permit };
            let result = node.send_request(leader, body, pending, deadline);
            if let Err(RequestKind::Propose { bundle, .. }) = result {
                // The request was not sent, so the commands can be forwarded later.
                self.own.queue.put_back(bundle);
                return;
            }

            node.metrics.queue_time.record(queue_time);
        }
    }

    /// Handles the leader's response to the commands in `bundle`, which this server has forwarded.
    /// Returns an error if the cluster has removed this server.
    ///
    /// On success, the response has the position of each command in the log. The callers then wait
    /// until this server has applied those positions. A position equals the index of the entry
    /// until the cluster enables batches, which are entries with several commands.
    pub(crate) fn handle_response(
        &mut self,
        node: &mut NodeContext,
        request_number: u64,
        mut bundle: Bundle,
        result: Result<Reply, Rejection>,
    ) -> Result<(), Removed> {
        let positions = node.core.positions();
        match result {
            // The leader has returned entry indexes, which are usable only without batches. This
            // server may not know yet that batches are enabled, so it marks the callers, and checks
            // again before it applies their entries.
            Ok(Reply::Appended { first }) if !positions.may_be_batch(EntryIndex(first.index)) => {
                for caller in &mut bundle.callers {
                    caller.has_entry_index = true;
                }
                let count = u32::try_from(bundle.callers.len()).unwrap_or(u32::MAX);
                self.handle_appended(node, request_number, &[Run { first, count }], bundle);
            }
            // The leader has returned the positions themselves.
            Ok(Reply::Scattered { runs }) => {
                self.handle_appended(node, request_number, &runs, bundle)
            }
            // Without their positions, this server cannot learn the outcome of the commands.
            Ok(_) => bundle.fail(&ProposeError::Unknown),
            Err(rejection) => self.handle_rejection(node, request_number, bundle, rejection)?,
        }
        Ok(())
    }

    /// Fails forwarded commands that the leader has rejected, or queues them again if a retry is
    /// safe and can succeed. Returns an error if the cluster has removed this server.
    fn handle_rejection(
        &mut self,
        node: &mut NodeContext,
        request_number: u64,
        bundle: Bundle,
        rejection: Rejection,
    ) -> Result<(), Removed> {
        match rejection {
            // The commands may be in the log, so a retry could apply them twice.
            Rejection::Unknown => bundle.fail(&ProposeError::Unknown),
            // The event loop rejects the whole queue when it receives this error.
            Rejection::Removed(removed) => {
                self.own.queue.put_back(bundle);
                return Err(removed);
            }
            // The closure returns an error for each command that exceeds the leader's limit. These
            // fail together with their atomic batches, and the others are retried.
            Rejection::TooLarge { max_bytes } => {
                self.own.queue.put_back_unless(bundle, |command, _| {
                    let bytes = command.len();
                    (bytes > max_bytes).then_some(ProposeError::TooLarge { bytes, max_bytes })
                });
            }
            // The commands have waited too long at an overloaded leader. Retry only for the callers
            // that still wait, and have more than half of the request timeout left. If this server
            // has withdrawn the request, the remaining callers keep all their time.
            Rejection::Expired { limit } => {
                let half_timeout = node.env.config.request_timeout / 2;
                let min_time = if bundle.is_abandoned() { Duration::ZERO } else { half_timeout };
                let min_deadline = node.now + min_time;
                self.own.queue.put_back_unless(bundle, |_, caller| {
                    let is_late = caller.deadline.is_some_and(|deadline| deadline <= min_deadline);
                    (is_late || caller.is_unwanted()).then_some(ProposeError::Overloaded { limit })
                });
            }
            // The largest commands do not fit on the disk, but much smaller ones may.
            _ if ProposeError::from_rejection(&rejection) == Some(ProposeError::StorageFull) => {
                let largest = bundle.commands.iter().map(Bytes::len).max().unwrap_or(0);
                self.own.queue.put_back_unless(bundle, |command, _| {
                    let is_hopeless = largest < MIN_LARGE_BYTES || command.len() > largest / 2;
                    is_hopeless.then_some(ProposeError::StorageFull)
                });
            }
            // Any other rejection is final if it corresponds to an error for the caller.
            _ => match ProposeError::from_rejection(&rejection) {
                Some(error) => bundle.fail(&error),
                // The cause is temporary, such as a leader change. Retry with a backoff.
                None => {
                    let tick = node.env.config.tick;
                    node.requests.backoff.rejected(request_number, &rejection, node.now, tick);
                    self.own.queue.put_back(bundle);
                }
            },
        }
        Ok(())
    }

    /// Registers the callers of forwarded commands at the positions that the leader has returned.
    fn handle_appended(
        &mut self,
        node: &mut NodeContext,
        request_number: u64,
        runs: &[Run],
        bundle: Bundle,
    ) {
        let position_count: u64 = runs.iter().map(|run| u64::from(run.count)).sum();
        if position_count != bundle.callers.len() as u64 {
            return bundle.fail(&ProposeError::Unknown);
        }

        node.requests.backoff.accepted(request_number);
        self.own.appended(runs, bundle.callers, node.core.applied().index);
    }
}

/// If a smaller command does not fit on the disk, no other one does either.
const MIN_LARGE_BYTES: usize = 1 << 10;
