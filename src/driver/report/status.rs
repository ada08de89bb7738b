//! Copies the state of the core to the status.

use std::time::Instant;

use crate::common::id::NodeId;
use crate::core::Core;
use crate::driver::context::NodeContext;
use crate::driver::shared::node_state::NodeState;
use crate::membership::{Membership, Role};
use crate::results::event::EventKind;
use crate::results::status::{RaftRole, Status};

/// Copies the state of the Raft core to the state that handles read (`node`), and to the status
/// that users see. `newly_malformed` counts the malformed messages since the last call.
///
/// If the membership is new, returns the members that have left or changed.
pub(crate) fn publish_status(
    context: &NodeContext,
    leader: Option<NodeId>,
    newly_malformed: u64,
) -> Option<Vec<NodeId>> {
    let NodeContext { core, now, shared, .. } = context;
    let mut changed_members = None;
    let mut change_summary = String::new();
    shared.status.publish(|node, status| {
        let watched_before = WatchedFields::of(node, status);

        copy_leadership(core, leader, *now, node, status);
        copy_log_positions(core, node, status);
        node.applied = context.readable();
        node.cluster = shared.local().cluster;
        status.counters.elections = core.elections();
        status.counters.malformed += newly_malformed;

        // Publish a membership only when this server would remember it after a restart.
        let is_membership_new = node.membership.index() != core.membership().index();
        if is_membership_new && core.is_membership_durable() {
            let old = std::mem::replace(&mut node.membership, core.membership().clone());
            changed_members = Some(removed_or_changed(&old, &node.membership));
            change_summary = differences(&old, &node.membership);
        }
        node.update_joined();

        // Return whether to notify watchers. Progress of the log alone does not wake them.
        changed_members.is_some() || watched_before != WatchedFields::of(node, status)
    });

    if changed_members.is_some() {
        shared.record_with(membership_changed(core.membership()), change_summary);
    }
    changed_members
}

/// The fields whose changes notify the watchers of the status.
#[derive(PartialEq)]
struct WatchedFields {
    role: RaftRole,
    term: u64,
    leader: Option<NodeId>,
    can_serve: bool,
    has_joined: bool,
}

impl WatchedFields {
    fn of(node: &NodeState, status: &Status) -> Self {
        Self {
            role: status.role,
            term: node.term,
            leader: node.leader,
            can_serve: node.can_serve,
            has_joined: node.has_joined,
        }
    }
}

fn copy_leadership(
    core: &Core,
    leader: Option<NodeId>,
    now: Instant,
    node: &mut NodeState,
    status: &mut Status,
) {
    status.role = core.role();
    node.term = core.term();
    node.leader = leader;
    node.can_serve = core.can_serve();

    if leader.is_some() {
        status.no_leader_since = None;
    } else {
        status.no_leader_since.get_or_insert(now);
    }
}

pub(crate) fn copy_log_positions(core: &Core, node: &mut NodeState, status: &mut Status) {
    status.positions = core.positions();
    status.base = core.base();
    status.last = core.last();
    status.log_bytes = core.log_bytes();

    node.commit = core.commit();
    node.lag = core.lag();

    if let Some(meta) = core.snapshot() {
        node.snapshot = meta.log_id;
        status.snapshot_bytes = meta.size_bytes;
    }
}

fn membership_changed(membership: &Membership) -> EventKind {
    let count = |role| membership.members().filter(|member| member.role == role).count();
    EventKind::MembershipChanged {
        index: membership.index(),
        voters: count(Role::Voter),
        learners: count(Role::Learner),
        version: membership.version(),
    }
}

/// Returns the members of `old` that are missing or different in `new`.
fn removed_or_changed(old: &Membership, new: &Membership) -> Vec<NodeId> {
    old.all_members()
        .filter(|&before| !new.all_members().any(|member| member == before))
        .map(|member| member.id)
        .collect()
}

/// Describes how the members have changed, for example "added n4, updated n1".
fn differences(old: &Membership, new: &Membership) -> String {
    let mut changes = Vec::new();
    for member in old.members() {
        if new.member(member.id).is_none() {
            changes.push(format!("removed {}", member.label()));
        }
    }

    for member in new.members() {
        let verb = match old.member(member.id) {
            None => "added",
            Some(before) if before.role != member.role => match member.role {
                Role::Learner => "demoted",
                Role::Voter => "promoted",
            },
            Some(before) if before != member => "updated",
            Some(_) => continue,
        };
        changes.push(format!("{verb} {}", member.label()));
    }

    if old.voting_witness() != new.voting_witness() {
        let verb = match (old.voting_witness(), new.voting_witness()) {
            (None, _) => "added",
            (_, None) => "removed",
            (Some(_), Some(_)) => "replaced",
        };
        changes.push(format!("{verb} the witness"));
    }
    changes.join(", ")
}
