//! The client that fills the disks, and the operator who frees them. The operator repeats each
//! step until it succeeds.

use std::sync::Arc;
use std::time::Duration;

use kontiki::{Change, DiskSpace, GroupId, MembershipError};

use crate::cluster::Cluster;

impl Cluster {
    /// Adds data until the state has `max_bytes`, or the cluster keeps refusing commands.
    pub(crate) async fn grow_state(self: Arc<Self>, max_bytes: u64, growth_factor: u64) {
        let mut client = self.new_old_client();
        let sizes = self.running_members().into_iter().map(|n| self.registers(n).ballast_bytes());
        let mut bytes = sizes.max().unwrap_or(0);

        let max_pause = 10 * self.options.election_timeout();
        let mut grown_at = self.sim.elapsed();
        while bytes < max_bytes && self.sim.elapsed() < grown_at + max_pause {
            let next_bytes = bytes + growth_factor * GROWTH_COMMAND_BYTES as u64;
            if let Some(leader) = self.leader().and_then(|n| self.raft(n))
                && client.set_ballast(&leader, next_bytes, GROWTH_COMMAND_BYTES).await
            {
                bytes = next_bytes;
                grown_at = self.sim.elapsed();
            } else {
                self.wait_election_timeout().await;
            }
        }
        self.checker.note(|| format!("the state has grown to {bytes} bytes"));
    }

    /// Deletes the data through any server, and allows a cleanup after each failure.
    pub(crate) async fn delete_data(self: Arc<Self>) {
        let mut client = self.new_old_client();
        loop {
            self.wait_election_timeout().await;
            let Some(raft) = self.any_server() else { continue };
            if client.set_ballast(&raft, 0, DELETION_BYTES).await {
                return self.checker.sometimes("data was deleted from full disks");
            }

            let allowing = raft.allow_cleanup(CLEANUP_BYTES, CLEANUP_TIME);
            let granted = self.call(raft.id(), "cleanup", allowing).await;
            self.checker.note(|| format!("operator allows a cleanup: {granted:?}"));
            if let Some(Ok(1..)) = granted {
                self.checker.sometimes("an operator allowed a cleanup");
            }
        }
    }

    /// Replaces one of these members after another. The new server joins first if the run has a
    /// machine left.
    pub(crate) async fn replace_small_servers(self: Arc<Self>, mut servers: Vec<u64>) {
        // Without a free machine, a server must leave before another joins. The leader refuses to
        // remove a current voter while one is behind, so the operator begins with that one.
        if self.free_machine().is_none() {
            servers.sort_by_key(|&n| self.raft(n).map(|raft| raft.status().last.index));
        }

        while !servers.is_empty() {
            let has_successor = self.add_large_server().await.is_some();
            let n = self.remove_one_of(&mut servers).await;
            while self.leader().is_none() {
                self.wait_election_timeout().await;
            }

            self.kill(n);
            self.discard(n);
            if !has_successor {
                self.add_large_server().await;
            }
        }
        self.checker.sometimes("full servers were replaced");
    }

    /// Removes the first of `servers` from the cluster and from the list, and returns it. A server
    /// that has found space again must stay while no quorum has any, so a full one then goes first.
    async fn remove_one_of(&self, servers: &mut Vec<u64>) -> u64 {
        let has_space = |&n: &u64| {
            let status = self.raft(n).map(|raft| raft.status());
            status.is_some_and(|status| status.disk_space != DiskSpace::Full)
        };

        loop {
            match self.try_to_remove(self.id(servers[0])).await {
                Ok(()) => return servers.remove(0),
                Err(MembershipError::WouldLoseQuorum { .. }) => servers.sort_by_key(has_space),
                // A non-voter must first free its machine for the successor of the only voter.
                Err(MembershipError::LastVoter) if servers.len() > 1 => servers.rotate_left(1),
                Err(MembershipError::LastVoter) => self.promote_other_than(servers[0]).await,
                Err(_) => {}
            }
            self.wait_election_timeout().await;
        }
    }

    /// Lets a learner succeed the only voter, `n`.
    async fn promote_other_than(&self, n: u64) {
        if let Some(learner) = self.running_members().into_iter().find(|&other| other != n) {
            let _ = self.request_change(Change::Promote(self.id(learner))).await;
        }
    }

    /// Moves a group to the large ones of `hosts`, or else to a new host. Removes the group if the
    /// run has no machine left.
    pub(crate) async fn move_to_large_hosts(self: Arc<Self>, group: u64, mut hosts: Vec<u64>) {
        hosts.retain(|&n| !self.has_small_volume(n));
        hosts.truncate(3);
        if hosts.is_empty() {
            let Some(n) = self.add_large_server().await else {
                return self.remove_large_group(group).await;
            };
            hosts.push(n);
        }

        while !matches!(self.place_group(group, &hosts).await, Some(Ok(()))) {
            self.wait_election_timeout().await;
        }
        self.checker.sometimes("a group was moved from full hosts");
    }

    pub(crate) async fn remove_large_group(self: Arc<Self>, group: u64) {
        loop {
            self.remove_group(group).await;
            self.wait_election_timeout().await;

            // A restarted host may not have replayed the creation of the group yet.
            let Some(host) = self.any_host() else { continue };
            let read = self.call(host.raft().id(), "read", host.raft().ensure_linearizable()).await;
            let is_listed = host.groups().iter().any(|status| status.id == GroupId(group));
            if matches!(read, Some(Ok(_))) && !is_listed {
                return self.checker.sometimes("a group was removed from full hosts");
            }
        }
    }

    /// Lets a new server join, and waits until it votes. Returns `None` if no machine is left.
    async fn add_large_server(self: &Arc<Self>) -> Option<u64> {
        let n = self.free_machine()?;
        self.install_large_machine(n);
        self.start(n);

        self.admit(n).await;
        while !self.checker.has_caught_up(self.id(n)) {
            self.wait_election_timeout().await;
        }
        Some(n)
    }

    fn free_machine(&self) -> Option<u64> {
        let members = self.checker.membership();
        self.options.servers().find(|&n| members.member(self.id(n)).is_none())
    }
}

const GROWTH_COMMAND_BYTES: usize = 2_000;
const DELETION_BYTES: usize = 40;
const CLEANUP_BYTES: u64 = 1_000;
const CLEANUP_TIME: Duration = Duration::from_secs(30);
