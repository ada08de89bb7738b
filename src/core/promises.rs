//! Promises of the voters that allow a leader to confirm reads without messages.
//!
//! The engine of a voter elects no other leader for an election timeout after a message of the
//! current one. With lease reads, each response to a heartbeat therefore promises this time. Once a
//! quorum has promised it, no other server can lead before it has passed. The response contains the
//! time, so servers need not know the settings of each other.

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
    duration: Option<Duration>,
    /// The number of ticks until this server votes. The engine does not always remember a promise:
    /// it forgets the leader at a restart, and when a message of a later term arrives.
    silent_ticks: usize,
    /// The election timeout in ticks.
    election_ticks: usize,
}

/// The promises that a leader has received.
#[derive(Debug, Default)]
pub(super) struct Leases {
    /// The newest read round with promises: the incarnation of this server, and the round.
    round: (u64, u64),
    /// The promises of the other voters in this round.
    received: BTreeMap<RaftId, Duration>,
    /// The last term in which this server has started a leadership transfer. A late message of the
    /// transfer can still start an election, so there is no lease in the rest of this term.
    pub(super) transfer_term: Option<u64>,
}

/// A read round in which a quorum has promised to elect no other leader.
#[derive(Debug, PartialEq)]
pub(crate) struct LeaseGrant {
    pub(crate) incarnation: u64,
    pub(crate) round: u64,
    pub(crate) term: u64,
    /// The index of the membership. After a change, other servers could form a quorum.
    pub(crate) membership: u64,
    /// The promised time, which begins with the round.
    pub(crate) promise: Duration,
}

impl Promises {
    pub(super) fn new(config: &Config, ticks: Ticks) -> Self {
        // The ticks of a server are not exact: three of them may follow each other immediately.
        let exact_ticks = u32::try_from(ticks.election.saturating_sub(3)).unwrap_or(u32::MAX);
        let duration = config.lease_reads.then(|| config.tick.saturating_mul(exact_ticks));

        // A promise from before a restart may still hold.
        let silent_ticks = if config.lease_reads { ticks.election } else { 0 };
        Self { duration, silent_ticks, election_ticks: ticks.election }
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
            && let Some(promise) = self.duration
        {
            self.silent_ticks = self.election_ticks;
            let millis = u64::try_from(promise.as_millis()).unwrap_or(u64::MAX);
            let context = [&message.context[..], &millis.to_le_bytes()[..]].concat();
            message.context = context.into();
        }
    }
}

impl Core {
    /// Removes a follower's promise from its heartbeat response, and counts it for the leader
    /// lease.
    ///
    /// The promise is a time for which the follower elects no other leader. The lease is granted
    /// once a quorum has made a promise in the same round of ReadIndex heartbeats.
    pub(super) fn take_promise(&mut self, from: RaftId, message: &mut RaftMessage) {
        if message.kind != RaftKind::HeartbeatResponse || message.context.len() <= ROUND_BYTES {
            return;
        }

        // The context consists of the read round, which stays for the engine, and the promise.
        let encoded_promise = message.context.split_off(ROUND_BYTES);
        let Some(round) = read_round(&message.context) else { return };
        let Ok(millis) = encoded_promise[..].try_into() else { return };
        let promise = Duration::from_millis(u64::from_le_bytes(millis));

        // Ignore the promise if this server uses no lease reads, or if it is from another term.
        let Some(own_promise) = self.engine.status().promises.duration else { return };
        if message.term != self.term() {
            return;
        }

        if round != self.leases.round {
            self.leases.round = round;
            self.leases.received.clear();
        }
        self.leases.received.insert(from, promise);
        if let Some(grant) = self.lease_grant(own_promise) {
            self.output().lease = Some(grant);
        }
    }

    /// Returns the lease of the current round, if a quorum has made a promise in it. The lease is
    /// as long as the shortest promise.
    fn lease_grant(&self, own_promise: Duration) -> Option<LeaseGrant> {
        let received = &self.leases.received;
        let own_id = self.raft_id();
        if !self.membership().has_majority(|id| id == own_id || received.contains_key(&id)) {
            return None;
        }

        let (incarnation, round) = self.leases.round;
        Some(LeaseGrant {
            incarnation,
            round,
            term: self.term(),
            membership: self.membership().index(),
            promise: received.values().copied().fold(own_promise, Duration::min),
        })
    }

    /// Returns whether this leader can use a lease in its current term.
    pub(crate) fn may_use_lease(&self) -> bool {
        self.can_serve() && self.leases.transfer_term != Some(self.term())
    }
}

/// Decodes the context of a read round: the incarnation of the leader, and the round.
pub(super) fn read_round(mut context: &[u8]) -> Option<(u64, u64)> {
    if context.len() != ROUND_BYTES {
        return None;
    }
    let incarnation = context.get_u64_le();
    let round = context.get_u64_le();
    Some((incarnation, round))
}

/// The length of the incarnation of the leader and the number of its read round.
const ROUND_BYTES: usize = 16;
