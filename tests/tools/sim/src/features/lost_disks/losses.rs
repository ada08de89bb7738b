//! Takes the disks and the addresses of servers away.

use std::sync::Arc;
use std::time::Duration;

use kontiki::NodeId;
use kontiki::runtime::Runtime as _;

use super::disturbances::Aim;
use super::{Disturbance, Loss, LossLimit, LossStep, VERSION};
use crate::cluster::{State, Volume};
use crate::plan::Fault;
use crate::run::{Action, Run};

/// A disk that is not mounted.
pub(super) struct Unmounted {
    directory: String,
    /// The durable state, unless it is on another disk.
    volume: Option<Volume>,
    is_damaged: bool,
}

/// Where a machine keeps its durable state, relative to the disk that is unmounted.
#[derive(Clone, Copy)]
pub(super) enum DatabaseDisk {
    Same,
    Separate,
}

impl Run {
    /// Takes the disk or the address of `server` away, and waits until the cluster is complete
    /// again. When the server's return reaches `step`, injects `disturbance` as a further fault.
    ///
    /// Only one such scenario of several steps runs at a time, so this one may be postponed.
    pub(crate) fn loss(
        &mut self,
        server: u64,
        loss: Loss,
        step: LossStep,
        disturbance: Disturbance,
    ) {
        if self.cluster.options.lost_disks.is_none() {
            return;
        }
        if self.is_in_scenario() {
            let fault = Fault::Loss { server, loss, step, disturbance };
            return self.schedule_at(self.now_ms() + 1_000, Action::Fault(fault));
        }

        let scenario = |run: &mut Self| {
            let mut pending_fault = Some(Aim { server, step, disturbance });
            let replace_after = run.cluster.options.replace_lost_after();
            // Automatic replacement needs this data version, which a new cluster soon activates.
            run.until(replace_after, |run| {
                run.cluster.checker.membership().version().kontiki >= VERSION
            });
            run.lose(server, loss, &mut pending_fault);
            // Run until all members are back, and inject the pending fault on the way.
            run.until_disturbed(&mut pending_fault, 4 * replace_after, |run| {
                run.cluster.has_all_places()
            });
        };

        if self.tolerates_other_faults(loss) {
            self.with_other_faults(scenario);
        } else {
            self.without_other_faults(scenario);
        }
    }

    /// Returns whether the planned faults may continue during `loss`.
    fn tolerates_other_faults(&self, loss: Loss) -> bool {
        match loss {
            // Another fault could separate the servers that exchange their addresses, or let the
            // impostor (stranger or twin) join, which no checker watches.
            Loss::ExchangedAddresses | Loss::Stranger | Loss::Twin => false,
            // After another fault, the witness could let the leader commit alone. Until it notices
            // the loss, the leader would then write commands only to the erased disk.
            Loss::ErasedWhileRunning => !self.cluster.options.witness,
            _ => true,
        }
    }

    /// Returns whether a quorum may lose its disks in this run.
    pub(crate) fn may_lose_quorum(&self) -> bool {
        self.cluster.options.lost_disks == Some(LossLimit::OnlyHidden)
    }

    /// Stops a machine, and lets it find an empty directory at its next start.
    pub(super) fn unmount(&mut self, n: u64, database: DatabaseDisk) -> Unmounted {
        let cluster = Arc::clone(&self.cluster);
        cluster.kill(n);
        let directory = self.hide(n);
        let volume = match database {
            DatabaseDisk::Same => Some(cluster.replace_volume(n, Volume::default())),
            DatabaseDisk::Separate => None,
        };
        let is_damaged = cluster.checker.is_damaged(cluster.id(n));
        cluster.forget_id(n);
        Unmounted { directory, volume, is_damaged }
    }

    /// Takes the disk or the address of server `n` away. Some kinds of loss also affect the voters
    /// with the next numbers. `aim` is a further fault that waits for a step of the server's
    /// return.
    fn lose(&mut self, n: u64, loss: Loss, aim: &mut Option<Aim>) {
        let cluster = Arc::clone(&self.cluster);
        let voters = cluster.options.voters;
        // Yields `n` and the voters after it. Their numbers begin at 1, and wrap around.
        let next_voters =
            |count: u64| (0..count.min(voters)).map(|offset| (n - 1 + offset) % voters + 1);
        let no_downtime_ms = 0;

        match loss {
            Loss::Erased { off_ms } => self.erase(&[n], off_ms, aim),
            // If a small disk fills up, the witness can let the leader commit alone, and its
            // commands would be lost with its disk. So stop the server before erasing it ("A pair
            // with a witness is degraded" in Guarantees).
            Loss::ErasedWhileRunning
                if cluster.options.witness && cluster.options.volume_bytes().is_some() =>
            {
                self.erase(&[n], no_downtime_ms, aim)
            }
            Loss::ErasedWhileRunning => {
                if self.wait_until_can_lose(&[n]) {
                    self.erase_running(n);
                }
            }
            Loss::ErasedWithNext => {
                let both: Vec<u64> = next_voters(2).collect();
                let count = if self.can_lose(&both) { both.len() } else { 1 };
                self.erase(&both[..count], no_downtime_ms, aim);
            }
            Loss::ExchangedAddresses => {
                let next_voter = n % voters + 1;
                self.exchange_addresses(n, next_voter);
            }
            Loss::LateMount { off_ms, mount_ms } => self.mount_late(&[n], off_ms, mount_ms, aim),
            Loss::LateMounts { count, mount_ms } => {
                self.mount_late(
                    &next_voters(count).collect::<Vec<_>>(),
                    no_downtime_ms,
                    mount_ms,
                    aim,
                );
            }
            // A server with another name takes the address of the stopped voter.
            Loss::Stranger => self.run_stranger(n),
            // The leader reaches an empty server of the same name, while the voter still runs.
            Loss::Twin => self.run_twin(n),
        }
    }

    /// Waits until the cluster can survive the loss of these servers, and returns whether it can.
    fn wait_until_can_lose(&mut self, servers: &[u64]) -> bool {
        let within = 2 * self.cluster.options.replace_lost_after();
        self.until(within, |run| run.can_lose(servers)) && !self.is_over()
    }

    fn erase(&mut self, servers: &[u64], off_ms: u64, aim: &mut Option<Aim>) {
        let cluster = Arc::clone(&self.cluster);
        if !self.wait_until_can_lose(servers) {
            return;
        }

        cluster.checker.sometimes("a server started with an empty directory");
        cluster.checker.count(|counts| counts.disk_faults += 1);
        for &n in servers {
            cluster.kill(n);
            self.replace_after(n, off_ms);
        }
        self.until_disturbed(aim, Duration::from_millis(off_ms + 100), |_| false);
    }

    fn erase_running(&mut self, n: u64) {
        let cluster = Arc::clone(&self.cluster);
        // Before a new server notices the loss, it may be promoted. The budget counts only members.
        let is_member = cluster.checker.membership().member(cluster.id(n)).is_some();
        if cluster.uses_path(n) || (!is_member && self.has_loss()) {
            return;
        }

        cluster.checker.sometimes("the directory of a running server was deleted");
        cluster.sim.remove_directory(n, &cluster.data_dir(n));
        cluster.replace_volume(n, Volume::default());
        self.directory_replaced(n);
        if !cluster.replaces_lost_servers() {
            let operator = Arc::clone(&cluster);
            let old = cluster.id(n);
            cluster.note_operator();
            cluster.operate(async move { operator.remove_lost_member(old).await });
        }
    }

    fn exchange_addresses(&mut self, a: u64, b: u64) {
        let cluster = Arc::clone(&self.cluster);
        let within = 2 * cluster.options.replace_lost_after();
        let is_settled = |run: &Self| run.cluster.has_settled_members() && !run.has_loss();
        if a == b || !self.until(within, is_settled) || !cluster.running_voters().contains(&a) {
            return;
        }
        if cluster.running_voters().contains(&b) && !self.is_moving() {
            cluster.checker.sometimes("two servers exchanged their addresses");
            for n in [a, b] {
                self.crash(n, self.now_ms() + 1);
            }
            cluster.exchange_addresses(a, b);
        }
    }

    /// Stops servers for `off_ms`, starts them without their disks, and mounts the disks `mount_ms`
    /// later. `aim` is a further fault that waits for a step of a server's return.
    ///
    /// Does nothing if this would cost the quorum, unless the run is meant to test that.
    fn mount_late(&mut self, servers: &[u64], off_ms: u64, mount_ms: u64, aim: &mut Option<Aim>) {
        let cluster = Arc::clone(&self.cluster);
        let is_permitted = self.wait_until_may_unmount(servers);
        if !is_permitted {
            return;
        }

        // Restart the servers with empty directories.
        cluster.checker.count(|counts| counts.disk_faults += 1);
        let database_disk = self.draw_database_disk();
        let data_dirs: Vec<String> = servers.iter().map(|&n| cluster.data_dir(n)).collect();
        let old_ids: Vec<NodeId> = servers.iter().map(|&n| cluster.id(n)).collect();
        let mut disks = Vec::new();
        for &n in servers {
            disks.push(self.unmount(n, database_disk));
        }
        for &n in servers {
            self.schedule_at(self.now_ms() + off_ms, Action::Start(n));
        }

        // Run for the whole time until the mount, and inject `aim` if its step is reached.
        let ends_early = |_: &Self| false;
        self.until_disturbed(aim, Duration::from_millis(off_ms + mount_ms), ends_early);

        // Mount each disk as soon as this is safe.
        for ((&n, disk), data_dir) in servers.iter().zip(disks).zip(data_dirs) {
            let within = 2 * cluster.options.replace_lost_after();
            let may_mount = self.until(within, |run| run.may_mount(n, &old_ids));
            // An operator may have given the machine a new disk in the meantime.
            if may_mount && cluster.data_dir(n) == data_dir {
                self.mount(n, disk);
            } else if !cluster.replaces_lost_servers() {
                // The disk stays lost. With an old release, only an operator replaces a voter
                // ("Limits" in Lost disks), so tell the checks that this run needs one.
                cluster.note_operator();
            }
        }
    }

    /// Returns whether `servers` may start without their disks. Only a run without groups that must
    /// keep its quorum waits for that.
    fn wait_until_may_unmount(&mut self, servers: &[u64]) -> bool {
        if self.may_lose_quorum() {
            servers.iter().all(|&n| matches!(self.cluster.state(n), State::Up | State::Down))
        } else if self.cluster.options.groups > 0 {
            // Only the cluster of all servers (the catalog) must keep its quorum. The groups get
            // their replicas back, because the leader does not remove a server that a group needs.
            !self.has_loss() && self.can_lose_catalog(servers)
        } else {
            self.wait_until_can_lose(servers)
        }
    }

    /// Draws where the state is kept. Half of the time, a database is on another disk than the data
    /// directory.
    fn draw_database_disk(&self) -> DatabaseDisk {
        let cluster = &self.cluster;
        let is_separate =
            cluster.options.database && cluster.sim.process(0).random().is_multiple_of(2);
        if is_separate { DatabaseDisk::Separate } else { DatabaseDisk::Same }
    }

    /// Returns whether the old disk of a server may return. The mount hides what the server has
    /// written since its start, so the cluster must not need that ("A volume is mounted late" in
    /// Guarantees).
    fn may_mount(&self, n: u64, unmounted: &[NodeId]) -> bool {
        let cluster = &self.cluster;
        if self.may_lose_quorum() {
            return !cluster.uses_path(n);
        }

        let is_needed = cluster.checker.was_member(cluster.id(n)) && !self.can_lose(&[n]);
        // A running server may still become a voter before it notices the mount.
        let may_replace_other = cluster.lost_members().iter().any(|id| !unmounted.contains(id));
        let may_complete_pair =
            cluster.options.voters > 1 && cluster.checker.membership().voters().count() == 1;
        let may_be_needed =
            cluster.state(n) == State::Up && (may_replace_other || may_complete_pair);
        !is_needed && !may_be_needed && !cluster.uses_path(n)
    }

    fn mount(&mut self, n: u64, disk: Unmounted) {
        let cluster = Arc::clone(&self.cluster);
        cluster.checker.sometimes("a disk was mounted late");
        self.hide(n);
        cluster.sim.move_directory(n, &disk.directory, &cluster.data_dir(n));
        if disk.is_damaged {
            cluster.note_damaged_directory(n);
        }
        match disk.volume {
            Some(volume) => {
                cluster.replace_volume(n, volume);
            }
            None => cluster.share_database(n),
        }
        self.directory_replaced(n);
    }

    /// Records that a machine, which may be running, has another data directory.
    fn directory_replaced(&self, n: u64) {
        let cluster = &self.cluster;
        let id = self.cluster.id(n);
        cluster.checker.note(|| format!("server {n} gets another directory"));
        cluster.checker.directory_replaced(id);
        cluster.change_directory(n);
        cluster.losses().replaced_at.insert(id, cluster.sim.elapsed());
    }

    /// Moves the data directory of a machine away, and returns its new name.
    fn hide(&self, n: u64) -> String {
        self.cluster.repair_directory(n);
        let data_dir = self.cluster.data_dir(n);
        let hidden = &mut self.cluster.losses().hidden;
        let name = format!("hidden-{}", hidden.len());
        hidden.push((n, name.clone()));
        self.cluster.sim.move_directory(n, &data_dir, &name);
        name
    }
}
