//! Transfers the leadership, or gives it up. No other component does that, and `step_down.rs` lists
//! all causes. At the end of each turn, the event loop checks whether a transfer has ended.

use std::time::{Duration, Instant};

pub(super) mod obstacle;
mod preferred_leader;
mod step_down;

use self::preferred_leader::{PreferredLeader, find_preferred};
pub(super) use self::step_down::step_down_if_replaceable;
use super::context::NodeContext;
use super::next::{ChangeRequest, Next};
use super::peers::replies::transfer_result;
use super::responder::{Completion, Responder, TransferResult};
use crate::common::id::NodeId;
use crate::core::Core;
use crate::error::{NoLeader, StopReason};
use crate::membership::{Membership, MembershipError, Role};
use crate::results::operations::TransferError;
use crate::transport::RequestBody;
use crate::transport::probe::AppliedMessage;

#[derive(Default)]
pub(super) struct Leadership {
    /// The current transfer. It is pending until the target leads or this server serves again.
    transfer: Option<PendingTransfer>,
    preferred_leader: PreferredLeader,
    /// The time at which a leader whose state machine hangs contacts the other voters again.
    next_applied_request: Option<Instant>,
    /// How long this leader stays after the transfer that precedes its shutdown.
    linger: Duration,
    /// The time at which `linger` ends, and the node stops.
    stop_at: Option<Instant>,
}

struct PendingTransfer {
    target: NodeId,
    trigger: Trigger,
    /// The time until which this server waits for a new leader after it has stepped down.
    deadline: Instant,
    /// Whether the core knows the transfer. It appends nothing from then on.
    has_begun: bool,
}

/// The reason for a transfer, which determines the next step.
#[derive(Debug)]
enum Trigger {
    /// This leader is to be removed from the cluster, or to become a learner. The change continues
    /// when another server leads, or on this server if no other can lead.
    Change(ChangeRequest),
    /// The transfer itself was requested.
    Request(Responder<TransferResult>),
    /// The node is to be shut down.
    Shutdown,
}

impl Leadership {
    /// Starts a transfer if this server leads, and sends the request to the leader otherwise.
    pub(super) fn request_transfer(
        &mut self,
        node: &mut NodeContext,
        to: NodeId,
        responder: Responder<TransferResult>,
        deadline: Instant,
    ) -> Next {
        if node.core.is_leader() {
            return self.transfer(node, to, responder, deadline);
        }
        node.call_leader(RequestBody::Transfer { to }, transfer_result, responder, deadline);
        Next::Nothing
    }

    /// Starts to transfer the leadership to `target`, and keeps `responder` until the transfer
    /// ends. If no transfer is possible or needed, returns the response for the event loop to send.
    pub(super) fn transfer(
        &mut self,
        node: &mut NodeContext,
        target: NodeId,
        responder: Responder<TransferResult>,
        deadline: Instant,
    ) -> Next {
        // The response reveals who is a member, and an operator may act on it. So the membership
        // must be up to date (this leader has committed an entry of its term), and already visible
        // to the application.
        if !node.core.can_serve() || !node.is_membership_published() {
            let result = Err(NoLeader::default().into());
            return Next::Complete(Completion::Transfer(responder, result));
        }

        let result = match node.core.membership().member(target) {
            None => Err(TransferError::NotFound { id: target }),
            Some(member) if member.role == Role::Learner => {
                Err(TransferError::NotVoter { id: target })
            }
            Some(_) if self.transfer.is_some() => Err(TransferError::InProgress),
            Some(_) if target == node.env.id => Ok(()),
            // The attempt would fail, too, but only after commands have waited for its timeout.
            Some(_) if is_unreachable(node, target) => {
                Err(TransferError::Unreachable { id: target })
            }
            Some(_) => {
                self.start(node, target, Trigger::Request(responder), deadline);
                return Next::Nothing;
            }
        };

        // A deposed leader could have an outdated membership. So the result is sent only after a
        // ReadIndex round has confirmed that this server still leads.
        Next::Confirm(Completion::Transfer(responder, result), deadline)
    }

    /// Transfers the leadership before a change that removes or demotes this leader. If that is not
    /// possible, returns the change for this leader to propose itself.
    pub(super) fn leave(
        &mut self,
        node: &mut NodeContext,
        request: ChangeRequest,
        new_membership: &Membership,
    ) -> Next {
        if self.is_busy() {
            return Next::Propose(request);
        }
        let Some(target) = node.core.successor(|voter| new_membership.is_voter(voter.id)) else {
            return Next::Propose(request);
        };

        let deadline = request.deadline;
        self.start(node, target, Trigger::Change(request), deadline);
        Next::Nothing
    }

    /// Shuts the node down for a caller. A leader transfers its leadership first, so that the
    /// cluster does not wait for an election timeout.
    ///
    /// If it `expects_commands` of other servers, it stays to reject those that are on their way.
    /// Without a response, their senders could not pass them to the next leader.
    pub(super) fn request_shutdown(&mut self, node: &mut NodeContext, expects_commands: bool) {
        let is_already_stopping = self.stop_at.is_some()
            || matches!(self.transfer, Some(PendingTransfer { trigger: Trigger::Shutdown, .. }));
        if is_already_stopping {
            return;
        }

        let successor = if node.core.can_serve() { node.core.successor(|_| true) } else { None };
        let Some(target) = successor else {
            node.shutdown.begin(StopReason::Shutdown);
            return;
        };

        // Replace an earlier transfer, so that the node does not stop before a target can campaign.
        self.fail_all(node, &StopReason::Shutdown);

        if expects_commands && node.shared.commands.is_closed() {
            self.linger = node.env.config.heartbeat_interval;
        }
        let deadline = node.now + node.env.config.election_timeout;
        self.start(node, target, Trigger::Shutdown, deadline);
    }

    /// Fails the transfer because the node stops. Another server that requested it gets no
    /// response.
    pub(super) fn fail_all(&mut self, node: &mut NodeContext, reason: &StopReason) {
        match self.transfer.take().map(|transfer| transfer.trigger) {
            Some(Trigger::Change(request)) => {
                node.respond(request.responder, Err(MembershipError::Stopped(reason.clone())))
            }
            Some(Trigger::Request(responder)) => responder.fail(reason.clone()),
            Some(Trigger::Shutdown) | None => {}
        }
    }

    fn start(
        &mut self,
        node: &mut NodeContext,
        target: NodeId,
        trigger: Trigger,
        deadline: Instant,
    ) {
        // After this leader has stepped down, a new one should be elected soon.
        let deadline = deadline.min(node.now + 3 * node.env.config.election_timeout);
        self.transfer = Some(PendingTransfer { target, trigger, deadline, has_begun: false });
    }

    /// Passes a transfer of this turn to the core, which appends nothing from then on.
    pub(super) fn begin_requested_transfer(
        &mut self,
        node: &mut NodeContext,
        append_last_entries: impl FnOnce(&mut NodeContext),
    ) {
        let Some(transfer) = &mut self.transfer else { return };
        if transfer.has_begun {
            return;
        }
        transfer.has_begun = true;

        // A later message of this turn may have ended the leadership. The engine of a follower
        // would forward the transfer to the new leader.
        if node.core.is_leader() {
            append_last_entries(node);
            node.reporter.transfer_started(transfer.target, node.core.term());
            node.core.handle_transfer(transfer.target.to_raft());
        }
    }

    /// Checks whether the leadership transfer has ended, and continues with what has triggered it:
    /// a membership change that removes or demotes this server, an explicit request, or a shutdown.
    /// Returns the step that the event loop must run next.
    pub(super) fn finish_transfer(&mut self, node: &mut NodeContext) -> Next {
        // A former leader that has delayed its shutdown stops when that time is over.
        if self.stop_at.is_some_and(|stop_at| stop_at <= node.now) {
            node.shutdown.begin(StopReason::Shutdown);
        }

        let Some((trigger, result)) = self.take_ended(node.now, &node.core) else {
            return Next::Nothing;
        };
        if result.is_err() {
            node.reporter.transfer_failed();
        }

        match trigger {
            // The transfer has failed, so this leader proposes its own removal or demotion.
            Trigger::Change(request) if node.core.is_leader() => Next::Propose(request),
            // This server sends the change of a local caller to the new leader.
            Trigger::Change(request) if request.responder.is_local() => Next::Change(request),
            // Another server has requested the change, and retries at the new leader.
            Trigger::Change(request) => request.reject(NoLeader::default()),

            Trigger::Request(responder) => Next::Complete(Completion::Transfer(responder, result)),
            Trigger::Shutdown => {
                self.shut_down_after_transfer(node);
                Next::Nothing
            }
        }
    }

    /// Begins or schedules the shutdown that has waited for a leadership transfer.
    fn shut_down_after_transfer(&mut self, node: &mut NodeContext) {
        if node.core.is_leader() {
            tracing::warn!("the leadership transfer has failed, so an election follows");
            node.shutdown.begin(StopReason::Shutdown);
        } else if self.linger.is_zero() {
            node.shutdown.begin(StopReason::Shutdown);
        } else {
            // Stay a little longer to reject the commands that are still on their way here, so that
            // their senders can retry at the new leader.
            self.stop_at = Some(node.now + self.linger);
        }
    }

    /// Removes the leadership transfer if it has ended, and returns its trigger and its result.
    /// Returns `None` if there is no transfer, or if it is still in progress.
    fn take_ended(&mut self, now: Instant, core: &Core) -> Option<(Trigger, TransferResult)> {
        let transfer = self.transfer.as_ref()?;
        if !transfer.has_begun {
            return None;
        }

        let result = if core.is_leader() {
            match core.transfer_target() {
                Some(_) => return None,
                // The engine aborts a transfer after an election timeout.
                None => Err(TransferError::TimedOut),
            }
        } else if core.leader() == Some(transfer.target.to_raft()) {
            Ok(())
        } else if core.leader().is_some() || transfer.deadline <= now {
            // A server other than the target has won, or no server has won in time.
            Err(TransferError::TimedOut)
        } else {
            // The election is still in progress.
            return None;
        };

        let ended = self.transfer.take()?;
        Some((ended.trigger, result))
    }

    /// Reports a state machine that hangs. A leader also requests the last applied entry of the
    /// other voters. Call this once per tick.
    pub(super) fn watch_state_machine(&mut self, node: &mut NodeContext) {
        let stall = node.shared.watch_state_machine();
        let is_due = self.next_applied_request.is_none_or(|due| due <= node.now);
        if stall.is_none() || !is_due || !self.may_transfer(node) {
            return;
        }

        self.next_applied_request = Some(node.now + node.env.config.election_timeout);
        node.send_to_voters(AppliedMessage::Request);
    }

    /// Transfers the leadership to a voter that has applied the command in which the state machine
    /// of this leader hangs.
    pub(super) fn handle_applied(&mut self, node: &mut NodeContext, from: NodeId, applied: u64) {
        let stall = node.shared.watch_state_machine();
        let has_applied = stall.is_some_and(|stall| stall.at.index <= applied);
        if has_applied {
            self.hand_over(node, from);
        }
    }

    /// Transfers the leadership, if possible, because this leader cannot do its work.
    pub(super) fn hand_over(&mut self, node: &mut NodeContext, to: NodeId) {
        if self.may_transfer(node) && node.core.membership().is_voter(to) {
            let deadline = node.now + node.env.config.request_timeout;
            self.start(node, to, Trigger::Request(Responder::None), deadline);
        }
    }

    /// Transfers leadership to a voter with a higher priority, unless this leader `must_stay`, for
    /// example because the members or the state of the cluster are being replaced.
    pub(super) fn prefer_leader(&mut self, node: &mut NodeContext, must_stay: bool) -> Next {
        if must_stay || self.is_busy() {
            return Next::Nothing;
        }

        let Some(target) = self.preferred_leader.next(node) else { return Next::Nothing };
        let deadline = node.now + node.env.config.request_timeout;
        self.transfer(node, target, Responder::None, deadline)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.transfer.is_some() || self.stop_at.is_some()
    }

    /// Returns whether this leader will transfer its leadership without a call.
    pub(super) fn has_duties(node: &NodeContext) -> bool {
        find_preferred(&node.core).into_iter().any(|voter| !node.has_failed(voter.id))
    }

    fn may_transfer(&self, node: &NodeContext) -> bool {
        node.core.can_serve() && self.transfer.is_none()
    }
}

/// Returns whether this leader, or its `Host`, knows that a member does not respond.
fn is_unreachable(node: &NodeContext, id: NodeId) -> bool {
    node.has_failed(id) || node.core.health().is_unreachable(id.to_raft())
}
