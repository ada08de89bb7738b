//! Publishes how many groups are in which state. `docs/guide/monitoring.md` explains the gauges.

use std::sync::Weak;
use std::time::Duration;

use metrics::gauge;

use super::shared::{HostState, SharedHost};
use crate::results::comparison::Comparison;
use crate::results::status::{Health, Status};

/// Publishes the gauges of a host until it stops.
pub(super) async fn publish(shared: Weak<SharedHost>) {
    while let Some(host) = shared.upgrade()
        && !host.is_stopping()
    {
        host.publish_gauges();

        // This task must not keep the host alive while it waits.
        let timer = host.runtime.timer(host.runtime.now() + INTERVAL);
        drop(host);
        timer.await;
    }
}

impl SharedHost {
    /// Counts the replicas of this server by their state, and publishes the counts as metrics.
    fn publish_gauges(&self) {
        let mut counts = GroupCounts::default();
        for replica in self.replicas().values() {
            counts.total += 1;
            match &replica.state {
                HostState::Deleted | HostState::Deleting | HostState::Opening => {}
                HostState::Failed(_) => counts.failed += 1,
                HostState::Running(running) => {
                    running.raft.with_status(|status| counts.add_running(status));
                }
            }
        }

        let node = self.limits.name();
        for (name, count) in [
            ("raft.groups", counts.total),
            ("raft.groups.asleep", counts.asleep),
            ("raft.groups.corrupt", counts.corrupt),
            ("raft.groups.different", counts.different),
            ("raft.groups.failed", counts.failed),
            ("raft.groups.led", counts.led),
            ("raft.groups.overloaded", counts.overloaded),
            ("raft.groups.unavailable", counts.unavailable),
            ("raft.groups.withoutSnapshot", counts.without_snapshot),
        ] {
            gauge!(name, "node" => node.to_owned()).set(f64::from(count));
        }
    }
}

/// The numbers of replicas on this server, by state.
#[derive(Default)]
struct GroupCounts {
    total: u32,
    asleep: u32,
    corrupt: u32,
    different: u32,
    failed: u32,
    led: u32,
    overloaded: u32,
    unavailable: u32,
    without_snapshot: u32,
}

impl GroupCounts {
    fn add_running(&mut self, status: &Status) {
        let is_available =
            matches!(status.health(), Health::CatchingUp | Health::Joining(_) | Health::Ready);
        if status.is_asleep {
            self.asleep += 1;
        } else if !is_available {
            self.unavailable += 1;
        }

        if status.has_corrupt_files {
            self.corrupt += 1;
        }
        if status.comparison.as_ref().is_some_and(Comparison::has_difference) {
            self.different += 1;
        }
        if status.leader == Some(status.id) {
            self.led += 1;
        }
        if status.is_overloaded {
            self.overloaded += 1;
        }
        if status.snapshot_error.is_some() {
            self.without_snapshot += 1;
        }
    }
}

const INTERVAL: Duration = Duration::from_secs(10);
