//! Checks at the end of a run that all places are filled, or that some directory has all commands.

use std::sync::Arc;
use std::time::Duration;

use kontiki::recovery::StoppedServer;
use kontiki::runtime::sim::SimProcess;
use kontiki::storage::{FileLogStore, FileSnapshotStore, FileStoreConfig};
use kontiki::{ClusterId, Health, LogId};

use crate::checker::Invariant;
use crate::cluster::{Cluster, State};
use crate::options::Kind;
use crate::run::Run;

impl Run {
    /// Checks that each server that has lost its disk returns to the healed cluster.
    pub(super) fn check_places(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        let has_all = |run: &Self| run.cluster.has_all_places();
        let within = 6 * cluster.options.replace_lost_after() + cluster.options.max_start_time();
        if !cluster.options.is_fast() {
            // A new server that is slower than the clients would never catch up ("A transfer
            // begins again" in Guarantees).
            self.stop_clients();
        }

        if cluster.has_operator() && !self.until_progress_ends(within, has_all) {
            // "When an operator must act" in the guide lists the changes that prevent the automatic
            // replacement. The operator who has made them removes the old members.
            for id in cluster.absent_members() {
                let operator = Arc::clone(&cluster);
                cluster.operate(async move { operator.remove_lost_member(id).await });
            }
        }

        if !self.until_progress_ends(2 * within, has_all) {
            self.violated(Invariant::Progress, "not all places are filled");
        }
    }

    /// Ends a run in which a quorum may have started without its disks, whose directories were
    /// hidden but not erased. The servers need not serve then, and may even have formed a second
    /// cluster. But disaster recovery must find all commands of the first one in some directory.
    pub(crate) fn finish_with_hidden_disks(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        self.heal();
        for n in cluster.options.servers() {
            cluster.kill(n);
        }
        if !cluster.checker.has_second_cluster() {
            cluster.check_history();
        }

        let Some((first_cluster, committed)) = cluster.checker.first_cluster() else { return };
        let mut directories = cluster.losses().hidden.clone();
        directories.extend(cluster.options.servers().map(|n| (n, cluster.data_dir(n))));
        for (n, directory) in directories {
            if self.try_recovery_from(n, &directory, first_cluster, committed) {
                return;
            }
        }

        let what = format!("no directory has the commands up to {committed}");
        cluster.checker.violated(Invariant::OldDataKept, what);
    }

    /// Tries disaster recovery on the stores in `directory` of machine `n`. Returns whether one of
    /// them has the commands of `first_cluster` up to `committed`.
    fn try_recovery_from(
        &self,
        n: u64,
        directory: &str,
        first_cluster: ClusterId,
        committed: LogId,
    ) -> bool {
        let cluster = &self.cluster;
        // A server that joins again moves its old stores into a subdirectory.
        for (log_prefix, snapshot_prefix) in STORE_PREFIXES {
            let paths = [
                format!("{directory}/{log_prefix}log"),
                format!("{directory}/{snapshot_prefix}snapshots"),
            ];
            if !paths.iter().all(|path| cluster.sim.exists(n, path)) {
                continue;
            }

            // Recover in a process on the machine, which exits afterwards. The outer result tells
            // whether the recovery has finished, and the inner one whether it has succeeded.
            let recovery = try_recovery(cluster.sim.process(n), paths, cluster.store_config());
            let recovered = cluster.sim.run_until(Duration::from_secs(60), recovery);
            cluster.sim.exit(n);
            // A log with a later entry has all committed ones before it.
            if let Ok(Ok((cluster_id, last_log_id))) = recovered
                && cluster_id == first_cluster
                && last_log_id >= committed
            {
                return true;
            }
        }
        false
    }
}

impl Cluster {
    /// Returns whether all members run at their addresses, and nothing of a loss is left.
    pub(super) fn has_all_places(&self) -> bool {
        let members = self.checker.membership();
        let has_operator = self.has_operator();
        let is_back = |n: u64| {
            let Some(status) = self.raft(n).map(|raft| raft.status()) else { return false };
            let Some(member) = members.member(status.id) else {
                // Only a server that an operator has removed may stay out.
                let is_replaced = status.removed.is_some_and(|removed| removed.by_autopilot);
                return has_operator && self.checker.was_member(status.id) && !is_replaced;
            };
            member.address == self.address(n)
                && status.membership.index() == members.index()
                && status.health() == Health::Ready
                && (status.lost_disks.is_empty() || has_operator)
        };

        let may_differ = self.options.has(Kind::Membership) || self.options.witness;
        let has_all = may_differ || members.voters().count() as u64 == self.options.voters;
        has_all
            && self.absent_members().is_empty()
            && self.numbers(|state| state != State::Absent).into_iter().all(is_back)
    }
}

/// Returns the cluster and the last position of a server's data, if it can be recovered.
async fn try_recovery(
    process: Arc<SimProcess>,
    paths: [String; 2],
    config: FileStoreConfig,
) -> Result<(ClusterId, LogId), kontiki::Error> {
    let log = FileLogStore::open(process.files(&paths[0]), config).await?;
    let snapshots = FileSnapshotStore::open(process.files(&paths[1])).await?;
    let mut server = StoppedServer::new(Box::new(log), Arc::new(snapshots)).await?;
    let identity = (server.cluster(), server.last());
    server.skip_witness();
    server.recover(ClusterId::from_random(1, 2)).await?;
    Ok(identity)
}

/// The directories in a data directory that may contain a log and its snapshots.
const STORE_PREFIXES: [(&str, &str); 5] = [
    ("", ""),
    ("replaced/", "replaced/"),
    ("", "replaced.moving/"),
    ("replaced.moving/", "replaced.moving/"),
    ("old-1/", "old-1/"),
];
