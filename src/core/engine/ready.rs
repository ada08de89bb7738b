//! Turns the engine's output (`Ready`) into writes, messages and entries to apply. If a `Ready`
//! contains a snapshot, `Engine::handle_installed` completes it when the snapshot is installed.

use raft::Ready;
use raft::eraftpb::{self, MessageType};

use super::{Engine, convert};
use crate::common::id::RaftId;
use crate::core::output::{ConfirmedRound, Outgoing};
use crate::core::promises::read_round;
use crate::transport::{RaftKind, RaftMessage};

/// When a message may leave this server.
#[derive(Clone, Copy)]
pub(super) enum SendTime {
    /// When everything that was submitted for writing so far is durable.
    AfterWrite,
    Now,
}

impl Engine {
    /// Turns all pending output of the engine into log writes, messages and entries to apply.
    pub(super) fn process_ready(&mut self) {
        while self.stop_reason.is_none() && self.raw.has_ready() {
            let mut ready = self.raw.ready();
            if !ready.snapshot().is_empty() {
                // The engine must not be called until `handle_installed` completes this `Ready`.
                self.begin_install(ready);
                return;
            }

            // Plan the I/O. The write comes first, because messages may have to wait for it.
            let number = ready.number();
            self.plan_write(&mut ready);
            self.plan_messages(&mut ready);
            self.plan_reads(&mut ready);
            let committed = ready.take_committed_entries();
            self.raw.advance_append_async(ready);

            // These steps call the engine again, and may cause another `Ready`.
            self.process_committed(&committed, number);
            self.complete_if_idle(number);
            self.fail_outdated_snapshots();
        }

        debug_assert!(!self.is_leader() || self.leader() == Some(self.raft_id()));
        self.evict_entries();
    }

    /// Adds the entries and the hard state of a `Ready` to the next log write.
    fn plan_write(&mut self, ready: &mut Ready) {
        if ready.must_sync() {
            self.plan_synced_write(ready);
        } else {
            self.defer_write(ready);
        }
    }

    /// Handles a `Ready` without new entries, a new term or a new vote. At most the commit index
    /// has changed, which does not justify a write of its own.
    fn defer_write(&mut self, ready: &Ready) {
        if let Some(state) = ready.hs() {
            self.writes.defer_hard_state(convert::hard_state_from_engine(state));
        }
        if self.is_writing() {
            // This `Ready` counts as durable only after the earlier ones.
            self.writes.add(ready.number(), Vec::new(), None);
        }
    }

    /// Plans the write and the fsync for a `Ready` with new entries, a new term or a new vote.
    fn plan_synced_write(&mut self, ready: &mut Ready) {
        let number = ready.number();
        let hard_state = ready.hs().map(convert::hard_state_from_engine);

        // Messages must wait until a new term or vote is durable.
        if let Some(state) = hard_state {
            self.barriers.note_hard_state(number, state);
        }

        // A server that has just won an election writes its hard state again, marked as that of the
        // winner. It can then detect a second leader of this term even after a restart.
        let state_of_winner = self.note_won_election();

        // The entries, the truncation that they imply and the hard state are one atomic write (W2).
        let entries = ready.take_entries();
        let entries_to_write = entries.iter().map(convert::entry_from_engine).collect();
        let truncates = self.writes.add(number, entries_to_write, state_of_winner.or(hard_state));
        self.writes.must_sync();
        if truncates {
            // No further entry counts as stored until the truncation is durable.
            self.barriers.note_truncation(number);
        }

        self.raw.mut_store().append(entries);
    }

    /// Decides for each message of a `Ready` whether it has to wait for the disk.
    fn plan_messages(&mut self, ready: &mut Ready) {
        // A leader sends its messages while it writes. But they contain its term, which must be
        // durable first (W1).
        let is_vote_durable = self.barriers.is_vote_durable();
        for mut message in ready.take_messages() {
            let time = if is_vote_durable { SendTime::Now } else { SendTime::AfterWrite };
            self.plan_message(&mut message, time);
        }

        // The messages of other servers wait for all writes. Those that say nothing about the log
        // need only a durable term and vote.
        for mut message in ready.take_persisted_messages() {
            let is_independent_of_log = matches!(
                message.msg_type,
                MessageType::MsgHeartbeatResponse | MessageType::MsgTimeoutNow
            );
            let may_send = (is_independent_of_log && is_vote_durable) || !self.is_writing();
            let time = if may_send { SendTime::Now } else { SendTime::AfterWrite };
            self.plan_message(&mut message, time);
        }
    }

    /// Converts a message of the engine, and queues it for its receiver.
    ///
    /// `send_time` says whether the message must wait for the log write. It does not apply to
    /// snapshots, or to messages for the witness.
    pub(super) fn plan_message(
        &mut self,
        engine_message: &mut eraftpb::Message,
        send_time: SendTime,
    ) {
        let to = RaftId(engine_message.to);
        let snapshot = self.raw.store().snapshot_meta();
        let Some(mut message) = convert::message_from_engine(engine_message, snapshot) else {
            // This kind of message is local to the node, or is sent as a request instead.
            return;
        };

        // The witness, a tiebreaker for two servers, is only an object in shared storage. A local
        // proxy responds in its name.
        if self.history.current().newest_witness() == Some(to) {
            self.send_to_witness(message);
            return;
        }

        // The driver sends a snapshot as a stream.
        if message.kind == RaftKind::Snapshot {
            let index = engine_message.get_snapshot().get_metadata().index;
            self.plan_snapshot(to, index, message.snapshot);
            return;
        }

        // Flow control drops the copies of a probing append that the follower may still
        // acknowledge.
        if message.kind == RaftKind::Append {
            let is_permitted = self.permit_append(to, &message);
            if !is_permitted {
                return;
            }
        }

        // Responses carry more than raft-rs provides, such as the promise that lease reads rely on.
        self.amend_if_response(&mut message);
        let outgoing = Outgoing { to, message };
        match send_time {
            SendTime::AfterWrite => self.writes.then_send(outgoing),
            SendTime::Now => self.output.messages.push(outgoing),
        }
    }

    /// Amends a response to an append or a heartbeat. Other messages stay unchanged.
    fn amend_if_response(&mut self, message: &mut RaftMessage) {
        // A follower must not confirm a membership change that it could forget in a restart.
        self.limit_confirmation(message);
        // The leader detects diverged logs by the term of an entry.
        self.add_entry_term(message);
        // Lease reads rely on the follower's promise not to vote for a while.
        self.promises.add_promise(message);
    }

    /// Reports the ReadIndex rounds that a quorum has confirmed.
    fn plan_reads(&mut self, ready: &mut Ready) {
        for state in ready.take_read_states() {
            if let Some((incarnation, round)) = read_round(&state.request_ctx) {
                self.output.reads.push(ConfirmedRound { incarnation, round, index: state.index });
            }
        }
    }

    /// Marks the `Ready` as durable immediately if no write is pending or in progress.
    fn complete_if_idle(&mut self, number: u64) {
        if !self.is_writing() {
            self.barriers.mark_durable(number);
            self.raw.on_persist_ready(number);
        }
    }

    /// Lets the cache drop entries that are committed and durable, if it is too large.
    fn evict_entries(&mut self) {
        let log = &self.raw.raft.raft_log;
        let last_stable = log.persisted.min(log.committed);

        let applied = self.apply.applied_index();
        let is_restoring = applied < self.raw.store().base().index;
        let last_unneeded = if is_restoring {
            // A large state takes minutes to load. The entries that arrive in the meantime are
            // read from the disk afterwards.
            last_stable
        } else {
            applied.min(self.replicated_to(|_| true))
        };

        self.raw.mut_store().evict(last_stable, last_unneeded);
    }

    /// Returns whether a write is pending or in progress.
    pub(super) fn is_writing(&self) -> bool {
        self.writes.is_pending() || self.barriers.durable() < self.writes.last_taken()
    }
}
