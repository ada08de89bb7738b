//! Installs the snapshots of a leader, offers snapshots to followers, and compacts the log.

use raft::{Ready, SnapshotStatus};

use super::ready::SendTime;
use super::{Engine, convert};
use crate::common::id::{LogId, RaftId};
use crate::core::history::History;
use crate::membership::Membership;
use crate::storage::{Base, SnapshotMeta};
use crate::transport::RaftMessage;

/// The snapshots on their way into and out of the engine.
#[derive(Default)]
pub(super) struct Snapshots {
    /// A stored snapshot that was reported to the engine.
    staged: Option<SnapshotMeta>,
    /// The engine must not be called until this snapshot is installed.
    installation: Option<Installation>,
    /// Peers to which the engine tried to send a snapshot that a newer one has replaced.
    outdated_sends: Vec<RaftId>,
}

/// A snapshot that waits for the write that resets the log.
struct Installation {
    /// The output of the engine that has requested the installation.
    ready: Ready,
    meta: SnapshotMeta,
}

impl Engine {
    /// Passes the header of a stored snapshot to the engine, which may begin to install it.
    pub(in crate::core) fn handle_snapshot(&mut self, from: RaftId, message: RaftMessage) {
        self.snapshots.staged.clone_from(&message.snapshot);
        self.step_checked(from, message);
        if !self.is_installing() {
            self.snapshots.staged = None;
        }
    }

    /// Plans the write that replaces the log by the stored snapshot that `ready` names.
    pub(super) fn begin_install(&mut self, mut ready: Ready) {
        let meta = self.snapshots.staged.clone().expect("the engine knows only stored snapshots");
        let number = ready.number();
        let hard_state = ready.hs().map(convert::hard_state_from_engine);
        if let Some(state) = hard_state {
            self.barriers.note_hard_state(number, state);
        }

        for mut message in ready.take_persisted_messages() {
            self.plan_message(&mut message, SendTime::AfterWrite);
        }

        let last_entry = ready.snapshot().get_metadata();
        let log_id = LogId { term: last_entry.term, index: last_entry.index };
        let base = Base { log_id, system: meta.system.clone() };
        self.writes.install(number, meta.log_id, base, hard_state);
        self.snapshots.installation = Some(Installation { ready, meta });
    }

    /// Completes the installation of a snapshot, now that the write for the `Ready` with this
    /// number has reset the log.
    ///
    /// Returns the index of the snapshot's last entry, or `None` if no installation was in progress
    /// or the engine has stopped.
    pub(in crate::core) fn handle_installed(&mut self, ready_number: u64) -> Option<u64> {
        let Installation { ready, meta } = self.snapshots.installation.take()?;
        self.barriers.mark_durable(ready_number);

        // `guarded` skips the closure if the engine has stopped, and catches panics of raft-rs.
        let mut installed_index = None;
        self.guarded(|engine| {
            // `is_valid_snapshot` has already checked that the membership can be decoded.
            let membership = Membership::decode(meta.system.clone()).unwrap_or_default();

            // The snapshot counts commands, and raft-rs counts entries. The membership can convert
            // between them, because it records since when an entry can hold several commands.
            let last_entry = membership.positions().entry_id(meta.log_id);

            // Tell raft-rs that the snapshot is durable and applied.
            engine.raw.mut_store().reset(last_entry);
            engine.raw.advance_append_async(ready);
            engine.raw.on_persist_ready(ready_number);
            engine.raw.advance_apply_to(last_entry.index);
            engine.snapshots.staged = None;

            // Stop waiting for entries of the old log.
            engine.barriers.note_log_reset();
            engine.changes.abandon_pending(ready_number);

            // Continue from the snapshot and its membership.
            engine.raw.mut_store().set_snapshot(meta, &membership);
            engine.health.handle_membership(&membership);
            engine.history = History::new(last_entry.index, membership);
            engine.apply.mark_ready(last_entry.index);
            installed_index = Some(last_entry.index);
        });
        installed_index
    }

    /// Offers a snapshot that ends with the entry `last_index` to followers, and compacts the log.
    pub(in crate::core) fn handle_snapshot_taken(
        &mut self,
        meta: SnapshotMeta,
        last_index: u64,
        compact_to: u64,
    ) {
        self.guarded(|engine| {
            engine.raw.mut_store().set_snapshot(meta, engine.history.at(last_index));
            engine.remove_entries(compact_to);
            if engine.is_leader() {
                // Followers that need a snapshot get it now, not after the next heartbeat.
                engine.raw.raft.bcast_append();
            }
        });
    }

    /// Removes the entries up to `to` from the log. A snapshot must contain them.
    pub(in crate::core) fn compact(&mut self, to: u64) {
        self.guarded(|engine| engine.remove_entries(to));
    }

    pub(in crate::core) fn pause_for_snapshot(&mut self, peer: RaftId, last_index: u64) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(peer.0) {
            progress.become_snapshot(last_index);
        }
    }

    pub(in crate::core) fn awaits_snapshot(&self, peer: RaftId) -> bool {
        let Some(progress) = self.raw.raft.prs().get(peer.0) else { return false };
        // A pause lasts during a transfer, and after it until the follower responds.
        !progress.is_paused() && progress.next_idx <= self.raw.store().base().index
    }

    pub(in crate::core) fn handle_snapshot_sent(&mut self, peer: RaftId, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.guarded(|engine| engine.raw.report_snapshot(peer.0, status));
    }

    pub(crate) fn is_installing(&self) -> bool {
        self.snapshots.installation.is_some()
    }

    /// Lets the driver send the snapshot that ends with the entry `index`, if it is the newest one.
    pub(super) fn plan_snapshot(&mut self, to: RaftId, index: u64, newest: Option<SnapshotMeta>) {
        if let Some(meta) = newest
            && self.raw.store().snapshot_index() == index
        {
            self.output.snapshots.push((to, meta));
        } else {
            self.snapshots.outdated_sends.push(to);
        }
    }

    /// Reports the outdated snapshots as failed, so that the engine retries with the newest one.
    pub(super) fn fail_outdated_snapshots(&mut self) {
        for peer in std::mem::take(&mut self.snapshots.outdated_sends) {
            self.raw.report_snapshot(peer.0, SnapshotStatus::Failure);
        }
    }

    /// Removes the entries up to `to` from the cache, and plans their removal from the disk.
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
