//! Ends a run with a state that outgrows the disks. The operator never enlarges a disk, and the
//! cluster must return to normal.

use std::sync::Arc;
use std::time::Duration;

use kontiki::{DatabaseSpace, DiskSpace, Status, WitnessStatus};

use super::{Action, Run};
use crate::checker::Invariant;
use crate::cluster::Cluster;
use crate::outgrowth::{Outgrowth, Remedy};
use crate::plan::{Fault, Target};

impl Run {
    /// Checks the healed cluster like a short run, fills its disks, and checks the way out.
    pub(super) fn finish_with_outgrowth(&mut self, outgrowth: Outgrowth) {
        if self.cluster.options.groups > 0 {
            self.finish_groups();
        } else {
            self.finish_short_run();
        }

        // Unnoticed corruption would be a further fault.
        if self.is_over() || self.has_loss() {
            return self.excuse(Invariant::WayOut, "a server has lost data");
        }
        self.checks(Invariant::WayOut);
        self.wait_until_normal("before the state grows");
        let Some(growing) = self.choose_growing_state() else { return };

        self.cluster.note_operator();
        self.cluster.checker.fault_began();
        for group in self.client_groups() {
            group.checker.fault_began();
        }

        self.has_begun_to_grow = true;
        self.cluster.begin_outgrowth();
        self.fill_disks(&growing, outgrowth);
        if has_lost_two_of_three_votes(&growing) && !growing.checker.membership().has_witness() {
            // The leader had begun to exchange the witness, so it no longer works alone.
            return self.excuse(Invariant::WayOut, "a pair has lost its witness and its follower");
        }
        self.apply_remedy(&growing, outgrowth);
        self.wait_until_normal(&format!("after {outgrowth:?}"));

        // Whatever the servers have deleted on their way out, they must still be able to start.
        self.cut_power();
        self.wait_until_normal("after a further power failure");
        self.check_data();
    }

    /// Advances the time. A real database measures its disk after each batch, so a growing one is
    /// charged about as often as it gets a command.
    pub(super) fn run_and_charge_databases(&self, duration_ms: u64) {
        let sim = &self.cluster.sim;
        if !self.cluster.options.database || !self.has_begun_to_grow {
            sim.run_for(Duration::from_millis(duration_ms));
            return;
        }

        for elapsed_ms in (0..duration_ms).step_by(CHARGE_EVERY_MS as usize) {
            sim.run_for(Duration::from_millis(CHARGE_EVERY_MS.min(duration_ms - elapsed_ms)));
            self.charge_databases();
        }
    }

    /// Lets a database take its space from the volume of the log, and report what is left.
    fn charge_databases(&self) {
        let cluster = &self.cluster;
        for n in cluster.options.servers() {
            let bytes = match (&self.growing_group, cluster.groups.host(n)) {
                (None, _) => cluster.database_bytes(n),
                (Some(group), Some(host)) if cluster.groups.has_database(group, n, &host) => {
                    group.cluster.database_bytes(n)
                }
                (Some(_), Some(_)) => 0,
                (Some(_), None) => continue,
            };
            cluster.set_database_bytes(n, bytes);

            let growing = self.growing_group.as_ref().map_or(cluster, |group| &group.cluster);
            let Some(available_bytes) = cluster.free_bytes(n) else { continue };
            let Some(raft) = growing.raft(n) else { continue };
            let reserved_bytes = DATABASE_RESERVE_BYTES;
            raft.set_database_space(DatabaseSpace { available_bytes, reserved_bytes });
        }
    }

    /// Returns the cluster or one of its groups, if it has a member with a small volume.
    fn choose_growing_state(&mut self) -> Option<Arc<Cluster>> {
        let mut candidates = self.client_groups().into_iter();
        let growing = candidates.find(|group| !self.small_members(group).is_empty())?;

        let mut groups = self.cluster.current_groups().into_iter();
        self.growing_group = groups.find(|group| Arc::ptr_eq(&group.cluster, &growing));
        Some(growing)
    }

    fn fill_disks(&mut self, growing: &Arc<Cluster>, outgrowth: Outgrowth) {
        let volume_bytes = self.cluster.options.volume_bytes().unwrap_or(0);
        let grow_to = |bytes| Arc::clone(growing).grow_state(bytes, outgrowth.growth_factor);
        if outgrowth.has_foreign_files {
            // The state must take enough space that its removal helps.
            self.complete("the growth", grow_to(volume_bytes / 3));
            for raft in growing.running_members().into_iter().filter_map(|n| growing.raft(n)) {
                self.complete("a snapshot", async move { drop(raft.snapshot().await) });
            }

            self.cluster.checker.sometimes("another program filled a disk for good");
            for n in self.small_members(growing) {
                self.cluster.fill_volume(n);
            }
            // A command that no quorum can store would block all membership changes behind it.
            self.run_for(TIME_TO_NOTICE);
        }

        self.complete("the growth", grow_to(volume_bytes + volume_bytes / 4));
        self.run_for(2 * self.cluster.options.election_timeout());
        if growing.statuses().any(|status| status.disk_space == DiskSpace::Full) {
            self.cluster.checker.sometimes("a state outgrew a disk");
        }
    }

    fn apply_remedy(&mut self, growing: &Arc<Cluster>, outgrowth: Outgrowth) {
        let cluster = Arc::clone(&self.cluster);
        let members = cluster.running_members();
        let small_members = self.small_members(&cluster);
        let disks = self.describe_disks();
        cluster.checker.note(|| format!("the disks are full\n{disks}"));

        let may_lose_leader = !has_lost_two_of_three_votes(growing);
        if outgrowth.has_power_failure && may_lose_leader {
            self.cut_power();
        }
        if let Some(after_ms) = outgrowth.crash_after_ms
            && may_lose_leader
        {
            let crash = Fault::Crash { target: Target::Leader, down_ms: DOWN_MS };
            self.schedule_at(self.now_ms() + after_ms, Action::Fault(crash));
        }

        let what = &format!("the remedy of {outgrowth:?}");
        let group = self.growing_group.as_ref().map(|group| group.number);
        match (outgrowth.remedy, group) {
            (Remedy::Delete, _) => self.complete(what, Arc::clone(growing).delete_data()),
            (Remedy::Move, Some(group)) => {
                self.complete(what, cluster.move_to_large_hosts(group, members));
            }
            (Remedy::Remove, Some(group)) => self.complete(what, cluster.remove_large_group(group)),
            (_, None) => self.complete(what, cluster.replace_small_servers(small_members)),
        }
    }

    /// Checks that all members serve, have equal states, and have lost no command.
    fn check_data(&mut self) {
        for group in self.client_groups() {
            for n in group.running_members() {
                self.complete("a request", Arc::clone(&group).serve_at(n));
            }
        }

        if self.cluster.options.groups > 0 {
            self.check_group_states();
            self.check_histories();
        } else {
            self.check_states();
            self.cluster.check_history();
        }
    }

    fn cut_power(&mut self) {
        self.fault(Fault::CrashAll { down_ms: DOWN_MS }, self.now_ms());
        self.run_for(Duration::from_millis(2 * DOWN_MS));
    }

    fn complete(&mut self, what: &str, work: impl Future<Output = ()> + Send + 'static) {
        self.cluster.operate(work);
        if !self.until(MAX_STEP_TIME, Self::has_idle_operators) {
            self.report_no_way_out(&format!("{what} does not end"));
        }
    }

    fn wait_until_normal(&mut self, when: &str) {
        if !self.until(MAX_STEP_TIME, Self::is_normal) {
            self.report_no_way_out(&format!("the cluster is not healthy {when}"));
        }
    }

    /// Returns whether all members run, have space, and agree.
    fn is_normal(&self) -> bool {
        let has_space = |status: Status| {
            status.disk_space != DiskSpace::Full && status.snapshot_error.is_none()
        };
        let is_healthy = |group: &Arc<Cluster>| {
            group.statuses().all(has_space)
                && group.running_members().len() == group.checker.membership().members().count()
                && group.agrees()
        };

        let cluster = &self.cluster;
        is_healthy(cluster)
            && self.client_groups().iter().all(is_healthy)
            && (cluster.options.groups == 0 || cluster.agreed_groups().is_ok())
    }

    fn small_members(&self, group: &Cluster) -> Vec<u64> {
        let members = group.running_members().into_iter();
        members.filter(|&n| self.cluster.has_small_volume(n)).collect()
    }

    fn report_no_way_out(&self, what: &str) {
        let disks = self.describe_disks();
        let groups = self.cluster.describe_groups();
        self.violated(Invariant::WayOut, &format!("{what}\n{disks}\n{groups}"));
    }

    fn describe_disks(&self) -> String {
        let members = self.cluster.running_members().into_iter();
        members.map(|n| self.cluster.describe_volume(n)).collect::<Vec<_>>().join("\n")
    }
}

/// Returns whether the witness of a pair is lost, while its follower is full and lacks committed
/// entries. The leader may finish its term alone, but no later leader could commit anything.
fn has_lost_two_of_three_votes(pair: &Arc<Cluster>) -> bool {
    let commit = pair.statuses().map(|status| status.commit).max().unwrap_or(0);
    let reports_loss = |status: Status| matches!(status.witness, Some(WitnessStatus::Lost { .. }));
    let is_stuck =
        |status: Status| status.disk_space == DiskSpace::Full && status.last.index < commit;
    pair.statuses().any(reports_loss) && pair.statuses().any(is_stuck)
}

/// A server may need a minute to notice a smaller state, and its follower another one.
const MAX_STEP_TIME: Duration = Duration::from_secs(200);
/// The time in which each server measures its disk, and informs its leader.
const TIME_TO_NOTICE: Duration = Duration::from_secs(3);
const DOWN_MS: u64 = 10;
/// The growth of a few commands.
const DATABASE_RESERVE_BYTES: u64 = 16 << 10;
const CHARGE_EVERY_MS: u64 = 2;
