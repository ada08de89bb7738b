//! Disks that change data after its fsync.

use std::sync::Arc;

use kontiki::runtime::Runtime as _;

use super::{Action, Run};
use crate::checker::Invariant;
use crate::plan::Fault;

impl Run {
    /// Kills a server, corrupts durable data on its disk, and schedules its restart. Does nothing
    /// unless the cluster survives the loss of this server.
    pub(super) fn damage(&mut self, fault: &Fault, now_ms: u64) {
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
            // The log normally comes first. Sometimes prefer the directory of the snapshots.
            directories.reverse();
        }

        // Each closure tries to corrupt a directory, and `any` stops at the first success.
        // `situation` names the coverage counter.
        let mut candidates = directories.iter();
        let (is_corrupt, situation) = match fault {
            Fault::FileVanishes { .. } => {
                (candidates.any(|files| files.lose_file()), "a file was lost")
            }
            Fault::Misdirected { .. } => {
                (candidates.any(|files| files.misplace_sector()), "a sector was misplaced")
            }
            // Only `BitFlip` is left. The empty prefix matches all file names.
            _ => (candidates.any(|files| files.flip_bit("")), "a bit was flipped on a disk"),
        };
        if is_corrupt {
            cluster.checker.sometimes(situation);
            // A flipped bit corrupts one record of the log, and the other faults any number.
            let max_records = if matches!(fault, Fault::BitFlip { .. }) { 1 } else { usize::MAX };
            self.note_corruption(server, max_records);
        }

        let down_ms = 100;
        self.schedule_at(now_ms + down_ms, Action::Start(server));
    }

    /// Flips a bit on the disk of a running server, whose page cache hides it.
    pub(super) fn rot(&mut self, n: u64, must_heal: bool) {
        if self.cluster.options.disks.scrub_timeouts == 0 {
            return;
        }
        if must_heal && !self.has_loss() {
            self.without_other_faults(|run| run.check_healing(n));
        } else {
            self.flip_while_running(n);
        }
    }

    /// Flips a bit in the log or a snapshot of running server `n`. Only the disk changes, not the
    /// page cache. Returns the server's node, or `None` if it is not safe or possible to flip a bit
    /// now.
    fn flip_while_running(&self, n: u64) -> Option<kontiki::Raft> {
        let cluster = &self.cluster;
        let process = self.cluster.sim.process(n);
        let raft = cluster.raft(n)?;
        let is_member = cluster.checker.membership().member(raft.id()).is_some();
        if cluster.uses_path(n) || !self.can_lose(&[n]) || !is_member {
            return None;
        }

        let [log, snapshots] = cluster.directories(n, &process);
        // On a multi-group server, select the snapshots of the group that lists all other groups.
        // Their file names begin with zeros.
        let prefix = if cluster.options.groups > 0 { "0000000000000000" } else { "snapshot-" };
        let hits_snapshot = process.random().is_multiple_of(3);
        let is_flipped = if hits_snapshot {
            snapshots.flip_bit_below_cache(prefix)
        } else {
            log.flip_bit_below_cache("log-")
        };
        if !is_flipped {
            return None;
        }

        let corrupt_records = 1;
        self.note_corruption(n, corrupt_records);
        Some(raft)
    }

    /// Flips a bit on the disk of running server `n`. Its periodic verification of the files
    /// (scrubbing) must then repair the disk, unless the server stops.
    fn check_healing(&mut self, n: u64) {
        let cluster = Arc::clone(&self.cluster);
        let Some(raft) = self.flip_while_running(n) else { return };
        self.checks(Invariant::DamageFound);
        let counters_before = raft.status().counters;

        // An unreadable entry that is not applied yet stops the server.
        let is_running_member = |run: &Self| {
            let status = raft.status();
            let is_member = run.cluster.checker.membership().member(status.id).is_some();
            run.cluster.raft(n).is_some() && status.stop_reason.is_none() && is_member
        };
        // Wait for two passes of scrubbing, because the pass in progress may be past the bit
        // already.
        let is_done = |run: &Self| {
            let status = raft.status();
            let is_scrubbed = status.counters.scrubs > counters_before.scrubs + 1;
            !is_running_member(run) || (is_scrubbed && !status.has_corrupt_files)
        };
        let within = 100 * cluster.options.election_timeout() + cluster.options.max_start_time();
        if !self.until_progress_ends(within, is_done) {
            return self.violated(Invariant::DamageFound, &format!("server {n} does not heal"));
        }

        if is_running_member(self) {
            if raft.status().counters.corrupt_files > counters_before.corrupt_files {
                cluster.checker.sometimes("scrubbing healed a disk");
            }
            cluster.checker.healed(raft.id());
            cluster.groups.set_damaged(n, false);
            // Restart the server, so that it has to read the repaired files.
            let restart_at_ms = self.now_ms();
            self.crash(n, restart_at_ms);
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
