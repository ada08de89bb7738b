//! Servers with several groups.
//!
//! Each server runs a [`Host`]. The cluster that all servers form is the [`Cluster`] of the run, so
//! that all faults and invariants apply to it. Each group is another [`Cluster`] with its own
//! history and checker. The host lets the simulator wrap the components of every node, as if it
//! had started the node itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kontiki::host::{GroupStatus, Host, ReplicaState};
use kontiki::{GroupId, NodeId, StopReason};

use crate::cluster::{Cluster, State, Volume};

mod backups;
mod broken;
mod catalog;
mod clients;
mod operators;
mod options;
mod plan;
mod progress;
mod servers;
mod status;
mod totals;

use self::backups::Existence;
use self::broken::Defect;
pub(crate) use self::plan::draw_operations;
use self::progress::Contacts;

/// The groups of a run, and the servers on which they run.
#[derive(Default)]
pub(crate) struct Groups(Mutex<GroupsState>);

#[derive(Default)]
struct GroupsState {
    /// By the number of the server.
    hosts: BTreeMap<u64, Host>,
    /// By the number of the creation.
    groups: BTreeMap<u64, Group>,
    contacts: Contacts,
    /// The current error of the broken groups.
    defect: Option<Defect>,
    existence: Existence,
    /// The durable state of each replica.
    volumes: BTreeMap<NodeId, Volume>,
    /// The replicas whose host has told the application to delete their databases.
    deleted: BTreeSet<NodeId>,
}

/// A group from its creation to its removal. Another one may have the same number afterwards.
#[derive(Clone)]
pub(crate) struct Group {
    pub(crate) number: u64,
    /// Its replicas, clients and invariants.
    pub(crate) cluster: Arc<Cluster>,
    /// `true` as soon as an operator has requested its removal.
    is_ending: Arc<AtomicBool>,
}

impl Group {
    pub(crate) fn id(&self) -> GroupId {
        GroupId(self.number)
    }

    pub(crate) fn has_replica_on(&self, host: &Host) -> bool {
        let is_here = |status: &GroupStatus| status.replica != ReplicaState::Elsewhere;
        host.groups().iter().any(|status| status.id == self.id() && is_here(status))
    }

    fn is_ending(&self) -> bool {
        self.is_ending.load(Ordering::Relaxed)
    }
}

/// What an operator does to an existing group.
#[derive(Clone, Copy, PartialEq)]
enum GroupChange {
    Move,
    Removal,
}

impl Groups {
    /// Adds a group that is about to be created. Returns the number of the creation, or `None`
    /// after too many.
    fn add(&self, number: u64, cluster: Cluster) -> Option<u64> {
        let groups = &mut self.lock().groups;
        let creation = groups.len() as u64;
        if creation >= MAX_CREATIONS {
            return None;
        }
        let group = Group { number, cluster: Arc::new(cluster), is_ending: Arc::default() };
        groups.insert(creation, group);
        Some(creation)
    }

    /// Returns all groups that were ever created.
    pub(crate) fn all(&self) -> Vec<Group> {
        self.lock().groups.values().cloned().collect()
    }

    /// Returns a group by the number of its creation.
    pub(crate) fn created(&self, creation: u64) -> Option<Group> {
        self.lock().groups.get(&creation).cloned()
    }

    /// Returns the group to which a status belongs. The kind contains the number of its creation.
    pub(crate) fn of_status(&self, status: &GroupStatus) -> Option<Group> {
        self.created(status.kind.parse().ok()?)
    }

    /// Records that an operator moves or removes the group with this number. Requests at a replica
    /// that leaves the group may have an unknown outcome.
    fn change(&self, number: u64, change: GroupChange) {
        for group in self.all().into_iter().filter(|group| group.number == number) {
            group.cluster.checker.fault_began();
            if change == GroupChange::Removal {
                group.is_ending.store(true, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn host(&self, n: u64) -> Option<Host> {
        self.lock().hosts.get(&n).cloned()
    }

    /// Returns whether server `n` stores a database of `group`. A full host deletes a replica
    /// before its own catalog shows that.
    pub(crate) fn has_database(&self, group: &Group, n: u64, host: &Host) -> bool {
        if !group.has_replica_on(host) {
            return false;
        }

        let replica = group.cluster.id(n);
        !self.lock().deleted.contains(&replica)
    }

    /// Returns all running hosts, by the number of their server.
    pub(crate) fn hosts(&self) -> Vec<(u64, Host)> {
        self.lock().hosts.iter().map(|(n, host)| (*n, host.clone())).collect()
    }

    /// Records that the process of a server has ended after a clean shutdown.
    pub(crate) fn exited(&self, n: u64) {
        for group in self.with_replica(n) {
            // The checker also accepts a log that is older than the last write.
            let _ = group.cluster.has_shut_down(n);
            group.cluster.clear(n, |unsynced| unsynced);
        }
        self.drop_host(n);
    }

    /// Records that the process of a server has ended.
    pub(crate) fn process_ended(&self, n: u64) {
        for group in self.with_replica(n) {
            group.cluster.process_ended(n);
        }
        self.drop_host(n);
    }

    /// Records that a server has lost all its data.
    pub(crate) fn wiped(&self, n: u64) {
        for group in self.all() {
            group.cluster.reset_server(n);
        }
    }

    /// Records that the disk of a server, which all its replicas share, was damaged or healed.
    pub(crate) fn set_damaged(&self, n: u64, is_damaged: bool) {
        for Group { cluster, .. } in self.all() {
            if cluster.state(n) == State::Absent {
                continue;
            }
            if is_damaged {
                cluster.checker.damaged(cluster.id(n));
            } else {
                cluster.checker.healed(cluster.id(n));
            }
        }
    }

    /// Records that the shutdown of a server is requested.
    pub(crate) fn shutdown_requested(&self, n: u64) {
        for cluster in self.with_replica(n).into_iter().map(|group| group.cluster) {
            if let Some(raft) = cluster.raft(n) {
                cluster.checker.shutdown_requested(&raft.status());
            }
        }
    }

    /// Records that a server is paused or continues.
    pub(crate) fn paused(&self, n: u64, paused: bool) {
        for group in self.with_replica(n) {
            group.cluster.checker.paused(group.cluster.id(n), paused);
        }
    }

    /// Returns the groups of which this running server has or had a replica.
    fn with_replica(&self, n: u64) -> Vec<Group> {
        let mut groups = self.all();
        groups.retain(|group| matches!(group.cluster.state(n), State::Up | State::Stopped));
        groups
    }

    /// Returns whether a node on this server has stopped, and was not shut down.
    pub(crate) fn has_failed_replica(&self, n: u64) -> bool {
        self.with_replica(n).into_iter().filter_map(|group| group.cluster.raft(n)).any(|raft| {
            let reason = raft.status().stop_reason;
            reason.is_some_and(|reason| reason != StopReason::Shutdown)
        })
    }

    fn drop_host(&self, n: u64) {
        let host = self.lock().hosts.remove(&n);
        // Dropping the last handle calls into the host, so the lock must be free.
        drop(host);
    }

    fn lock(&self) -> MutexGuard<'_, GroupsState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The maximum number of groups that are created in a run. Each one has a kind of its own, by which
/// its nodes are recognized when they start.
const MAX_CREATIONS: u64 = 200;
