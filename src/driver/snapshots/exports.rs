//! Gives the state to other servers and to backups while the newest snapshot is only a checkpoint.
//!
//! The task of the state machine captures the state for one request at a time. If the state tells
//! its size, the request reads it from the database (`live.rs`). Otherwise, a file is written, and
//! serves all requests.

use super::Snapshots;
use super::live::LiveState;
use super::pending_exports::{Exports, Request, SentState};
use super::send::TransferBody;
use crate::common::id::LogId;
use crate::driver::messages::{ApplyTask, Captures, Export, ExportResult, Responder};
use crate::driver::turn::Turn;
use crate::membership::Membership;
use crate::results::event::EventKind;
use crate::storage::SnapshotMeta;

impl Snapshots {
    /// Provides the state for a backup, which reads it `copies` times.
    pub(in crate::driver) fn request_export(
        &mut self,
        turn: &mut Turn,
        copies: usize,
        responder: Responder<ExportResult>,
    ) {
        self.exports.requests.push_back(Request::Backup { copies, responder });
        self.export_file(turn);
    }

    /// Lets the task of the state machine write the state that it has kept from before an upload.
    pub(in crate::driver) fn request_file(&mut self) {
        if !self.exports.requests.iter().any(|one| matches!(one, Request::File)) {
            self.exports.requests.push_back(Request::File);
        }
    }

    /// Continues the transfer to `to`, or requests a state for a new one.
    pub(super) fn send_database(&mut self, turn: &mut Turn, to: u64) {
        let Exports { requests, sent } = &mut self.exports;
        if let Some(earlier) = sent.get_mut(&to).filter(|earlier| earlier.is_interrupted) {
            earlier.is_interrupted = false;
            let (meta, source) = (earlier.meta.clone(), TransferBody::Live(earlier.state.source()));
            turn.core.keep_log_for(to, meta.log_id.index);
            return self.start_transfer(turn, to, meta, source);
        }
        sent.remove(&to);
        if !requests.iter().any(|one| matches!(one, Request::Transfer { to: peer } if *peer == to))
        {
            requests.push_back(Request::Transfer { to });
        }
    }

    /// Returns the task that captures the state for the next request, if one can begin.
    /// `position` returns where.
    pub(in crate::driver) fn start_export(
        &mut self,
        turn: &mut Turn,
        position: impl FnOnce(&Turn) -> Option<LogId>,
    ) -> Option<ApplyTask> {
        self.export_file(turn);
        let copies = match self.exports.requests.front()? {
            Request::Backup { copies, .. } => *copies,
            Request::File | Request::Transfer { .. } => 1,
        };
        Some(ApplyTask::Export(self.schedule.start_export(turn, position(turn)?)?, copies))
    }

    /// Passes a captured state to the first request.
    pub(in crate::driver) fn exported(&mut self, turn: &mut Turn, captures: Captures) {
        let is_first_request = self.schedule.end_export();
        self.snapshots_succeed(turn);
        match is_first_request.then(|| self.exports.requests.pop_front()).flatten() {
            Some(Request::Backup { responder, .. }) => {
                responder.respond_locally(Ok(Export::Live(captures)));
            }
            Some(Request::Transfer { to }) => {
                let Captures { meta, mut readers } = captures;
                let Some(reader) = readers.pop().filter(|_| has_member(&meta, to)) else {
                    return turn.core.handle_snapshot_sent(to, false);
                };
                let state = LiveState::new(reader, turn.shared.limits.clone());
                let sent = SentState { meta, state, is_interrupted: true, progress: (0, turn.now) };
                self.exports.sent.insert(to, sent);
                self.send_database(turn, to);
            }
            // The upload has ended before the file was written.
            Some(Request::File) | None => {}
        }
    }

    /// Serves all requests with the newest snapshot, unless it is a checkpoint.
    pub(super) fn export_file(&mut self, turn: &mut Turn) {
        if self.exports.requests.is_empty() || self.is_checkpoint(turn) {
            return;
        }
        let Some(meta) = turn.core.snapshot().cloned() else { return };
        self.schedule.requests_changed();
        for request in std::mem::take(&mut self.exports.requests) {
            match request {
                Request::Backup { responder, .. } => {
                    responder.respond_locally(Ok(Export::Stored(meta.clone())));
                }
                Request::File => {}
                Request::Transfer { to } if has_member(&meta, to) => {
                    let source = TransferBody::Stored(turn.env.snapshots.clone());
                    self.start_transfer(turn, to, meta.clone(), source);
                }
                Request::Transfer { to } => turn.core.handle_snapshot_sent(to, false),
            }
        }
    }

    /// Keeps the state of an interrupted transfer, and the log after it. Returns `false` if the
    /// transfer has read a file.
    pub(super) fn database_sent(&mut self, turn: &mut Turn, to: u64, arrived: bool) -> bool {
        let Some(mut sent) = self.exports.sent.remove(&to) else { return false };
        if sent.state.written() > sent.progress.0 {
            sent.progress = (sent.state.written(), turn.now);
        }
        if !arrived && !sent.state.cannot_resume() && !sent.has_expired(turn.now) {
            sent.is_interrupted = true;
            turn.core.keep_log_for(to, sent.meta.log_id.index);
            self.exports.sent.insert(to, sent);
        }
        true
    }

    /// Releases the states with which no transfer can be completed any more. Each one keeps the
    /// database from reusing space.
    pub(in crate::driver) fn release_states(&mut self, turn: &mut Turn) {
        self.exports.sent.retain(|&to, sent| {
            let at = sent.meta.log_id;
            let is_overtaken = at.index < turn.core.base().index;
            if is_overtaken {
                let reason = format!(
                    "the transfer of the state at {at} is too slow: the commands since then \
                     exceed Config::max_log_bytes, or a million entries"
                );
                turn.shared.record(EventKind::SnapshotFailed { reason });
            }
            let is_needed = turn.core.progress(to).is_some_and(|(matched, ..)| matched < at.index);
            let is_unused = sent.is_interrupted && (sent.has_expired(turn.now) || !is_needed);
            if is_unused {
                turn.core.release_log(to);
            }
            !is_overtaken && !is_unused
        });
    }
}

/// Returns whether a server can start from this snapshot. It may have been removed since the engine
/// has requested one for it.
fn has_member(meta: &SnapshotMeta, raft_id: u64) -> bool {
    let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
    membership.all_members().any(|member| member.id.raft_id() == raft_id)
}
