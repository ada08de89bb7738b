//! Membership changes. The leader plans a change with the rules in `src/membership`, proposes it
//! through the core, and keeps its caller in `changes.rs`. The caller receives the result after the
//! commit is durable, when the status contains the new membership. After a change of the voters, a
//! quorum of the new ones must also confirm it.
//!
//! Each server keeps its `own_entry.rs` up to date, and `moved.rs` finds members that run at
//! another address.

use std::time::Duration;

mod changes;
pub(super) mod moved;
mod own_entry;

use self::changes::MembershipChanges;
use self::moved::{Location, locate};
use self::own_entry::{OwnEntry, wanted_entry};
use super::context::NodeContext;
use super::next::{ChangeRequest, Next};
use super::peers::replies::change_result;
use super::responder::{ChangeResult, Completion, Responder};
use crate::common::id::NodeId;
use crate::common::tick::duration_of_ticks;
use crate::core::{ChangeOutcome, MemberProgress};
use crate::error::NoLeader;
use crate::membership::MembershipError::{AddressTaken, NameTaken};
use crate::membership::{
    Change, ChangeOptions, ChangeRecord, Intent, Membership, MembershipError, ServerHealth,
};
use crate::results::event::EventKind;
use crate::results::status::Progress;
use crate::transport::RequestBody;

/// The component of the driver that changes the membership.
pub(super) struct Members {
    pub(super) changes: MembershipChanges,
    own_entry: OwnEntry,
}

/// The result of planning a change. `Ok(None)` means that the change has no effect.
type Plan = Result<Option<ChangeRecord>, MembershipError>;

impl Members {
    pub(super) fn new(node: &NodeContext) -> Self {
        Self { changes: MembershipChanges::default(), own_entry: OwnEntry::new(node.now) }
    }

    /// Changes the membership, on this server or through the leader. Without a leader, the handle
    /// retries until its deadline.
    pub(super) fn request_change(
        &mut self,
        node: &mut NodeContext,
        request: ChangeRequest,
    ) -> Next {
        if node.core.is_leader() {
            return self.change(node, request);
        }

        let ChangeRequest { intent, options, responder, deadline } = request;
        // Only plain changes are forwarded. All other intents are decisions that this server made
        // as the leader, and the new leader decides for itself.
        let Intent::Plain(change) = intent else { return Next::Nothing };

        let body = RequestBody::Change { change, options };
        node.call_leader(body, change_result, responder, deadline);
        Next::Nothing
    }

    /// Begins a membership change on the leader. The previous change must have ended, and its
    /// membership must be visible to the application (published).
    pub(super) fn change(&mut self, node: &mut NodeContext, request: ChangeRequest) -> Next {
        if !node.core.can_serve() {
            return request.reject(NoLeader::default());
        }
        if self.changes.is_pending() || !node.is_membership_published() {
            return request.reject(MembershipError::InProgress);
        }

        // The caller may delete a server as soon as its removal succeeds, which is safe only when a
        // quorum has stored that the removal is committed. A retry finds the server already
        // removed, and would succeed at once, so it must wait for the same confirmation.
        if is_repeated_removal(&request, node.core.membership())
            && !node.core.is_membership_confirmed()
        {
            self.changes.postpone(request.responder, request.deadline);
            return Next::Nothing;
        }

        let plan = plan_with_health_check(node, &request);
        if request.options.is_preview {
            return preview(request, plan, node.core.membership());
        }

        match plan {
            // The change removes or demotes this leader, so transfer the leadership first.
            Ok(Some(record)) if !record.after.is_voter(node.env.id) => {
                Next::Leave(request, Box::new(record.after))
            }
            plan => self.propose_change(node, request, plan),
        }
    }

    /// Proposes the removal or demotion of this leader, because no other server can take over.
    pub(super) fn propose_leaving(
        &mut self,
        node: &mut NodeContext,
        request: ChangeRequest,
    ) -> Next {
        let plan = node.core.plan_change(&request.intent, request.options);
        self.propose_change(node, request, plan)
    }

    /// Appends a change that the core has just planned to the log, and lets its caller wait for the
    /// commit. A change that is invalid or has no effect ends without an entry.
    fn propose_change(
        &mut self,
        node: &mut NodeContext,
        mut request: ChangeRequest,
        plan: Plan,
    ) -> Next {
        if self.changes.is_pending() {
            return self.finish_without_entry(request, Err(MembershipError::InProgress));
        }

        // An update of a member fails if another member holds the new address or name. If that
        // holder has moved away, plan the update again.
        let plan = replan_if_holder_moved(node, &mut request, plan);
        let record = match plan {
            Ok(Some(record)) => record,
            Ok(None) => {
                let unchanged = node.core.membership().clone();
                return self.finish_without_entry(request, Ok(unchanged));
            }
            Err(error) => return self.finish_without_entry(request, Err(error)),
        };

        // After a change of the voters, the caller also waits until a quorum has stored that the
        // change is committed. A forced change is exempt, because a quorum may not respond for a
        // long time.
        let changes_voters = !node.core.membership().has_voters_of(&record.after);
        let needs_confirmation = changes_voters && !request.options.is_forced;

        // Append the change to the log.
        if let Err(error) = node.core.handle_change(&record) {
            return self.finish_without_entry(request, Err(error));
        }
        if let Some(event) = announcement(&request.intent) {
            node.shared.record(event);
        }
        self.changes.start(request.responder, request.deadline, needs_confirmation);
        Next::Nothing
    }

    /// Reports the result of a change that was not appended to the log.
    fn finish_without_entry(&mut self, request: ChangeRequest, result: ChangeResult) -> Next {
        if matches!(request.responder, Responder::None) {
            // This leader itself has decided on the change, and retries it.
            if let Err(error) = result {
                self.changes.warn_if_rejected(&request.intent, error);
            }
            return Next::Nothing;
        }

        Next::Confirm(Completion::change(request.responder, result), request.deadline)
    }

    /// Responds to the callers whose membership changes were committed or lost.
    pub(super) fn finish_changes(&mut self, node: &mut NodeContext, outcomes: Vec<ChangeOutcome>) {
        if node.reporter.has_membership_changed(&node.core) {
            let before = node.shared.with_state(|state| state.membership.clone());
            node.network.peers.remember_former_members(&before, node.core.membership());
        }

        if !outcomes.is_empty() {
            // When the callers receive their results, the status contains the new membership.
            node.publish();
        }
        for outcome in outcomes {
            self.changes.complete(node, outcome);
        }

        self.changes.send_confirmed(node);
    }

    /// Makes a change that the leader itself has decided on.
    pub(super) fn change_as_leader(&mut self, node: &mut NodeContext, change: Change) -> Next {
        let intent = match change {
            Change::Remove(_) | Change::Replace { .. } => Intent::RemoveFailed(change),
            _ => Intent::Plain(change),
        };
        self.change_without_caller(node, intent)
    }

    pub(super) fn change_without_caller(&mut self, node: &mut NodeContext, intent: Intent) -> Next {
        let deadline = node.now + node.env.config.request_timeout;
        self.change(node, ChangeRequest::of_leader(intent, deadline))
    }

    /// Updates the name, address, metadata and version of this server in the membership.
    pub(super) fn update_own_entry(&mut self, node: &mut NodeContext) -> Next {
        let Some((change, responder)) = self.own_entry.next_change(node) else {
            return Next::Nothing;
        };

        let request = ChangeRequest {
            intent: Intent::Plain(change),
            options: ChangeOptions::default(),
            responder,
            deadline: node.now + node.env.config.election_timeout,
        };
        self.request_change(node, request)
    }

    pub(super) fn is_changing(&self) -> bool {
        self.changes.is_pending()
    }

    pub(super) fn is_busy(&self, node: &NodeContext) -> bool {
        self.is_changing() || wanted_entry(&node.core, &node.env).is_some()
    }
}

/// Returns the replication progress of a member, without the byte counts of a snapshot transfer.
/// `health` has been the member's health for the time `unchanged_for`.
pub(super) fn progress_of(
    node: &NodeContext,
    id: NodeId,
    (health, unchanged_for): (ServerHealth, Duration),
) -> Option<Progress> {
    let raft_id = id.to_raft();
    let MemberProgress { matched, receives_snapshot, .. } = node.core.progress(raft_id)?;
    let silent_ticks = node.core.health().unheard_ticks(raft_id);

    Some(Progress {
        id,
        matched,
        matched_term: node.core.term_of(matched),
        recently_active: node.core.health().is_heard(raft_id),
        silent_for: duration_of_ticks(node.env.config.tick, silent_ticks),
        health,
        unchanged_for,
        snapshot: receives_snapshot,
        sent_bytes: 0,
        snapshot_bytes: 0,
    })
}

/// Plans a change, and checks that the cluster continues to work afterwards.
fn plan_with_health_check(node: &mut NodeContext, request: &ChangeRequest) -> Plan {
    let Some(record) = node.core.plan_change(&request.intent, request.options)? else {
        return Ok(None);
    };

    check_new_members(node, &record.after)?;

    // A leader exchanges its witness by separate rules.
    let is_exempt = request.options.is_forced || matches!(request.intent, Intent::Witness(_));
    if !is_exempt {
        node.core.check_evidence(&record.after)?;
    }
    Ok(Some(record))
}

/// Returns an error if this server cannot work with the members or addresses that `after` adds.
/// Stored ones are not checked, so that a cluster can always remove or correct them.
fn check_new_members(node: &NodeContext, after: &Membership) -> Result<(), MembershipError> {
    let before = node.core.membership();
    for member in after.all_members() {
        if node.env.server.is_single && member.id != node.env.id {
            return Err(MembershipError::SingleServer);
        }

        let is_stored = before.all_members().any(|old| old.address == member.address);
        if !is_stored && let Err(error) = node.network.transport().check(&member.address, 0) {
            return Err(MembershipError::BadAddress { reason: error.to_string() });
        }
    }
    Ok(())
}

/// Responds with the membership that a change would produce, without making the change.
fn preview(request: ChangeRequest, plan: Plan, current: &Membership) -> Next {
    let result = match plan {
        Ok(Some(record)) => Ok(record.after.with_index_of(current)),
        Ok(None) => Ok(current.clone()),
        Err(error) => Err(error),
    };
    Next::Confirm(Completion::change(request.responder, result), request.deadline)
}

/// Revises the plan for an update that has failed because another member holds the address or the
/// name. If that holder has moved, the request becomes an [`Intent::Exchange`].
fn replan_if_holder_moved(node: &NodeContext, request: &mut ChangeRequest, plan: Plan) -> Plan {
    let Intent::Plain(Change::Update(member)) = &request.intent else { return plan };
    let Err(AddressTaken { id: holder, .. } | NameTaken { id: holder, .. }) = plan else {
        return plan;
    };

    match locate(node, holder) {
        Location::Known => plan,
        Location::Moved => {
            request.intent = Intent::Exchange { member: member.clone(), moved: holder };
            node.core.plan_change(&request.intent, request.options)
        }
        Location::Unknown => Err(MembershipError::InProgress),
    }
}

/// Returns the event with which the leader explains a change that no operator has requested.
fn announcement(intent: &Intent) -> Option<EventKind> {
    match intent {
        Intent::Exchange { member, moved } => {
            Some(EventKind::MembersExchanged { member: member.id, other: *moved })
        }
        Intent::RemoveFailed(_) | Intent::Vacate(_) => {
            intent.removed().map(|id| EventKind::RemovingFailedServer { id })
        }
        Intent::Plain(_) | Intent::Witness(_) => None,
    }
}

/// Returns whether a caller requests, without force, to remove a server that is already removed.
fn is_repeated_removal(request: &ChangeRequest, membership: &Membership) -> bool {
    let Some(id) = request.intent.removed() else { return false };
    let has_caller = !matches!(request.responder, Responder::None);
    has_caller && !request.options.is_forced && membership.removal(id).is_some()
}
