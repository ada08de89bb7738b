//! Takes the disks and the addresses of servers away.

use std::sync::Arc;
use std::time::Duration;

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

impl Run {
    /// Injects a loss, and a disturbance of one step of the return. Other faults continue.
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
        let steps = |run: &mut Self| {
            let (mut aim, wait) =
                (Some(Aim { server, step, disturbance }), run.cluster.options.replace_lost_after());
            // The version rises soon after the cluster has formed.
            run.until(wait, |run| run.cluster.checker.membership().version().kontiki >= VERSION);
            run.lose(server, loss, &mut aim);
            run.until_disturbed(&mut aim, 4 * wait, |run| run.cluster.has_all_places());
        };
        match loss {
            // Another failure could let the unwatched server join, or separate those that move.
            Loss::ExchangedAddresses | Loss::Stranger | Loss::Twin => {
                self.without_other_faults(steps)
            }
            // Until it notices the loss, a leader could work alone, and write only to that disk.
            Loss::ErasedWhileRunning if self.cluster.options.witness => {
                self.without_other_faults(steps);
            }
            _ => self.with_other_faults(steps),
        }
    }

    /// Returns whether a quorum may lose its disks in this run.
    pub(crate) fn may_exceed_budget(&self) -> bool {
        self.cluster.options.lost_disks == Some(LossLimit::OnlyHidden)
    }

    /// Stops a machine, and lets it find an empty directory at its next start.
    pub(super) fn unmount(&mut self, n: u64, keeps_database: bool) -> Unmounted {
        let cluster = Arc::clone(&self.cluster);
        cluster.kill(n);
        let directory = self.hide(n);
        let volume = (!keeps_database).then(|| cluster.replace_volume(n, Volume::default()));
        let is_damaged = cluster.checker.is_damaged(cluster.id(n));
        cluster.forget_id(n);
        Unmounted { directory, volume, is_damaged }
    }

    fn lose(&mut self, n: u64, loss: Loss, aim: &mut Option<Aim>) {
        let cluster = Arc::clone(&self.cluster);
        let voters = cluster.options.voters;
        let from_n = |count: u64| (0..count.min(voters)).map(|more| (n - 1 + more) % voters + 1);
        match loss {
            Loss::Erased { off_ms } => self.erase(&[n], off_ms, aim),
            // "A pair with a witness is degraded" in Guarantees: a small disk can be the other
            // fault that lets a leader work alone. Its commands are then lost with its disk.
            Loss::ErasedWhileRunning
                if cluster.options.witness && cluster.options.volume_bytes().is_some() =>
            {
                self.erase(&[n], 0, aim)
            }
            Loss::ErasedWhileRunning if self.wait_for_budget(&[n]) => self.erase_running(n),
            Loss::ErasedWhileRunning => {}
            Loss::ErasedWithNext => {
                let both: Vec<u64> = from_n(2).collect();
                let count = if self.can_lose(&both) { both.len() } else { 1 };
                self.erase(&both[..count], 0, aim);
            }
            Loss::ExchangedAddresses => self.exchange_addresses(n, n % voters + 1),
            Loss::LateMount { off_ms, mount_ms } => self.mount_late(&[n], off_ms, mount_ms, aim),
            Loss::LateMounts { count, mount_ms } => {
                self.mount_late(&from_n(count).collect::<Vec<_>>(), 0, mount_ms, aim);
            }
            Loss::Stranger => self.run_stranger(n),
            Loss::Twin => self.run_twin(n),
        }
    }

    fn wait_for_budget(&mut self, servers: &[u64]) -> bool {
        let within = 2 * self.cluster.options.replace_lost_after();
        self.until(within, |run| run.can_lose(servers)) && !self.is_over()
    }

    fn erase(&mut self, servers: &[u64], off_ms: u64, aim: &mut Option<Aim>) {
        let cluster = Arc::clone(&self.cluster);
        if !self.wait_for_budget(servers) {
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
        if cluster.uses_path(n) || !is_member && self.has_loss() {
            return;
        }
        cluster.checker.sometimes("the directory of a running server was deleted");
        cluster.sim.remove_directory(n, &cluster.data_dir(n));
        cluster.replace_volume(n, Volume::default());
        self.directory_replaced(n);
        if !cluster.replaces_lost_servers() {
            let (operator, old) = (Arc::clone(&cluster), cluster.id(n));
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
            [a, b].into_iter().for_each(|n| self.crash(n, self.now_ms() + 1));
            cluster.exchange_addresses(a, b);
        }
    }

    fn mount_late(&mut self, servers: &[u64], off_ms: u64, mount_ms: u64, aim: &mut Option<Aim>) {
        let cluster = Arc::clone(&self.cluster);
        let is_permitted = match self.may_exceed_budget() {
            true => servers.iter().all(|&n| matches!(cluster.state(n), State::Up | State::Down)),
            // The leader keeps the place of a server that a group needs.
            false if cluster.options.groups > 0 => {
                !self.has_loss() && self.can_lose_catalog(servers)
            }
            false => self.wait_for_budget(servers),
        };
        if !is_permitted {
            return;
        }
        cluster.checker.count(|counts| counts.disk_faults += 1);
        let keeps_database =
            cluster.options.database && cluster.sim.process(0).random().is_multiple_of(2);
        let data_dirs: Vec<String> = servers.iter().map(|&n| cluster.data_dir(n)).collect();
        let unmounted: Vec<_> = servers.iter().map(|&n| cluster.id(n)).collect();
        let disks: Vec<Unmounted> =
            servers.iter().map(|&n| self.unmount(n, keeps_database)).collect();
        servers.iter().for_each(|&n| self.schedule_at(self.now_ms() + off_ms, Action::Start(n)));
        self.until_disturbed(aim, Duration::from_millis(off_ms + mount_ms), |_| false);
        for ((&n, disk), data_dir) in servers.iter().zip(disks).zip(data_dirs) {
            // The mount hides what the server has written since its start. If the cluster needs
            // that, the disk stays away ("A volume is mounted late" in Guarantees).
            let may_mount = |run: &Self| {
                let is_needed = run.cluster.checker.was_member(run.cluster.id(n))
                    && !run.may_exceed_budget()
                    && !run.can_lose(&[n]);
                // A running server may still become a voter before it notices the mount.
                let may_be_needed = run.cluster.state(n) == State::Up
                    && !run.may_exceed_budget()
                    && run.cluster.lost_members().iter().any(|id| !unmounted.contains(id));
                !is_needed && !may_be_needed && !run.cluster.uses_path(n)
            };
            let within = 2 * cluster.options.replace_lost_after();
            // An operator may have given the machine a new disk in the meantime.
            if self.until(within, may_mount) && cluster.data_dir(n) == data_dir {
                self.mount(n, disk);
            } else if !cluster.replaces_lost_servers() {
                // "Limits" in Lost disks: with an old release, only an operator replaces a voter.
                cluster.note_operator();
            }
        }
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
            Some(volume) => drop(cluster.replace_volume(n, volume)),
            None => cluster.share_database(n),
        }
        self.directory_replaced(n);
    }

    /// Records that a machine, which may be running, has another data directory.
    fn directory_replaced(&self, n: u64) {
        let (cluster, id) = (&self.cluster, self.cluster.id(n));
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
