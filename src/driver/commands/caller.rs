//! The callers of commands, alone and in bundles.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::driver::responder::Responder;
use crate::driver::shared::budget::Permit;
use crate::results::operations::{Applied, ProposeError};
use crate::storage::EntryKind;

/// Receives the result of a command, and keeps the command's share of the pending bytes until then.
#[derive(Debug)]
pub(crate) struct ProposeCaller {
    pub(crate) responder: Responder<Result<Applied, ProposeError>>,
    pub(crate) deadline: Option<Instant>,
    pub(crate) permit: Permit,
    /// The kind of the entry: a command, or an internal entry.
    pub(crate) kind: EntryKind,
    /// The state machine may need long for this entry. The deadline then applies only until the
    /// entry is committed.
    pub(crate) may_take_long: bool,
    /// The command belongs to the same atomic batch as the one before it. Both must be in the same
    /// proposal. Otherwise, one could be applied without the other.
    pub(crate) continues_atomic_batch: bool,
    /// The leader has returned the index of the entry, which may differ from the position.
    pub(crate) has_entry_index: bool,
    /// An earlier attempt has an unknown outcome, which a refusal of this one would not resolve.
    pub(crate) follows_unknown: bool,
    pub(crate) presence: Presence,
}

/// How the node finds out whether the caller of a command still waits.
#[derive(Clone, Debug, Default)]
pub(crate) enum Presence {
    /// The call continues in the background, and sets this flag when its caller leaves.
    Detached(Arc<AtomicBool>),
    /// The companion of the state machine has made the call, for example for a migration.
    Internal,
    /// The caller drops or abandons the receiver of the response.
    #[default]
    Receiver,
}

impl ProposeCaller {
    pub(crate) fn respond(self, result: Result<Applied, ProposeError>) {
        self.responder.respond_locally(result);
        drop(self.permit);
    }

    /// Returns whether the application has dropped the future of the call.
    pub(crate) fn has_left(&self) -> bool {
        match (&self.presence, &self.responder) {
            (Presence::Detached(has_left), _) => has_left.load(Ordering::Relaxed),
            (Presence::Receiver, Responder::Local(sender)) => sender.is_abandoned(),
            _ => false,
        }
    }

    /// Returns whether nobody needs the result. A session must learn an unknown outcome even
    /// without its caller, because a number that is never applied would end it.
    pub(crate) fn is_unwanted(&self) -> bool {
        self.has_left() && !self.follows_unknown
    }

    /// Returns whether kontiki or a companion has proposed the entry, and no client.
    pub(crate) fn is_internal(&self) -> bool {
        !self.kind.is_command() || self.may_take_long || matches!(self.presence, Presence::Internal)
    }

    pub(crate) fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Like [`is_expired`](Self::is_expired), for an entry that is committed.
    pub(crate) fn is_expired_after_commit(&self, now: Instant) -> bool {
        !self.may_take_long && self.is_expired(now)
    }
}

/// Commands that are proposed or forwarded together.
#[derive(Debug)]
pub(crate) struct Bundle {
    pub(crate) commands: Vec<Bytes>,
    pub(crate) callers: Vec<ProposeCaller>,
}

impl Bundle {
    /// Returns whether at least half of the callers have left.
    pub(crate) fn is_abandoned(&self) -> bool {
        2 * self.callers.iter().filter(|caller| caller.is_unwanted()).count() >= self.callers.len()
    }

    /// Returns the kind of the entries. All of them have the same.
    pub(crate) fn kind(&self) -> EntryKind {
        self.callers.first().map_or(EntryKind::Application, |caller| caller.kind)
    }

    /// Returns the latest deadline of the callers. Commands that were retried have less time than
    /// new ones.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.callers.iter().filter_map(|caller| caller.deadline).max()
    }

    /// Fails the calls whose deadline has passed. Their commands may still be applied.
    pub(crate) fn expire(&mut self, now: Instant) {
        for caller in self.callers.iter_mut().filter(|caller| caller.is_expired(now)) {
            caller.responder.take().respond_locally(Err(ProposeError::Unknown));
        }
    }

    /// Returns how long the oldest command has waited. `timeout` is the time that callers wait for
    /// a response.
    pub(crate) fn waited(&self, now: Instant, timeout: Duration) -> Duration {
        let deadline = self.callers.first().and_then(|oldest| oldest.deadline);
        let left = deadline.map_or(timeout, |deadline| deadline.saturating_duration_since(now));
        timeout.saturating_sub(left)
    }

    pub(crate) fn fail(self, error: &ProposeError) {
        for caller in self.callers {
            caller.respond(Err(error.clone()));
        }
    }
}
