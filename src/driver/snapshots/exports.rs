//! Gives the state of this server to followers and to backups.
//!
//! If the newest snapshot file contains the state, it serves all requests. Otherwise, the task of
//! the state machine captures the database for one request at a time. A captured state that knows
//! its size is streamed (`live.rs`). Any other one is first written to a file.
//!
//! If the disk has no space for a new file, every state is streamed, so that a full server can be
//! replaced and backed up. The core never learns of such a state as a snapshot: it is not durable
//! here, so it must not permit a log compaction.

use super::Snapshots;
use super::pending_exports::Request;
use super::results::{Captures, Export};
use super::source::Source;
use crate::common::id::{LogId, RaftId};
use crate::driver::apply::task::{ApplyTask, UnknownSize};
use crate::driver::context::NodeContext;
use crate::driver::responder::{ExportResult, Responder};
use crate::membership::Membership;
use crate::storage::SnapshotMeta;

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

        let meta = self.schedule.begin_capture(node, log_id)?;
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

    /// Requests a capture that the follower `to` may get, depending on its size.
    pub(crate) fn request_offer(&mut self, to: RaftId) {
        self.exports.add(Request::Offer { to });
    }

    pub(crate) fn has_pending_exports(&self) -> bool {
        !self.exports.is_empty()
    }
}

/// Returns whether the membership in a snapshot contains a server. The server may have been removed
/// since Raft requested the snapshot for it, and would then reject the snapshot.
pub(crate) fn has_member(meta: &SnapshotMeta, raft_id: RaftId) -> bool {
    let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
    membership.all_members().any(|member| member.id.to_raft() == raft_id)
}
