//! Installs the snapshots of a leader, offers snapshots to followers, and compacts the log.

use raft::{Ready, SnapshotStatus};

use super::{Engine, convert};
use crate::common::id::{LogId, RaftId};
use crate::core::history::History;
use crate::core::output::ChangeOutcome;
use crate::membership::Membership;
use crate::storage::{Base, SnapshotMeta};
use crate::transport::RaftMessage;

impl Engine {
    pub(crate) fn handle_snapshot(&mut self, from: RaftId, message: RaftMessage) {
        self.staged_snapshot.clone_from(&message.snapshot);
        self.step_checked(from, message);
        if self.installing.is_none() {
            self.staged_snapshot = None;
        }
    }

    /// Plans the write that replaces the log by a stored snapshot.
    pub(super) fn begin_install(&mut self, mut ready: Ready, meta: SnapshotMeta) {
        let number = ready.number();
        let state = ready.hs().map(convert::hard_state_from_engine);
        if self.changes_vote(&ready) {
            self.vote_barrier = number;
        }
        for mut message in ready.take_persisted_messages() {
            self.plan_message(&mut message, false);
        }
        let entry = ready.snapshot().get_metadata();
        let log_id = LogId { term: entry.term, index: entry.index };
        let base = Base { log_id, system: meta.system.clone() };
        self.writes.install(number, meta.log_id, base, state);
        self.installing = Some((ready, meta));
    }

    /// Completes the installation of a snapshot, if there is one, and returns its last entry.
    pub(crate) fn handle_installed(&mut self, number: u64) -> Option<u64> {
        let (ready, meta) = self.installing.take()?;
        self.durable = self.durable.max(number);
        let mut installed = None;
        self.guarded(|engine| {
            let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
            let entry = membership.positions().entry_id(meta.log_id);
            engine.raw.mut_store().reset(entry);
            engine.raw.advance_append_async(ready);
            engine.raw.on_persist_ready(number);
            engine.raw.advance_apply_to(entry.index);
            engine.truncate_barrier = 0;
            engine.batches_barrier = 0;
            engine.staged_snapshot = None;
            if engine.pending_change.take().is_some() {
                engine.changes_done.push((number, ChangeOutcome::Unknown));
            }
            engine.raw.mut_store().set_snapshot(meta, &membership);
            engine.health.handle_membership(&membership);
            engine.history = History::new(entry.index, membership);
            engine.ready_to_apply = entry.index;
            installed = Some(entry.index);
        });
        installed
    }

    /// Offers a snapshot that ends with the entry `at` to followers, and compacts the log to `to`.
    pub(crate) fn handle_snapshot_taken(&mut self, meta: SnapshotMeta, at: u64, to: u64) {
        self.guarded(|engine| {
            engine.raw.mut_store().set_snapshot(meta, engine.history.at(at));
            engine.remove_entries(to);
            if engine.is_leader() {
                // Followers that need a snapshot get it now, not after the next heartbeat.
                engine.raw.raft.bcast_append();
            }
        });
    }

    /// Removes the entries up to `to` from the log. A snapshot must contain them.
    pub(crate) fn compact(&mut self, to: u64) {
        self.guarded(|engine| engine.remove_entries(to));
    }

    pub(crate) fn handle_snapshot_sent(&mut self, peer: RaftId, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.guarded(|engine| engine.raw.report_snapshot(peer.0, status));
    }

    fn remove_entries(&mut self, to: u64) {
        if to <= self.raw.store().base().index {
            return;
        }
        let Some(term) = self.raw.store().term_of(to) else { return };
        let log_id = LogId { term, index: to };
        let system = self.history.at(to).encode();
        self.writes.compact(Base { log_id, system });
        self.raw.mut_store().compact(log_id);
        self.history.forget_before(to);
    }
}
