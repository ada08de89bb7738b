//! Finds out when a server has applied what the leader had committed at their first contact after a
//! restart or a partition. Until then, it is not ready.
//!
//! Otherwise, a load balancer sends it requests that must wait, and a rollout stops the next server
//! while this one lacks entries.
//!
//! The own commit index says nothing, because heartbeats limit it to the entries that this server
//! has. The index comes from a ReadIndex request instead. It is not requested again afterwards: a
//! server that always lags a little would never reach a target that moves.

use super::reporter::{CatchUp, CommitRequest};
use crate::driver::context::NodeContext;
use crate::driver::peers::request_kind::RequestKind;
use crate::transport::{Rejection, Reply, RequestBody};

impl CatchUp {
    pub(crate) fn handle_response(&mut self, result: &Result<Reply, Rejection>) {
        if let Ok(Reply::ReadAt { index }) = result {
            self.target.get_or_insert(*index);
        }
    }
}

impl NodeContext {
    /// Makes this server unready until it has caught up with the next leader that it reaches.
    pub(crate) fn restart_catch_up(&mut self) {
        self.reporter.catch_up.is_done = false;
        self.reporter.catch_up.target = None;
        self.shared.update(|node| {
            node.has_served_before = node.has_served();
            node.is_catching_up = node.has_joined;
            node.interruptions += 1;
        });
    }

    /// Requests the commit index of the leader if it is unknown, and publishes when it is applied.
    pub(super) fn track_catch_up(&mut self) {
        let catch_up = &mut self.reporter.catch_up;
        if catch_up.is_done {
            return;
        }
        if !self.shared.with_state(|node| node.is_catching_up) {
            catch_up.is_done = true;
            return;
        }

        let target = match catch_up.target {
            Some(target) => target,
            // A leader knows the commit index itself.
            None if self.core.can_serve() => self.core.commit(),
            None => return self.request_commit_index(),
        };
        if self.core.applied().index >= target {
            // The limit on waiting calls would otherwise last until the next tick, and refuse a
            // burst that begins as soon as the server is ready.
            self.shared.load.set_leaderless(false);
            self.shared.announce(|node| node.is_catching_up = false);
        } else {
            catch_up.target = Some(target);
        }
    }

    /// Sends a request to each new leader, and repeats it after each election timeout.
    fn request_commit_index(&mut self) {
        let term = self.core.term();
        let now = self.core.now();
        let last_request = self.reporter.catch_up.last_request;
        let is_due = last_request.is_none_or(|last| last.term != term || now >= last.retry_at);
        if !is_due || self.core.leader().is_none() || self.core.is_leader() {
            return;
        }

        let retry_at = now + self.env.ticks.election as u64;
        self.reporter.catch_up.last_request = Some(CommitRequest { term, retry_at });

        // On a slow link, the response arrives after all entries that were sent before it.
        let deadline = self.now + self.env.config.request_timeout;
        self.send_to_leader(RequestBody::ReadIndex, RequestKind::FirstCommit, deadline);
    }
}
