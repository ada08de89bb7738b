//! Compares what the servers report about their groups, and looks for data of removed ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt as _;
use kontiki::NodeId;
use kontiki::host::{GroupStatus, ReplicaState};
use kontiki::runtime::{Files as _, Runtime as _};

use super::Group;
use crate::cluster::{Cluster, State};
use crate::log_files;

impl Cluster {
    /// Checks the status of all replicas, and collects the violations of all groups.
    pub(crate) fn observe_groups(&self) {
        let hosts = self.groups.hosts();
        for group in self.groups.all() {
            let cluster = &group.cluster;
            for n in self.options.servers() {
                cluster.copy_disk_failure(n, self.disk_failed(n));
            }
            // Check the replicas that have ended before their handles are replaced.
            cluster.observe_status(self);
            for (n, host) in &hosts {
                let was_up = cluster.state(*n) == State::Up;
                cluster.update_replica(*n, host.group(group.id()).ok());

                let has_ended = was_up && cluster.state(*n) == State::Stopped;
                if has_ended && !group.is_ending() && !group.has_replica_on(host) {
                    cluster.checker.vote_given_up(cluster.id(*n));
                }
            }
        }
        self.collect_violations();
        self.observe_contacts();
    }

    /// Returns the groups that exist now, as one of the servers knows them.
    pub(crate) fn current_groups(&self) -> Vec<Group> {
        let hosts = self.groups.hosts();
        let statuses = hosts.first().map(|(_, host)| host.groups()).unwrap_or_default();
        statuses.iter().filter_map(|status| self.groups.of_status(status)).collect()
    }

    /// Returns the groups that exist or may come to exist. A removal may have failed.
    pub(crate) fn possible_groups(&self) -> Vec<Group> {
        let hosts = self.groups.hosts();
        let statuses: Vec<GroupStatus> = hosts.iter().flat_map(|(_, host)| host.groups()).collect();
        let listed: Vec<Group> =
            statuses.iter().filter_map(|status| self.groups.of_status(status)).collect();

        let is_known = hosts.len() == self.numbers(|state| state != State::Absent).len();
        let may_begin = self.operators.load(Ordering::Relaxed) > 0;
        let mut groups = self.groups.all();
        groups.retain(|group| {
            let is_listed = listed.iter().any(|known| Arc::ptr_eq(&known.cluster, &group.cluster));
            is_listed || !is_known || (may_begin && !group.is_ending())
        });
        groups
    }

    /// Returns a random group, or this cluster if the servers have no others.
    pub(crate) fn any_group(self: &Arc<Self>) -> Option<Arc<Self>> {
        if self.options.groups == 0 {
            return Some(Arc::clone(self));
        }
        let groups = self.current_groups();
        let pick = usize::try_from(self.sim.process(0).random() >> 1).unwrap_or(0);
        let index = pick.checked_rem(groups.len())?;
        Some(Arc::clone(&groups[index].cluster))
    }

    /// Returns the first server from `n` on that has ever had a node of this group.
    pub(crate) fn server_near(&self, n: u64) -> u64 {
        let servers = self.numbers(|state| state != State::Absent);
        servers.iter().find(|&&other| other >= n).or_else(|| servers.first()).copied().unwrap_or(n)
    }

    /// Returns the groups that all servers have, or the reason why the servers do not agree yet.
    pub(crate) fn agreed_groups(&self) -> Result<Vec<Group>, String> {
        let hosts = self.groups.hosts();
        if hosts.len() < self.numbers(|state| state != State::Absent).len() {
            return Err(format!("only {} servers are up", hosts.len()));
        }

        let mut agreed = None;
        for (n, host) in &hosts {
            let groups = host.groups();
            if let Some(busy) = groups.iter().find(|group| !self.is_replica_settled(*n, group)) {
                return Err(format!("server {n} reports {busy:?}"));
            }
            let common: Vec<GroupStatus> = groups.into_iter().map(without_local_fields).collect();
            match &agreed {
                None => agreed = Some(common),
                Some(others) if *others == common => {}
                Some(others) => {
                    return Err(format!("server {n} has the groups {common:?}, others {others:?}"));
                }
            }
        }

        let statuses = agreed.unwrap_or_default();
        statuses.iter().map(|status| self.agreed_group(status)).collect()
    }

    /// Returns whether the replica of a server is as its status requires.
    fn is_replica_settled(&self, n: u64, status: &GroupStatus) -> bool {
        let has_replica = status.servers.contains(&self.id(n));
        let is_ready = match &status.replica {
            ReplicaState::Elsewhere => !has_replica,
            ReplicaState::Running(health) => has_replica && *health == kontiki::Health::Ready,
            ReplicaState::Sleeping => has_replica,
            _ => false,
        };
        is_ready && status.is_settled
    }

    /// Returns a group if its members agree with each other and with the catalog.
    fn agreed_group(&self, status: &GroupStatus) -> Result<Group, String> {
        let group = self.groups.of_status(status).ok_or("a group has an unknown kind")?;
        let membership = group.cluster.checker.membership();
        let members: BTreeSet<String> =
            membership.members().map(|member| member.address.clone()).collect();
        let servers: BTreeSet<String> = status.servers.iter().map(NodeId::to_string).collect();
        if members != servers || !group.cluster.agrees() {
            let state = group.cluster.describe();
            return Err(format!("group {} should be on {servers:?}\n{state}", status.id));
        }
        Ok(group)
    }

    /// Returns whether all replicas of a group sleep.
    pub(crate) fn is_asleep(&self) -> bool {
        let up = self.numbers(|state| state == State::Up);
        up.into_iter().filter_map(|n| self.raft(n)).all(|raft| raft.status().is_asleep)
    }

    /// Returns the files of replicas that a server does not have any more. Their names begin with
    /// the id of the replica.
    pub(crate) fn left_files(&self, n: u64) -> Vec<String> {
        let [_, snapshots] = self.directories(n, &self.sim.process(n));
        let present: Vec<String> = self
            .groups
            .all()
            .iter()
            .filter(|group| group.cluster.state(n) == State::Up)
            .map(|group| group.cluster.id(n).to_string().replace('-', ""))
            .collect();

        let is_left = |name: &String| {
            let is_catalog = name.starts_with(CATALOG_KEY) || name == "lock";
            !is_catalog && !present.iter().any(|key| name.starts_with(key.as_str()))
        };
        let names = snapshots.list().now_or_never().and_then(Result::ok).unwrap_or_default();
        names.into_iter().map(|(name, _)| name).filter(is_left).collect()
    }

    /// Returns the size of a server's log, which all groups share.
    pub(crate) fn log_bytes(&self, n: u64) -> u64 {
        self.log_segments(n).iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the names and lengths of the files of a server's log.
    pub(crate) fn log_segments(&self, n: u64) -> Vec<(String, u64)> {
        let [log, _] = self.directories(n, &self.sim.process(n));
        log.list().now_or_never().and_then(Result::ok).unwrap_or_default()
    }

    /// Returns the length of the first record of a segment, which lists the logs of all groups.
    pub(crate) fn first_record_bytes(&self, n: u64, segment: &str) -> Option<u64> {
        let [log, _] = self.directories(n, &self.sim.process(n));
        log_files::first_record_bytes(&log, segment)
    }
}

/// Removes what is different on each server.
fn without_local_fields(mut status: GroupStatus) -> GroupStatus {
    status.replica = ReplicaState::Elsewhere;
    status.leader = None;
    status
}

/// The names of the catalog's files begin with this key.
const CATALOG_KEY: &str = "00000000000000000000000000000000";
