//! After a fault has ended, nothing of it may remain in the status, the metrics or the files.

use std::collections::BTreeSet;

use kontiki::runtime::Files as _;
use kontiki::{Config, DiskSpace, Health, Status};

use super::servers::{GROUPS, Servers, Shape};
use crate::machines::SECOND;

impl Servers {
    /// Asserts that all servers soon work, have all notes, and show no trace of a fault.
    pub(super) async fn assert_recovered(&mut self) {
        self.settle().await;
        let deadline = self.machines.sim.elapsed() + 30 * SECOND;
        while let Some(trace) = self.find_trace().await {
            assert!(self.machines.sim.elapsed() < deadline, "this remains: {trace}");
            self.machines.pause(SECOND).await;
        }

        for n in 1..=3 {
            self.write(n).await;
            self.assert_notes(n).await;
        }
        for n in 1..=3 {
            assert_eq!(self.server(n).may_stop(5 * SECOND).await, Ok(()), "server {n}");
        }
    }

    pub(super) async fn assert_notes(&self, n: u64) {
        for group in self.server(n).groups() {
            assert_eq!(group.read(|notes| notes.text.clone()).await.unwrap(), self.notes);
        }
    }

    async fn find_trace(&self) -> Option<String> {
        for n in 1..=3 {
            for raft in self.server(n).rafts() {
                let status = raft.status();
                if !is_flawless(&status) {
                    return Some(format!("server {n} has {status:?}"));
                }
            }
            if let Some(names) = self.excess_snapshots(n).await {
                return Some(format!("server {n} has the snapshots {names:?}"));
            }
        }

        let metrics = self.metrics.render();
        metrics.lines().find(|line| is_wrong_gauge(line)).map(str::to_owned)
    }

    /// Returns the names of all snapshot files if there are more than the nodes need.
    async fn excess_snapshots(&self, n: u64) -> Option<Vec<String>> {
        let files = self.machines.sim.process(n).files("data/snapshots").list().await.unwrap();
        let names: Vec<String> = files.into_iter().map(|(name, _)| name).collect();
        let nodes = self.server(n).rafts().len();

        // On a host, each name begins with the id of a replica.
        let owners: BTreeSet<_> = names.iter().map(|name| name.split('-').next()).collect();
        let has_orphans = self.shape == Shape::Host && owners.len() > nodes;
        let max_files = nodes * (Config::default().snapshots_to_keep + 1);
        (has_orphans || names.len() > max_files).then_some(names)
    }
}

fn is_flawless(status: &Status) -> bool {
    let has_good_disk = status.disk_space == DiskSpace::Enough
        && status.disk_stalled_since.is_none()
        && status.snapshot_error.is_none()
        && !status.has_corrupt_files;
    let has_good_members = status.membership.members().count() == 3
        && status.membership.voters().count() == 3
        && status.silent.is_empty()
        && status.lost_disks.is_empty()
        && status.progress.iter().all(|peer| status.membership.member(peer.id).is_some());
    let serves = status.health() == Health::Ready
        && status.no_leader_since.is_none()
        && !status.is_overloaded;
    has_good_disk && has_good_members && serves
}

fn is_wrong_gauge(line: &str) -> bool {
    let Some((name, rest)) = line.split_once('{') else { return false };
    let expected = match name {
        "raft_groups" => GROUPS.len(),
        "raft_isReady" => 1,
        "raft_disk_isFull"
        | "raft_disk_isLow"
        | "raft_disk_isStalled"
        | "raft_groups_corrupt"
        | "raft_groups_failed"
        | "raft_groups_unavailable"
        | "raft_groups_withoutSnapshot"
        | "raft_isOverloaded"
        | "raft_peer_isSilent"
        | "raft_scrub_isCorrupt" => 0,
        _ => return false,
    };
    // The gauge of a former peer has no value.
    !rest.ends_with(&format!(" {expected}")) && !rest.ends_with(" NaN")
}
