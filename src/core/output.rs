//! The effects of the inputs of the core.

use super::{Fetch, LeaseGrant};
use crate::common::id::RaftId;
use crate::membership::Membership;
use crate::storage::SnapshotMeta;
use crate::transport::RaftMessage;
use crate::transport::probe::Announcement;

/// The effects of all inputs so far. Effects of one kind must be executed in order; different kinds
/// can be executed concurrently.
///
/// The driver empties the fields one by one, because its reaction to one can fill another: a
/// confirmed read starts the next round, whose messages must leave in the same turn.
///
/// Three effects are missing here, because the driver requests them when it has room. Until then,
/// they grow: `take_write` and `take_apply` return everything that has arrived during the previous
/// job, and `take_wants_snapshot` waits until a snapshot can begin.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Messages to send now. A message that must wait for a write is part of that write.
    pub(crate) messages: Vec<Outgoing>,
    /// Snapshots to send, each with its receiver.
    pub(crate) snapshots: Vec<(RaftId, SnapshotMeta)>,
    /// Reads of entries that are not in memory.
    pub(crate) fetches: Vec<Fetch>,
    pub(crate) reads: Vec<ConfirmedRound>,
    /// The newest lease that a quorum has granted. The core adds it, not the engine.
    pub(crate) lease: Option<LeaseGrant>,
    /// What the other voters must learn, because this server has no leader.
    pub(crate) vacancy: Option<Announcement>,
    /// The outcomes of membership changes that are durable and can be reported.
    pub(crate) changes: Vec<ChangeOutcome>,
    /// The number of malformed messages.
    pub(crate) malformed: u64,
}

/// A message to send.
#[derive(Debug, PartialEq)]
pub(crate) struct Outgoing {
    pub(crate) to: RaftId,
    pub(crate) message: RaftMessage,
}

/// A ReadIndex round in which a quorum has confirmed that this server leads.
#[derive(Debug)]
pub(crate) struct ConfirmedRound {
    /// Identifies the process that has started the round.
    pub(crate) incarnation: u64,
    pub(crate) round: u64,
    /// The read index. The engine writes an entry, which `Core::step` converts to its position.
    pub(crate) index: u64,
}

/// The outcome of a change that this node proposed.
#[derive(Debug)]
pub(crate) enum ChangeOutcome {
    /// The change is in force. A joint change is done when its joint configuration has been left.
    Done(Box<Membership>),
    /// A snapshot replaced the part of the log that contained the change. The outcome is unknown.
    Unknown,
    /// The entry of another leader replaced the change. It had no effect.
    Superseded,
}
