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
        let (is_removed, lost) = (self.is_removed(), self.lost_servers());
        let is_stranded = !is_removed && self.is_stranded(group, raft.id());
        let must_settle = raft.with_state(|node| {
            node.can_serve && (is_stranded || next_step(node, group, is_removed, &lost).is_some())
        });
        if must_settle && !self.is_stopping() && lock(&self.settling).insert(raft.id()) {
            let task = Arc::clone(self).settle(number, raft.clone());
            self.runtime.spawn(Box::pin(task));
        }
    }

    /// Changes the members of a group until they agree with the catalog, or until another server
    /// leads the group.
    async fn settle(self: Arc<Self>, number: GroupId, raft: Raft) {
        while !self.is_stopping() {
            let node = raft.node_state();
            let Some(group) = self.find(number).filter(|_| node.can_serve) else { break };
            let (is_removed, lost) = (self.is_removed(), self.lost_servers());
            let step = match !is_removed && self.is_stranded(&group, raft.id()) {
                true => Some(NextStep::CancelMove),
                false => next_step(&node, &group, is_removed, &lost),
            };
            let Some(step) = step else { break };
            // After an error, the next attempt begins with the current state.
            let is_done = match step {
                NextStep::CancelMove | NextStep::Change(_) | NextStep::GiveUp(_) => {
                    self.change_members(number, &raft, &node).await
                }
                NextStep::Report => {
                    let (token, placed_at) = (group.token.clone(), group.placed_at);
                    let settled = CatalogCommand::Settled { group: number.0, token, placed_at };
                    self.catalog.propose(&settled).await.is_ok()
                }
                NextStep::Transfer(to) => raft.transfer_leadership(to).await.is_ok(),
            };
            if !is_done {
                let pause = self.config.election_timeout / 4;
                self.runtime.timer(self.runtime.now() + pause).await;
            }
        }
        lock(&self.settling).remove(&raft.id());
        // The node or the catalog may have changed since the last look.
        if let Some(group) = self.find(number) {
            self.begin_settling(number, &group, &raft);
        }
    }

    /// Changes the members of a group as the catalog requires it now. The one of this server may be
    /// old, and would remove new members, whose ids can never return. `node` must be older than
    /// the catalog, so that the group rejects this change after any other one.
    async fn change_members(&self, number: GroupId, raft: &Raft, node: &NodeState) -> bool {
        if self.catalog.raft().ensure_linearizable().await.is_err() {
            return false;
        }
        let Some(group) = self.find(number) else { return true };
        if self.is_stranded(&group, raft.id()) {
            return self.cancel_move(number, &group, &node.membership).await;
        }
        let members = match next_step(node, &group, false, &self.lost_servers()) {
            Some(NextStep::Change(members)) => members,
            Some(NextStep::GiveUp(replicas)) => {
                return self.keep_only(number, &group, replicas).await;
            }
            _ => return true,
        };
        if members.iter().any(|member| node.membership.removal(member.id).is_some()) {
            return self.give_up_removed(number, &group, &node.membership).await;
        }
        let (at, change) = (node.membership.index(), Change::SetTarget(members));
        raft.change_membership_from(at, change).await.is_ok()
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
            // The group was moving to other servers. Without a free one, it would keep a single
            // replica, and stay unsettled for good.
            let Some(server) = self.free_server(group) else {
                return self.cancel_move(number, group, members).await;
            };
            replicas.push(PlannedReplica { id: self.new_id(), server });
        }
        self.keep_only(number, group, replicas).await
    }

    async fn keep_only(
        &self,
        number: GroupId,
        group: &GroupPlan,
        replicas: Vec<PlannedReplica>,
    ) -> bool {
        let (token, size) = (group.token.clone(), group.size);
        let place = CatalogCommand::Place { group: number.0, token, replicas, size };
        matches!(self.catalog.propose(&place).await, Ok(Ok(())))
    }

    /// Returns whether the cluster has removed this server.
    fn is_removed(&self) -> bool {
        self.catalog.raft().with_state(|node| node.removed.is_some())
    }
}

/// Returns what the leader of `group` does next, or `None` if the members are as they should be.
/// The `lost` servers have no data any more.
fn next_step(
    node: &NodeState,
    group: &GroupPlan,
    is_removed: bool,
    lost: &[NodeId],
) -> Option<NextStep> {
    let membership = &node.membership;
    if !group.members().any(|replica| replica.id == node.id) {
        // The node belongs to an earlier group with this number, and is about to be deleted.
        return None;
    }
    if is_removed {
        let works = |voter: &&Member| node.working_members.contains(&voter.id);
        let others = membership.voters().filter(|voter| voter.id != node.id);
        return others.max_by_key(works).map(|other| NextStep::Transfer(other.id));
    }
    let is_changing =
        membership.is_joint() || !membership.staging.is_empty() || !membership.leaving.is_empty();
    if is_wanted(membership, group) && !is_changing {
        return (!group.is_settled).then_some(NextStep::Report);
    }
    // A new replica on a lost server never catches up, and the server is not replaced before the
    // group is settled.
    let is_lost =
        |one: &&PlannedReplica| lost.contains(&one.server) && !membership.is_voter(one.id);
    let rest: Vec<_> = group.replicas.iter().filter(|one| !is_lost(one)).copied().collect();
    if (group.replicas.len() / 2 + 1..group.replicas.len()).contains(&rest.len()) {
        return Some(NextStep::GiveUp(rest));
    }
    // Otherwise, the new members are catching up.
    let must_change = !is_wanted(&membership.target(), group);
    must_change.then(|| NextStep::Change(wanted_members(membership, group)))
}

/// Returns whether a membership consists of the replicas that the catalog requires.
fn is_wanted(membership: &Membership, group: &GroupPlan) -> bool {
    let is_wanted = |id: NodeId| group.replicas.iter().any(|replica| replica.id == id);
    membership.members().count() == group.replicas.len()
        && membership.members().all(|member| is_wanted(member.id))
}

/// Returns the members that the catalog requires. Existing members stay as they are.
fn wanted_members(membership: &Membership, group: &GroupPlan) -> Vec<Member> {
    let wanted = group.replicas.iter().map(|replica| {
        let known = membership.member(replica.id).cloned();
        let new = || Member::voter(replica.id, replica.server.to_string());
        Member { role: crate::Role::Voter, ..known.unwrap_or_else(new) }
    });
    wanted.collect()
}
