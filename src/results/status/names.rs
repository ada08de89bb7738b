//! The names of the values in a status, for metrics. Values that hashicorp/raft has, too, have the
//! same names.

use std::time::UNIX_EPOCH;

use super::{Counters, DiskSpace, Health, Status};
use crate::membership::LostDiskStep::{KeepsOldData, Vacant};
use crate::membership::WitnessStatus::Ready;
use crate::results::comparison::Comparison;

impl Status {
    /// Returns the names and values of the gauges. The status numbers single commands (positions),
    /// but the gauges have log indexes, so that their differences count entries.
    pub(crate) fn gauges(&self) -> [(&'static str, f64); 23] {
        let flag = |is_set: bool| f64::from(u8::from(is_set));
        let log_index = |position| self.positions.entry(position).0 as f64;
        let disk_steps = || self.lost_disks.iter().map(|lost| lost.step);
        let waiting_disks = disk_steps().filter(|step| !matches!(step, KeepsOldData | Vacant));
        let witness_is_not_ready = self.witness.as_ref().is_some_and(|status| *status != Ready);

        let comparison = self.comparison.as_ref();
        let compared_at = comparison.and_then(|last| last.began.duration_since(UNIX_EPOCH).ok());

        [
            (IS_READY, flag(self.health() == Health::Ready)),
            ("raft.disk.isFull", flag(self.disk_space == DiskSpace::Full)),
            ("raft.disk.isLow", flag(self.disk_space != DiskSpace::Enough)),
            ("raft.disk.isStalled", flag(self.disk_stalled_since.is_some())),
            ("raft.fsm.isStalled", flag(self.is_busy_for_long)),
            ("raft.isOverloaded", flag(self.is_overloaded)),
            ("raft.lostDisks.isVacant", flag(disk_steps().any(|step| step == Vacant))),
            ("raft.lostDisks.keepsOldData", flag(disk_steps().any(|step| step == KeepsOldData))),
            ("raft.lostDisks.waiting", waiting_disks.count() as f64),
            ("raft.migration.hasFailed", flag(self.migration_error.is_some())),
            ("raft.scrub.isCorrupt", flag(self.has_corrupt_files)),
            ("raft.snapshots.areFailing", flag(self.snapshot_error.is_some())),
            ("raft.states.areDifferent", flag(comparison.is_some_and(Comparison::has_difference))),
            ("raft.states.lastComparison", compared_at.unwrap_or_default().as_secs_f64()),
            ("raft.states.missing", comparison.map_or(0, |last| last.missing.len()) as f64),
            ("raft.witness.isAlone", flag(self.alone_since.is_some())),
            ("raft.witness.isNotReady", flag(witness_is_not_ready)),
            ("raft.appliedIndex", log_index(self.applied)),
            ("raft.commitIndex", log_index(self.commit)),
            ("raft.lastIndex", log_index(self.last.index)),
            ("raft.peers", self.membership.members().count() as f64),
            ("raft.snapshotIndex", log_index(self.snapshot.index)),
            ("raft.term", self.term as f64),
        ]
    }
}

impl Counters {
    pub(crate) fn named(&self) -> [(&'static str, u64); 16] {
        [
            ("raft.entriesApplied", self.entries_applied),
            ("raft.joins.rejected", self.rejected_joins),
            ("raft.leaseReads", self.lease_reads),
            ("raft.messages.malformed", self.malformed),
            ("raft.messages.misdirected", self.misdirected),
            ("raft.messages.overflowed", self.overflowed),
            ("raft.messages.sendFailures", self.send_failures),
            ("raft.requests.rejected", self.rejected_requests),
            ("raft.scrub.completed", self.scrubs),
            ("raft.scrub.corruptFiles", self.corrupt_files),
            ("raft.snapshots.failed", self.snapshot_failures),
            ("raft.snapshots.installed", self.snapshots_installed),
            ("raft.snapshots.taken", self.snapshots_taken),
            ("raft.state.candidate", self.elections),
            ("raft.states.compared", self.state_comparisons),
            ("raft.states.different", self.state_differences),
        ]
    }
}

pub(crate) const IS_READY: &str = "raft.isReady";
/// A gauge for each other member, with the label `peer`.
pub(crate) const IS_SILENT: &str = "raft.peer.isSilent";
