//! Promises of the voters that allow a leader to confirm reads without messages.
//!
//! The engine of a voter elects no other leader for an election timeout after a message of the
//! current one. With lease reads, each response to a heartbeat therefore promises this time. Once a
//! majority has promised it, no other server can lead before it has passed. The response contains
//! the time, so servers need not know the settings of each other.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Buf as _;

use super::Core;
use crate::common::id::RaftId;
use crate::config::{Config, Ticks};
use crate::transport::{RaftKind, RaftMessage};

/// The promises that this server makes. The engine keeps them.
#[derive(Debug)]
pub(crate) struct Promises {
    /// The time that this server promises, or `None` without lease reads.
    own: Option<Duration>,
    /// The number of ticks until this server votes. The engine does not always remember a promise:
    /// it forgets the leader at a restart, and when a message of a later term arrives.
    silent_ticks: usize,
    /// The election timeout in ticks.
    election_ticks: usize,
}

/// The promises that a leader has received.
#[derive(Debug, Default)]
pub(super) struct Leases {
    /// The newest read round with promises: the start number of this server, and the round.
    round: (u64, u64),
    /// The promises of the other voters in this round.
    received: BTreeMap<RaftId, Duration>,
    /// The last term in which this server has started a leadership transfer. A late message of the
    /// transfer can still start an election, so there is no lease in the rest of this term.
    pub(super) transferred: u64,
}

/// A read round in which a majority has promised to elect no other leader.
#[derive(Debug, PartialEq)]
pub(crate) struct LeaseGrant {
    pub(crate) incarnation: u64,
    pub(crate) round: u64,
    pub(crate) term: u64,
    /// The index of the membership. After a change, other servers could form a majority.
    pub(crate) membership: u64,
    /// The promised time, which begins with the round.
    pub(crate) promise: Duration,
}

impl Promises {
    pub(super) fn new(config: &Config, ticks: Ticks) -> Self {
        // The ticks of a server are not exact: three of them may follow each other immediately.
        let exact_ticks = u32::try_from(ticks.election.saturating_sub(3)).unwrap_or(u32::MAX);
        let own = config.lease_reads.then(|| config.tick.saturating_mul(exact_ticks));
        let silent_ticks = if config.lease_reads { ticks.election } else { 0 };
        Self { own, silent_ticks, election_ticks: ticks.election }
    }

    pub(super) fn tick(&mut self) {
        self.silent_ticks = self.silent_ticks.saturating_sub(1);
    }

    /// Returns whether a promise of this server still holds.
    pub(super) fn is_bound(&self) -> bool {
        self.silent_ticks > 0
    }

    /// Adds the promise of this server to its response to a heartbeat.
    pub(super) fn add_promise(&mut self, message: &mut RaftMessage) {
        if message.kind == RaftKind::HeartbeatResponse
            && message.context.len() == ROUND_BYTES
            && let Some(promise) = self.own
        {
            self.silent_ticks = self.election_ticks;
            let millis = u64::try_from(promise.as_millis()).unwrap_or(u64::MAX);
            let context = [&message.context[..], &millis.to_le_bytes()[..]].concat();
            message.context = context.into();
        }
    }
}

impl Core {
    /// Removes the promise from a response, and grants the lease if a majority has promised it.
    pub(super) fn take_promise(&mut self, from: RaftId, message: &mut RaftMessage) {
        if message.kind != RaftKind::HeartbeatResponse || message.context.len() <= ROUND_BYTES {
            return;
        }
        let promise = message.context.split_off(ROUND_BYTES);
        let (Some(round), Ok(millis)) = (read_round(&message.context), promise[..].try_into())
        else {
            return;
        };
        let own = self.engine.status().promises.own;
        let Some(own) = own.filter(|_| message.term == self.term()) else { return };
        if round != self.leases.round {
            self.leases.round = round;
            self.leases.received.clear();
        }
        let promise = Duration::from_millis(u64::from_le_bytes(millis));
        self.leases.received.insert(from, promise);
        let received = &self.leases.received;
        let own_id = self.raft_id();
        if self.membership().has_majority(|id| id == own_id || received.contains_key(&id)) {
            let promise = received.values().copied().fold(own, Duration::min);
            let (incarnation, round) = round;
            let (term, membership) = (self.term(), self.membership().index());
            let grant = LeaseGrant { incarnation, round, term, membership, promise };
            self.output().lease = Some(grant);
        }
    }

    /// Returns whether this leader can use a lease in its current term.
    pub(crate) fn may_use_lease(&self) -> bool {
        self.can_serve() && self.leases.transferred != self.term()
    }
}

/// Decodes the context of a read round: the start number of the leader, and the round.
pub(super) fn read_round(mut context: &[u8]) -> Option<(u64, u64)> {
    (context.len() == ROUND_BYTES).then(|| (context.get_u64_le(), context.get_u64_le()))
}

/// The length of the start number of the leader and the number of its read round.
const ROUND_BYTES: usize = 16;
