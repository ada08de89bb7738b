//! The budget for faults that destroy data. No cluster survives if a quorum loses its disks, so
//! each such fault first asks whether the other servers keep everything that was committed.

use std::collections::BTreeSet;

use kontiki::NodeId;

use super::Run;
use crate::cluster::{Cluster, State};

impl Run {
    /// Returns whether the cluster and all its groups survive if these servers lose their data, in
    /// addition to those that are lost already. "Half or more of the voters lose their disks" in
    /// Guarantees admits the other cases.
    pub(crate) fn can_lose(&self, servers: &[u64]) -> bool {
        let groups = self.cluster.possible_groups();
        // The replicas of a server are known to be lost only at its next start.
        let are_losses_known = self.cluster.options.groups == 0 || !self.has_loss();
        // A new group with two replicas could be placed on the lost server, and would never form.
        let has_small_groups = self.cluster.options.has_small_groups;

        self.can_lose_catalog(servers)
            && are_losses_known
            && !has_small_groups
            && groups.iter().all(|group| group.cluster.has_quorum_without(servers))
    }

    /// Like [`can_lose`](Self::can_lose), without the groups.
    pub(crate) fn can_lose_catalog(&self, servers: &[u64]) -> bool {
        let cluster = &self.cluster;
        let is_idle = |&n: &u64| matches!(cluster.state(n), State::Up | State::Down);
        if !servers.iter().all(is_idle) || self.is_moving() || cluster.has_pending_change() {
            return false;
        }
        if cluster.has_joiner_without_directory() {
            return false;
        }

        // While the record is closed, both servers have everything, and the witness elects either.
        let is_pair = servers.len() == 1 && !self.has_loss() && cluster.ready_pair().is_some();
        is_pair || cluster.has_quorum_without(servers)
    }

    /// Returns whether a member has lost its data, and is not removed yet.
    pub(crate) fn has_loss(&self) -> bool {
        !self.cluster.lost_members().is_empty()
    }
}

impl Cluster {
    /// Returns the members whose data is gone, hidden or corrupt.
    pub(crate) fn lost_members(&self) -> Vec<NodeId> {
        let members = self.checker.membership();
        let all = members.members().chain(members.outgoing_voters());
        let ids: BTreeSet<NodeId> = all.map(|member| member.id).collect();
        ids.into_iter().filter(|&id| !self.has_data_of(id) || self.checker.is_damaged(id)).collect()
    }

    /// Like [`lost_members`](Self::lost_members), without those with unnoticed corruption.
    pub(crate) fn absent_members(&self) -> Vec<NodeId> {
        self.lost_members().into_iter().filter(|&id| !self.has_data_of(id)).collect()
    }

    /// Returns whether a server that is no member runs on a directory that a mount has hidden. It
    /// may become a voter before it notices that, and is then a further loss.
    fn has_joiner_without_directory(&self) -> bool {
        let members = self.checker.membership();
        let running = self.numbers(|state| state == State::Up);
        running
            .into_iter()
            .any(|n| self.has_other_directory(n) && members.member(self.id(n)).is_none())
    }

    fn has_quorum_without(&self, servers: &[u64]) -> bool {
        let mut lost = self.lost_members();
        lost.extend(servers.iter().map(|&n| self.id(n)));
        self.checker.keeps_quorum_without(&lost)
    }
}
