//! The membership change that this leader has proposed.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use crate::common::error_chain::Chain;
use crate::core::ChangeOutcome;
use crate::driver::context::NodeContext;
use crate::driver::responder::{ChangeResult, Responder};
use crate::error::{NoLeader, StopReason};
use crate::membership::{Intent, MembershipError};

/// Tracks the pending membership change. There is at most one.
#[derive(Debug, Default)]
pub(crate) struct MembershipChanges {
    pending: Option<PendingChange>,
    /// The last reason why a change of the leader itself was rejected.
    rejection: Option<MembershipError>,
}

#[derive(Debug)]
struct PendingChange {
    responder: Responder<ChangeResult>,
    deadline: Instant,
    stage: ChangeStage,
}

/// What the caller of a change waits for.
#[derive(Debug)]
enum ChangeStage {
    /// The change must be committed.
    Commit { needs_confirmation: bool },
    /// A quorum of the voters must confirm the membership. The caller then receives this result.
    Confirmation(Box<ChangeResult>),
}

impl MembershipChanges {
    /// Records a change that the core has accepted.
    pub(crate) fn start(
        &mut self,
        responder: Responder<ChangeResult>,
        deadline: Instant,
        needs_confirmation: bool,
    ) {
        let stage = ChangeStage::Commit { needs_confirmation };
        self.pending = Some(PendingChange { responder, deadline, stage });
    }

    /// Records the repeated removal of a server. The handle sends it again when the voters have
    /// confirmed the membership.
    pub(crate) fn postpone(&mut self, responder: Responder<ChangeResult>, deadline: Instant) {
        let stage = ChangeStage::Confirmation(Box::new(Err(MembershipError::InProgress)));
        self.pending = Some(PendingChange { responder, deadline, stage });
    }

    /// Logs why a change that the leader itself has decided on was rejected, once for each reason.
    pub(crate) fn warn_if_rejected(&mut self, intent: &Intent, error: MembershipError) {
        let is_temporary = matches!(error, MembershipError::InProgress);
        if !is_temporary && self.rejection.as_ref() != Some(&error) {
            let change: &dyn Debug = match intent {
                Intent::Plain(change) | Intent::RemoveFailed(change) => change,
                _ => intent,
            };
            tracing::warn!(?change, error = %Chain(&error), "the membership cannot be changed yet");
            self.rejection = Some(error);
        }
    }

    /// Handles the outcome of the pending change. Responds to its caller, unless the voters must
    /// confirm it first.
    pub(crate) fn complete(&mut self, node: &mut NodeContext, outcome: ChangeOutcome) {
        let Some(change) = &mut self.pending else { return };
        let ChangeStage::Commit { needs_confirmation } = change.stage else { return };
        let result = match outcome {
            ChangeOutcome::Done(membership) => Ok(*membership),
            ChangeOutcome::Superseded => Err(NoLeader::default().into()),
            ChangeOutcome::Unknown => Err(MembershipError::Unknown),
        };

        let has_caller = !matches!(change.responder, Responder::None);
        if needs_confirmation && has_caller && result.is_ok() {
            change.stage = ChangeStage::Confirmation(Box::new(result));
            return;
        }

        let Some(change) = self.pending.take() else { return };
        node.respond(change.responder, result);
    }

    /// Sends the result that waits for the voters, if they have confirmed the membership or the
    /// deadline has passed.
    pub(crate) fn send_confirmed(&mut self, node: &mut NodeContext) {
        let Some(change) = &mut self.pending else { return };
        let ChangeStage::Confirmation(result) = &change.stage else { return };

        if !node.core.is_leader() {
            // A former leader can only receive the responses to its last messages.
            change.deadline = change.deadline.min(node.now + node.env.config.election_timeout);
        }

        // A caller on another server must receive the error before its own deadline.
        let is_remote = !change.responder.is_local();
        let margin = if is_remote { node.env.config.election_timeout / 2 } else { Duration::ZERO };
        let result = if node.core.is_membership_confirmed() {
            (**result).clone()
        } else if change.deadline <= node.now + margin {
            Err(MembershipError::Unconfirmed)
        } else {
            return;
        };

        let Some(change) = self.pending.take() else { return };
        node.respond(change.responder, result);
    }

    /// Fails a change at its deadline. The core still tracks it, and rejects others until it is
    /// committed or lost.
    pub(crate) fn expire(&mut self, node: &mut NodeContext) {
        if let Some(change) = self.pending.take_if(|change| change.deadline <= node.now) {
            node.respond(change.responder, Err(change.stage.error()));
        }
    }

    /// Fails the change of a caller in this process, because the node stops.
    pub(crate) fn fail_all(&mut self, reason: &StopReason) {
        let Some(change) = self.pending.take() else { return };
        if change.responder.is_local() {
            let reason = Chain(reason);
            tracing::debug!(%reason, "the node stops before a membership change is complete");
        }
        change.responder.respond_locally(Err(change.stage.error()));
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }
}

impl ChangeStage {
    /// Returns the error for a caller that cannot wait any longer.
    fn error(&self) -> MembershipError {
        match self {
            Self::Commit { .. } => MembershipError::Unknown,
            Self::Confirmation(_) => MembershipError::Unconfirmed,
        }
    }
}
