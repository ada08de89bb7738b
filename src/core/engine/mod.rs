//! The wall around the consensus engine, raft-rs. No other module uses that crate.
//!
//! [`Engine`] takes and returns kontiki's types. Its inputs never fail: after an invariant
//! violation or a panic of raft-rs, it has a stop reason and ignores all further inputs. They add
//! their effects to one [`Output`]. `status.rs` has everything that can be read from outside. An
//! input without a comment is described at the method of `Core` that calls it.
//!
//! The driver can call the `pub(crate)` methods. Those that take or return the number of an entry,
//! or add one to the output, must be `pub(in crate::core)`, because `Core` converts the numbers.
//!
//! raft-rs relies on these rules. Comments refer to their numbers. Each rule has a test with its
//! number in `src/core/tests` or `src/driver/tests`.
//!
//! - W1: a term or vote is sent to other servers only after it is durable (`ready.rs`).
//! - W2: the entries, truncation and hard state of one step are one atomic write (`writes.rs`).
//! - W3: replaced entries count as stored only after their replacement is (`handle_persisted`).
//! - W4: a write is reported before the messages that depend on it are sent ([`WriteJob`]).
//! - W5: the only voter does not campaign while its log is not durable (`election.rs`).
//! - W6: a failed write is final. No input reports it; the driver stops the node.
//! - W7: a server that has lost acknowledged data stops and reports the loss (`start.rs`,
//!   `inspect.rs`). So does one with committed entries that a quorum has lost (`conflicts.rs`), and
//!   one of two leaders of a term (`data_loss.rs`). None of them starts again.

use std::panic::{AssertUnwindSafe, catch_unwind};

use raft::RawNode;
use raft::eraftpb::{Message, MessageType};

mod apply;
mod backoff;
mod barriers;
mod change;
mod conflicts;
mod convert;
mod data_loss;
mod election;
mod failover;
mod flow;
mod health;
mod inspect;
mod log;
mod read_ahead;
mod ready;
mod snapshots;
mod start;
mod status;
mod terms;
#[cfg(test)]
pub(super) mod tests;
mod trial_appends;
mod window;
mod witness;
mod writes;

use self::apply::ApplyProgress;
use self::barriers::Barriers;
use self::change::ProposedChanges;
pub(super) use self::convert::NewEntries;
pub(crate) use self::data_loss::{DataLoss, MUST_SKIP_AHEAD, take_won_term};
use self::election::ElectionClock;
pub(crate) use self::election::HeadStart;
use self::failover::Failover;
use self::flow::FlowControl;
pub(crate) use self::inspect::is_valid_snapshot;
pub(crate) use self::log::Fetch;
pub(super) use self::log::LogCache;
use self::snapshots::Snapshots;
use self::terms::LeaderTerms;
use self::witness::Witness;
pub(crate) use self::writes::WriteJob;
use self::writes::Writes;
use super::health::HealthModel;
use super::history::History;
use super::output::Output;
use super::promises::Promises;
use crate::common::id::{LogId, RaftId};
use crate::common::version::Version;
use crate::error::{StopReason, panic_text};
use crate::storage::Entry;
use crate::transport::{RaftKind, RaftMessage};

/// raft-rs with its rules and guards.
pub(crate) struct Engine {
    /// The state machine of raft-rs, which owns the cache of the log.
    raw: RawNode<LogCache>,
    /// The effects that the driver has not executed yet.
    output: Output,
    /// The newest version of replicated data that this node can process.
    pub(super) supported_version: Version,

    /// Decides which ticks count, and when this server campaigns.
    clock: ElectionClock,
    /// Evidence that there is no leader, which permits an election before the timeout.
    failover: Failover,
    /// The promises to elect no other leader, on which leases rely.
    promises: Promises,
    /// The last terms in which this server has led, or has disagreed with the leader.
    terms: LeaderTerms,

    /// The log writes that the driver has not taken yet.
    writes: Writes,
    /// Which writes are durable, and what has to wait for them.
    barriers: Barriers,
    /// How far the state machine has got in the log, and how far it may go.
    apply: ApplyProgress,
    /// The snapshots on their way into and out of raft-rs.
    snapshots: Snapshots,
    /// Limits what this server sends to its followers while it leads.
    flow: FlowControl,

    /// The membership at each index of the log.
    history: History,
    /// The membership changes that this node has proposed, until their outcomes are reported.
    changes: ProposedChanges,
    /// What this server knows about the health of the members.
    health: HealthModel,
    /// Stands in for the witness, if the membership has one.
    witness: Option<Box<Witness>>,

    /// Why the engine has stopped for good, if it has.
    stop_reason: Option<StopReason>,
}

impl Engine {
    pub(in crate::core) fn handle_message(&mut self, from: RaftId, message: RaftMessage) {
        if message.kind == RaftKind::Snapshot {
            // Snapshots arrive as streams. The engine sees this message only after the snapshot
            // is stored, because it would assume that the snapshot is available.
            self.output.malformed += 1;
            return;
        }
        self.step_checked(from, message);
    }

    /// Appends entries as the leader. Returns the id of the first one, unless they are rejected.
    pub(in crate::core) fn propose(&mut self, new_entries: NewEntries) -> Option<LogId> {
        if !self.can_propose() || new_entries.0.is_empty() {
            return None;
        }

        let mut first = None;
        self.guarded(|engine| first = engine.append(new_entries));
        first
    }

    /// Starts a read-index round. Returns whether it has started.
    pub(in crate::core) fn read_index(&mut self, context: Vec<u8>) -> bool {
        let mut started = false;
        self.guarded(|engine| {
            let before = engine.pending_reads();
            engine.raw.read_index(context);
            // The engine drops some reads silently. The number of pending reads shows it.
            started = engine.pending_reads() > before;
        });
        started
    }

    pub(in crate::core) fn handle_persisted(&mut self, number: u64) {
        self.barriers.mark_durable(number);
        self.guarded(|engine| {
            // W3: a replaced entry must not count as durable before its replacement is.
            if engine.barriers.is_truncation_durable() {
                engine.raw.on_persist_ready(engine.barriers.durable());
            }
        });
        self.release_changes();
    }

    /// Completes a [`Fetch`] with its entries, or with `None` if it has failed.
    pub(in crate::core) fn handle_fetched(&mut self, fetch: Fetch, entries: Option<Vec<Entry>>) {
        self.raw.mut_store().end_fetch(&fetch);
        let Some(entries) = entries else { return };

        // The engine requests the entries again, and now finds them in memory.
        self.guarded(|engine| {
            let entries = entries.into_iter().map(convert::entry_to_engine).collect();
            engine.raw.mut_store().add_fetched(entries);
            engine.raw.on_entries_fetched(fetch.context);
            if engine.is_leader() {
                engine.fill_windows();
            }
            engine.drop_unneeded_reads();
        });
    }

    pub(in crate::core) fn handle_unreachable(&mut self, peer: RaftId) {
        self.guarded(|engine| engine.raw.report_unreachable(peer.0));
    }

    pub(in crate::core) fn send_heartbeats(&mut self) {
        self.guarded(|engine| engine.raw.ping());
    }

    pub(in crate::core) fn count_commands(&mut self, from: u64, to: u64, commands: u64) {
        self.raw.mut_store().commands.correct(from, to, commands);
    }

    /// Includes the last known commit index in the next write, for a clean shutdown.
    pub(crate) fn flush(&mut self) {
        self.writes.flush();
    }

    /// Frees the memory that only a node with traffic needs. The core must be
    /// [settled](crate::core::Core::is_settled).
    pub(crate) fn free_memory(&mut self) {
        self.raw.mut_store().free_memory();
        let raft = &mut self.raw.raft;
        raft.raft_log.unstable.entries.shrink_to_fit();
        raft.msgs.shrink_to_fit();
        self.output.messages.shrink_to_fit();
    }

    /// Returns the effects of the inputs. The caller removes those that it executes.
    pub(crate) fn output(&mut self) -> &mut Output {
        &mut self.output
    }

    /// Returns the next write. The previous one must be complete.
    pub(crate) fn take_write(&mut self) -> Option<WriteJob> {
        let mut job = self.writes.take()?;
        if let Some(state) = &mut job.batch.hard_state {
            self.mark_won_election(state);
        }
        Some(job)
    }

    /// Appends entries as the leader. Returns `None` if the engine rejects them.
    fn append(&mut self, new_entries: NewEntries) -> Option<LogId> {
        let raft = &self.raw.raft;
        let first = LogId { term: raft.term, index: raft.raft_log.last_index() + 1 };

        let mut message = Message::default();
        message.msg_type = MessageType::MsgPropose;
        message.from = raft.id;
        message.entries = new_entries.0.into();
        self.raw.step(message).ok()?;

        self.send_appends();
        Some(first)
    }

    /// Does the work that follows each input, without passing an input to the engine.
    fn collect_output(&mut self) {
        self.guarded(|_| {});
    }

    /// Runs an input and then collects the output of the engine. A panic of the engine stops the
    /// node, not the process.
    fn guarded(&mut self, input: impl FnOnce(&mut Self)) {
        if !self.accepts_input() {
            return;
        }

        let result = catch_unwind(AssertUnwindSafe(|| {
            input(self);
            self.finish_input();
        }));
        if let Err(panic) = result {
            self.stop_reason = Some(StopReason::Engine(panic_text(&*panic)));
        }

        if self.is_leader() {
            self.terms.led = Some(self.raw.raft.term);
        }
        self.release_changes();
        self.raw.mut_store().start_fetches(&mut self.output.fetches);
    }

    /// Collects the output of an input, and lets the witness and the failover react to it.
    fn finish_input(&mut self) {
        self.process_ready();

        // The responses of the witness are further inputs, with an output of their own.
        while self.accepts_input() {
            let has_responded = self.serve_witness();
            if !has_responded {
                break;
            }
            self.process_ready();
        }

        if self.has_vacancy() && self.accepts_input() {
            self.fill_vacancy();
        }
    }

    /// Returns `false` after a stop, and while a snapshot is being installed.
    fn accepts_input(&self) -> bool {
        self.stop_reason.is_none() && !self.is_installing()
    }
}
