//! The wall around the consensus engine, raft-rs. No other folder uses that crate.
//!
//! [`Engine`] takes and returns kontiki's types. Its inputs never fail: after an invariant
//! violation or a panic of raft-rs, it has a stop reason and ignores all further inputs. They add
//! their effects to one [`Output`]. `status.rs` has everything that can be read from outside. An
//! input without a comment is described at the method of `Core` that calls it.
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
//!   `inspect.rs`). So does one with committed entries that a majority has lost (`conflicts.rs`),
//!   and one of two leaders of a term (`data_loss.rs`). None of them starts again.

use std::panic::{AssertUnwindSafe, catch_unwind};

use raft::eraftpb::{Message, MessageType};
use raft::{RawNode, Ready};

mod apply;
mod backoff;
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
mod probes;
mod ready;
mod snapshots;
mod start;
mod status;
#[cfg(test)]
pub(super) mod tests;
mod window;
mod witness;
mod writes;

use self::backoff::ElectionBackoff;
pub(super) use self::convert::Proposal;
pub(crate) use self::data_loss::{DataLoss, take_won_term};
pub(crate) use self::election::HeadStart;
use self::failover::Failover;
pub(crate) use self::inspect::is_valid_snapshot;
pub(crate) use self::log::Fetch;
pub(super) use self::log::LogCache;
use self::probes::Probes;
use self::window::Windows;
use self::witness::Witness;
pub(crate) use self::writes::WriteJob;
use self::writes::Writes;
use super::health::HealthModel;
use super::history::History;
use super::output::{ChangeOutcome, Output};
use super::promises::Promises;
use crate::common::id::{LogId, RaftId};
use crate::common::version::Version;
use crate::error::{StopReason, panic_text};
use crate::storage::{Entry, SnapshotMeta};
use crate::transport::{RaftKind, RaftMessage};

/// raft-rs with its rules and guards.
pub(super) struct Engine {
    raw: RawNode<LogCache>,
    output: Output,
    supported_version: Version,
    seed: u64,
    election_ticks: usize,
    /// Number of campaigns started. It changes the election jitter.
    attempt: u64,
    /// The number of ticks for which the clock of the engine still stands.
    paused_ticks: usize,
    backoff: ElectionBackoff,
    failover: Failover,
    head_start: Option<HeadStart>,
    /// Whether the only voter must not campaign, because its disk may be an old image.
    is_campaign_held: bool,
    /// The last term in which this process has led, or 0.
    led_term: u64,
    /// Like `led_term`, but it survives a restart. Only the check for split brain may use it: the
    /// witness relies on a commit index that only the process that has led knows.
    won_term: u64,
    /// The membership at each index of the log.
    history: History,
    writes: Writes,
    /// The newest `Ready` whose write is durable.
    durable: u64,
    /// The term and the vote that were last submitted for writing.
    vote: (u64, Option<RaftId>),
    /// W1: the newest `Ready` that changed the term or the vote.
    vote_barrier: u64,
    /// W3: the newest `Ready` that replaced entries submitted earlier.
    truncate_barrier: u64,
    /// The `Ready` that must be durable before this node reports the current membership.
    change_barrier: u64,
    /// The `Ready` that must be durable before entries after the beginning of batches are applied.
    /// Otherwise, a restarted server could not interpret the position in a state on disk.
    batches_barrier: u64,
    /// The last index that the state machine has applied.
    applied: u64,
    /// The last index that is committed and durable.
    ready_to_apply: u64,
    /// The last commit index that this leader has sent to all followers.
    announced: u64,
    probes: Probes,
    windows: Windows,
    /// The last term whose leader had other entries than this node has committed.
    conflict_term: u64,
    health: HealthModel,
    promises: Promises,
    witness: Option<Box<Witness>>,
    /// Peers to which the engine tried to send a snapshot that a newer one has replaced.
    outdated_snapshot_sends: Vec<RaftId>,
    /// The last change that this node proposed, if its outcome is open, and whether it is joint.
    pending_change: Option<(LogId, bool)>,
    /// Outcomes of changes, each with the `Ready` that must be durable before it is reported.
    changes_done: Vec<(u64, ChangeOutcome)>,
    /// A stored snapshot that was reported to the engine.
    staged_snapshot: Option<SnapshotMeta>,
    /// A snapshot that is being installed. The engine must not be called until it is installed.
    installing: Option<(Ready, SnapshotMeta)>,
    stop_reason: Option<StopReason>,
}

impl Engine {
    pub(crate) fn handle_message(&mut self, from: RaftId, message: RaftMessage) {
        if message.kind == RaftKind::Snapshot {
            // Snapshots arrive as streams. The engine sees this message only after the snapshot
            // is stored, because it would assume that the snapshot is available.
            self.output.malformed += 1;
            return;
        }
        self.step_checked(from, message);
    }

    /// Appends entries as the leader, and returns the first one.
    pub(crate) fn propose(&mut self, proposal: Proposal) -> Option<LogId> {
        let mut first = None;
        if self.can_propose() && !proposal.0.is_empty() {
            self.guarded(|engine| first = engine.append(proposal));
        }
        first
    }

    /// Starts a read-index round. Returns whether it has started.
    pub(crate) fn read_index(&mut self, context: Vec<u8>) -> bool {
        let mut started = false;
        self.guarded(|engine| {
            let before = engine.pending_reads();
            engine.raw.read_index(context);
            // The engine drops some reads silently. The number of pending reads shows it.
            started = engine.pending_reads() > before;
        });
        started
    }

    pub(crate) fn handle_persisted(&mut self, number: u64) {
        self.durable = self.durable.max(number);
        self.guarded(|engine| {
            // W3: a replaced entry must not count as durable before its replacement is.
            if engine.durable >= engine.truncate_barrier {
                engine.raw.on_persist_ready(engine.durable);
            }
        });
        self.release_changes();
    }

    /// Completes a [`Fetch`] with its entries, or with `None` if it has failed.
    pub(crate) fn handle_fetched(&mut self, fetched: Option<(Fetch, Vec<Entry>)>) {
        self.raw.mut_store().end_fetch();
        let Some((fetch, entries)) = fetched else { return };
        self.guarded(|engine| {
            let entries = entries.into_iter().map(convert::entry_to_engine).collect();
            engine.raw.mut_store().stage(entries);
            engine.raw.on_entries_fetched(fetch.context);
            engine.raw.mut_store().stage(Vec::new());
        });
    }

    pub(crate) fn handle_unreachable(&mut self, peer: RaftId) {
        self.guarded(|engine| engine.raw.report_unreachable(peer.0));
    }

    pub(crate) fn send_heartbeats(&mut self) {
        self.guarded(|engine| engine.raw.ping());
    }

    pub(crate) fn count_commands(&mut self, from: u64, to: u64, commands: u64) {
        self.raw.mut_store().commands.correct(from, to, commands);
    }

    pub(crate) fn flush(&mut self) {
        self.writes.flush();
    }

    pub(crate) fn free_memory(&mut self) {
        self.raw.mut_store().free_memory();
        let raft = &mut self.raw.raft;
        raft.raft_log.unstable.entries.shrink_to_fit();
        raft.msgs.shrink_to_fit();
        self.output.messages.shrink_to_fit();
    }

    pub(crate) fn output(&mut self) -> &mut Output {
        &mut self.output
    }

    pub(crate) fn take_write(&mut self) -> Option<WriteJob> {
        let mut job = self.writes.take()?;
        job.batch.hard_state.iter_mut().for_each(|state| self.mark_won_election(state));
        Some(job)
    }

    /// Appends entries as the leader. Returns `None` if the engine rejects them.
    fn append(&mut self, proposal: Proposal) -> Option<LogId> {
        let raft = &self.raw.raft;
        let first = LogId { term: raft.term, index: raft.raft_log.last_index() + 1 };
        let mut message = Message::default();
        message.msg_type = MessageType::MsgPropose;
        message.from = raft.id;
        message.entries = proposal.0.into();
        self.raw.step(message).ok()?;
        self.send_appends();
        self.announced = self.raw.raft.raft_log.committed;
        Some(first)
    }

    /// Runs an input and then collects the output of the engine. A panic of the engine stops the
    /// node, not the process.
    fn guarded(&mut self, input: impl FnOnce(&mut Self)) {
        if self.stop_reason.is_some() || self.installing.is_some() {
            return;
        }
        let run = AssertUnwindSafe(|| {
            input(self);
            self.process_ready();
            while self.stop_reason.is_none() && self.installing.is_none() && self.serve_witness() {
                self.process_ready();
            }
            if self.has_vacancy() && self.stop_reason.is_none() && self.installing.is_none() {
                self.fill_vacancy();
            }
        });
        if let Err(panic) = catch_unwind(run) {
            self.stop_reason = Some(StopReason::Engine(panic_text(&*panic)));
        }
        if self.is_leader() {
            self.led_term = self.raw.raft.term;
        }
        self.release_changes();
        self.raw.mut_store().start_fetches(&mut self.output.fetches);
    }
}
