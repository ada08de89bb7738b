//! Makes the members of a group agree with the catalog. The server that leads the group does this.

use std::sync::Arc;

use super::catalog::{CatalogCommand, GroupPlan, PlannedReplica};
use super::shared::SharedHost;
use crate::common::id::{GroupId, NodeId};
use crate::common::lock::lock;
use crate::driver::NodeState;
use crate::handle::Raft;
use crate::membership::{Change, Member, Membership};

/// The next step of a leader.
#[derive(Debug, PartialEq)]
enum NextStep {
    /// Returns to the replicas that the group is leaving.
    CancelMove,
    /// Makes these members the target of the group.
    Change(Vec<Member>),
    /// Keeps only these replicas in the catalog.
    GiveUp(Vec<PlannedReplica>),
    /// Reports to the catalog that the members are as it requires it.
    Report,
    /// Lets another server lead, because this one was removed and no longer knows the catalog.
    Transfer(NodeId),
}

impl SharedHost {
    /// Changes the members of a group if this server leads it, and if they are not as the catalog
    /// requires it.
    pub(super) fn begin_settling(
        self: &Arc<Self>,
        number: GroupId,
        group: &GroupPlan,
        raft: &Raft,
    ) {
        let is_removed = self.is_removed();
        let lost = self.lost_servers();
        let is_stranded = !is_removed && self.is_stranded(group, raft.id());
        let must_settle = raft.with_state(|node| {
            node.can_serve && (is_stranded || next_step(node, group, is_removed, &lost).is_some())
        });
        if !must_settle || self.is_stopping() {
            return;
        }

        // Each replica has at most one such task.
        let is_first = lock(&self.settling).insert(raft.id());
        if is_first {
            let task = Arc::clone(self).settle(number, raft.clone());
            self.runtime.spawn(Box::pin(task));
        }
    }

    /// Changes the members of a group until they agree with the catalog, or until another server
    /// leads the group.
    async fn settle(self: Arc<Self>, number: GroupId, raft: Raft) {
        while !self.is_stopping() {
            let node = raft.node_state();
            let Some(group) = self.find(number) else { break };
            let Some(step) = self.choose_step(&raft, &node, &group) else { break };

            let has_succeeded = match step {
                // These steps are chosen again with an up-to-date catalog.
                NextStep::CancelMove | NextStep::Change(_) | NextStep::GiveUp(_) => {
                    self.change_members(number, &raft, &node).await
                }
                NextStep::Report => self.report_settled(number, &group).await,
                NextStep::Transfer(successor) => raft.transfer_leadership(successor).await.is_ok(),
            };

            // Pause after a failure. The next attempt begins with the current state.
            if !has_succeeded {
                let pause = self.config.election_timeout / 4;
                self.runtime.timer(self.runtime.now() + pause).await;
            }
        }

        // No other task could start while this one was registered, so check whether the node or
        // the catalog has changed since the last step.
        lock(&self.settling).remove(&raft.id());
        if let Some(group) = self.find(number) {
            self.begin_settling(number, &group, &raft);
        }
    }

    /// Returns the next step, or `None` if there is none or the replica does not lead its group.
    fn choose_step(&self, raft: &Raft, node: &NodeState, group: &GroupPlan) -> Option<NextStep> {
        if !node.can_serve {
            return None;
        }

        let is_removed = self.is_removed();
        let lost = self.lost_servers();
        if !is_removed && self.is_stranded(group, raft.id()) {
            return Some(NextStep::CancelMove);
        }
        next_step(node, group, is_removed, &lost)
    }

    /// Reports to the catalog that a group has the planned members. Returns `false` after a
    /// failure.
    async fn report_settled(&self, number: GroupId, group: &GroupPlan) -> bool {
        let command = CatalogCommand::Settled {
            group: number.0,
            token: group.token.clone(),
            placed_at: group.placed_at,
        };
        self.catalog.propose(&command).await.is_ok()
    }

    /// Changes the members of a group as the catalog requires it now. Returns `false` after a
    /// failure.
    ///
    /// `node` must have been read before the catalog, so that the group rejects this change if
    /// another change has come in between.
    async fn change_members(&self, number: GroupId, raft: &Raft, node: &NodeState) -> bool {
        // Catch up first. An outdated catalog would remove new members, whose ids can never return.
        if self.catalog.raft().ensure_linearizable().await.is_err() {
            return false;
        }
        let Some(group) = self.find(number) else { return true };

        // If the plan cannot be reached, change the catalog instead of the group.
        if self.is_stranded(&group, raft.id()) {
            return self.cancel_move(number, &group, &node.membership).await;
        }
        let members = match next_membership_step(node, &group, &self.lost_servers()) {
            Some(NextStep::Change(members)) => members,
            Some(NextStep::GiveUp(replicas)) => {
                return self.keep_only(number, &group, replicas).await;
            }
            _ => return true,
        };
        if members.iter().any(|member| node.membership.removal(member.id).is_some()) {
            return self.give_up_removed(number, &group, &node.membership).await;
        }

        let planned_on = node.membership.index();
        raft.change_membership_from(planned_on, Change::SetTarget(members)).await.is_ok()
    }

    /// Takes replicas out of the catalog that a recovery has removed from their group, because
    /// their ids cannot return. When the group is settled, it gets new ones.
    async fn give_up_removed(
        &self,
        number: GroupId,
        group: &GroupPlan,
        members: &Membership,
    ) -> bool {
        let mut replicas = group.replicas.clone();
        replicas.retain(|replica| members.removal(replica.id).is_none());

        if replicas.is_empty() {
            // The group was moving to other servers. If no server is free, cancel the move, or the
            // group would keep a single replica and stay unsettled for good.
            let Some(server) = self.free_server(group) else {
                return self.cancel_move(number, group, members).await;
            };
            replicas.push(PlannedReplica { id: self.new_id(), server });
        }

        self.keep_only(number, group, replicas).await
    }

    /// Makes `replicas` the plan of a group. Returns whether the catalog has accepted that.
    async fn keep_only(
        &self,
        number: GroupId,
        group: &GroupPlan,
        replicas: Vec<PlannedReplica>,
    ) -> bool {
        let token = group.token.clone();
        let place = CatalogCommand::Place { group: number.0, token, replicas, size: group.size };
        matches!(self.catalog.propose(&place).await, Ok(Ok(())))
    }

    /// Returns whether the cluster has removed this server.
    fn is_removed(&self) -> bool {
        self.catalog.raft().with_state(|node| node.removed.is_some())
    }
}

/// Returns what the leader of `group` does next, or `None` if it has nothing to do.
/// `is_removed` says whether the cluster has removed this server.
fn next_step(
    node: &NodeState,
    group: &GroupPlan,
    is_removed: bool,
    lost: &[NodeId],
) -> Option<NextStep> {
    if is_removed && belongs_to(node, group) {
        // Prefer a healthy successor.
        let others = node.membership.voters().filter(|voter| voter.id != node.id);
        let successor = others.max_by_key(|voter| node.working_members.contains(&voter.id))?;
        return Some(NextStep::Transfer(successor.id));
    }
    next_membership_step(node, group, lost)
}

/// Returns the next step that brings the members of a group and its plan together, or `None` if
/// the leader has nothing to do now. The `lost` servers have no data any more.
fn next_membership_step(node: &NodeState, group: &GroupPlan, lost: &[NodeId]) -> Option<NextStep> {
    if !belongs_to(node, group) {
        return None;
    }

    // When the members are as planned, it only remains to tell the catalog.
    let membership = &node.membership;
    let is_changing =
        membership.is_joint() || !membership.staging.is_empty() || !membership.leaving.is_empty();
    if is_wanted(membership, group) && !is_changing {
        return (!group.is_settled).then_some(NextStep::Report);
    }

    // Give up new replicas on lost servers, if a majority of the plan remains. Such a replica never
    // catches up, and its server is not replaced before the group is settled.
    let mut viable = group.replicas.clone();
    viable.retain(|replica| !lost.contains(&replica.server) || membership.is_voter(replica.id));
    let has_lost_some = viable.len() < group.replicas.len();
    let has_majority = viable.len() > group.replicas.len() / 2;
    if has_lost_some && has_majority {
        return Some(NextStep::GiveUp(viable));
    }

    // If the change has already begun, wait for the new members to catch up.
    if is_wanted(&membership.target(), group) {
        return None;
    }
    Some(NextStep::Change(wanted_members(membership, group)))
}

/// Returns whether a node is a replica of `group`. If not, it belongs to an earlier group with the
/// same number, and is about to be deleted.
fn belongs_to(node: &NodeState, group: &GroupPlan) -> bool {
    group.members().any(|replica| replica.id == node.id)
}

/// Returns whether a membership consists of the replicas that the catalog requires.
fn is_wanted(membership: &Membership, group: &GroupPlan) -> bool {
    let is_wanted = |id: NodeId| group.replicas.iter().any(|replica| replica.id == id);
    membership.members().count() == group.replicas.len()
        && membership.members().all(|member| is_wanted(member.id))
}

/// Returns the members that the catalog requires. Existing members stay as they are.
fn wanted_members(membership: &Membership, group: &GroupPlan) -> Vec<Member> {
    let wanted = group.replicas.iter().map(|replica| match membership.member(replica.id) {
        Some(member) => Member { role: crate::Role::Voter, ..member.clone() },
        None => Member::voter(replica.id, replica.server.to_string()),
    });
    wanted.collect()
}
