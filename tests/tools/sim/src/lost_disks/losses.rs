//! Takes the disks and the addresses of servers away.

use std::time::Duration;

use super::network::endpoint;
use super::world::{DATA, STRANGER};
use super::{Loss, Run, WAIT_MS};

impl Run {
    /// Injects a loss. Returns when all machines are switched on, and no stranger runs.
    pub(super) fn lose(&mut self, n: u64, loss: Loss) {
        let world = self.world.clone();
        let voters = world.options.voters;
        let next = n % voters + 1;
        world.checker.count(|counts| counts.disk_faults += 1);
        match loss {
            // A group may have its majority on these two.
            Loss::ErasedWithNext if voters >= 5 && world.options.groups == 0 => {
                self.erase(&[n, next], 0)
            }
            Loss::ErasedWithNext => self.erase(&[n], 0),
            Loss::Erased { off_ms } => self.erase(&[n], off_ms),
            Loss::ErasedWhileRunning => {
                world.checker.sometimes("the directory of a running server was deleted");
                self.replace_directory(n, || world.sim.remove_directory(n, DATA));
            }
            Loss::ExchangedAddresses => {
                world.checker.sometimes("two servers exchanged their addresses");
                [n, next].into_iter().for_each(|n| world.kill(n));
                let first = world.with(n, |machine| machine.address.clone());
                let second = world.with(next, |one| std::mem::replace(&mut one.address, first));
                world.with(n, |machine| machine.address = second);
                [n, next].into_iter().for_each(|n| world.start(n));
            }
            Loss::LateMount { off_ms, mount_ms } => self.mount_late(&[n], off_ms, mount_ms),
            Loss::LateMounts { count, mount_ms } => {
                let servers = (0..count.min(voters)).map(|more| (n - 1 + more) % voters + 1);
                self.mount_late(&servers.collect::<Vec<_>>(), 0, mount_ms);
            }
            Loss::Stranger => {
                world.checker.sometimes("a stranger had the address of a voter that was off");
                world.kill(n);
                self.run_stranger(n, "stranger".to_owned(), None);
                world.start(n);
            }
            Loss::Twin => {
                let Some((leader, _)) = world.leader() else { return };
                let n = if n == leader { next } else { n };
                world.checker.sometimes("a stranger had the address of a voter that was cut off");
                world.checker.count(|counts| counts.partitions += 1);
                world.network.partition(&endpoint(n), &endpoint(leader));
                self.run_stranger(n, format!("n{n}"), Some(leader));
                world.network.heal();
            }
        }
    }

    /// Restarts a machine with an empty directory. Returns where its disk is.
    pub(super) fn unmount(&mut self, n: u64) -> String {
        self.world.kill(n);
        self.world.with(n, |machine| machine.has_old_data = false);
        self.hide(n)
    }

    fn erase(&mut self, servers: &[u64], off_ms: u64) {
        self.world.checker.sometimes("a server started with an empty directory");
        for &n in servers {
            self.world.kill(n);
            self.world.sim.remove_directory(n, DATA);
        }
        self.wait(Duration::from_millis(off_ms));
        servers.iter().for_each(|&n| self.world.start(n));
    }

    fn mount_late(&mut self, servers: &[u64], off_ms: u64, mount_ms: u64) {
        let world = self.world.clone();
        let disks: Vec<(u64, String)> = servers.iter().map(|&n| (n, self.unmount(n))).collect();
        self.wait(Duration::from_millis(off_ms));
        servers.iter().for_each(|&n| world.start(n));
        self.wait(Duration::from_millis(mount_ms));
        for (n, disk) in disks {
            world.checker.sometimes("a disk was mounted late");
            let below = self.name_hidden(n);
            self.replace_directory(n, || {
                world.sim.move_directory(n, DATA, &below);
                world.sim.move_directory(n, &disk, DATA);
            });
        }
    }

    /// Changes the directory of a machine, except in the few milliseconds in which it is opened or
    /// moved: the library does not protect these.
    fn replace_directory(&mut self, n: u64, replace: impl FnOnce()) {
        self.until(Duration::from_secs(60), |world| !world.with(n, |machine| machine.is_busy));
        self.world.note(n, "gets another directory");
        replace();
        let now = self.world.sim.elapsed();
        self.world.with(n, |machine| {
            machine.has_old_data = false;
            machine.replaced_at = machine.handle.as_ref().map(|_| now);
        });
    }

    fn hide(&mut self, n: u64) -> String {
        let name = self.name_hidden(n);
        self.world.sim.move_directory(n, DATA, &name);
        name
    }

    fn name_hidden(&mut self, n: u64) -> String {
        let name = format!("hidden-{}", self.hidden.len());
        self.hidden.push((n, name.clone()));
        name
    }

    /// Runs an empty server at the address of machine `n` for twice the waiting time.
    fn run_stranger(&mut self, n: u64, name: String, only_for: Option<u64>) {
        let world = self.world.clone();
        let address = world.with(n, |machine| machine.address.clone());
        world.with(STRANGER, |stranger| (stranger.name, stranger.address) = (name, address));
        world.lock().stranger_for = only_for;
        world.start(STRANGER);
        self.wait(Duration::from_millis(2 * WAIT_MS));
        world.kill(STRANGER);
        world.sim.remove_directory(STRANGER, DATA);
    }
}
