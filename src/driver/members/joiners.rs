//! Adds servers that want to join, unless the state of the cluster prevents it.

use std::time::Instant;

use super::Members;
use super::admission::Joiner;
use super::moved::{Location, locate};
use super::replacements::Verdict;
use crate::common::id::NodeId;
use crate::common::version::Version;
use crate::driver::context::NodeContext;
use crate::driver::next::{ChangeRequest, Next};
use crate::driver::responder::{Completion, Responder};
use crate::membership::{
    Change, ChangeOptions, Intent, LostDiskStep, Member, MembershipError, Role,
};
use crate::results::event::{EventKind, JoinRejection};
use crate::results::wire::ReplacementPending;
use crate::transport::{MessageBody, Peer, RequestBody, RequestId};

impl Members {
    /// Handles a request to join on the leader. `save_error` is set if this leader cannot save a
    /// snapshot. A new server needs one, so it is rejected in that case.
    pub(crate) fn add_joiner(
        &mut self,
        node: &mut NodeContext,
        request_id: RequestId,
        member: Member,
        deadline: Instant,
        save_error: Option<&str>,
    ) -> Next {
        if let Err(rejection) = self.admission.check_approval(node, &member) {
            node.network.respond_to_joiner(request_id, member.address, Err(rejection));
            return Next::Nothing;
        }

        if node.env.server.is_single {
            self.admission.report(node, &member, JoinRejection::SingleServer);
            let rejection = MembershipError::SingleServer.into_rejection();
            node.network.respond_to_joiner(request_id, member.address, Err(rejection));
            return Next::Nothing;
        }

        // A deposed leader may have outdated information, so send this error only after a quorum
        // has confirmed that this server still leads.
        if let Err(error) = check_joiner(node, member.id, save_error) {
            let responder = Responder::joiner(request_id, member.address);
            return Next::Confirm(Completion::change(responder, Err(error)), deadline);
        }

        let is_member = node.core.membership().member(member.id).is_some();
        let joiner = Joiner { id: request_id, member, deadline };
        if is_member {
            // The response to an earlier request may have been lost.
            return self.admit(node, joiner);
        }

        // Check that the new server is reachable at its address. It is admitted when it responds.
        self.contact(node, joiner);
        Next::Nothing
    }

    /// Contacts a joining server at its address before it is added. A server with a wrong address
    /// would stay a member, although it never receives the response.
    ///
    /// Messages may be lost, but the joining server repeats its request, and each one causes
    /// another attempt. The message is a discovery request, which every release understands.
    fn contact(&mut self, node: &mut NodeContext, joiner: Joiner) {
        let configured_address = &node.env.config.address;
        let own_address = match node.core.membership().member(node.env.id) {
            Some(own_entry) if configured_address.is_empty() => &own_entry.address,
            _ => configured_address,
        };

        let sender = Member::voter(node.env.id, own_address);
        let body = RequestBody::Discover { sender, proof: None };
        let peer = Peer { id: None, address: joiner.member.address.clone() };
        let request = node.new_request(body, joiner.deadline);

        self.admission.contact(request.id.number, joiner, &node.env.config.limits);
        node.network.send(&peer, MessageBody::Request(request));
    }

    /// Proposes to add a joining server, after this leader has checked that it is reachable.
    pub(crate) fn admit(&mut self, node: &mut NodeContext, joiner: Joiner) -> Next {
        let Joiner { id: request_id, member, deadline } = joiner;
        let responder = Responder::joiner(request_id, member.address.clone());

        // Another member may still have the address or the name of the joining server, typically
        // its own old id from before a lost disk. That member must be removed or updated first.
        match self.resolve_conflict(node, &member) {
            Conflict::NoAction => {}
            // The pending change may remove that member. If this leader's disk is slow, other
            // servers have already reported the removal.
            Conflict::AwaitsReplacement(..) if node.core.is_changing() => {
                node.respond(responder, Err(MembershipError::InProgress));
                return Next::Nothing;
            }
            Conflict::AwaitsReplacement(old, step) => {
                let pending = ReplacementPending { address: member.address.clone(), old, step };
                let rejection = pending.into_rejection();
                node.network.respond_to_joiner(request_id, member.address, Err(rejection));
                return Next::Nothing;
            }
            Conflict::Clearing(next) => {
                // The conflict is being resolved, and the joining server retries.
                node.respond(responder, Err(MembershipError::InProgress));
                return next;
            }
        }

        let intent = Intent::Plain(Change::Add(entry_for_joiner(node, member)));
        let options = ChangeOptions::default();
        self.change(node, ChangeRequest { intent, options, responder, deadline })
    }

    /// Frees the address and the name of a joining server, if another member still has them. That
    /// member has either moved, or is the old id of the joining server, which has lost its data.
    fn resolve_conflict(&mut self, node: &mut NodeContext, joiner: &Member) -> Conflict {
        let Some((id, role)) = conflicting_member(node, joiner) else { return Conflict::NoAction };

        match (locate(node, id), role) {
            // The member may be healthy at another address, and then updates its entry itself.
            (Location::Moved | Location::Unknown, _) => Conflict::Clearing(Next::Nothing),
            (Location::Known, _) if !node.core.can_serve() => Conflict::NoAction,
            (Location::Known, Role::Learner) => self.remove_learner(node, id, joiner.id),
            (Location::Known, Role::Voter) => self.replace_voter(node, joiner),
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
        learner: NodeId,
        joiner: NodeId,
    ) -> Conflict {
        if let Some(conflict) = self.conflict_with_groups(node, learner) {
            self.replacements.wait_for_groups(node, learner, joiner);
            return conflict;
        }
        if may_have_unapplied_assignments(node) {
            return Conflict::Clearing(Next::Nothing);
        }
        Conflict::Clearing(self.propose_learner_removal(node, learner))
    }

    /// Returns why a joining server must wait, if a Raft group of the `Host` may need `learner` for
    /// its quorum. Returns `None` without a `Host`.
    fn conflict_with_groups(&self, node: &NodeContext, learner: NodeId) -> Option<Conflict> {
        // The other servers report whether their replicas work. Check the groups twice: first a
        // missing report counts as a failure, and then as a success.
        let reported_health = |server| self.replacements.replicas_work(node, learner, server);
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

    /// Proposes to remove a learner, and records an event if that cancels a planned change.
    fn propose_learner_removal(&mut self, node: &mut NodeContext, learner: NodeId) -> Next {
        // If the learner was to take over from leaving members, its removal cancels that plan.
        let membership = node.core.membership();
        let cancels_target = membership.is_staging(learner) && !membership.leaving.is_empty();

        // The removal may be rejected. It was proposed only if it has become the pending change.
        let was_changing = self.is_changing();
        let next = self.change_as_leader(node, Change::Remove(learner));
        let is_proposed = !was_changing && self.is_changing();
        if cancels_target && is_proposed {
            node.shared.record(EventKind::TargetCancelled { id: learner });
        }
        next
    }

    /// Removes the voter at the address of a joining server, when `replacements.rs` permits it.
    fn replace_voter(&mut self, node: &mut NodeContext, joiner: &Member) -> Conflict {
        // A replica of a group is never replaced here. Its `Host` assigns a new replica instead.
        if node.env.host.is_some() {
            return Conflict::NoAction;
        }

        let old = match node.core.membership().member_at(&joiner.address) {
            Some(member) if member.id != joiner.id => member.id,
            _ => return Conflict::NoAction,
        };

        if let Verdict::Wait(step) = self.replacements.handle_join(node, old, joiner) {
            return Conflict::AwaitsReplacement(old, step);
        }
        Conflict::Clearing(self.change_without_caller(node, Intent::Vacate(old)))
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

/// Returns the membership entry for a joining server. If an operator has already added the server,
/// it keeps the role that was intended for it.
fn entry_for_joiner(node: &NodeContext, joiner: Member) -> Member {
    let role = match node.core.membership().target().member(joiner.id) {
        Some(entry) => entry.role,
        None => joiner.role,
    };
    let version = initial_version(node, joiner.version);
    Member { role, version, ..joiner }
}

/// Returns the data version to list for a joining server that supports the version `supported`.
///
/// The cluster upgrades to the version that all members list. `Version::WITNESS` should stay
/// inactive unless a witness is used, so it is lowered to the previous version until the cluster
/// has reached it. A server with a witness announces it after it has joined.
fn initial_version(node: &NodeContext, supported: Version) -> Version {
    let is_witness_version_active = node.core.membership().version().kontiki >= Version::WITNESS;
    if is_witness_version_active { supported } else { supported.without_witness() }
}

/// Returns whether this log assigns the Raft groups of a `Host` to servers, and may have an entry
/// that is not applied yet. Such an entry can give a server a group that no check has seen.
fn may_have_unapplied_assignments(node: &NodeContext) -> bool {
    let is_applied = node.core.applied().index == node.core.last().index;
    // Here, `check_groups` only limits the condition to a `Host`.
    !node.env.server.check_groups(|_| is_applied)
}

/// Returns an error if the state of the cluster does not permit this server to join.
fn check_joiner(
    node: &NodeContext,
    id: NodeId,
    save_error: Option<&str>,
) -> Result<(), MembershipError> {
    if let Some(reason) = save_error {
        // A new server needs a snapshot whose membership includes it, and would wait forever.
        return Err(MembershipError::StateNotSaved { reason: reason.to_owned() });
    }

    // A removed id can never join, so it must not wait for the member at its address, or evict it.
    let is_used = node.core.membership().removal(id).is_some() || has_acknowledged(node, id);
    if is_used { Err(MembershipError::UsedId { id }) } else { Ok(()) }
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

/// Returns whether a server is known to have acknowledged entries under this id. If such a
/// server wants to join, it has lost these entries.
///
/// A server that resends the request because the response was lost has not acknowledged
/// anything: it does not replicate before it knows its cluster.
///
/// This leader does not know what the server acknowledged to earlier leaders. But every voter
/// has acknowledged entries: founders form the cluster themselves, and other servers become
/// voters only afterwards. A learner may join again at a new leader. No quorum depends on it,
/// and it becomes a voter only once it has all entries.
fn has_acknowledged(node: &NodeContext, id: NodeId) -> bool {
    let membership = node.core.membership();
    let is_voter =
        membership.all_members().any(|member| member.id == id && member.role == Role::Voter);
    is_voter || node.core.progress(id.to_raft()).is_some_and(|progress| progress.matched > 0)
}
