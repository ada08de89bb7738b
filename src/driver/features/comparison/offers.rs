//! Sends the state of the leader to a member that a quorum has outvoted, and limits how often.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::common::id::RaftId;
use crate::driver::context::NodeContext;
use crate::driver::internal_entry::InternalEntry;
use crate::driver::responder::Responder;
use crate::driver::snapshots::Snapshots;

/// The last transfer to each such member.
#[derive(Default)]
pub(super) struct Offers(BTreeMap<RaftId, LastTransfer>);

struct LastTransfer {
    /// The number of transfers in a row that have failed.
    failures: u32,
    offer_at: Instant,
    send_at: Instant,
}

impl Offers {
    /// Delays the next transfer, because the member may have sent a request before this one ended.
    ///
    /// After several failures, the offers pause too, so that the member applies and compacts its
    /// log. Until then, it waits at the same position, and the next transfer can resume this one.
    pub(super) fn transfer_ended(&mut self, node: &NodeContext, to: RaftId, arrived: bool) {
        let earlier_failures = self.0.get(&to).map_or(0, |last| last.failures);
        let failures = if arrived { 0 } else { earlier_failures.saturating_add(1) };

        let timeout = node.env.config.election_timeout;
        let mut offer_at = node.now;
        if !arrived && failures.is_multiple_of(ATTEMPTS_PER_PAUSE) {
            let doublings = (failures / ATTEMPTS_PER_PAUSE - 1).min(MAX_DOUBLINGS);
            offer_at += timeout * (FIRST_PAUSE_TIMEOUTS << doublings);
        }
        self.0.insert(to, LastTransfer { failures, offer_at, send_at: node.now + timeout });
    }

    pub(super) fn retain(&mut self, is_outvoted: impl Fn(RaftId) -> bool) {
        self.0.retain(|id, _| is_outvoted(*id));
    }

    pub(super) fn may_offer(&self, to: RaftId, now: Instant) -> bool {
        self.0.get(&to).is_none_or(|last| last.offer_at <= now)
    }

    pub(super) fn may_send(&self, to: RaftId, now: Instant) -> bool {
        self.0.get(&to).is_none_or(|last| last.send_at <= now)
    }
}

/// Sends a state after the position `paused_at` to the member `to`, or prepares that for its next
/// request.
pub(crate) fn send_for_healing(
    node: &mut NodeContext,
    snapshots: &mut Snapshots,
    to: RaftId,
    paused_at: u64,
) {
    snapshots.live.keep_despite_log(to);
    if snapshots.receivers().any(|receiver| receiver == to) {
        return;
    }
    if node.core.applied().index <= paused_at {
        // In an idle cluster, only an entry without an effect leads to a later position.
        if node.core.last().index <= paused_at {
            node.append_internal(&InternalEntry::AdvanceTime { step: Duration::ZERO });
        }
        return;
    }

    if !snapshots.source.has_state_in_file(node) || snapshots.disk.lacks_space() {
        return snapshots.stream_state(node, to);
    }
    match node.core.snapshot().cloned() {
        Some(meta) if meta.log_id.index > paused_at && !snapshots.schedule.must_replace() => {
            snapshots.send_file(node, to, meta);
        }
        _ if !snapshots.is_requested() => snapshots.request(node, Responder::None),
        _ => {}
    }
}

const ATTEMPTS_PER_PAUSE: u32 = 8;
/// The length of the first pause, in election timeouts. Each further one is twice as long.
const FIRST_PAUSE_TIMEOUTS: u32 = 10;
const MAX_DOUBLINGS: u32 = 6;
