//! Disks that change data after its fsync.

use std::sync::Arc;

use kontiki::runtime::Runtime as _;

use super::{Action, Run};
use crate::checker::Invariant;
use crate::plan::Fault;

impl Run {
    /// Damages synced data on the disk of a server.
    pub(super) fn damage(&mut self, fault: &Fault, now: u64) {
        let (Fault::BitFlip { server }
        | Fault::FileVanishes { server }
        | Fault::Misdirected { server }) = *fault
        else {
            return;
        };
        if !self.can_lose(&[server]) {
            return;
        }
        let cluster = Arc::clone(&self.cluster);
        cluster.kill(server);
        let process = cluster.sim.process(server);
        let mut directories = cluster.directories(server, &process);
        if process.random().is_multiple_of(4) {
            // Sometimes damage the snapshots first, because there are fewer of them.
            directories.reverse();
        }
        let mut each = directories.iter();
        let (damaged, what) = match fault {
            Fault::FileVanishes { .. } => (each.any(|files| files.lose_file()), "a file was lost"),
            Fault::Misdirected { .. } => {
                (each.any(|files| files.misplace_sector()), "a sector was misplaced")
            }
            _ => (each.any(|files| files.flip_bit("")), "a bit was flipped on a disk"),
        };
        if damaged {
            cluster.checker.sometimes(what);
            let is_one_bit = matches!(fault, Fault::BitFlip { .. });
            self.note_corruption(server, if is_one_bit { 1 } else { usize::MAX });
        }
        self.schedule_at(now + 100, Action::Start(server));
    }

    /// Flips a bit on the disk of a running server, whose page cache hides it.
    pub(super) fn rot(&mut self, n: u64, must_heal: bool) {
        if self.cluster.options.disks.scrub_timeouts == 0 {
            return;
        }
        match must_heal && !self.has_loss() {
            true => self.without_other_faults(|run| run.check_healing(n)),
            false => drop(self.flip_while_running(n)),
        }
    }

    /// Returns the node of the server if a bit was flipped.
    fn flip_while_running(&self, n: u64) -> Option<kontiki::Raft> {
        let (cluster, process) = (&self.cluster, self.cluster.sim.process(n));
        let raft = cluster.raft(n).filter(|_| !cluster.uses_path(n) && self.can_lose(&[n]))?;
        cluster.checker.membership().member(raft.id())?;
        let [log, snapshots] = cluster.directories(n, &process);
        // The snapshots of a host's catalog begin with a key of zeros.
        let prefix = if cluster.options.groups > 0 { "0000000000000000" } else { "snapshot-" };
        let is_flipped = match process.random().is_multiple_of(3) {
            true => snapshots.flip_bit_below_cache(prefix),
            false => log.flip_bit_below_cache("log-"),
        };
        is_flipped.then(|| self.note_corruption(n, 1)).map(|()| raft)
    }

    fn check_healing(&mut self, n: u64) {
        let cluster = Arc::clone(&self.cluster);
        let Some(raft) = self.flip_while_running(n) else { return };
        let before = raft.status().counters;
        // An unreadable entry that is not applied yet stops the server.
        let runs = |run: &Self| {
            let status = raft.status();
            let is_member = run.cluster.checker.membership().member(status.id).is_some();
            run.cluster.raft(n).is_some() && status.stop_reason.is_none() && is_member
        };
        // The pass that is in progress may have read the bit already.
        let is_done = |run: &Self| {
            let status = raft.status();
            !runs(run) || status.counters.scrubs > before.scrubs + 1 && !status.has_corrupt_files
        };
        let within = 100 * cluster.options.election_timeout() + cluster.options.max_start_time();
        if !self.until_progress_ends(within, is_done) {
            return self.violated(Invariant::DamageFound, &format!("server {n} does not heal"));
        }
        if runs(self) {
            if raft.status().counters.corrupt_files > before.corrupt_files {
                cluster.checker.sometimes("scrubbing healed a disk");
            }
            cluster.checker.healed(raft.id());
            cluster.groups.set_damaged(n, false);
            self.crash(n, self.now_ms());
        }
    }

    fn note_corruption(&self, n: u64, records: usize) {
        let cluster = &self.cluster;
        cluster.note_disk_failure(n);
        cluster.checker.damaged(cluster.id(n));
        cluster.groups.set_damaged(n, true);
        cluster.log_files.add_corrupt_records(n, records);
        if cluster.has_other_directory(n) {
            cluster.note_damaged_directory(n);
        }
    }
}
