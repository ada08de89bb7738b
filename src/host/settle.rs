//! Makes the members of a group agree with the catalog. The server that leads the group does this.

use std::sync::Arc;

use super::catalog::{CatalogCommand, GroupPlan, PlannedReplica};
use super::placement;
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

    /// Changes the members of a Raft group that this server leads, until they match the group's
    /// plan in the catalog (the replicated list of groups). The group is then called settled. Also
    /// ends if this server loses the leadership.
    async fn settle(self: Arc<Self>, group: GroupId, raft: Raft) {
        while !self.is_stopping() {
            // Stop if the group was removed, or if this replica has no step to take now.
            let node_state = raft.node_state();
            let Some(plan) = self.find(group) else { break };
            let Some(step) = self.choose_step(&raft, &node_state, &plan) else { break };

            let has_succeeded = match step {
                // The local catalog may be stale, and these steps cannot safely rely on it.
                // `change_members` therefore catches up, and chooses the step again.
                NextStep::CancelMove | NextStep::Change(_) | NextStep::GiveUp(_) => {
                    self.change_members(group, &raft, &node_state).await
                }
                NextStep::Report => self.report_settled(group, &plan).await,
                NextStep::Transfer(successor) => raft.transfer_leadership(successor).await.is_ok(),
            };

            // Pause after a failure. The next attempt begins with the current state.
            if !has_succeeded {
                let pause = self.config.election_timeout / 4;
                self.runtime.timer(self.runtime.now() + pause).await;
            }
        }

        // While this task was listed in `settling`, no second one could start, so a change since
        // the last step could be missed. `begin_settling` starts a new task if work remains.
        lock(&self.settling).remove(&raft.id());
        if let Some(plan) = self.find(group) {
            self.begin_settling(group, &plan, &raft);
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
        self.change_catalog(&command).await.is_ok()
    }

    /// Takes one step to make the members of a Raft group match its plan in the catalog (the
    /// replicated list of groups). Returns `false` after a failure, and `true` after a success or
    /// if there is nothing to do.
    ///
    /// `node` is the state of the group's leader, and must have been read before this call. The
    /// group rejects the change if its membership has changed since.
    async fn change_members(&self, group: GroupId, raft: &Raft, node: &NodeState) -> bool {
        // Catch up first. An outdated plan would remove new members, and a removed id can never
        // rejoin.
        if self.catalog.raft().read_barrier().await.is_err() {
            return false;
        }
        let Some(plan) = self.find(group) else { return true };

        // If the group is moving to servers that have all left the cluster, and no other server is
        // free, return to the old replicas.
        if self.is_stranded(&plan, raft.id()) {
            return self.cancel_move(group, &plan, &node.membership).await;
        }

        let target = match next_membership_step(node, &plan, &self.lost_servers()) {
            Some(NextStep::Change(target)) => target,
            // Some new replicas can never catch up, so drop them from the plan.
            Some(NextStep::GiveUp(viable_replicas)) => {
                return self.set_planned_replicas(group, &plan, viable_replicas).await;
            }
            // The current plan needs no change of the members now.
            Some(NextStep::CancelMove | NextStep::Report | NextStep::Transfer(_)) | None => {
                return true;
            }
        };

        // A disaster recovery may have removed planned replicas from the group. They cannot rejoin,
        // so drop them from the plan, too.
        if target.iter().any(|member| node.membership.removal(member.id).is_some()) {
            return self.give_up_removed(group, &plan, &node.membership).await;
        }

        let expected_index = node.membership.index();
        raft.change_membership_from(expected_index, Change::SetTarget(target)).await.is_ok()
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

        self.set_planned_replicas(number, group, replicas).await
    }

    /// Makes `replicas` the plan of a group. Returns whether the catalog has accepted that.
    async fn set_planned_replicas(
        &self,
        number: GroupId,
        group: &GroupPlan,
        replicas: Vec<PlannedReplica>,
    ) -> bool {
        let place = placement::place(number.0, group, replicas);
        matches!(self.change_catalog(&self.as_repair(place, group)).await, Ok(Ok(())))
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

/// Returns what the leader `node` of a Raft group must do next, so that its members match the
/// `plan` in the catalog (the replicated list of groups). Returns `None` if it has nothing to do
/// now. The `lost` servers have lost their disks.
fn next_membership_step(node: &NodeState, plan: &GroupPlan, lost: &[NodeId]) -> Option<NextStep> {
    // The node may be left over from a removed group with the same number.
    if !belongs_to(node, plan) {
        return None;
    }

    let membership = &node.membership;

    // Once the members are as planned, report that to the catalog, which sets `is_settled`.
    if matches_plan(membership, plan) && !is_changing(membership) {
        return (!plan.is_settled).then_some(NextStep::Report);
    }

    // Give up the new replicas that can never catch up.
    if let Some(viable) = without_lost_new_replicas(membership, plan, lost) {
        return Some(NextStep::GiveUp(viable));
    }

    // If the leader is already working towards the planned members, wait for them to catch up.
    if matches_plan(&membership.target(), plan) {
        return None;
    }
    Some(NextStep::Change(planned_members(membership, plan)))
}

/// Returns the replicas of `plan` without the new ones (not yet voters) on `lost` servers. Returns
/// `None` if there are no such replicas, or if no quorum of the plan would remain.
///
/// Waiting for such a replica would be a deadlock: it never catches up, and its server is replaced
/// only after the group has settled.
fn without_lost_new_replicas(
    membership: &Membership,
    plan: &GroupPlan,
    lost: &[NodeId],
) -> Option<Vec<PlannedReplica>> {
    let mut viable = plan.replicas.clone();
    viable.retain(|replica| !lost.contains(&replica.server) || membership.is_voter(replica.id));
    let has_lost_some = viable.len() < plan.replicas.len();
    let has_majority = viable.len() > plan.replicas.len() / 2;
    (has_lost_some && has_majority).then_some(viable)
}

/// Returns whether the members of a group are changing.
///
/// A change is in progress during joint consensus, and while members wait for their promotion
/// (`staging`) or for their removal or demotion (`leaving`).
fn is_changing(membership: &Membership) -> bool {
    membership.is_joint() || !membership.staging.is_empty() || !membership.leaving.is_empty()
}

/// Returns whether a node is a replica of `group`. If not, it belongs to an earlier group with the
/// same number, and is about to be deleted.
fn belongs_to(node: &NodeState, group: &GroupPlan) -> bool {
    group.members().any(|replica| replica.id == node.id)
}

/// Returns whether a membership consists of the replicas that the catalog requires.
fn matches_plan(membership: &Membership, group: &GroupPlan) -> bool {
    let is_planned = |id: NodeId| group.replicas.iter().any(|replica| replica.id == id);
    membership.members().count() == group.replicas.len()
        && membership.members().all(|member| is_planned(member.id))
}

/// Returns the members that the catalog requires. Existing members stay as they are.
fn planned_members(membership: &Membership, group: &GroupPlan) -> Vec<Member> {
    let members = group.replicas.iter().map(|replica| match membership.member(replica.id) {
        Some(member) => Member { role: crate::Role::Voter, ..member.clone() },
        None => Member::voter(replica.id, replica.server.to_string()),
    });
    members.collect()
}
