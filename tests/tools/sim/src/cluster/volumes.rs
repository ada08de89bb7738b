//! The sizes of the volumes, and their free space.

use futures::FutureExt as _;
use kontiki::runtime::Files as _;
use kontiki::{DiskSpace, Status};

use super::Cluster;

impl Cluster {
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
        let room = free_bytes.saturating_sub(options.max_snapshot_bytes() + log_bytes + margin);
        log_bytes >= room / (1 + options.groups)
    }

    /// Returns the free space of a server, if it is limited.
    pub(crate) fn free_bytes(&self, n: u64) -> Option<u64> {
        let [log, _] = self.directories(n, &self.sim.process(n));
        log.free_bytes().now_or_never()?
    }
}

/// The space that a log leaves free for the errors of its estimates.
const MIN_MARGIN_BYTES: u64 = 16 << 10;
