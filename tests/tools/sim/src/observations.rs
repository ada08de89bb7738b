//! Adds what an application can observe to the hash of a run: the results of its calls, the status
//! and the events. A refactoring that keeps the hashes has therefore changed none of them.

use std::fmt::Debug;

use kontiki::{Events, NodeId, Status};

use crate::checker::hash;
use crate::cluster::{Cluster, State};

impl Cluster {
    /// The debug form of `result` must not contain an `Instant`, which differs between processes.
    pub(crate) fn hash_result(&self, server: NodeId, result: &impl Debug) {
        self.sim.record_event("Result", &[server.raft_id(), digest(result)]);
    }

    pub(crate) fn hash_status(&self, status: &Status) {
        let numbers = [
            status.id.raft_id(),
            status.role as u64,
            status.term,
            status.leader.map_or(0, NodeId::raft_id),
            status.membership.index(),
            status.base.index,
            status.last.index,
            status.commit,
            status.applied,
            status.snapshot.index,
            status.snapshot_bytes,
            status.log_bytes,
            status.disk_space as u64,
        ];
        self.sim.record_event("Status", &numbers);

        let flags = [
            status.can_serve,
            status.has_corrupt_files,
            status.is_asleep,
            status.is_overloaded,
            status.disk_stalled_since.is_some(),
        ];
        let problems = (&status.snapshot_error, &status.transport_error, &status.pending_expiry);
        let others = (&status.silent, &status.lost_disks, &status.witness, status.restore);
        let details = (flags, status.health().to_string(), problems, others);
        self.sim.record_event("Health", &[digest(&details)]);
    }

    /// Hashes the events that have not been read from `events` yet.
    pub(crate) fn hash_events(&self, events: &mut Events) {
        while let Some(event) = events.try_next() {
            self.sim.record_event("Event", &[event.number, digest(&event.to_string())]);
        }
    }

    /// Hashes the counters of all running nodes and replicas, and the events that they still have.
    pub(crate) fn hash_final_state(&self) {
        for raft in
            self.numbers(|state| state == State::Up).into_iter().filter_map(|n| self.raft(n))
        {
            self.hash_result(raft.id(), &raft.status().counters);
            self.hash_events(&mut raft.events());
        }
        for group in self.groups.all() {
            group.cluster.hash_final_state();
        }
    }
}

fn digest(value: &impl Debug) -> u64 {
    hash(0, format!("{value:?}").as_bytes())
}
