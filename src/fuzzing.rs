//! Exposes internals to the fuzz targets: the core, entries with several commands, sessions, and
//! the encoding of memberships.
//!
//! All functions only call internal ones, so that the fuzz targets test the production code. This
//! module may change with any commit.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::common::id::{ClusterId, GroupId, LogId, NodeId, RaftId, SessionId};
use crate::common::position::{EntryIndex, Run};
use crate::config::{Config, ConfigError};
use crate::core::{self, Outgoing, Start};
use crate::driver::SessionTable;
use crate::error::StopReason;
use crate::membership::{
    Change, ChangeOptions, ChangeRecord, Intent, Member, Membership, MembershipError,
};
use crate::results::operations::ProposeError;
use crate::state::batch::Batch;
use crate::state::sessions::{CommandId, Outcome, SessionLimits};
use crate::storage::{Entry, EntryKind, Recovered, SnapshotMeta, WriteBatch};
use crate::transport::{DecodeError, Message, MessageBody};

/// The consensus core without a driver.
pub struct Core {
    node: core::Core,
    id: NodeId,
}

/// An outgoing message, with the [`raft_id`](NodeId::raft_id) of its receiver.
pub type Sent = (u64, Message);

/// A write, and the messages that depend on it.
#[derive(Debug)]
#[non_exhaustive]
pub struct Write {
    /// The number to report when the write is durable.
    pub number: u64,
    /// The content of the write.
    pub batch: WriteBatch,
    /// The messages to send after the write was reported.
    pub then_send: Vec<Sent>,
    /// The position of the snapshot that the write installs.
    pub installs: Option<LogId>,
}

/// Entries to apply: the range to read from the log first, the entries in memory, and the position
/// of the last entry.
pub type Apply = (Range<u64>, Vec<Entry>, LogId);

impl Core {
    /// Starts a core with the recovered data of a store.
    ///
    /// # Errors
    ///
    /// Returns a description if the data is inconsistent.
    pub fn start(
        id: NodeId,
        config: &Config,
        recovered: Recovered,
        snapshot: Option<SnapshotMeta>,
        applied: LogId,
    ) -> Result<Self, String> {
        let ticks = config.ticks().map_err(|error: ConfigError| error.to_string())?;
        let start = Start { id, config, ticks, seed: 7, recovered, snapshot, applied };
        core::Core::start(start).map(|node| Self { node, id })
    }

    /// Handles a message of the engine. Ignores others.
    pub fn handle_message(&mut self, message: Message) {
        if let MessageBody::Raft(raft) = message.body {
            self.node.handle_message(message.from.to_raft(), raft);
        }
    }

    /// Handles the header of a stored snapshot.
    pub fn handle_snapshot(&mut self, message: Message) {
        if let MessageBody::Raft(raft) = message.body {
            self.node.handle_snapshot(message.from.to_raft(), raft);
        }
    }

    /// Starts a leadership transfer.
    pub fn handle_transfer(&mut self, to: u64) {
        self.node.handle_transfer(RaftId(to));
    }

    /// Records that the last messages to `peer` may be lost.
    pub fn handle_unreachable(&mut self, peer: u64) {
        self.node.handle_unreachable(RaftId(peer));
    }

    /// Records whether `peer` received the snapshot that was sent to it.
    pub fn handle_snapshot_sent(&mut self, peer: u64, arrived: bool) {
        self.node.handle_snapshot_sent(RaftId(peer), arrived);
    }

    /// Proposes commands, and returns their positions. Returns `None` if this core cannot propose.
    ///
    /// Call it only while [`awaits_batches`](Self::awaits_batches) returns `false`.
    pub fn propose(&mut self, commands: Vec<Bytes>) -> Option<Vec<LogId>> {
        let runs = self.node.handle_commands(None, EntryKind::Application, commands)?;
        Some(runs.into_iter().flat_map(Run::positions).collect())
    }

    /// Proposes a membership change. Returns `Ok(None)` if the change has no effect.
    ///
    /// # Errors
    ///
    /// Returns the reason for a rejection.
    pub fn change(&mut self, change: &Change) -> Result<Option<LogId>, MembershipError> {
        let planned =
            self.node.plan_change(&Intent::Plain(change.clone()), ChangeOptions::default())?;
        let Some(record) = planned else { return Ok(None) };
        self.node.handle_change(&record).map(Some)
    }

    /// Starts a read-index round.
    pub fn read(&mut self, round: u64) -> bool {
        self.node.handle_read(1, round)
    }

    /// Executes the pending reads of the engine.
    pub fn fetch(&mut self, read: impl Fn(Range<u64>, u64) -> Vec<Entry>) {
        for fetch in std::mem::take(&mut self.node.output().fetches) {
            let entries = read(fetch.range.clone(), fetch.max_bytes);
            self.node.handle_fetched(fetch, entries);
        }
    }

    /// Returns the messages to send now.
    pub fn take_sends(&mut self) -> Vec<Sent> {
        let sends = std::mem::take(&mut self.node.output().messages);
        sends.into_iter().map(|outgoing| self.sent(outgoing)).collect()
    }

    /// Returns the peers that need a snapshot.
    pub fn take_snapshot_sends(&mut self) -> Vec<(u64, SnapshotMeta)> {
        self.node.output().snapshots.drain(..).map(|(to, meta)| (to.0, meta)).collect()
    }

    /// Returns the next write. The previous one must be durable.
    pub fn take_write(&mut self) -> Option<Write> {
        let job = self.node.take_write()?;
        let then_send = job.then_send.into_iter().map(|outgoing| self.sent(outgoing)).collect();
        Some(Write { number: job.number, batch: job.batch, then_send, installs: job.installs })
    }

    /// Returns the next entries to apply. The previous ones must be applied.
    pub fn take_apply(&mut self) -> Option<Apply> {
        let job = self.node.take_apply()?;
        Some((job.missing.start.0..job.missing.end.0, job.entries, job.last))
    }

    /// Discards the remaining results: confirmed read rounds, completed changes, and requests for a
    /// snapshot.
    pub fn take_rest(&mut self) {
        self.node.output().reads.clear();
        self.node.output().changes.clear();
        self.node.take_wants_snapshot();
    }

    /// Returns the entry of a position.
    #[must_use]
    pub fn entry(&self, position: u64) -> u64 {
        self.node.positions().entry(position).0
    }

    /// Returns the position of an entry.
    #[must_use]
    pub fn position(&self, entry: u64) -> u64 {
        self.node.positions().of(EntryIndex(entry))
    }

    /// Returns the commands of an entry, or `None` if it is not one that can have several. `None`
    /// takes the place of a command that a recovery has dropped.
    #[must_use]
    pub fn commands(&self, entry: &Entry) -> Option<Vec<Option<Bytes>>> {
        Some(Batch::of(entry, self.node.positions())?.into_commands().collect())
    }

    fn sent(&self, outgoing: Outgoing) -> Sent {
        let message = Message {
            cluster: ClusterId::NIL,
            group: GroupId::default(),
            from: self.id,
            from_address: Arc::from(""),
            to: Some(outgoing.to.to_node()),
            body: MessageBody::Raft(outgoing.message),
        };
        (outgoing.to.0, message)
    }
}

/// Offers methods of the core under their own names. `src/core` documents them.
macro_rules! forward {
    ($receiver:ty { $($name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)+ }) => {$(
        pub fn $name(self: $receiver, $($argument: $type),*) $(-> $result)? {
            self.node.$name($($argument),*)
        }
    )+};
}

impl Core {
    forward! { &mut Self {
        handle_tick();
        handle_snapshot_taken(meta: SnapshotMeta, keep: u64);
        handle_persisted(number: u64);
        handle_installed(number: u64);
        handle_applied(log_id: LogId);
    }}
    forward! { &Self {
        awaits_batches() -> bool;
        stop_reason() -> Option<&StopReason>;
        is_leader() -> bool;
        can_serve() -> bool;
        term() -> u64;
        commit() -> u64;
        applied() -> LogId;
        last() -> LogId;
        is_installing() -> bool;
        membership() -> &Membership;
        membership_at(index: u64) -> &Membership;
        snapshot() -> Option<&SnapshotMeta>;
    }}
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The sessions of a cluster.
#[derive(Debug, Default)]
pub struct Sessions(SessionTable);

impl Sessions {
    /// Registers a session.
    pub fn register(&mut self, id: SessionId, limits: SessionLimits) {
        self.0.register(id, limits);
    }

    /// Advances the log time.
    pub fn advance(&mut self, step: Duration) {
        self.0.advance(step);
    }

    /// Applies a command to which the state machine responds with `response`.
    ///
    /// # Errors
    ///
    /// Returns an error if the command was applied before and its response is not stored any more,
    /// or if the session does not accept it.
    pub fn apply(&mut self, id: CommandId, response: &[u8]) -> Result<Bytes, ProposeError> {
        let is_accepted = self.0.accept(id);
        let response =
            if is_accepted { self.0.store(id, response) } else { self.0.response_to(id) };
        Outcome::decode(&response).result()
    }

    /// Encodes the sessions for a snapshot.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.0.encode()
    }

    /// Decodes the sessions of a snapshot.
    ///
    /// # Errors
    ///
    /// Returns an error if the bytes are invalid.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        SessionTable::decode(bytes).map(Self)
    }
}

/// Returns whether a message is a valid header of a snapshot.
#[must_use]
pub fn is_valid_snapshot(message: &Message) -> bool {
    matches!(&message.body, MessageBody::Raft(raft) if core::is_valid_snapshot(raft))
}

/// Returns the position of an entry in a cluster with this encoded membership.
#[must_use]
pub fn position_in(system: Bytes, entry: u64) -> u64 {
    Membership::decode(system).unwrap_or_default().positions().of(EntryIndex(entry))
}

/// Returns whether a position is in this log. `system` is the encoded membership at the position.
#[must_use]
pub fn is_in_log(recovered: &Recovered, at: LogId, system: Bytes) -> bool {
    let Ok(membership) = Membership::decode(system) else { return false };
    let entry = membership.positions().entry_id(at);
    let known = core::membership_at(recovered, entry.index);
    // The position may belong to another history, in which entries have other positions.
    let is_same_history = known.is_ok_and(|known| known.positions() == membership.positions());
    recovered.contains(entry) && is_same_history
}

/// Returns the first membership of a cluster.
#[must_use]
pub fn first_membership(members: Vec<Member>) -> Membership {
    Membership::first(members)
}

/// Encodes a membership.
#[must_use]
pub fn encode_membership(membership: &Membership) -> Bytes {
    membership.encode()
}

/// Decodes a membership.
///
/// # Errors
///
/// Returns the first error.
pub fn decode_membership(bytes: Bytes) -> Result<Membership, DecodeError> {
    Membership::decode(bytes)
}

/// Plans a change. Returns the encoded record for the log.
///
/// # Errors
///
/// Returns the reason for a rejection.
pub fn plan(membership: &Membership, change: &Change) -> Result<Option<Bytes>, MembershipError> {
    Ok(membership.plan(change)?.map(|record| record.encode()))
}

/// Decodes and encodes the record of a change.
///
/// # Errors
///
/// Returns the first error.
pub fn rewrite_record(bytes: Bytes) -> Result<Bytes, DecodeError> {
    ChangeRecord::decode(bytes).map(|record| record.encode())
}

/// Decodes and encodes a change.
///
/// # Errors
///
/// Returns the first error.
pub fn rewrite_change(bytes: Bytes) -> Result<Bytes, DecodeError> {
    Change::decode(bytes).map(|change| change.encode())
}
