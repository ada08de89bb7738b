//! The steps of a membership change or a leadership transfer, which pass between components.

use std::time::Instant;

use super::responder::{ChangeResult, Completion, Responder};
use crate::membership::{ChangeOptions, Intent, Membership, MembershipError};

/// A membership change, with the receiver of its result.
#[derive(Debug)]
pub(crate) struct ChangeRequest {
    pub(crate) intent: Intent,
    pub(crate) options: ChangeOptions,
    pub(crate) responder: Responder<ChangeResult>,
    /// A handle may make several attempts until this deadline.
    pub(crate) deadline: Instant,
}

impl ChangeRequest {
    /// Returns a change that the leader itself has decided on, and that has no caller.
    pub(crate) fn of_leader(intent: Intent, deadline: Instant) -> Self {
        Self { intent, options: ChangeOptions::default(), responder: Responder::None, deadline }
    }

    pub(crate) fn reject(self, error: impl Into<MembershipError>) -> Next {
        Next::Complete(Completion::change(self.responder, Err(error.into())))
    }
}

/// What a component wants from another one. `dispatch.rs` passes it on before the next event.
#[must_use]
pub(crate) enum Next {
    /// Starts a membership change, on this server or through the leader.
    Change(ChangeRequest),
    /// Sends a result now.
    Complete(Completion),
    /// Sends a result once a read round has confirmed that this server leads, or fails at the
    /// deadline.
    Confirm(Completion, Instant),
    /// Transfers the leadership before a change after which this leader is no voter.
    Leave(ChangeRequest, Box<Membership>),
    Nothing,
    /// Proposes a change after which this leader is no voter, without a leadership transfer.
    Propose(ChangeRequest),
}
