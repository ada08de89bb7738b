//! The servers and backups that wait for the state of a database, or are reading it.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use super::live::LiveState;
use crate::driver::messages::{ExportResult, Responder};
use crate::results::operations::SnapshotError;
use crate::storage::SnapshotMeta;

#[derive(Default)]
pub(super) struct Exports {
    /// At most one request for each member, one for a file, and the backups of pending calls.
    pub(super) requests: VecDeque<Request>,
    /// The states that are being sent, by their receivers.
    pub(super) sent: BTreeMap<u64, SentState>,
}

#[derive(Debug)]
pub(super) enum Request {
    Backup {
        copies: usize,
        responder: Responder<ExportResult>,
    },
    /// The state from before an upload must be written, because the database has changed since.
    File,
    Transfer {
        to: u64,
    },
}

pub(super) struct SentState {
    pub(super) meta: SnapshotMeta,
    pub(super) state: LiveState,
    pub(super) is_interrupted: bool,
    /// The written bytes at the end of the last attempt that made progress, and its time.
    pub(super) progress: (u64, Instant),
}

impl SentState {
    pub(super) fn has_expired(&self, now: Instant) -> bool {
        now >= self.progress.1 + KEEP_TIME
    }
}

impl Exports {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.sent.is_empty()
    }

    /// Drops all that is meant for other servers.
    pub(super) fn cancel_transfers(&mut self) {
        self.requests.retain(|request| !matches!(request, Request::Transfer { .. }));
        self.sent.clear();
    }

    /// Drops the state that was captured for a server.
    pub(super) fn release(&mut self, to: u64) {
        self.sent.remove(&to);
    }

    /// Fails all backups, and returns the servers that wait for the state.
    pub(super) fn fail_all(&mut self, error: &SnapshotError) -> Vec<u64> {
        let mut receivers = Vec::new();
        for request in self.requests.drain(..) {
            match request {
                Request::Backup { responder, .. } => responder.fail(error.clone()),
                Request::File => {}
                Request::Transfer { to } => receivers.push(to),
            }
        }
        receivers
    }
}

/// The time for which an interrupted transfer can continue.
const KEEP_TIME: Duration = Duration::from_secs(300);
