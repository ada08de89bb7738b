//! Gives the state of this server to followers and to backups.
//!
//! If the newest snapshot file contains the state, it serves all requests. Otherwise, the task of
//! the state machine captures the database for one request at a time. A captured state that knows
//! its size is streamed (`live.rs`). Any other one is first written to a file.
//!
//! If the disk has no space for a new file, every state is streamed, so that a full server can be
//! replaced and backed up. The core never learns of such a state as a snapshot: it is not durable
//! here, so it must not permit a log compaction.

use std::sync::Arc;
use std::time::Duration;

use super::Snapshots;
use super::pending_exports::Request;
use super::results::{Captures, Export};
use super::send::{TransferBody, send_snapshot};
use super::source::Source;
use crate::common::id::{LogId, RaftId};
use crate::driver::apply::task::{ApplyTask, UnknownSize};
use crate::driver::context::NodeContext;
use crate::driver::internal_entry::InternalEntry;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;
use crate::driver::responder::{ExportResult, Responder};
use crate::membership::Membership;
use crate::results::event::EventKind;
use crate::runtime::ByteReader;
use crate::storage::SnapshotMeta;
use crate::transport::{MessageBody, RaftKind, RaftMessage};

impl Snapshots {
    /// Provides the state for a backup, which reads it `copies` times.
    pub(in crate::driver) fn request_export(
        &mut self,
        node: &mut NodeContext,
        copies: usize,
        responder: Responder<ExportResult>,
    ) {
        self.exports.add(Request::Backup { copies, responder });
        self.export_file(node);
    }

    /// Requests a snapshot file with the state from before the upload of a backup. The task of the
    /// state machine has kept that state, because the database has changed since.
    pub(in crate::driver) fn request_file(&mut self) {
        self.exports.add(Request::File);
    }

    /// Sends a state after the position `paused_at` to a follower that a quorum has outvoted, or
    /// prepares that for its next request.
    pub(in crate::driver) fn send_for_healing(
        &mut self,
        node: &mut NodeContext,
        to: RaftId,
        paused_at: u64,
    ) {
        self.live.keep_for_healing(to);
        if self.transfers.receivers().any(|receiver| receiver == to) {
            return;
        }
        if node.core.applied().index <= paused_at {
            // In an idle cluster, only an entry without an effect leads to a later position.
            if node.core.last().index <= paused_at {
                node.append_internal(&InternalEntry::AdvanceTime { step: Duration::ZERO });
            }
            return;
        }

        if !self.source.has_state_in_file(node) || self.disk.lacks_space() {
            return self.send_database(node, to);
        }
        match node.core.snapshot().cloned() {
            Some(meta) if meta.log_id.index > paused_at && !self.schedule.must_replace() => {
                self.send_file(node, to, meta);
            }
            _ if self.callers.is_empty() => self.request(node, Responder::None),
            _ => {}
        }
    }

    /// Ends all transfers, because a quorum has outvoted the state of this server.
    pub(in crate::driver) fn withhold_state(&mut self, node: &mut NodeContext) {
        let waiting = self.exports.followers();
        let receivers: Vec<RaftId> = self.transfers.receivers().chain(waiting).collect();
        self.cancel_transfers();
        for peer in receivers {
            node.core.handle_snapshot_sent(peer, false);
        }
    }

    /// Returns the task that captures the state for the next request, if one can begin.
    /// `position` returns the log position of that state.
    pub(in crate::driver) fn start_export(
        &mut self,
        node: &mut NodeContext,
        position: impl FnOnce(&NodeContext) -> Option<LogId>,
    ) -> Option<ApplyTask> {
        self.export_file(node);

        // While no further transfer may read the database, other requests go first.
        if self.live.is_full(node.now) {
            let has_other_request = self.exports.skip_transfers();
            if !has_other_request {
                return None;
            }
        }

        let copies = self.exports.next_copies()?;
        let log_id = position(node)?;

        // During the upload of a backup, only a database keeps track of its earlier state.
        let is_earlier = log_id != node.core.applied();
        if is_earlier && matches!(self.source, Source::Files(_)) {
            return None;
        }

        // A stream does not use the disk, so the pause after a full one does not apply.
        let lacks_space = self.disk.lacks_space();
        if !lacks_space && self.must_wait(node) {
            return None;
        }
        let avoids_file = lacks_space || self.exports.is_next_optional();
        let unknown_size = if avoids_file { UnknownSize::Count } else { UnknownSize::WriteFile };

        let meta = self.schedule.start_export(node, log_id)?;
        self.exports.capture_started();
        Some(ApplyTask::Export(meta, copies, unknown_size))
    }

    /// Passes a captured state to the request for which it was captured. Returns the capture if it
    /// is an [offer](Self::request_offer), together with its receiver.
    pub(in crate::driver) fn exported(
        &mut self,
        node: &mut NodeContext,
        captures: Captures,
    ) -> Option<(RaftId, Captures)> {
        self.schedule.end_capture();
        if !self.disk.lacks_space() {
            self.clear_problem(node);
        }

        match self.exports.take_captured() {
            Some(Request::Backup { responder, .. }) => {
                responder.respond_locally(Ok(Export::Live(captures)));
            }
            Some(Request::Offer { to }) => return Some((to, captures)),
            Some(Request::Transfer { to }) => {
                let Captures { meta, mut readers } = captures;
                if let Some(reader) = readers.pop()
                    && has_member(&meta, to)
                {
                    self.send_capture(node, to, meta, reader);
                } else {
                    node.core.handle_snapshot_sent(to, false);
                }
            }
            // The upload has ended before the file was written.
            Some(Request::File) | None => {}
        }
        None
    }

    /// Serves all requests with the newest snapshot, unless it is a checkpoint or outdated.
    pub(super) fn export_file(&mut self, node: &mut NodeContext) {
        if self.exports.is_empty() || !self.source.has_state_in_file(node) {
            return;
        }
        if self.disk.lacks_space() {
            return;
        }
        let Some(meta) = node.core.snapshot().cloned() else { return };

        for request in self.exports.take_all() {
            match request {
                Request::Backup { responder, .. } => {
                    responder.respond_locally(Ok(Export::Stored(meta.clone())));
                }
                Request::File | Request::Offer { .. } => {}
                Request::Transfer { to } if has_member(&meta, to) => {
                    self.send_file(node, to, meta.clone());
                }
                Request::Transfer { to } => node.core.handle_snapshot_sent(to, false),
            }
        }
    }

    /// Drops the captured states that can no longer help their followers.
    pub(in crate::driver) fn expire_transfers(&mut self, node: &mut NodeContext) {
        self.live.expire(node);
    }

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

            // If a newer file has replaced `meta` in this turn, `meta` may be a checkpoint, too.
            let has_state = self.source.has_state_in_file(node);
            if has_state && node.core.snapshot() == Some(&meta) && !self.stays_corrupt() {
                self.send_file(node, to, meta);
            } else {
                self.send_database(node, to);
                self.export_file(node);
            }
        }
    }

    /// Streams the state to the new members, if the snapshot file that would list them does not
    /// fit on the disk. Call this once per tick.
    pub(in crate::driver) fn stream_to_new_members(&mut self, node: &mut NodeContext) {
        if !self.disk.lacks_space() || node.shared.fence.is_closed() {
            return;
        }
        let Some(newest) = node.core.snapshot().cloned() else { return };

        let members = node.core.membership().members().map(|member| member.id.to_raft());
        let is_waiting = |id: &RaftId| node.core.awaits_snapshot(*id) && !has_member(&newest, *id);
        let waiting: Vec<RaftId> = members.filter(is_waiting).collect();
        for to in waiting {
            if self.backoff.must_wait(node, to) {
                continue;
            }
            node.core.pause_for_snapshot(to, newest.log_id.index);
            self.send_database(node, to);
        }
    }

    /// Returns whether the newest file is unreadable, and its replacement does not fit.
    fn stays_corrupt(&self) -> bool {
        self.schedule.must_replace() && self.disk.lacks_space()
    }

    /// Requests a capture that the follower `to` may get, depending on its size.
    pub(crate) fn request_offer(&mut self, to: RaftId) {
        self.exports.add(Request::Offer { to });
    }

    pub(crate) fn has_pending_exports(&self) -> bool {
        !self.exports.is_empty()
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
        self.send_database(node, to);
    }

    /// Continues the transfer of a captured state to `to`, or requests a state for a new transfer.
    pub(super) fn send_database(&mut self, node: &mut NodeContext, to: RaftId) {
        match self.live.resume(node, to) {
            Some((meta, body)) => self.start_transfer(node, to, meta, body),
            None => self.exports.add(Request::Transfer { to }),
        }
    }

    /// Spawns the job that streams a snapshot to the follower `to`.
    pub(super) fn start_transfer(
        &mut self,
        node: &mut NodeContext,
        to: RaftId,
        meta: SnapshotMeta,
        body: TransferBody,
    ) {
        // If the follower's address is unknown, or this state is outvoted, drop any view of the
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
        let shared = Arc::clone(&node.shared);
        spawn_job(&*node.env.runtime, &node.shared, async move {
            let arrived = send_snapshot(&shared, body, transport, transfer, meta, peer, head).await;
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

/// Returns whether the membership in a snapshot contains a server. The server may have been removed
/// since Raft requested the snapshot for it, and would then reject the snapshot.
pub(crate) fn has_member(meta: &SnapshotMeta, raft_id: RaftId) -> bool {
    let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
    membership.all_members().any(|member| member.id.to_raft() == raft_id)
}
