//! Snapshots, and the entries that stay in the log after one.

use super::Core;
use crate::common::id::RaftId;
use crate::storage::SnapshotMeta;
use crate::transport::RaftMessage;

/// A state that a follower receives.
#[derive(Clone, Copy)]
pub(super) struct Transfer {
    /// The last entry in the state.
    pub(super) snapshot: u64,
    /// The last applied entry when the transfer began. The limit for the log counts from here,
    /// because the snapshot of a large state may be further back than that limit.
    pub(super) began: u64,
}

/// The entries up to which the settings let a log compaction go.
#[derive(Clone, Copy)]
struct CompactionBounds {
    /// The last entry to remove if no follower needs earlier ones.
    default: u64,
    /// A follower that is further behind than this entry does not hold the compaction back.
    min: u64,
}

impl Core {
    /// Records that a local snapshot is durable. `keep` commands before it stay in the log.
    pub(crate) fn handle_snapshot_taken(&mut self, meta: SnapshotMeta, keep: u64) {
        if self.ignores_snapshot(&meta) {
            return;
        }

        let entry = self.positions.entry(meta.log_id.index).0;
        let to = self.compaction_index(entry.min(self.applied.index), keep);
        self.step(|engine| engine.handle_snapshot_taken(meta, entry, to));
    }

    /// Records that a checkpoint is durable, and compacts the log. A state machine in a database
    /// takes checkpoints instead of snapshots.
    ///
    /// Up to `max_trailing_bytes` of the log stay, because a follower that needs a removed entry
    /// must receive the whole database. During such a transfer, up to `max_log_bytes` stay. The log
    /// always reaches back to `fallback_position`, from which the node starts if this checkpoint is
    /// corrupt.
    pub(crate) fn handle_checkpoint_taken(
        &mut self,
        meta: SnapshotMeta,
        fallback_position: u64,
        max_log_bytes: u64,
    ) {
        if self.ignores_snapshot(&meta) {
            return;
        }
        let checkpoint_entry = self.positions.entry(meta.log_id.index).0;
        let fallback_entry = self.positions.entry(fallback_position).0;

        // The log before the checkpoint is limited both in bytes and in entries.
        let sizes = &self.engine.log().sizes;
        let entry_limit = checkpoint_entry.saturating_sub(MAX_TRAILING_ENTRIES);
        let max_transfer_bytes = self.max_trailing_bytes.max(max_log_bytes);
        let bounds = CompactionBounds {
            default: sizes.first_within(checkpoint_entry, self.max_trailing_bytes).max(entry_limit),
            min: sizes.first_within(checkpoint_entry, max_transfer_bytes).max(entry_limit),
        };

        let compact_to = self.needed_by_followers(checkpoint_entry, bounds).min(fallback_entry);
        self.step(|engine| engine.handle_snapshot_taken(meta, checkpoint_entry, compact_to));
    }

    /// Keeps the log after the position of a state that `peer` receives, within the limits.
    pub(crate) fn keep_log_for(&mut self, peer: RaftId, position: u64) {
        let entry = self.positions.entry(position).0;
        let new = Transfer { snapshot: entry, began: entry };
        let transfer = self.catching_up.entry(peer).or_insert(new);
        transfer.snapshot = entry.min(transfer.snapshot);
    }

    /// Ends the effect of [`keep_log_for`](Self::keep_log_for).
    pub(crate) fn release_log(&mut self, peer: RaftId) {
        self.catching_up.remove(&peer);
    }

    /// Records whether `peer` received the snapshot that was sent to it.
    pub(crate) fn handle_snapshot_sent(&mut self, peer: RaftId, arrived: bool) {
        if !arrived {
            self.catching_up.remove(&peer);
        }
        self.step(|engine| engine.handle_snapshot_sent(peer, arrived));
        if arrived {
            self.count_received_snapshot(peer);
        }
    }

    /// Passes the header of a stored snapshot to the engine, which then installs the snapshot.
    pub(crate) fn handle_snapshot(&mut self, from: RaftId, message: RaftMessage) {
        self.step(|engine| engine.handle_snapshot(from, message));
    }

    /// Completes the installation of a snapshot after the reset of the log is durable.
    pub(crate) fn handle_installed(&mut self, number: u64) {
        let Some(index) = self.engine.handle_installed(number) else { return };
        self.applying = index;
        self.positions = self.engine.status().history.at(index).positions();
        self.update_positions();
    }

    /// Removes the entries up to the newest snapshot from the log, except those that a reachable
    /// follower still needs.
    pub(crate) fn compact_log(&mut self) {
        let snapshot = self.engine.log().snapshot_index().min(self.applied.index);
        if snapshot <= self.engine.log().base().index {
            return;
        }

        let health = self.engine.health();
        self.catching_up.retain(|peer, _| health.responds(*peer));
        let needed = self.engine.replicated_to(|peer| health.responds(peer));
        let to = self.compaction_index(snapshot, 0).min(needed);
        self.step(|engine| engine.compact(to));
    }

    /// Removes all entries up to a durable snapshot at `position`, even if followers need them.
    pub(crate) fn compact_fully(&mut self, position: u64) {
        let to = self.positions.entry(position).0.min(self.applied.index);
        self.step(|engine| engine.compact(to));
    }

    /// Limits the entries that stay before later snapshots to what fits on the disk.
    pub(crate) fn limit_kept_log(&mut self, max_bytes: u64) {
        self.max_kept_bytes = max_bytes;
    }

    /// Returns whether the log has many entries before the newest snapshot, and these are larger
    /// than the snapshot.
    pub(crate) fn has_long_log(&self) -> bool {
        let log = self.engine.log();
        let base = log.base().index;
        let snapshot = log.snapshot_index();
        let snapshot_bytes = log.snapshot_meta().map_or(0, |meta| meta.size_bytes);
        snapshot.saturating_sub(base) > MAX_OLD_ENTRIES
            && log.sizes.between(base, snapshot) > snapshot_bytes
    }

    /// Returns whether a new local snapshot is obsolete. A snapshot at the position of the newest
    /// one is not, because it replaces a corrupt one.
    fn ignores_snapshot(&self, meta: &SnapshotMeta) -> bool {
        let is_outdated = self.snapshot().is_some_and(|newest| newest.log_id > meta.log_id);
        is_outdated || self.is_installing()
    }

    /// Records that `peer` has received a snapshot, and forgets receivers that are no members.
    fn count_received_snapshot(&mut self, peer: RaftId) {
        *self.snapshot_receivers.entry(peer).or_default() += 1;

        let membership = self.engine.membership();
        self.snapshot_receivers.retain(|id, _| membership.by_raft_id(*id).is_some());
    }

    /// Returns the last entry that log compaction may remove after a snapshot at `snapshot_index`.
    ///
    /// `keep` commands before the snapshot stay in the log. Entries that a follower needs after the
    /// snapshot that it is receiving also stay. Otherwise, it would need another snapshot
    /// immediately, and this could repeat indefinitely. `max_trailing_bytes` limits both.
    fn compaction_index(&mut self, snapshot_index: u64, keep: u64) -> u64 {
        let log = self.engine.log();
        let bounds = CompactionBounds {
            default: log.commands.before_last(snapshot_index, keep),
            min: log.sizes.first_within(snapshot_index, self.max_trailing_bytes),
        };
        self.needed_by_followers(snapshot_index, bounds)
    }

    /// Returns the last entry that log compaction may remove after a snapshot at `snapshot_index`.
    ///
    /// This is normally `bounds.default`. Followers that are catching up move it back, as far as
    /// `bounds.min` and the disk space permit.
    fn needed_by_followers(&mut self, snapshot_index: u64, bounds: CompactionBounds) -> u64 {
        // The entries after the soft limit fit into the usual share of the disk. Entries that a
        // follower is known to need may take more space, back to the hard limit.
        let sizes = &self.engine.log().sizes;
        let max_needed_bytes = self.max_kept_bytes.saturating_mul(NEEDED_FACTOR);
        let soft_disk_limit = sizes.first_within(snapshot_index, self.max_kept_bytes);
        let hard_disk_limit = sizes.first_within(snapshot_index, max_needed_bytes);
        let mut compact_to = bounds.default.max(bounds.min).max(soft_disk_limit);

        // Keep the log for followers that have needed several snapshots. A distant follower would
        // otherwise get one snapshot after another, for entries that are still on their way.
        if let Some(matched) = self.slowest_repeated_receiver(bounds.min) {
            compact_to = compact_to.min(matched);
        }

        // Keep the entries that followers need after the snapshots that were sent to them.
        self.forget_transfers(bounds, hard_disk_limit);
        for (peer, transfer) in &self.catching_up {
            if let Some(progress) = self.engine.progress(*peer) {
                let received = progress.matched.max(transfer.snapshot);
                compact_to = compact_to.min(received);
            }
        }

        compact_to.max(hard_disk_limit)
    }

    /// Returns the lowest match index of the responding followers that have received several
    /// snapshots. Followers that are behind the entry `min` or the base of the log do not count.
    fn slowest_repeated_receiver(&self, min: u64) -> Option<u64> {
        if !self.is_leader() {
            return None;
        }

        let min_matched = min.max(self.engine.log().base().index);
        self.snapshot_receivers
            .iter()
            .filter(|(_, received)| **received > 1)
            .filter(|(peer, _)| self.responds(**peer))
            .filter_map(|(peer, _)| self.engine.progress(*peer))
            .map(|progress| progress.matched)
            .filter(|matched| *matched >= min_matched)
            .min()
    }

    /// Stops keeping the log for followers that have caught up after their snapshot, or are too far
    /// behind. Only the entries after `disk_limit` fit on the disk.
    fn forget_transfers(&mut self, bounds: CompactionBounds, disk_limit: u64) {
        let is_leader = self.is_leader();
        self.catching_up.retain(|peer, transfer| {
            let Some(progress) = self.engine.progress(*peer) else { return false };
            let matched = progress.matched;
            let received = matched.max(transfer.snapshot);

            let has_caught_up = matched > transfer.snapshot && matched >= bounds.default;
            let is_too_far_behind =
                received.max(transfer.began) < bounds.min || received < disk_limit;
            is_leader && !has_caught_up && !is_too_far_behind
        });
    }
}

/// With this factor, entries for followers may be as large as the space that is left.
const NEEDED_FACTOR: u64 = 4;
/// The number of entries before the newest snapshot that a node keeps for a failed server while it
/// sleeps. The log store needs about 40 bytes of memory for each.
const MAX_OLD_ENTRIES: u64 = 500;
/// The number of entries before a checkpoint that a node keeps at most.
const MAX_TRAILING_ENTRIES: u64 = 1_000_000;
