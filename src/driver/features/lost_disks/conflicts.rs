//! Makes room for a joining server whose address or name another member still has. That member is
//! typically its own old id from before a lost disk.

use super::replacements::{PendingReplacements, Verdict};
use crate::common::id::NodeId;
use crate::driver::context::NodeContext;
use crate::driver::members::Members;
use crate::driver::members::moved::{Location, locate};
use crate::driver::next::Next;
use crate::driver::responder::Responder;
use crate::membership::{Change, Intent, LostDiskStep, Member, MembershipError, Role};
use crate::results::event::EventKind;
use crate::results::wire::ReplacementPending;
use crate::transport::RequestId;

impl PendingReplacements {
    /// Rejects the request `id` of `joiner` if another member must be removed or updated first, and
    /// returns the step towards that. Returns `None` if the request may continue.
    pub(crate) fn defer_join(
        &mut self,
        node: &mut NodeContext,
        members: &mut Members,
        id: RequestId,
        joiner: &Member,
    ) -> Option<Next> {
        let address = joiner.address.clone();
        let next = match self.resolve_conflict(node, members, joiner) {
            Conflict::NoAction => return None,
            // The pending change may remove that member. If this leader's disk is slow, other
            // servers have already reported the removal.
            Conflict::AwaitsReplacement(..) if node.core.is_changing() => Next::Nothing,
            Conflict::AwaitsReplacement(old, step) => {
                let pending = ReplacementPending { address: address.clone(), old, step };
                node.network.respond_to_joiner(id, address, Err(pending.into_rejection()));
                return Some(Next::Nothing);
            }
            Conflict::Clearing(next) => next,
        };

        // The conflict is being resolved, and the joining server retries.
        let responder = Responder::joiner(id, address);
        node.respond(responder, Err(MembershipError::InProgress));
        Some(next)
    }

    /// Frees the address and the name of a joining server, if another member still has them. That
    /// member has either moved, or is the old id of the joining server, which has lost its data.
    fn resolve_conflict(
        &mut self,
        node: &mut NodeContext,
        members: &mut Members,
        joiner: &Member,
    ) -> Conflict {
        let Some((id, role)) = conflicting_member(node, joiner) else { return Conflict::NoAction };

        match (locate(node, id), role) {
            // The member may be healthy at another address, and then updates its entry itself.
            (Location::Moved | Location::Unknown, _) => Conflict::Clearing(Next::Nothing),
            (Location::Known, _) if !node.core.can_serve() => Conflict::NoAction,
            (Location::Known, Role::Learner) => self.remove_learner(node, members, id, joiner.id),
            (Location::Known, Role::Voter) => self.replace_voter(node, members, joiner),
        }
    }

    /// Removes the learner that has the address or the name of a joining server.
    ///
    /// No quorum of this cluster depends on a learner, so it is normally removed at once. On a
    /// multi-group `Host`, however, the same server can be a voter in other Raft groups, and each
    /// of them must keep a quorum without it.
    fn remove_learner(
        &mut self,
        node: &mut NodeContext,
        members: &mut Members,
        learner: NodeId,
        joiner: NodeId,
    ) -> Conflict {
        if let Some(conflict) = self.conflict_with_groups(node, learner) {
            self.wait_for_groups(node, learner, joiner);
            return conflict;
        }
        if may_have_unapplied_assignments(node) {
            return Conflict::Clearing(Next::Nothing);
        }
        Conflict::Clearing(propose_learner_removal(node, members, learner))
    }

    /// Returns why a joining server must wait, if a Raft group of the `Host` may need `learner` for
    /// its quorum. Returns `None` without a `Host`.
    fn conflict_with_groups(&self, node: &NodeContext, learner: NodeId) -> Option<Conflict> {
        // The other servers report whether their replicas work. Check the groups twice: first a
        // missing report counts as a failure, and then as a success.
        let reported_health = |server| self.replicas_work(node, learner, server);
        let is_safe = node.env.server.check_groups(|groups| {
            groups.can_lose(learner, &|server| reported_health(server).unwrap_or(false))
        });
        let may_be_safe = node.env.server.check_groups(|groups| {
            groups.can_lose(learner, &|server| reported_health(server).unwrap_or(true))
        });

        if is_safe {
            None
        } else if may_be_safe {
            // Only reports are missing, so the joining server simply retries.
            Some(Conflict::Clearing(Next::Nothing))
        } else {
            Some(Conflict::AwaitsReplacement(learner, LostDiskStep::GroupsNeedIt))
        }
    }

    /// Removes the voter at the address of a joining server, when `replacements.rs` permits it.
    fn replace_voter(
        &mut self,
        node: &mut NodeContext,
        members: &mut Members,
        joiner: &Member,
    ) -> Conflict {
        // A replica of a group is never replaced here. Its `Host` assigns a new replica instead.
        if node.env.server.is_group() {
            return Conflict::NoAction;
        }

        let old = match node.core.membership().member_at(&joiner.address) {
            Some(member) if member.id != joiner.id => member.id,
            _ => return Conflict::NoAction,
        };

        if let Verdict::Wait(step) = self.handle_join(node, old, joiner) {
            return Conflict::AwaitsReplacement(old, step);
        }
        Conflict::Clearing(members.change_without_caller(node, Intent::Vacate(old)))
    }
}

/// What happens if a member already has the address or the name of a joining server.
enum Conflict {
    /// There is no such member, or it stays and the request to join is rejected.
    NoAction,
    /// This member has lost its disk, but cannot be removed yet.
    AwaitsReplacement(NodeId, LostDiskStep),
    /// The member is being removed or updated, and the joining server must retry.
    Clearing(Next),
}

/// Proposes to remove a learner, and records an event if that cancels a planned change.
fn propose_learner_removal(node: &mut NodeContext, members: &mut Members, learner: NodeId) -> Next {
    // If the learner was to take over from leaving members, its removal cancels that plan.
    let membership = node.core.membership();
    let cancels_target = membership.is_staging(learner) && !membership.leaving.is_empty();

    // The removal may be rejected. It was proposed only if it has become the pending change.
    let was_changing = members.is_changing();
    let next = members.change_as_leader(node, Change::Remove(learner));
    let is_proposed = !was_changing && members.is_changing();
    if cancels_target && is_proposed {
        node.shared.record(EventKind::TargetCancelled { id: learner });
    }
    next
}

/// Returns whether this log assigns the Raft groups of a `Host` to servers, and may have an entry
/// that is not applied yet. Such an entry can give a server a group that no check has seen.
fn may_have_unapplied_assignments(node: &NodeContext) -> bool {
    let is_applied = node.core.applied().index == node.core.last().index;
    // Here, `check_groups` only limits the condition to a `Host`.
    !node.env.server.check_groups(|_| is_applied)
}

/// Returns the other member with the address of a joining server, or a silent one with its
/// name.
fn conflicting_member(node: &NodeContext, joiner: &Member) -> Option<(NodeId, Role)> {
    let membership = node.core.membership();
    if let Some(holder) = membership.member_at(&joiner.address)
        && holder.id != joiner.id
    {
        return Some((holder.id, holder.role));
    }

    let holder = membership.members().find(|member| {
        member.has_name_of(joiner) && !node.core.health().is_heard(member.id.to_raft())
    })?;
    Some((holder.id, holder.role))
}
