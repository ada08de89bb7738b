//! Decides from the measured space how much commands may use, and how far the log must shrink. This
//! file only computes.

use std::time::{Duration, Instant};

use crate::driver::disk_pressure::{Allowance, Pressure, Shortage};
use crate::results::status::DiskSpace;
use crate::storage::Room;

/// What earlier measurements and refusals still mean for the next decision.
#[derive(Default)]
pub(super) struct SpacePlan {
    pub(super) refusal: Option<Refusal>,
    /// The shortage at the last tick, and its beginning.
    pub(super) shortage: Option<(Shortage, Instant)>,
    /// The space at which the disk is no longer low.
    low_until_bytes: u64,
}

/// An entry that did not fit, although smaller ones may.
#[derive(Clone, Copy)]
pub(super) struct Refusal {
    /// The space for commands with which it would have fitted.
    pub(super) bytes: i64,
    pub(super) origin: Origin,
    pub(super) expires_at: Instant,
}

/// Where a refused entry came from.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Origin {
    /// This server has received it as a follower.
    Append,
    /// The same, but the leader has since found that its whole log fits into the spare bytes.
    NeededAppend,
    /// This server wanted to propose it as the leader.
    Proposal,
    /// It was a whole snapshot. The refusal ends when this follower gets beyond its `commit` index.
    Snapshot { commit: u64 },
}

impl SpacePlan {
    /// Records and returns whether the disk lacks space for new commands, and whether a log
    /// compaction would help. Returns `None` if there is enough space.
    pub(super) fn update_shortage(
        &mut self,
        now: Instant,
        free_bytes: i64,
        free_after_compaction: i64,
    ) -> Option<Shortage> {
        // Any free byte is enough, unless a recently refused entry still does not fit.
        if let Some(refusal) = self.refusal
            && (refusal.bytes <= free_bytes || refusal.expires_at <= now)
        {
            self.refusal = None;
        }
        let required_bytes = self.refusal.map_or(1, |refusal| refusal.bytes.max(1));
        if free_bytes >= required_bytes {
            self.shortage = None;
            return None;
        }

        let shortage = if free_after_compaction < required_bytes {
            Shortage::Lasting
        } else {
            Shortage::UntilCompaction
        };
        let since = self.shortage.map_or(now, |(_, since)| since);
        self.shortage = Some((shortage, since));
        Some(shortage)
    }

    /// Decides whether the disk is full, is low on space or has enough.
    pub(super) fn update_level(
        &mut self,
        now: Instant,
        timeout: Duration,
        free_after_compaction: i64,
        recommended: u64,
    ) -> DiskSpace {
        // The disk counts as full only after the election `timeout`. Most shortages end with the
        // next snapshot, and need neither an operator nor an election.
        let is_full = self.shortage.is_some_and(|(_, since)| since + timeout <= now);

        let is_low = self.update_low_threshold(free_after_compaction, recommended);

        if is_full {
            DiskSpace::Full
        } else if is_low {
            DiskSpace::Low
        } else {
            DiskSpace::Enough
        }
    }

    /// Updates the threshold for low disk space, and returns whether the space is below it.
    fn update_low_threshold(&mut self, free_after_compaction: i64, recommended: u64) -> bool {
        // Hysteresis: the space varies with each snapshot, so a low disk stays low until it has a
        // quarter more than is recommended.
        let usable_bytes = free_after_compaction.max(0).unsigned_abs();
        let is_low = usable_bytes < recommended.max(self.low_until_bytes);
        if is_low {
            let recommended_with_margin = recommended / 4 * 5;
            self.low_until_bytes = self.low_until_bytes.max(recommended_with_margin);
        } else {
            self.low_until_bytes = 0;
        }
        is_low
    }
}

/// Returns the space for the commands of a leader. Each of them must fit `copies` times.
pub(super) fn leader_allowance(
    room: Option<Room>,
    copies: u64,
    quorum_has_space: bool,
) -> Allowance {
    let Some(room) = room else {
        let bytes = if quorum_has_space { u64::MAX } else { 0 };
        return Allowance { bytes, burst_bytes: u64::MAX, refused: None, cleanup_bytes: None };
    };

    // A leader may exceed its space by a quarter of the margin.
    let bytes = if quorum_has_space && room.for_commands > 0 {
        room.for_commands.unsigned_abs() / copies + room.margin / 4
    } else {
        0
    };

    // Limit the uncommitted commands, or one burst could take the space for the growth of the
    // state. Each `Host` could also fill its disk with commands that never commit, because no
    // other `Host` can store them.
    let burst_bytes = (bytes / UNCOMMITTED_PART).saturating_sub(room.uncommitted_bytes);
    Allowance { bytes, burst_bytes, refused: None, cleanup_bytes: None }
}

/// Returns how the log must shrink for the space on its disk.
///
/// Leaves most of the space to the commands that arrive during a snapshot, and to a state that has
/// grown. The groups of a `Host` get equal shares, once their common log is large.
pub(super) fn pressure(room: Room, shortage: Option<Shortage>, pending_bytes: u64) -> Pressure {
    let is_write_at_risk = pending_bytes > 0 && room.total == 0;

    let free_bytes = room.for_commands.max(0).unsigned_abs();
    if room.log_bytes < free_bytes / 3 || room.margin == 0 {
        return Pressure { shortage, is_write_at_risk, ..Pressure::NONE };
    }

    Pressure {
        max_new_bytes: (free_bytes / 3).max(room.margin / 4) / room.nodes,
        max_kept_bytes: (free_bytes / 4).max(room.margin) / room.nodes,
        shortage,
        is_write_at_risk,
    }
}

/// The uncommitted commands of all leaders on a disk may be this part of the commands that fit.
const UNCOMMITTED_PART: u64 = 4;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::Runtime as _;
    use crate::runtime::sim::Sim;

    const SECOND: Duration = Duration::from_secs(1);

    fn start() -> Instant {
        Sim::new(1).process(1).now()
    }

    fn room(for_commands: i64, log_bytes: u64) -> Room {
        Room {
            for_commands,
            total: 10_000,
            margin: 400,
            log_bytes,
            needs_new_segment: false,
            unsaved_bytes: 0,
            uncommitted_bytes: 0,
            recommended: 0,
            nodes: 1,
        }
    }

    #[test]
    fn shortage_lasts_unless_a_compaction_makes_room_for_the_refused_entry() {
        let now = start();
        for (refused, free, after_compaction, expected) in [
            (None, 1, 1, None),
            (None, 0, 1, Some(Shortage::UntilCompaction)),
            (None, -9, 0, Some(Shortage::Lasting)),
            (Some(50), 50, 50, None),
            (Some(50), 49, 50, Some(Shortage::UntilCompaction)),
            (Some(50), 49, 49, Some(Shortage::Lasting)),
        ] {
            let expires_at = now + SECOND;
            let refusal =
                refused.map(|bytes| Refusal { bytes, origin: Origin::Append, expires_at });
            let mut plan = SpacePlan { refusal, ..SpacePlan::default() };
            assert_eq!(plan.update_shortage(now, free, after_compaction), expected, "{free}");
        }
    }

    #[test]
    fn level_ignores_a_brief_shortage_and_a_small_recovery() {
        let (start, mut plan) = (start(), SpacePlan::default());
        for (second, free, level) in [
            (0, 100, DiskSpace::Enough),
            (1, 0, DiskSpace::Low),
            (2, 0, DiskSpace::Full),
            (3, 124, DiskSpace::Low),
            (4, 125, DiskSpace::Enough),
        ] {
            let now = start + second * SECOND;
            plan.update_shortage(now, free, free);
            assert_eq!(plan.update_level(now, SECOND, free, 100), level, "second {second}");
        }
    }

    #[test]
    fn leader_needs_space_on_its_own_disk_and_on_a_quorum() {
        for (free, copies, quorum_has_space, bytes) in [
            (Some(1_000), 1, true, 1_100),
            (Some(1_000), 2, true, 600),
            (Some(1_000), 1, false, 0),
            (Some(0), 1, true, 0),
            (None, 1, true, u64::MAX),
            (None, 1, false, 0),
        ] {
            let room = free.map(|free| room(free, 0));
            assert_eq!(leader_allowance(room, copies, quorum_has_space).bytes, bytes, "{free:?}");
        }
    }

    #[test]
    fn log_is_limited_once_it_has_a_third_of_the_free_space() {
        for (free, log_bytes, max_new_bytes) in
            [(3_000, 999, u64::MAX), (3_000, 1_000, 1_000), (0, 1_000, 100)]
        {
            assert_eq!(pressure(room(free, log_bytes), None, 0).max_new_bytes, max_new_bytes);
        }
    }
}
