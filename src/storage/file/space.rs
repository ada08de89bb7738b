//! Divides the space of the disk. It goes to these uses, in this order:
//!
//! 1. The *reserve* is allocated in the log, so that no other program can take it. Votes, internal
//!    entries and compactions use it.
//! 2. The next snapshot. Without it, a full log could never be compacted. A database reserves space
//!    for its growth instead.
//! 3. The *margin*, for commands in flight and for the errors of all estimates.
//! 4. Commands get the rest, the *slack*.
//!
//! Only whole segments can be freed, so they become shorter together with the slack.

use std::collections::{BTreeMap, BTreeSet};

use super::segment::Format;
use crate::storage::{Claim, Room};

#[derive(Default)]
pub(super) struct Space {
    segment_bytes: u64,
    pub(super) reserve: u64,
    /// The last measurement of the disk, or `None` if it cannot be measured.
    pub(super) free: Option<u64>,
    /// What the snapshots have in addition to `free`, because they are on another volume.
    pub(super) free_for_snapshots: u64,
    /// Counts the measurements of the writer, which outdate those that are in progress.
    pub(super) measurements: u64,
    pub(super) log: LogUse,
    claims: BTreeMap<u64, Claim>,
    /// The claims for snapshots by size, each with its node.
    snapshots: BTreeSet<(u64, u64)>,
    /// The spare bytes of the databases in ascending order, each with its node.
    databases: BTreeSet<(i64, u64)>,
    pending_bytes: u64,
    unsaved_bytes: u64,
    uncommitted_bytes: u64,
}

/// The bytes that the files of the log occupy.
#[derive(Clone, Copy, Default)]
pub(super) struct LogUse {
    /// Segments before the current one.
    pub(super) closed: u64,
    /// The header and the first record of the current segment.
    pub(super) first_record: u64,
    /// Its other records.
    pub(super) current: u64,
    /// The rest of the current segment, and the next one.
    pub(super) allocated: u64,
    /// Compacted segments that wait to be reused.
    pub(super) recycled: u64,
    /// Whether the disk has refused space that seemed free, for example because of a quota.
    pub(super) hit_disk_full: bool,
}

impl Space {
    pub(super) fn new(format: Format, segment_bytes: u64) -> Self {
        let min_reserve = match format {
            Format::Single => MIN_RESERVE_BYTES,
            // The reserve must fit into a segment, beside its first record and some commands.
            Format::Shared => MIN_SHARED_RESERVE_BYTES.min(segment_bytes / 4),
        };
        let reserve = (segment_bytes / 16).max(min_reserve).min(MAX_RESERVE_BYTES);
        Self { segment_bytes, reserve, ..Self::default() }
    }

    /// Replaces the claim of a node. `None` removes the node.
    pub(super) fn set_claim(&mut self, node: u64, claim: Option<Claim>) {
        let old = match claim {
            Some(claim) => self.claims.insert(node, claim),
            None => self.claims.remove(&node),
        };
        let old = old.unwrap_or_default();
        let new = claim.unwrap_or_default();

        self.pending_bytes = self.pending_bytes + new.pending_bytes - old.pending_bytes;
        self.unsaved_bytes = self.unsaved_bytes + new.unsaved_bytes - old.unsaved_bytes;
        self.uncommitted_bytes =
            self.uncommitted_bytes + new.uncommitted_bytes - old.uncommitted_bytes;

        if old.snapshot_bytes != new.snapshot_bytes {
            self.snapshots.remove(&(old.snapshot_bytes, node));
            if new.snapshot_bytes > 0 {
                self.snapshots.insert((new.snapshot_bytes, node));
            }
        }

        if let Some(spare_bytes) = old.database_spare_bytes {
            self.databases.remove(&(spare_bytes, node));
        }
        if let Some(spare_bytes) = new.database_spare_bytes {
            self.databases.insert((spare_bytes, node));
        }
    }

    /// Returns what all claims leave, or `None` if the free space is unknown or the disk has
    /// refused it.
    pub(super) fn room(&self) -> Option<Room> {
        let usable = self.usable()?;
        if self.log.hit_disk_full {
            return None;
        }

        let pending = self.with_first_records(self.pending_bytes);
        Some(Room {
            for_commands: self.slack()?.saturating_sub_unsigned(pending),
            total: usable.saturating_sub(self.reserve + pending),
            margin: self.margin(),
            log_bytes: self.log_bytes(),
            needs_new_segment: self.is_current_too_long(),
            unsaved_bytes: self.unsaved_bytes,
            uncommitted_bytes: self.uncommitted_bytes,
            recommended: self.snapshot() + RECOMMENDED_SEGMENTS * self.segment_bytes,
            nodes: self.claims.len().max(1) as u64,
        })
    }

    /// Returns what fits beside half of the reserve. The removal of a group may use the other half.
    pub(super) fn catalog_bytes(&self) -> u64 {
        let usable = match self.usable() {
            _ if self.log.hit_disk_full => self.log.allocated,
            Some(usable) => usable.max(self.log.allocated),
            None => u64::MAX,
        };
        usable.saturating_sub(self.reserve / 2 + self.pending_bytes)
    }

    /// Returns what fits beside the reserve even if the disk provides no further space.
    pub(super) fn allocated_bytes(&self) -> u64 {
        self.log.allocated.saturating_sub(self.reserve + self.pending_bytes)
    }

    /// Returns whether commands have no space.
    pub(super) fn is_full(&self) -> bool {
        self.slack_part(1) == 0
    }

    /// Returns whether the log has used more space than is left for it.
    pub(super) fn is_tight(&self) -> bool {
        self.log_bytes() >= self.slack_part(1)
    }

    /// Returns whether the unused end of a segment must be freed before a record of `bytes` begins
    /// the next one. The commands in that record have counted on it.
    pub(super) fn needs_unused_end(&self, bytes: u64) -> bool {
        self.segment_len() < self.segment_bytes || self.is_tight() || bytes > self.slack_part(2)
    }

    /// Returns the length of new segments.
    pub(super) fn segment_len(&self) -> u64 {
        self.slack_part(8).max(self.min_segment_len()).min(self.segment_bytes)
    }

    /// Returns the length of a new segment that fits now, or `None` if there is no space for one.
    ///
    /// Unless the segment `is_urgent`, it must leave the space of the next snapshot free. While a
    /// snapshot is being written (`is_saving`), the last free bytes stay with that snapshot.
    pub(super) fn fitting_len(&self, is_urgent: bool, is_saving: bool) -> Option<u64> {
        let free = self.free.unwrap_or(u64::MAX);
        let usual_len = self.segment_len();
        let min_len = self.min_segment_len();
        let last_resort_len = self.last_resort_len();

        let min_free = if is_saving { min_len } else { last_resort_len };
        let len = if free.saturating_sub(self.snapshot() + self.database()) >= usual_len {
            usual_len
        } else if is_urgent && free >= min_free {
            min_len.min(free)
        } else {
            return None;
        };

        // Only the reserve comes before the snapshot, which is the one way to free older segments.
        // The snapshot also gets half of the rest, because its size is an estimate.
        let reserved = last_resort_len.saturating_add(self.snapshot());
        match free.checked_sub(reserved) {
            Some(rest) => Some(len.min(last_resort_len + rest / 2)),
            None => Some(len),
        }
    }

    /// Returns whether a new segment fits only if the current one frees its unused end.
    pub(super) fn fits_only_in_unused_end(&self) -> bool {
        let len = self.last_resort_len();
        self.free.is_some_and(|free| free < len && free + self.log.allocated >= len)
    }

    /// Returns whether the log should return space that it has allocated in advance. The next
    /// snapshot needs it to be free, and may be larger than the last one.
    pub(super) fn has_excess(&self) -> bool {
        let unused = self.log.allocated + self.log.recycled;
        unused.saturating_sub(2 * self.min_segment_len()) > self.slack_part(2)
    }

    /// Returns whether the current segment should end early, so that a compaction can free it.
    pub(super) fn is_current_too_long(&self) -> bool {
        self.log.current > self.slack_part(4).max(self.min_used_bytes())
    }

    /// Returns the margin. Each group of a `Host` needs a part of it for its votes and checkpoints.
    fn margin(&self) -> u64 {
        (self.segment_bytes / 8).clamp(16 << 10, 8 << 20).max(4 * self.log.first_record)
    }

    /// Returns the space that the log must leave to the next snapshot: the largest claim, and the
    /// growth of all groups. Groups whose snapshots do not fit together retry one by one.
    fn snapshot(&self) -> u64 {
        let largest = self.snapshots.last().map_or(0, |(bytes, _)| *bytes);
        (largest + self.unsaved_bytes).saturating_sub(self.free_for_snapshots)
    }

    /// Returns the part of the free space that commands must not use because of a database.
    ///
    /// On a shared volume, that is the reserve of the database. If the database has a smaller
    /// volume of its own, the result limits commands as if the log were there, too.
    fn database(&self) -> u64 {
        let Some((spare_bytes, _)) = self.databases.first() else { return 0 };
        let free = self.free.unwrap_or(0).min(i64::MAX.unsigned_abs());
        free.saturating_add_signed(-spare_bytes)
    }

    /// Returns the free space and the unused space of the log, less two first records.
    ///
    /// The first record of a segment describes all groups of a `Host`, so it can be long. A
    /// compaction of all groups writes about as much, and then needs a new segment.
    fn usable(&self) -> Option<u64> {
        let LogUse { allocated, recycled, first_record, .. } = self.log;
        Some(self.free?.saturating_add(allocated + recycled).saturating_sub(2 * first_record))
    }

    /// Adds the first records of the segments that `bytes` need, if these are short and half full.
    fn with_first_records(&self, bytes: u64) -> u64 {
        let first = self.log.first_record;
        bytes + bytes.saturating_mul(2 * first) / self.min_segment_len().max(3 * first).max(1)
    }

    fn slack(&self) -> Option<i64> {
        let usable = i64::try_from(self.usable()?).unwrap_or(i64::MAX);
        let for_state = self.snapshot() + self.database();
        Some(usable.saturating_sub_unsigned(self.reserve + for_state + self.margin()))
    }

    /// Returns a part of the slack, which has no limit if it is unknown.
    fn slack_part(&self, divisor: u64) -> u64 {
        self.slack().map_or(u64::MAX, |slack| slack.max(0).unsigned_abs() / divisor)
    }

    fn log_bytes(&self) -> u64 {
        let LogUse { closed, current, .. } = self.log;
        if current > self.min_used_bytes() { closed + current } else { closed }
    }

    /// Returns the length of records below which another segment would cost more than it frees.
    fn min_used_bytes(&self) -> u64 {
        self.reserve.max(4 * self.log.first_record)
    }

    /// Returns the length of a segment that holds only its first record and the reserve.
    fn last_resort_len(&self) -> u64 {
        (self.reserve + self.log.first_record).min(self.segment_bytes)
    }

    fn min_segment_len(&self) -> u64 {
        (2 * self.reserve + self.log.first_record).max(4 << 10).min(self.segment_bytes)
    }
}

const RECOMMENDED_SEGMENTS: u64 = 4;
const MIN_RESERVE_BYTES: u64 = 1 << 10;
/// To move a group, a `Host` stores several membership changes of that group, and the commands of
/// the catalog.
const MIN_SHARED_RESERVE_BYTES: u64 = 16 << 10;
const MAX_RESERVE_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    impl Space {
        /// Asserts that only this number of idle nodes have claims, and that the totals match them.
        pub(in crate::storage::file) fn assert_idle_nodes(&self, nodes: usize) {
            assert_eq!(self.claims.len(), nodes, "{:?}", self.claims);
            assert_eq!((self.pending_bytes, self.uncommitted_bytes), (0, 0), "{:?}", self.claims);

            let unsaved_bytes: u64 = self.claims.values().map(|claim| claim.unsaved_bytes).sum();
            assert_eq!(self.unsaved_bytes, unsaved_bytes);

            let sizes = self.claims.iter().map(|(node, claim)| (claim.snapshot_bytes, *node));
            assert_eq!(self.snapshots, BTreeSet::from_iter(sizes.filter(|(bytes, _)| *bytes > 0)));
        }
    }

    #[test]
    fn commands_get_only_what_the_fullest_database_can_spare() {
        let mut space = Space::new(Format::Single, 64 << 10);
        space.free = Some(1_000_000);
        let usual = space.room().unwrap();
        let claim = |spare| Some(Claim { database_spare_bytes: Some(spare), ..Claim::default() });

        // The first database has a larger volume than the log.
        for (spare_bytes, lost_bytes) in [(5_000_000, 0), (900_000, 100_000), (-1, 1_000_001)] {
            space.set_claim(1, claim(spare_bytes));
            space.set_claim(2, claim(2_000_000));
            let room = space.room().unwrap();
            assert_eq!(room.for_commands, usual.for_commands - lost_bytes);
            assert_eq!((room.total, room.recommended), (usual.total, usual.recommended));
        }

        space.set_claim(1, None);
        assert_eq!(space.room().unwrap().for_commands, usual.for_commands);
    }

    #[test]
    fn next_segment_leaves_space_for_the_snapshot_if_the_reserve_fits_beside_it() {
        let mut space = Space::new(Format::Single, 64 << 10);
        space.set_claim(1, Some(Claim { snapshot_bytes: 2_000, ..Claim::default() }));
        for free in (7_200..20_000).step_by(100) {
            space.free = Some(free);
            let len = space.fitting_len(true, false).unwrap();
            assert!(len >= space.reserve && free - len >= 2_500, "{len} of {free}");
        }
    }
}
