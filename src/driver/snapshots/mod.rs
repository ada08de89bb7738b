//! Snapshots of this server, and those that the leader sends to others. At the end of a turn,
//! `schedule.rs` decides whether one is due. The task of the state machine captures the state, and
//! a job writes it (`save.rs`, `checked_write.rs`). `send.rs` and `receive.rs` transfer it to a
//! server that lags behind. `interrupted.rs` keeps the received part if the connection is lost. The
//! task of the state machine restores a received snapshot. `restore.rs` does so when a node starts.

use std::sync::Arc;
use std::time::Duration;

pub(super) mod checked_write;
pub(super) mod interrupted;
mod receive;
pub(super) mod restore;
pub(super) mod save;
pub(super) mod schedule;
pub(super) mod send;

use self::schedule::SnapshotNeed;
use self::send::send_snapshot;
use super::Driver;
use super::jobs::spawn_job;
use super::messages::{
    JobDone, ReceivePermit, Responder, SaveError, SnapshotResult, TakenSnapshot,
};
use crate::common::error_chain::Chain;
use crate::common::id::{LogId, NodeId};
use crate::results::event::EventKind;
use crate::results::operations::SnapshotError;
use crate::storage::{SnapshotMeta, StorageError};
use crate::transport::{MessageBody, RaftKind, RaftMessage};

impl Driver {
    /// Returns the position of the snapshot to take now, if one is due.
    pub(super) fn due_snapshot(&mut self) -> Option<SnapshotMeta> {
        // A removed server never learns that an upload has ended, unless it is added again. Then a
        // leader sends the rest, for which the log must keep the beginning.
        let is_removed = self.shared.check_member().is_err() && self.core.leader() == 0;
        if self.state_replacement.blocks_snapshots() && !is_removed {
            return None;
        }
        // Commands may be rejected until a failed snapshot succeeds, so the log may not grow enough
        // for the next one.
        let must_retry = self.snapshot_health.problem.is_some() && self.shared.takes_snapshots();
        let need = if self.snapshot_requests.is_pending() || must_retry {
            SnapshotNeed::Requested
        } else if self.snapshot_transfers.is_active(self.now) {
            SnapshotNeed::Postponed
        } else if self.must_shorten_log() {
            SnapshotNeed::Due
        } else {
            SnapshotNeed::Scheduled
        };
        let due = self.snapshot_schedule.start_due(self.now, &self.core, &self.env.config, need)?;
        match &self.env.host {
            Some(host) => {
                let permit = host.begin_snapshot_of(&self.shared);
                self.snapshot_schedule.keep_permit(permit).then_some(due)
            }
            None => Some(due),
        }
    }

    /// Returns whether a snapshot is pending or due, on this server or to another one.
    pub(super) fn has_snapshot_work(&self) -> bool {
        self.snapshot_requests.is_pending()
            || self.snapshot_health.problem.is_some()
            || self.snapshot_schedule.must_replace()
            || !self.snapshot_transfers.is_empty()
            || self.must_shorten_log()
            || self.time_to_snapshot() == Some(Duration::ZERO)
    }

    /// Returns the time until a snapshot is due because the last one is old, if one will be.
    pub(super) fn time_to_snapshot(&self) -> Option<Duration> {
        let has_changed = self.core.commands_since_snapshot() > 0;
        let time = self.snapshot_schedule.time_to_next(self.now, &self.env.config);
        time.filter(|_| has_changed)
    }

    /// Takes a snapshot with all entries that are applied now, unless there already is one.
    pub(super) fn request_snapshot(&mut self, responder: Responder<SnapshotResult>) {
        if self.core.snapshot().is_none() {
            return responder.fail(SnapshotError::Uninitialized);
        }
        self.snapshot_requests.push(self.core.applied().index, responder);
        self.complete_snapshot_requests();
    }

    pub(super) fn snapshot_taken(&mut self, taken: TakenSnapshot) {
        let TakenSnapshot { meta, oldest } = taken;
        self.snapshot_schedule.taken(self.now, &self.core, &self.env.config);
        self.snapshots_succeed();
        let (log_id, bytes) = (meta.log_id, meta.size_bytes);
        self.shared.record(EventKind::SnapshotTaken { log_id, bytes });
        // The node could start from the oldest snapshot, and then needs the entries after it.
        let since_oldest = self.core.commands_between(oldest.index, meta.log_id.index);
        let keep = self.env.config.trailing_entries.max(since_oldest);
        self.core.handle_snapshot_taken(meta, keep);
        // The leader's snapshot may have been installed since this one was started.
        let newest = self.core.snapshot().map(|meta| meta.log_id);
        self.complete_snapshot_requests();
        self.shared.publish(|status| {
            status.counters.snapshots_taken += 1;
            status.snapshot = newest.unwrap_or(status.snapshot);
            true
        });
    }

    /// Handles a failed snapshot. The log still has all entries, so the node continues.
    pub(super) fn snapshot_failed(&mut self, error: SaveError) {
        self.snapshot_requests.fail_all(&error.clone().into());
        self.snapshot_schedule.not_taken(self.now);
        self.snapshots_fail(error);
    }

    pub(super) fn complete_snapshot_requests(&mut self) {
        if let Some(newest) = self.core.snapshot() {
            self.snapshot_requests.complete(newest);
        }
    }

    /// Reports that no snapshot can be taken.
    fn snapshots_fail(&mut self, error: SaveError) {
        self.shared.count_snapshot_failure();
        let (reason, is_of_state) = (error.to_string(), matches!(error, SaveError::State(_)));
        let known = self.snapshot_health.problem.replace(error);
        let is_new = known.is_none_or(|known| known.to_string() != reason);
        // Each attempt fails in the same way until a command corrects the state.
        if is_new || !is_of_state {
            let reason = reason.clone();
            self.shared.record(match is_of_state {
                true => EventKind::StateNotSaved { reason },
                false => EventKind::SnapshotFailed { reason },
            });
        }
        self.shared.publish(|status| {
            status.snapshot_error = Some(reason);
            is_new
        });
    }

    /// Reports that the state can be saved.
    fn snapshots_succeed(&mut self) {
        if self.snapshot_health.problem.take().is_some() {
            self.shared.record(EventKind::SnapshotsWork);
            self.shared.publish(|status| {
                status.snapshot_error = None;
                true
            });
        }
    }

    /// Handles the result of a test of the state, which says nothing about the store. The result is
    /// `None` if the test was cancelled.
    pub(super) fn state_tested(&mut self, result: Option<Result<(), String>>) {
        match result {
            Some(Err(reason)) => self.snapshots_fail(SaveError::State(reason)),
            Some(Ok(())) if self.snapshot_health.unreadable_state().is_some() => {
                self.snapshots_succeed();
            }
            Some(Ok(())) | None => {}
        }
    }

    /// Starts to send the snapshots that the core has requested.
    pub(super) fn send_snapshots(&mut self) {
        for (to, meta) in std::mem::take(&mut self.core.output().snapshots) {
            let Some(peer) = self.network.peers.find(self.core.membership(), to) else {
                self.core.handle_snapshot_sent(to, false);
                continue;
            };
            let raft = RaftMessage {
                kind: RaftKind::Snapshot,
                term: self.core.term(),
                snapshot: Some(meta.clone()),
                ..RaftMessage::default()
            };
            let head = self.network.envelope(peer.id, MessageBody::Raft(raft));
            let snapshots = Arc::clone(&self.env.snapshots);
            let transport = Arc::clone(self.network.transport());
            let runtime = Arc::clone(&self.env.runtime);
            let transfer = self.snapshot_transfers.start(to, &meta, runtime, self.now);
            let number = transfer.number;
            let sending = send_snapshot(snapshots, transport, transfer, meta, peer, head);
            spawn_job(&*self.env.runtime, &self.shared, async move {
                JobDone::SnapshotSent { peer: to, number, arrived: sending.await }
            });
        }
    }

    pub(super) fn snapshot_sent(&mut self, peer: u64, number: u64, arrived: bool) {
        let read_failure = self.snapshot_transfers.read_failure(peer);
        if self.snapshot_transfers.end(peer, number, arrived, self.now) {
            self.core.handle_snapshot_sent(peer, arrived);
            match read_failure {
                Some((at, reason)) => self.snapshot_unreadable(at, &reason),
                None if arrived => self.snapshot_schedule.was_readable(),
                None => {}
            }
        }
    }

    /// Replaces the newest snapshot if it cannot be read. Each transfer would fail in the same way.
    fn snapshot_unreadable(&mut self, at: LogId, reason: &str) {
        let is_newest = self.core.snapshot().is_some_and(|newest| newest.log_id == at);
        if is_newest && self.snapshot_schedule.replace_unreadable(self.now) {
            let reason = format!("the snapshot {at} cannot be read, and is replaced: {reason}");
            self.shared.count_snapshot_failure();
            self.shared.record(EventKind::SnapshotFailed { reason });
        }
    }

    /// Reports a stored snapshot of the leader to the core, which decides whether it is installed.
    pub(super) fn snapshot_received(
        &mut self,
        from: NodeId,
        message: RaftMessage,
        permit: ReceivePermit,
    ) {
        self.core.handle_snapshot(from.raft_id(), message);
        if self.core.is_installing() {
            self.apply_queue.receive_permit = Some(permit);
        }
    }

    /// Handles an installed snapshot of the leader. The state machine restores it next.
    pub(super) fn snapshot_installed(&mut self, number: u64) {
        self.core.handle_installed(number);
        let Some(meta) = self.core.snapshot().cloned() else { return };
        let (log_id, bytes) = (meta.log_id, meta.size_bytes);
        self.shared.record(EventKind::SnapshotInstalled { log_id, bytes });
        self.commands.skip_to(meta.log_id.index, self.core.applied().index);
        self.shared.publish(|status| {
            status.counters.snapshots_installed += 1;
            status.snapshot = meta.log_id;
            true
        });
        // The store has just succeeded, even if it failed before.
        self.snapshot_schedule.store_succeeded();
        self.apply_queue.pending_restore = Some(meta);
    }

    /// Handles a snapshot of the leader that could not be opened. The state machine waits for the
    /// next attempt.
    pub(super) fn restore_failed(&mut self, meta: SnapshotMeta, error: &StorageError) {
        self.apply_queue.finished();
        // A newer snapshot may have been installed since.
        self.apply_queue.pending_restore.get_or_insert(meta);
        self.snapshot_schedule.store_failed(self.now);
        self.shared.count_snapshot_failure();
        self.shared.record(EventKind::SnapshotFailed { reason: Chain(error).to_string() });
    }
}
