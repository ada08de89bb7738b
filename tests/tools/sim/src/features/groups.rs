//! Hosts with several groups. `crate::groups` has their servers, clients and operators.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fastrand::Rng;
use kontiki::NodeId;

use super::Plugin;
use crate::checker::Invariant;
use crate::cluster::Cluster;
use crate::groups::{Group, draw_operations};
use crate::options::{Kind, Options};
use crate::plan::{Fault, Timed};
use crate::random::{Stream, stream};
use crate::run::{MAX_SETTLE_TIME, Run};

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 15,
    switch_on,
    is_on: |options| options.groups > 0,
    evidence: &["a group was created"],
    draw_faults,
    check: |run| {
        run.cluster.observe_groups();
        run.restart_failed_replicas();
    },
    check_after_healing: Run::upgrade_hosts,
};

/// Groups must serve between faults, within a fixed time. They therefore have the fast links and
/// disks of their preset, but the kinds of faults of this run.
fn switch_on(options: &mut Options, rng: &mut Rng) {
    let kinds = std::mem::take(&mut options.kinds);
    let groups = rng.u64(2..=4);
    *options = Options { groups, ..Options::of_hosts(options.seed, kinds) };
}

fn draw_faults(options: &Options) -> Vec<Timed> {
    let mut faults = draw_operations(options);
    let mut rng = stream(options.seed, Stream::Hosts);

    // In a large cluster, not every host votes.
    if options.has(Kind::Membership) && rng.bool() {
        let server = rng.u64(1..=options.voters);
        faults.push(Timed { at_ms: 0, fault: Fault::Demote { server } });
    }
    if options.has(Kind::Wipe) && rng.u8(..4) == 0 {
        let at_ms = rng.u64(..options.faults_ms.max(1));
        let server = rng.u64(1..=options.voters);
        faults.push(Timed { at_ms, fault: Fault::LoseHost { server } });
    }
    faults
}

impl Run {
    /// Fails the multi-group server (host) `n` for good, while groups may be moving to it. After
    /// its removal, the groups must settle on the other hosts. A new host then replaces it.
    ///
    /// Does nothing unless the cluster becomes calm, and survives the loss of this host's data.
    pub(crate) fn lose_host(&mut self, n: u64) {
        let cluster = Arc::clone(&self.cluster);
        let is_calm = |run: &Self| {
            run.has_idle_operators() && run.cluster.agrees() && run.cluster.agreed_groups().is_ok()
        };
        let election_timeout = cluster.options.election_timeout();
        let is_multi_group = cluster.options.groups > 0;
        // `until` runs the simulation, and returns whether the condition became true in time.
        if !is_multi_group || !self.until(20 * election_timeout, is_calm) {
            return;
        }

        // Read the id only after the wait, during which a host that was being replaced may have
        // chosen a new one.
        let id = cluster.id(n);
        let servers = cluster.running_members();
        let mut rng = stream(self.now_ms(), Stream::Hosts);
        let groups = cluster.current_groups();
        if !servers.contains(&n) || !self.can_lose(&[n]) {
            return;
        }
        let was_running = cluster.kill(n);
        if !was_running {
            return;
        }

        // Move the groups over an unreliable network, while the failed host is still a member.
        cluster.set_faulty(true);
        self.place_groups_randomly(&groups, &servers, n, &mut rng);
        self.run_for(rng.u32(..8) * election_timeout);

        self.replace_failed_host(n, id);

        self.restore_three_replicas(&servers, &mut rng);
    }

    /// Lets an operator remove the failed host `n`, which had `id`, and then add a new one. The
    /// groups must settle after each step.
    fn replace_failed_host(&mut self, n: u64, id: NodeId) {
        self.cluster.discard(n);
        self.cluster.note_operator();
        self.wait_for_operator(|cluster| async move { cluster.remove_lost_member(id).await });
        self.wait_for_groups();
        self.wait_for_operator(|cluster| cluster.replace_lost_server(n, id));
        self.wait_for_groups();
    }

    /// Places each group on three of `servers`, because the other faults expect that each group
    /// tolerates a failure.
    fn restore_three_replicas(&mut self, servers: &[u64], rng: &mut Rng) {
        let cluster = Arc::clone(&self.cluster);
        for group in 1..=cluster.options.groups {
            let servers = rng.choose_multiple(servers.iter().copied(), 3);
            cluster.operate(Arc::clone(&cluster).place_group_with_retries(group, servers));
        }
        self.until(MAX_SETTLE_TIME, Self::has_idle_operators);
        self.wait_for_groups();
    }

    /// Moves each group to up to three of the `servers`, which may include the `failed` one.
    fn place_groups_randomly(
        &mut self,
        groups: &[Group],
        servers: &[u64],
        failed: u64,
        rng: &mut Rng,
    ) {
        let has_replica =
            |group: &Cluster| group.checker.membership().member(group.id(failed)).is_some();
        for number in 1..=self.cluster.options.groups {
            // A group that keeps a voter on the failed server needs three replicas for a quorum.
            let has_replica_on_failed =
                groups.iter().any(|group| group.number == number && has_replica(&group.cluster));
            let replicas = rng.usize(1..=3);
            let may_use_failed = !has_replica_on_failed || replicas == 3;

            let permitted = servers.iter().copied().filter(|&n| n != failed || may_use_failed);
            let servers = rng.choose_multiple(permitted, replicas);
            if servers.contains(&failed) {
                self.cluster
                    .checker
                    .sometimes("a group was placed on a host that was then removed");
            }
            self.fault(Fault::PlaceGroup { group: number, servers }, self.now_ms());
        }
    }

    fn wait_for_operator<F>(&mut self, work: impl FnOnce(Arc<Cluster>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.cluster.operate(work(Arc::clone(&self.cluster)));
        if !self.until(MAX_SETTLE_TIME, Self::has_idle_operators) {
            self.violated(Invariant::Progress, "a host that has failed cannot be replaced");
        }
    }

    pub(crate) fn has_idle_operators(&self) -> bool {
        self.cluster.operators.load(Ordering::Relaxed) == 0
    }
}
