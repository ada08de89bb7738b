//! What the feature `disk_space` exchanges with commands and snapshots.

/// The disk space of the snapshots of a node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SnapshotUse {
    /// What the next snapshot still needs, apart from the growth of the state.
    pub(super) needed_bytes: u64,
    /// The part of that growth that is on the disk. `None` if new entries need no space for growth.
    pub(super) written_growth: Option<u64>,
    /// The size of the newest snapshot, or of a later attempt that was larger and has failed.
    pub(super) state_bytes: u64,
    /// The older snapshots, which a compaction may free.
    pub(super) older_bytes: u64,
    /// Whether several attempts have shown that the next snapshot does not fit.
    pub(super) is_too_large: bool,
}

/// How the log must shrink for the space on its disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pressure {
    /// The size of the entries after the newest snapshot at which the next one is due.
    pub(super) max_new_bytes: u64,
    /// The size of the entries that may stay before a snapshot.
    pub(super) max_kept_bytes: u64,
    pub(super) shortage: Option<Shortage>,
    /// Whether entries that were already accepted fit only into the reserve, or not at all.
    pub(super) is_write_at_risk: bool,
}

impl Pressure {
    pub(super) const NONE: Self = Self {
        max_new_bytes: u64::MAX,
        max_kept_bytes: u64::MAX,
        shortage: None,
        is_write_at_risk: false,
    };
}

/// The reason why commands have no space.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Shortage {
    /// The state does not fit, so a compaction would not help.
    Lasting,
    /// The log and older snapshots occupy the space.
    UntilCompaction,
}

/// The space for the commands that a leader proposes in one turn.
#[derive(Debug)]
pub(super) struct Allowance {
    pub(super) bytes: u64,
    /// A further limit, which the last proposal may exceed.
    pub(super) burst_bytes: u64,
    /// The size of the proposal that did not fit.
    pub(super) refused: Option<u64>,
    /// The initial `bytes`, if the disks are full and a cleanup has provided them.
    pub(super) cleanup_bytes: Option<u64>,
}

impl Allowance {
    /// Takes `bytes` if they fit. Returns `false` if these or earlier bytes were refused.
    pub(super) fn take(&mut self, bytes: u64) -> bool {
        if bytes <= self.bytes && self.burst_bytes > 0 {
            self.bytes -= bytes;
            self.burst_bytes = self.burst_bytes.saturating_sub(bytes);
        } else {
            self.refused = Some(bytes);
        }
        self.refused.is_none()
    }
}
