//! Requests that this server has sent to other servers.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::backoff::Backoff;
use super::request_kind::RequestKind;
use crate::common::id::NodeId;
use crate::config::Config;
use crate::driver::commands::caller::Bundle;
use crate::driver::internal_entry::InternalEntry;
use crate::driver::shared::budget::{Budget, Permit};
use crate::storage::EntryKind;

/// Tracks the requests that await a response, and limits how many are sent.
///
/// A request is sent once. If the response does not arrive before the deadline, the outcome is
/// unknown.
#[derive(Debug)]
pub(crate) struct PendingRequests {
    pending: BTreeMap<u64, PendingRequest>,
    /// The number of the last request.
    last_number: u64,
    max_pending: usize,
    /// The leader has rejected a request, or could not be reached. Nothing is sent to it before the
    /// next tick or a leader change, because an immediate retry would become a busy loop.
    paused: bool,
    /// Limits the bytes of forwarded commands that the current leader has not responded to.
    budget: Arc<Budget>,
    max_command_bytes: usize,
    /// The sum of [`PendingRequest::counted_commands`].
    forwarded_commands: usize,
    pub(crate) backoff: Backoff,
}

#[derive(Debug)]
struct PendingRequest {
    to: Option<NodeId>,
    term: u64,
    deadline: Instant,
    kind: RequestKind,
    /// The number of forwarded commands, as long as the leader can be expected to append them.
    counted_commands: usize,
    /// The ticks since the leader was last known to have these commands. `None` if no response to
    /// commands is expected.
    silent_ticks: Option<usize>,
}

impl PendingRequests {
    pub(crate) fn new(config: &Config) -> Self {
        let max_command_bytes = config.limits.max_forwarded_bytes.max();
        Self {
            pending: BTreeMap::new(),
            last_number: 0,
            max_pending: config.max_pending_requests,
            paused: false,
            budget: Budget::new(max_command_bytes),
            max_command_bytes,
            forwarded_commands: 0,
            backoff: Backoff::default(),
        }
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(crate) fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Returns whether a request of this kind may be sent.
    pub(crate) fn has_room_for(&self, kind: &RequestKind) -> bool {
        // A joining server contacts one address after another, and some may never respond.
        matches!(kind, RequestKind::Discover { .. } | RequestKind::Join) || !self.is_full()
    }

    /// Returns whether as many requests await a response as `max_pending_requests` permits.
    pub(crate) fn is_full(&self) -> bool {
        self.pending.len() >= self.max_pending
    }

    /// Records that the last request was sent.
    pub(crate) fn sent(
        &mut self,
        to: Option<NodeId>,
        term: u64,
        deadline: Instant,
        kind: RequestKind,
    ) {
        let mut request =
            PendingRequest { to, term, deadline, kind, counted_commands: 0, silent_ticks: None };
        if let RequestKind::Propose { bundle, .. } = &request.kind {
            self.backoff.sent(self.last_number);
            self.forwarded_commands += bundle.commands.len();
            request.counted_commands = bundle.commands.len();
            request.silent_ticks = Some(0);
        }
        self.pending.insert(self.last_number, request);
    }

    /// Returns the number of commands that are on their way to the leader, or in its queue.
    pub(crate) fn forwarded_commands(&self) -> usize {
        self.forwarded_commands
    }

    /// Counts a tick for the forwarded commands. Returns the number of the newest request about
    /// which the leader should be asked now. That happens twice in each election timeout.
    pub(crate) fn tick_forwarded(&mut self, election_ticks: usize) -> Option<u64> {
        let mut last_overdue = None;
        for (&number, request) in &mut self.pending {
            let Some(ticks) = &mut request.silent_ticks else { continue };
            *ticks += 1;
            if *ticks % election_ticks.div_ceil(2) == 0 {
                last_overdue = Some(number);
            }
        }
        last_overdue
    }

    /// Returns the forwarded requests up to `last` whose callers have mostly left, in their order.
    pub(crate) fn abandoned_up_to(&self, last: u64) -> Vec<u64> {
        let is_abandoned = |request: &PendingRequest| match &request.kind {
            RequestKind::Propose { bundle, .. } => bundle.is_abandoned(),
            _ => false,
        };
        let requests = self.pending.range(..=last);
        requests.filter(|(_, request)| is_abandoned(request)).map(|(number, _)| *number).collect()
    }

    /// Handles the answer of `leader` about the requests up to `last`. Those without a response end
    /// at `deadline` if their callers can repeat them. The others can only wait.
    pub(crate) fn handle_lost(
        &mut self,
        leader: NodeId,
        last: u64,
        first_queued: u64,
        deadline: Instant,
    ) {
        for (&number, request) in self.pending.range_mut(..=last) {
            let RequestKind::Propose { bundle, permit } = &mut request.kind else { continue };
            if request.to != Some(leader) {
                continue;
            }

            if number >= first_queued {
                request.silent_ticks = Some(0);
            } else if is_repeatable(bundle) {
                request.deadline = request.deadline.min(deadline);
            } else {
                request.silent_ticks = None;
                permit.release();
                self.forwarded_commands -= mem::take(&mut request.counted_commands);
            }
        }
    }

    /// Returns whether commands may be forwarded to the leader.
    pub(crate) fn may_forward(&self, now: Instant) -> bool {
        let expects_response = |number| {
            self.pending.get(&number).is_some_and(|request| request.silent_ticks.is_some())
        };
        self.backoff.allows(now, expects_response)
    }

    /// Reserves the bytes of forwarded commands. Returns `None` if too many earlier ones await a
    /// response.
    pub(crate) fn reserve(&self, bytes: usize) -> Option<Permit> {
        self.budget.take(bytes).ok()
    }

    /// Returns whether this request asks for the cluster of a server.
    pub(crate) fn is_discovery(&self, number: u64) -> bool {
        let request = self.pending.get(&number);
        request.is_some_and(|request| matches!(request.kind, RequestKind::Discover { .. }))
    }

    /// Removes and returns the request to which a response has arrived.
    pub(crate) fn take(&mut self, number: u64) -> Option<RequestKind> {
        let request = self.pending.remove(&number)?;
        self.forwarded_commands -= request.counted_commands;
        Some(request.kind)
    }

    pub(crate) fn pause(&mut self) {
        self.paused = true;
    }

    pub(crate) fn resume(&mut self) {
        self.paused = false;
    }

    /// Waits for responses of `peer` only until `deadline`. They may have been lost with the
    /// connection.
    pub(crate) fn handle_unreachable(&mut self, peer: NodeId, deadline: Instant, leads: bool) {
        for request in self.pending.values_mut() {
            if request.to == Some(peer) {
                request.deadline = request.deadline.min(deadline);
            }
        }
        if leads {
            self.reset_budget();
        }
    }

    /// Waits for responses of the old leader only until `deadline`.
    pub(crate) fn handle_leader_change(&mut self, deadline: Instant) {
        for request in self.pending.values_mut() {
            request.deadline = request.deadline.min(deadline);
        }
        self.reset_budget();
        self.backoff = Backoff::default();
    }

    /// Removes and returns the commands that were sent before `term`, and that their callers can
    /// repeat. The new leader then determines their outcome sooner than the old one would.
    pub(crate) fn take_repeatable(&mut self, term: u64) -> Vec<RequestKind> {
        self.take_if(|request| match &request.kind {
            RequestKind::Propose { bundle, .. } => request.term < term && is_repeatable(bundle),
            _ => false,
        })
    }

    /// Removes and returns the requests whose deadline has passed. Their outcome is unknown. Also
    /// fails single callers of forwarded commands at their deadlines.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<RequestKind> {
        for request in self.pending.values_mut() {
            if let RequestKind::Propose { bundle, .. } = &mut request.kind {
                bundle.expire(now);
            }
        }
        self.take_if(|request| request.deadline <= now)
    }

    /// Removes and returns all requests because the node stops. Their outcome is unknown.
    pub(crate) fn fail_all(&mut self) -> Vec<RequestKind> {
        self.take_if(|_| true)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether commands and reads must wait, either for the next tick or for a response
    /// that makes room for their request.
    pub(crate) fn is_paused(&self) -> bool {
        self.paused || self.is_full()
    }

    /// Returns whether responses to forwarded commands are pending.
    pub(crate) fn has_commands(&self) -> bool {
        let mut kinds = self.pending.values().map(|request| &request.kind);
        kinds.any(|kind| matches!(kind, RequestKind::Propose { .. }))
    }

    /// Returns the limit that the leader has reached, if it is overloaded. This is also the case if
    /// earlier commands are still pending there.
    pub(crate) fn leader_limit(&self) -> Option<usize> {
        if let Some(limit) = self.backoff.overloaded() {
            return Some(limit);
        }
        self.budget.is_used().then_some(self.max_command_bytes)
    }

    fn take_if(&mut self, filter: impl Fn(&PendingRequest) -> bool) -> Vec<RequestKind> {
        let matching = self.pending.iter().filter(|(_, request)| filter(request));
        let numbers: Vec<u64> = matching.map(|(&number, _)| number).collect();
        numbers.into_iter().filter_map(|number| self.take(number)).collect()
    }

    /// Starts with an unused budget. The pending commands were sent to another leader, or were lost
    /// with the connection.
    fn reset_budget(&mut self) {
        self.budget = Budget::new(self.max_command_bytes);
        self.forwarded_commands = 0;
        for request in self.pending.values_mut() {
            request.counted_commands = 0;
        }
    }
}

/// Returns whether the callers repeat these entries after an unknown outcome, because a second
/// copy has no effect.
fn is_repeatable(bundle: &Bundle) -> bool {
    let kind = bundle.kind();
    if kind.has_command_id() {
        return true;
    }
    kind == EntryKind::System && bundle.commands.iter().all(registers_session)
}

fn registers_session(entry: &Bytes) -> bool {
    matches!(InternalEntry::decode(entry.clone()), Some(InternalEntry::RegisterSession { .. }))
}
