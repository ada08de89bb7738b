//! Limits how often a leader sends its state to a member that a quorum has outvoted.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::common::id::RaftId;
use crate::driver::context::NodeContext;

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

const ATTEMPTS_PER_PAUSE: u32 = 8;
/// The length of the first pause, in election timeouts. Each further one is twice as long.
const FIRST_PAUSE_TIMEOUTS: u32 = 10;
const MAX_DOUBLINGS: u32 = 6;
