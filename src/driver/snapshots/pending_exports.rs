//! The followers and backups that wait for the state of this server.

use std::collections::VecDeque;

use crate::common::id::RaftId;
use crate::driver::responder::{ExportResult, Responder};
use crate::results::operations::SnapshotError;

/// Contains at most two requests for each follower, one for a file, and those of pending backups.
#[derive(Default)]
pub(super) struct PendingExports {
    requests: VecDeque<Request>,
    /// Whether the state that is being captured is meant for the first request. That request may
    /// end in the meantime, and the next one may need a newer state or more copies.
    is_capturing_first: bool,
}

#[derive(Debug)]
pub(super) enum Request {
    /// A backup, which reads the state `copies` times.
    Backup { copies: usize, responder: Responder<ExportResult> },
    /// A file with the state from before the upload of a backup, which the database no longer has.
    File,
    /// A transfer to a full follower, which takes place only if the state is small enough.
    Offer { to: RaftId },
    /// A transfer to the follower with this Raft id.
    Transfer { to: RaftId },
}

impl Request {
    fn is_transfer(&self) -> bool {
        matches!(self, Self::Offer { .. } | Self::Transfer { .. })
    }
}

impl PendingExports {
    /// Adds a request, unless the same one is pending.
    pub(super) fn add(&mut self, new: Request) {
        let is_pending = self.requests.iter().any(|old| match (old, &new) {
            (Request::File, Request::File) => true,
            (Request::Offer { to: old }, Request::Offer { to: new })
            | (Request::Transfer { to: old }, Request::Transfer { to: new }) => old == new,
            _ => false,
        });
        if !is_pending {
            self.requests.push_back(new);
        }
    }

    /// Moves the first request that is no transfer to the front. Returns `false` if none can begin.
    pub(super) fn skip_transfers(&mut self) -> bool {
        if self.is_capturing_first {
            return false;
        }

        let is_local = |request: &Request| !request.is_transfer();
        let Some(index) = self.requests.iter().position(is_local) else { return false };
        self.requests.make_contiguous()[..=index].rotate_right(1);
        true
    }

    pub(super) fn capture_started(&mut self) {
        self.is_capturing_first = true;
    }

    /// Removes the request for which the state was captured, if it is still pending.
    pub(super) fn take_captured(&mut self) -> Option<Request> {
        if !self.is_capturing_first {
            return None;
        }
        self.is_capturing_first = false;
        self.requests.pop_front()
    }

    pub(super) fn take_all(&mut self) -> VecDeque<Request> {
        std::mem::take(self).requests
    }

    pub(super) fn cancel_transfers(&mut self) {
        self.requests.retain(|request| !request.is_transfer());
        self.is_capturing_first = false;
    }

    /// Returns the followers for which Raft has requested the state.
    pub(super) fn followers(&self) -> impl Iterator<Item = RaftId> {
        self.requests.iter().filter_map(|request| match request {
            Request::Transfer { to } => Some(*to),
            _ => None,
        })
    }

    /// Fails all backups, and returns the followers that wait for the state.
    pub(super) fn fail_all(&mut self, error: &SnapshotError) -> Vec<RaftId> {
        let mut receivers = Vec::new();
        for request in self.take_all() {
            match request {
                Request::Backup { responder, .. } => responder.fail(error.clone()),
                Request::File | Request::Offer { .. } => {}
                Request::Transfer { to } => receivers.push(to),
            }
        }
        receivers
    }

    /// Returns how often the state must be captured for the first request, if there is one.
    pub(super) fn next_copies(&self) -> Option<usize> {
        self.requests.front().map(|request| match request {
            Request::Backup { copies, .. } => *copies,
            Request::File | Request::Offer { .. } | Request::Transfer { .. } => 1,
        })
    }

    /// Returns whether the first request may turn out to need no state.
    pub(super) fn is_next_optional(&self) -> bool {
        matches!(self.requests.front(), Some(Request::Offer { .. }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }
}
