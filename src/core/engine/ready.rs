//! Turns the engine's output (`Ready`) into writes, messages and entries to apply. If a `Ready`
//! contains a snapshot, `Engine::handle_installed` completes it when the snapshot is installed.

use raft::Ready;
use raft::eraftpb::{self, MessageType};

use super::{Engine, convert};
use crate::common::id::RaftId;
use crate::core::output::{ConfirmedRound, Outgoing};
use crate::core::promises::read_round;
use crate::storage::SnapshotMeta;
use crate::transport::RaftKind;

impl Engine {
    /// Collects the output of the engine after an input.
    pub(super) fn process_ready(&mut self) {
        while self.stop_reason.is_none() && self.raw.has_ready() {
            let mut ready = self.raw.ready();
            if let Some(meta) = incoming_snapshot(&ready, &self.staged_snapshot) {
                self.begin_install(ready, meta);
                return;
            }
            let number = ready.number();
            let replaces = self.plan_write(&mut ready);
            self.plan_messages(&mut ready);
            self.plan_reads(&mut ready);
            let committed = ready.take_committed_entries();
            self.raw.advance_append_async(ready);
            if replaces {
                self.truncate_barrier = number;
            }
            self.process_committed(&committed, number);
            self.complete_if_idle(number);
            for peer in std::mem::take(&mut self.outdated_snapshot_sends) {
                self.raw.report_snapshot(peer.0, raft::SnapshotStatus::Failure);
            }
        }
        debug_assert!(!self.is_leader() || self.leader() == Some(self.id()));
        let stable = self.raw.raft.raft_log.persisted.min(self.raw.raft.raft_log.committed);
        let unneeded = self.applied.min(self.replicated_to(|_| true));
        // A large state takes minutes to load, and the entries of this time are read from the disk.
        let is_restoring = self.applied < self.raw.store().base().index;
        self.raw.mut_store().evict(stable, if is_restoring { stable } else { unneeded });
    }

    /// Plans the write. W2: the entries, the truncation that they imply and the hard state of one
    /// `Ready` are one batch. Returns whether the entries replace earlier ones.
    fn plan_write(&mut self, ready: &mut Ready) -> bool {
        let number = ready.number();
        let hard_state = ready.hs().map(convert::hard_state_from_engine);
        if hard_state.is_some() && ready.must_sync() && self.changes_vote(ready) {
            self.vote_barrier = number;
        }
        let entries = ready.take_entries();
        if ready.must_sync() {
            let entries_to_write = entries.iter().map(convert::entry_from_engine).collect();
            let hard_state = self.note_won_election().or(hard_state);
            let replaces = self.writes.add(number, entries_to_write, hard_state);
            self.writes.must_sync();
            self.raw.mut_store().append(entries);
            return replaces;
        }
        if let Some(state) = hard_state {
            self.writes.defer_hard_state(state);
        }
        if self.is_writing() {
            self.writes.add(number, Vec::new(), None);
        }
        false
    }

    pub(super) fn changes_vote(&mut self, ready: &Ready) -> bool {
        let Some(state) = ready.hs() else { return false };
        let changed = (state.term, RaftId::new(state.vote)) != self.vote;
        self.vote = (state.term, RaftId::new(state.vote));
        changed
    }

    fn plan_messages(&mut self, ready: &mut Ready) {
        // W1: messages that a leader sends immediately contain its term, which must be durable
        // first.
        let vote_durable = self.vote_barrier <= self.durable;
        for mut message in ready.take_messages() {
            self.plan_message(&mut message, vote_durable);
        }
        for mut message in ready.take_persisted_messages() {
            // These messages say nothing about the log, so they do not wait for the disk.
            let no_disk = [MessageType::MsgHeartbeatResponse, MessageType::MsgTimeoutNow];
            let immediately = vote_durable && no_disk.contains(&message.msg_type);
            self.plan_message(&mut message, immediately || !self.is_writing());
        }
    }

    pub(super) fn plan_message(&mut self, message: &mut eraftpb::Message, immediately: bool) {
        let to = RaftId(message.to);
        let snapshot = self.raw.store().snapshot_meta();
        let Some(mut converted) = convert::message_from_engine(message, snapshot) else { return };
        if self.history.current().newest_witness() == Some(to) {
            return self.send_to_witness(converted);
        }
        if converted.kind == RaftKind::Snapshot {
            let index = message.get_snapshot().get_metadata().index;
            match &converted.snapshot {
                Some(meta) if self.raw.store().snapshot_index() == index => {
                    self.output.snapshots.push((to, meta.clone()));
                }
                _ => self.outdated_snapshot_sends.push(to),
            }
            return;
        }
        if converted.kind == RaftKind::Append && !self.may_send_append(to, &converted) {
            return;
        }
        self.limit_confirmation(&mut converted);
        self.add_term(&mut converted);
        self.promises.add_promise(&mut converted);
        let outgoing = Outgoing { to, message: converted };
        if immediately {
            self.output.messages.push(outgoing);
        } else {
            self.writes.then_send(outgoing);
        }
    }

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
            self.durable = number;
            self.raw.on_persist_ready(number);
        }
    }

    /// Returns whether a write is pending or in progress.
    pub(super) fn is_writing(&self) -> bool {
        self.writes.is_pending() || self.durable < self.writes.last_taken
    }
}

fn incoming_snapshot(ready: &Ready, staged: &Option<SnapshotMeta>) -> Option<SnapshotMeta> {
    if ready.snapshot().get_metadata().index == 0 {
        return None;
    }
    Some(staged.clone().expect("the engine knows only stored snapshots"))
}
