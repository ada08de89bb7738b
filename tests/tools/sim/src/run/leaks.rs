//! Detects leaks: an idle server needs few resources.

use std::sync::Arc;
use std::time::Duration;

use kontiki::Config;
use kontiki::storage::StorageError;

use super::Run;
use crate::checker::Invariant;
use crate::cluster::State;
use crate::options::IDLE_TIMEOUT;

impl Run {
    /// Checks that idle servers have few connections, open files, snapshots and tasks.
    pub(super) fn check_leaks(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        // Earlier ids and addresses count as peers, because their connections are closed late.
        let peers = cluster.options.servers().count() - 1 + cluster.earlier_identities();
        let max_connections = MAX_CONNECTIONS_PER_PEER * peers;

        let has_unknown_hosts = cluster.options.unknown_host_ms > 0;
        if has_unknown_hosts {
            // Machines outside of the cluster may still be trying to join. Wait until their
            // requests have timed out, and their idle connections are closed.
            let has_few = |n| cluster.sim.connections(n) <= max_connections;
            let within = Config::default().request_timeout + IDLE_TIMEOUT;
            self.until(within, |_| cluster.options.servers().all(has_few));
        }

        for n in cluster.numbers(|state| state == State::Up) {
            let max_snapshots = self.max_snapshots(n);

            let counts = [
                ("connections", cluster.sim.connections(n), max_connections),
                ("open files", cluster.sim.open_files(n), MAX_OPEN_FILES),
                ("snapshots", cluster.snapshots(n), max_snapshots),
                ("tasks", cluster.sim.tasks(n), MAX_TASKS + max_connections),
            ];
            for (kind, count, max) in counts {
                if count > max {
                    let what =
                        format!("server {n} is idle but has {count} {kind}, the limit is {max}");
                    self.violated(Invariant::Bounded, &what);
                }
            }
        }
    }

    /// Returns how many snapshots the idle server `n` may have.
    fn max_snapshots(&self, n: u64) -> usize {
        let cluster = &self.cluster;
        // A server with a database keeps its last two checkpoints, which count as snapshots.
        let checkpoints = if cluster.options.database { 2 } else { 0 };
        let max = SENT_SNAPSHOTS + cluster.options.snapshots_to_keep.max(checkpoints);

        // Old snapshots are deleted when a new one is taken. A removed server takes none, so it may
        // keep one more.
        let is_removed = cluster.raft(n).is_some_and(|raft| raft.status().removed.is_some());
        if is_removed { max + 1 } else { max }
    }

    /// Checks that the stores can be opened after a shutdown, although handles to the node still
    /// exist.
    pub(super) fn check_locks(&self) {
        for n in self.cluster.numbers(|state| state == State::Stopped) {
            let cluster = Arc::clone(&self.cluster);
            let opening = async move {
                let process = cluster.sim.process(n);
                cluster.stores(n, &process).await.map(drop)
            };
            let opened = self.cluster.sim.run_until(MAX_OPEN_TIME, opening);
            if matches!(opened, Ok(Err(StorageError::Busy { .. }))) {
                let what = format!("server {n} was shut down, but its stores are still locked");
                self.violated(Invariant::Bounded, &what);
            }
        }
    }
}

/// The maximum number of connections for each other server: an outgoing and an incoming one.
const MAX_CONNECTIONS_PER_PEER: usize = 2;
/// The maximum number of open files: the current and the next segment of the log, and some that
/// were read recently.
const MAX_OPEN_FILES: usize = 12;
/// The maximum number of older snapshots, which followers may still receive.
const SENT_SNAPSHOTS: usize = 1;
/// The maximum number of tasks, without those for connections.
const MAX_TASKS: usize = 10;
/// The maximum time to open the stores of a server.
const MAX_OPEN_TIME: Duration = Duration::from_secs(60);
