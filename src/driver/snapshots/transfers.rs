//! Begins and ends the transfers of the state to followers that need compacted entries.

use std::sync::Arc;

use super::Snapshots;
use super::pending_exports::Request;
use super::send::{Sender, TransferBody};
use crate::common::id::{LogId, RaftId};
use crate::driver::context::NodeContext;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;
use crate::results::event::EventKind;
use crate::runtime::ByteReader;
use crate::storage::SnapshotMeta;
use crate::transport::{MessageBody, RaftKind, RaftMessage};

impl Snapshots {
    /// Starts to send the snapshots that the core has requested.
    pub(in crate::driver) fn start_transfers(
        &mut self,
        node: &mut NodeContext,
        sends: Vec<(RaftId, SnapshotMeta)>,
    ) {
        for (to, meta) in sends {
            // Raft requests the snapshot again after the next heartbeat.
            if self.backoff.must_wait(node, to) || node.shared.fence.is_closed() {
                node.core.handle_snapshot_sent(to, false);
                self.live.keep_log(node, to);
                continue;
            }

            // A state in memory is normally sent from its file, and a database is streamed.
            // If a newer file has replaced `meta` in this turn, `meta` may be a checkpoint, too.
            let has_state = self.source.has_state_in_file(node);
            if has_state && node.core.snapshot() == Some(&meta) && !self.stays_corrupt() {
                self.send_file(node, to, meta);
            } else {
                self.stream_state(node, to);
                self.export_file(node);
            }
        }
    }

    /// Drops the captured states that can no longer help their followers.
    pub(in crate::driver) fn expire_transfers(&mut self, node: &mut NodeContext) {
        self.live.expire(node);
    }

    /// Ends all transfers, and reports them to the core as failed.
    pub(in crate::driver) fn fail_transfers(&mut self, node: &mut NodeContext) {
        let waiting = self.exports.followers();
        let receivers: Vec<RaftId> = self.transfers.receivers().chain(waiting).collect();
        self.cancel_transfers();
        for peer in receivers {
            node.core.handle_snapshot_sent(peer, false);
        }
    }

    /// Returns whether the newest file is unreadable, and its replacement does not fit.
    fn stays_corrupt(&self) -> bool {
        self.schedule.must_replace() && self.disk.lacks_space()
    }

    /// Returns whether a further transfer may read the database.
    pub(crate) fn may_stream(&self, node: &NodeContext) -> bool {
        !self.live.is_full(node.now)
    }

    pub(crate) fn receivers(&self) -> impl Iterator<Item = RaftId> {
        self.transfers.receivers()
    }

    pub(crate) fn send_file(&mut self, node: &mut NodeContext, to: RaftId, meta: SnapshotMeta) {
        let body = TransferBody::Stored(Arc::clone(&node.env.snapshots));
        self.start_transfer(node, to, meta, body);
    }

    pub(crate) fn send_capture(
        &mut self,
        node: &mut NodeContext,
        to: RaftId,
        meta: SnapshotMeta,
        state: ByteReader,
    ) {
        self.live.add(node, to, meta, state);
        self.stream_state(node, to);
    }

    /// Continues the transfer of a captured state to `to`, or requests a state for a new transfer.
    pub(crate) fn stream_state(&mut self, node: &mut NodeContext, to: RaftId) {
        match self.live.resume(node, to) {
            Some((meta, body)) => self.start_transfer(node, to, meta, body),
            None => self.exports.add(Request::Transfer { to }),
        }
    }

    /// Spawns the job that streams a snapshot to the follower `to`.
    fn start_transfer(
        &mut self,
        node: &mut NodeContext,
        to: RaftId,
        meta: SnapshotMeta,
        body: TransferBody,
    ) {
        // If the follower's address is unknown, or the fence is closed, drop any view of the
        // live database kept for the follower, and report the transfer as failed.
        let peer = node.network.peers.find(node.core.membership(), to);
        let Some(peer) = peer.filter(|_| !node.shared.fence.is_closed()) else {
            self.live.cancel(to);
            let arrived = false;
            node.core.handle_snapshot_sent(to, arrived);
            return;
        };

        // A follower that gets a snapshot file does not need such a view either.
        if matches!(body, TransferBody::Stored(_)) {
            self.live.cancel(to);
        }

        // The stream begins with a Raft message that describes the snapshot.
        let description = RaftMessage {
            kind: RaftKind::Snapshot,
            term: node.core.term(),
            snapshot: Some(meta.clone()),
            ..RaftMessage::default()
        };
        let head = node.network.envelope(peer.id, MessageBody::Raft(description));

        let transport = Arc::clone(node.network.transport());
        let runtime = Arc::clone(&node.env.runtime);
        let transfer = self.transfers.start(to, &meta, runtime, node.now);
        let number = transfer.number;
        let sender = Sender { source: body, transport, transfer, meta, peer, head };
        let shared = Arc::clone(&node.shared);
        spawn_job(&*node.env.runtime, &node.shared, async move {
            let arrived = sender.run(&shared).await;
            JobDone::SnapshotSent { peer: to, number, arrived }
        });
    }

    /// Handles the end of the snapshot transfer `number` to `peer`, unless it was cancelled or
    /// superseded. A transfer reads either a snapshot file, or the live database.
    pub(in crate::driver) fn sent(
        &mut self,
        node: &mut NodeContext,
        peer: RaftId,
        number: u64,
        arrived: bool,
    ) {
        let read_failure = self.transfers.read_failure(peer);
        let is_current = self.transfers.end(peer, number, arrived, node.now);
        if !is_current {
            return;
        }

        node.core.handle_snapshot_sent(peer, arrived);
        let is_live = self.live.contains(peer);
        self.live.attempt_ended(node, peer, arrived);
        if !arrived {
            self.backoff.transfer_failed(node, peer);
        }

        // The transfer may also have shown whether the database or the file is readable.
        match read_failure {
            Some((log_id, reason)) if is_live => self.database_unreadable(node, log_id, &reason),
            Some((log_id, reason)) => self.snapshot_unreadable(node, log_id, &reason),
            None if arrived => self.schedule.was_readable(),
            None => {}
        }
    }

    /// Reports a captured state that cannot be read, and delays the next capture.
    fn database_unreadable(&mut self, node: &NodeContext, at: LogId, reason: &str) {
        let reason = format!("the state at {at} cannot be read: {reason}");
        self.schedule.store_failed(node.now);
        // Otherwise, a full disk would exempt the next capture from this delay.
        self.disk.full_disk_failures = 0;
        node.shared.count_snapshot_failure();
        node.shared.record(EventKind::SnapshotFailed { reason });
    }

    /// Replaces the newest snapshot if it cannot be read. Each transfer would fail in the same way.
    fn snapshot_unreadable(&mut self, node: &NodeContext, at: LogId, reason: &str) {
        let is_newest = node.core.snapshot().is_some_and(|newest| newest.log_id == at);
        if !is_newest {
            return;
        }

        let is_newly_scheduled = self.schedule.replace_unreadable(node.now);
        if is_newly_scheduled {
            let reason = format!("the snapshot {at} cannot be read, and is replaced: {reason}");
            node.shared.count_snapshot_failure();
            node.shared.record(EventKind::SnapshotFailed { reason });
        }
    }
}
