//! The consensus core. It is deterministic: it has no clock, I/O, tasks or randomness.
//!
//! Its [`Engine`] elects leaders and replicates the log. The other files add what a node needs
//! besides: positions, jobs for the state machine, compaction, rules for members, leases and sleep.
//!
//! Inputs are `handle_*` methods. They never fail: after an invariant violation,
//! [`stop_reason`](Engine::stop_reason) returns the reason and the core ignores all further inputs.
//! Their effects collect in one [`Output`](output::Output), which the driver empties after any
//! number of inputs.
//!
//! Inside this module, numbers and `LogId`s are entries of the log. The methods for the driver take
//! and return positions, except for [`EntryIndex`] (`src/common/position.rs`). [`Core`]
//! dereferences to its engine for the methods that need no conversion.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;

mod apply;
mod batches;
mod change;
mod command_counts;
mod commit_index;
mod confirmations;
mod engine;
mod guard;
mod health;
mod history;
mod output;
mod promises;
mod short_reads;
mod sizes;
mod sleep;
mod snapshots;
mod space;
mod state;
#[cfg(test)]
mod tests;
pub(crate) mod witness;

pub(crate) use self::apply::ApplyJob;
use self::confirmations::Confirmations;
#[cfg(test)]
pub(crate) use self::engine::tests::check_config as check_engine;
pub(crate) use self::engine::{
    DataLoss, Fetch, HeadStart, MUST_SKIP_AHEAD, WriteJob, is_valid_snapshot, take_won_term,
};
use self::engine::{Engine, NewEntries};
use self::guard::Attempts;
pub(crate) use self::health::{DiskDetails, FullDisk};
pub(crate) use self::history::{committed_membership, membership_at};
pub(crate) use self::output::{ChangeOutcome, ConfirmedRound, Outgoing};
pub(crate) use self::promises::LeaseGrant;
use self::promises::Leases;
use self::snapshots::Transfer;
pub(crate) use self::space::disk_bytes;
pub(crate) use self::state::MemberProgress;
use crate::common::id::{LogId, NodeId, RaftId};
use crate::common::limits::Limits;
use crate::common::position::{EntryIndex, Positions};
use crate::config::{Config, Ticks};
use crate::storage::{Entry, EntryKind, Recovered, SnapshotMeta};
use crate::transport::RaftMessage;
use crate::transport::health::{Survey, SurveyRequest};
use crate::transport::probe::Announcement;

/// The consensus core of one server.
pub(crate) struct Core {
    engine: Engine,
    limits: Arc<Limits>,
    max_append_bytes: u64,
    max_trailing_bytes: u64,
    /// The disk space for entries before a snapshot. It also limits what stays for followers.
    max_kept_bytes: u64,
    positions: Positions,
    /// The last index passed to the state machine.
    applying: u64,
    /// The last entry that the state machine has applied.
    applied: LogId,
    /// Other servers wait until they can apply the log up to this entry.
    awaited_commit: u64,
    /// The snapshot that was last sent to each peer, until the peer has caught up.
    catching_up: BTreeMap<RaftId, Transfer>,
    /// How many snapshots each member has received from this node.
    snapshot_receivers: BTreeMap<RaftId, u64>,
    confirmations: Confirmations,
    leases: Leases,
    /// The changes of the voters that wait for evidence, the most recently attempted first.
    attempts: Vec<Attempts>,
}

/// The state and the configuration from which a node starts.
pub(crate) struct Start<'a> {
    pub(crate) id: NodeId,
    pub(crate) config: &'a Config,
    pub(crate) ticks: Ticks,
    pub(crate) seed: u64,
    pub(crate) recovered: Recovered,
    /// The newest snapshot. `None` for an uninitialized node.
    pub(crate) snapshot: Option<SnapshotMeta>,
    /// The last position that the state machine has applied or restored from a snapshot. The node
    /// applies the commands after it, even if they are in the same entry.
    pub(crate) applied: LogId,
}

impl Core {
    /// Starts the core from the recovered log and snapshot. The error describes an inconsistency in
    /// the recovered state.
    pub(crate) fn start(start: Start<'_>) -> Result<Self, String> {
        let Start { config, applied, ref recovered, ref snapshot, .. } = start;

        // The state machine counts commands (positions), and raft-rs counts log entries, which can
        // contain several commands. `positions` converts between the two.
        let positions = committed_membership(recovered, snapshot.as_ref())?.positions();
        let applied_index = last_applied_entry(applied, positions, recovered)?;
        // The entry with the last applied command may have further commands to apply.
        let last_begun = positions.entry_id(applied);

        let engine = Engine::start(start, last_begun, applied_index)?;
        let term = engine.log().term_of(applied_index).expect("the entry is in the log");
        let mut core = Self {
            engine,
            limits: Arc::clone(&config.limits),
            max_append_bytes: config.max_append_bytes,
            max_trailing_bytes: config.max_trailing_bytes,
            positions,
            applying: applied_index,
            applied: LogId { term, index: applied_index },
            // No other server waits for a commit yet.
            awaited_commit: 0,
            catching_up: BTreeMap::new(),
            snapshot_receivers: BTreeMap::new(),
            // Disk space does not limit the retained entries yet.
            max_kept_bytes: u64::MAX,
            confirmations: Confirmations::default(),
            leases: Leases::default(),
            attempts: Vec::new(),
        };
        core.update_positions();
        Ok(core)
    }

    /// Lets this node campaign before its election timeout, now or at a later tick.
    pub(crate) fn give_head_start(&mut self, head_start: HeadStart) {
        self.step(|engine| engine.give_head_start(head_start));
    }

    /// Advances the time by one tick.
    pub(crate) fn handle_tick(&mut self) {
        self.step(Engine::tick);
    }

    /// Processes a message from the peer with the Raft id `from`.
    pub(crate) fn handle_message(&mut self, from: RaftId, mut message: RaftMessage) {
        self.note_confirmation(from, &message);
        self.take_promise(from, &mut message);
        self.step(|engine| engine.handle_message(from, message));
    }

    /// Appends commands or internal entries to the log as one proposal and returns the position of
    /// the first one.
    ///
    /// Returns `None` and has no effect if this node cannot propose. A returned position does not
    /// guarantee success: the node may have stopped while it appended the commands.
    pub(crate) fn handle_entries(
        &mut self,
        kind: EntryKind,
        commands: Vec<Bytes>,
    ) -> Option<LogId> {
        let first = self.step(|engine| engine.propose(NewEntries::of(kind, commands)))?;
        Some(self.positions.of_id(first))
    }

    /// Starts a read-index round. Returns `false` if this node cannot confirm one now.
    pub(crate) fn handle_read(&mut self, incarnation: u64, round: u64) -> bool {
        if !self.can_serve() {
            return false;
        }

        let context = [incarnation.to_le_bytes(), round.to_le_bytes()].concat();
        self.step(|engine| engine.read_index(context))
    }

    /// Marks the write with this number and all earlier writes as durable.
    pub(crate) fn handle_persisted(&mut self, number: u64) {
        self.step(|engine| engine.handle_persisted(number));
    }

    /// Passes entries that were read from the log to the engine.
    pub(crate) fn handle_fetched(&mut self, fetch: Fetch, entries: Vec<Entry>) {
        self.step(|engine| engine.handle_fetched(fetch, Some(entries)));
    }

    /// Records that a read failed. The engine requests the entries again at the next heartbeat.
    pub(crate) fn handle_fetch_failed(&mut self, fetch: Fetch) {
        self.engine.handle_fetched(fetch, None);
    }

    /// Records that the last messages to `peer` may be lost.
    pub(crate) fn handle_unreachable(&mut self, peer: RaftId) {
        self.step(|engine| engine.handle_unreachable(peer));
    }

    /// Records evidence of the transport that the process of `peer` has ended.
    pub(crate) fn handle_gone(&mut self, peer: RaftId) {
        self.step(|engine| engine.handle_gone(peer));
    }

    /// Records evidence that the machine of `peer` responds to nothing. It expires after half an
    /// election timeout, unless it is repeated.
    pub(crate) fn handle_vanished(&mut self, peer: RaftId) {
        self.step(|engine| engine.handle_vanished(peer));
    }

    /// Lets this restarted server campaign as soon as all voters lack a leader.
    pub(crate) fn handle_restart(&mut self) {
        self.step(Engine::handle_restart);
    }

    /// Records that a voter has no leader.
    pub(crate) fn handle_vacancy(&mut self, from: RaftId, announcement: Announcement) {
        self.step(|engine| engine.handle_vacancy(from, announcement));
    }

    /// Records a message that is not one of the Raft algorithm.
    pub(crate) fn handle_heard(&mut self, from: RaftId) {
        self.engine.refute_vacancy(from);
        self.observe().handle_heard(from);
    }

    /// Starts a leadership transfer. It ends when the target leads or after an election timeout.
    pub(crate) fn handle_transfer(&mut self, to: RaftId) {
        self.leases.transfer_term = Some(self.term());
        self.step(|engine| engine.transfer(to));
    }

    /// Lets another server lead, because this one cannot do its work.
    pub(crate) fn hand_over(&mut self) {
        self.step(Engine::hand_over);
    }

    /// Returns the evidence that exists, and lets the members run the missing tests.
    pub(crate) fn handle_survey(&mut self, request: SurveyRequest) -> Survey {
        let survey = Survey { commit: self.commit(), ..self.health().survey(request.since) };
        self.observe().want(SurveyRequest { since: survey.since, ..request });
        survey
    }

    /// Returns whether the engine requested a snapshot that does not exist yet.
    pub(crate) fn take_wants_snapshot(&self) -> bool {
        self.engine.log().take_wants_snapshot()
    }

    /// Passes an input to the engine, and processes what it has added to the output.
    fn step<T>(&mut self, input: impl FnOnce(&mut Engine) -> T) -> T {
        let output = self.engine.output();
        let old_reads = output.reads.len();
        let old_snapshots = output.snapshots.len();

        let result = input(&mut self.engine);
        self.update_positions();

        // The engine confirms reads at entries, but the driver expects positions.
        let output = self.engine.output();
        for round in output.reads.iter_mut().skip(old_reads) {
            round.index = self.positions.of(EntryIndex(round.index));
        }

        // Log compaction must keep the entries that follow a snapshot which is being sent.
        for (peer, meta) in output.snapshots.iter().skip(old_snapshots) {
            let snapshot = self.positions.entry(meta.log_id.index).0;
            self.catching_up.insert(*peer, Transfer { snapshot, began: self.applied.index });
        }
        result
    }
}

impl Deref for Core {
    type Target = Engine;

    fn deref(&self) -> &Engine {
        &self.engine
    }
}

impl DerefMut for Core {
    fn deref_mut(&mut self) -> &mut Engine {
        &mut self.engine
    }
}

/// Returns the last entry that a state machine at the position `applied` has applied completely.
/// Fails if the recovered log does not continue from there.
fn last_applied_entry(
    applied: LogId,
    positions: Positions,
    recovered: &Recovered,
) -> Result<u64, String> {
    let entry = positions.entry_id(applied);
    if entry.index > recovered.last.index {
        let last = positions.of_id(recovered.last);
        return Err(format!("the state machine is at {applied}, but the log ends at {last}"));
    }

    // An entry does not count as applied if the state has only some of its commands.
    let is_complete = positions.of_id(entry) == applied;
    let applied_index = if is_complete { entry.index } else { entry.index - 1 };
    if applied_index < recovered.base.log_id.index {
        let base = positions.of_id(recovered.base.log_id);
        return Err(format!("the state machine is at {applied}, but the log begins at {base}"));
    }
    Ok(applied_index)
}
