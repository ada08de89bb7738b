//! The sizes of the volumes, and their free space.

use futures::FutureExt as _;
use kontiki::runtime::Files as _;
use kontiki::{DiskSpace, Status};

use super::Cluster;
use crate::checker::Invariant;

/// What decides the space that the stores of a server have on their volume.
#[derive(Clone, Copy, Default)]
pub(super) struct Space {
    /// The machine has replaced one with a small volume.
    is_replacement: bool,
    database_bytes: u64,
    /// The files of other programs.
    foreign_bytes: u64,
    /// The space that an operator has added until a corrupt snapshot is replaced.
    lent_bytes: u64,
    /// A state is growing beyond the size of the volume.
    is_outgrown: bool,
}

impl Cluster {
    /// Records that a state begins to outgrow the small volumes. This is a fault like any other
    /// full disk: from now on, a client may get no response from such a server.
    pub(crate) fn begin_outgrowth(&self) {
        for n in self.options.servers().filter(|&n| self.has_small_volume(n)) {
            self.with(n, |server| server.space.is_outgrown = true);
        }
    }

    pub(crate) fn is_outgrown(&self, n: u64) -> bool {
        self.with(n, |server| server.space.is_outgrown)
    }

    /// Puts a new machine with a large volume in the place of one that is no member.
    pub(crate) fn install_large_machine(&self, n: u64) {
        self.kill(n);
        self.wipe(n);
        self.with(n, |server| server.space.is_replacement = true);
    }

    /// Lets another program take the free space of a server for good.
    pub(crate) fn fill_volume(&self, n: u64) {
        let taken_bytes = self.free_bytes(n).unwrap_or(0);
        self.with(n, |server| server.space.foreign_bytes += taken_bytes);
        self.limit_volume(n);
    }

    /// Adds the space for one snapshot while older snapshots leave a server no room to replace a
    /// corrupt one. The guide demands this of the operator ("Limits" of a full disk).
    pub(crate) fn lend_space_for_corrupt_snapshots(&self) {
        if self.options.snapshots_to_keep == 1 || self.options.volume_bytes().is_none() {
            return;
        }

        let snapshot_bytes = self.options.max_snapshot_bytes();
        for n in self.options.servers() {
            let Some(status) = self.raft(n).map(|raft| raft.status()) else { continue };
            let has_lent = self.with(n, |server| server.space.lent_bytes > 0);
            let lacks_room = || self.free_bytes(n).is_some_and(|free| free < snapshot_bytes);
            let is_blocked = status.has_corrupt_files && status.snapshot_error.is_some();

            if has_lent && !status.has_corrupt_files {
                self.set_lent_bytes(n, 0);
            } else if !has_lent && is_blocked && lacks_room() {
                let reason = "older snapshots leave no room to replace a corrupt one";
                self.checker.excuse(Invariant::Progress, reason);
                self.set_lent_bytes(n, snapshot_bytes);
            }
        }
    }

    fn set_lent_bytes(&self, n: u64, bytes: u64) {
        self.with(n, |server| server.space.lent_bytes = bytes);
        self.limit_volume(n);
    }

    pub(crate) fn set_database_bytes(&self, n: u64, bytes: u64) {
        self.with(n, |server| server.space.database_bytes = bytes);
        self.limit_volume(n);
    }

    pub(super) fn limit_volume(&self, n: u64) {
        let Some(small_bytes) = self.options.volume_bytes() else { return };
        let size = if self.has_small_volume(n) { small_bytes } else { LARGE_VOLUME_BYTES };
        let space = self.with(n, |server| server.space);
        let taken_bytes = space.database_bytes + space.foreign_bytes;
        self.sim.set_volume_bytes(n, (size + space.lent_bytes).saturating_sub(taken_bytes));
    }

    pub(crate) fn has_small_volume(&self, n: u64) -> bool {
        let only_small = self.options.outgrowth.and_then(|outgrowth| outgrowth.only_small);
        let is_replacement = self.with(n, |server| server.space.is_replacement);
        !is_replacement && only_small.is_none_or(|small| small == n)
    }

    /// Returns whether the entries of a node on server `n` exceed its share of the free space.
    pub(crate) fn log_exceeds_room(&self, n: u64, status: &Status) -> bool {
        let options = &self.options;
        let log_bytes = status.log_bytes;
        let is_tight = options.volume_bytes().is_some_and(|volume| 3 * log_bytes > volume);
        if status.disk_space == DiskSpace::Enough && !is_tight {
            return false;
        }
        let Some(free_bytes) = self.free_bytes(n) else { return false };

        // The next snapshot comes first, and each entry may add its size to that snapshot.
        let margin = (options.segment_bytes / 8).max(MIN_MARGIN_BYTES);
        let snapshot_bytes = options.max_snapshot_bytes() + self.registers(n).ballast_bytes();
        let room = free_bytes.saturating_sub(snapshot_bytes + log_bytes + margin);
        log_bytes >= room / (1 + options.groups)
    }

    pub(crate) fn describe_volume(&self, n: u64) -> String {
        let [log, snapshots] = self.directories(n, &self.sim.process(n)).map(|files| {
            let listed = files.list().now_or_never().and_then(Result::ok).unwrap_or_default();
            listed.into_iter().map(|(_, bytes)| bytes).collect::<Vec<_>>()
        });
        let free = self.free_bytes(n).unwrap_or(u64::MAX);
        format!("server {n} has {free} bytes free, log files {log:?}, snapshots {snapshots:?}")
    }

    /// Returns the free space of a server, if it is limited.
    pub(crate) fn free_bytes(&self, n: u64) -> Option<u64> {
        let [log, _] = self.directories(n, &self.sim.process(n));
        log.free_bytes().now_or_never()?
    }
}

/// The space that a log leaves free for the errors of its estimates.
const MIN_MARGIN_BYTES: u64 = 16 << 10;
const LARGE_VOLUME_BYTES: u64 = 1 << 30;
