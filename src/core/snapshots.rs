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

impl Core {
    /// Records that a local snapshot is durable. `keep` commands before it stay in the log.
    pub(crate) fn handle_snapshot_taken(&mut self, meta: SnapshotMeta, keep: u64) {
        // One at the same position replaces a damaged one.
        let is_outdated = self.snapshot().is_some_and(|newest| newest.log_id > meta.log_id);
        if is_outdated || self.is_installing() {
            return;
        }
        let entry = self.positions.entry(meta.log_id.index).0;
        let to = self.compaction_index(entry.min(self.applied.index), keep);
        self.step(|engine| engine.handle_snapshot_taken(meta, entry, to));
    }

    /// Like [`handle_snapshot_taken`](Self::handle_snapshot_taken), for a state in a database.
    ///
    /// The log always reaches back to the position `older`, from which the node starts if this
    /// checkpoint is corrupt. It is as long as `max_trailing_bytes` permits, because a follower
    /// that needs more receives the whole database. During such a transfer, the limit is
    /// `max_log_bytes`.
    pub(crate) fn handle_checkpoint_taken(
        &mut self,
        meta: SnapshotMeta,
        older: u64,
        max_log_bytes: u64,
    ) {
        if self.is_installing() || self.snapshot().is_some_and(|newest| newest.log_id > meta.log_id)
        {
            return;
        }
        let [entry, older] = [meta.log_id.index, older].map(|at| self.positions.entry(at).0);
        let limits = [self.max_trailing_bytes, self.max_trailing_bytes.max(max_log_bytes)];
        let [default, min] = limits.map(|max_bytes| {
            let first = self.engine.log().sizes.first_within(entry, max_bytes);
            first.max(entry.saturating_sub(MAX_TRAILING_ENTRIES))
        });
        let to = self.needed_by_followers(entry, default, min).min(older);
        self.step(|engine| engine.handle_snapshot_taken(meta, entry, to));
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
            let mut receivers = std::mem::take(&mut self.snapshot_receivers);
            receivers.entry(peer).and_modify(|is_repeated| *is_repeated = true).or_default();
            receivers.retain(|id, _| self.membership().by_raft_id(*id).is_some());
            self.snapshot_receivers = receivers;
        }
    }

    /// Passes the header of a stored snapshot to the engine, which then installs the snapshot.
    pub(crate) fn handle_snapshot(&mut self, from: RaftId, message: RaftMessage) {
        self.step(|engine| engine.handle_snapshot(from, message));
    }

    /// Completes the installation of a snapshot after the reset of the log is durable.
    pub(crate) fn handle_installed(&mut self, number: u64) {
        let Some(at) = self.engine.handle_installed(number) else { return };
        self.applying = at;
        self.positions = self.engine.status().history.at(at).positions();
        self.update_positions();
    }

    /// Removes the entries up to the newest snapshot from the log, except those that a reachable
    /// follower still needs.
    pub(crate) fn compact_log(&mut self) {
        let at = self.engine.log().snapshot_index().min(self.applied.index);
        if at <= self.engine.log().base().index {
            return;
        }
        let health = self.engine.status().health;
        self.catching_up.retain(|peer, _| health.responds(*peer));
        let needed = self.engine.replicated_to(|peer| health.responds(peer));
        let to = self.compaction_index(at, 0).min(needed);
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
        let store = self.engine.log();
        let (base, snapshot) = (store.base().index, store.snapshot_index());
        let snapshot_bytes = store.snapshot_meta().map_or(0, |meta| meta.size_bytes);
        snapshot.saturating_sub(base) > MAX_OLD_ENTRIES
            && store.sizes.between(base, snapshot) > snapshot_bytes
    }

    /// Returns the index up to which the log can be compacted after a snapshot at `at`.
    ///
    /// `keep` commands before the snapshot stay in the log. Entries that a follower needs after the
    /// snapshot that it is receiving also stay. Otherwise, it would need another snapshot
    /// immediately, and this could repeat indefinitely. `max_trailing_bytes` limits both.
    fn compaction_index(&mut self, at: u64, keep: u64) -> u64 {
        let default = self.engine.log().commands.before_last(at, keep);
        let min = self.engine.log().sizes.first_within(at, self.max_trailing_bytes);
        self.needed_by_followers(at, default, min)
    }

    /// Returns the entry after which the log must stay before a snapshot `at`: `default`, or an
    /// earlier one for a follower. `min` limits this.
    fn needed_by_followers(&mut self, at: u64, default: u64, min: u64) -> u64 {
        let (leads, log) = (self.is_leader(), self.engine.log());
        // On a small disk, entries that a follower needs get more space than those it might need.
        let limits = [self.max_kept_bytes, self.max_kept_bytes.saturating_mul(NEEDED_FACTOR)];
        let [trailing, fitting] = limits.map(|max_bytes| log.sizes.first_within(at, max_bytes));
        let base = log.base().index;
        // A distant follower would otherwise get one snapshot after another, for entries that are
        // still on their way.
        let repeated = self.snapshot_receivers.iter().filter(|(_, is_repeated)| **is_repeated);
        let followers =
            repeated.map(|(peer, _)| *peer).filter(|peer| leads && self.responds(*peer));
        let matched = followers.filter_map(|peer| Some(self.engine.progress(peer)?.matched));
        let matched = matched.filter(|matched| *matched >= min.max(base));
        let mut to = matched.fold(default.max(min).max(trailing), u64::min);
        self.catching_up.retain(|&peer, &mut Transfer { snapshot, began }| {
            let Some(progress) = self.engine.progress(peer) else { return false };
            let (matched, received) = (progress.matched, progress.matched.max(snapshot));
            let is_within = received.max(began) >= min && received >= fitting;
            let needs_log = leads && is_within && (matched <= snapshot || matched < default);
            if needs_log {
                to = to.min(received);
            }
            needs_log
        });
        to.max(fitting)
    }
}

/// With this factor, entries for followers may be as large as the space that is left.
const NEEDED_FACTOR: u64 = 4;
/// The number of entries before the newest snapshot that a node keeps for a failed server while it
/// sleeps. The log store needs about 40 bytes of memory for each.
const MAX_OLD_ENTRIES: u64 = 500;
/// The number of entries before a checkpoint that a node keeps at most.
const MAX_TRAILING_ENTRIES: u64 = 1_000_000;
