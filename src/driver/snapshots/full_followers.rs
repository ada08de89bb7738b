//! Sends the state to a full follower, although the log still has the entries that it lacks.
//!
//! Those entries may have deleted most of the data, but the follower has no space to store them.
//! The leader keeps its log, so nothing is lost if the snapshot does not fit either. The follower
//! replaces its own log only when the snapshot is durable, as after any other transfer.

use std::sync::Arc;
use std::time::Duration;

use super::Snapshots;
use super::exports::has_member;
use super::pending_exports::Request;
use super::results::Captures;
use super::send::TransferBody;
use super::source::Source;
use crate::common::id::RaftId;
use crate::driver::context::NodeContext;
use crate::storage::SnapshotMeta;

impl Snapshots {
    /// Sends the state to the full followers that it would help. Call this once per tick.
    pub(in crate::driver) fn relieve_full_followers(&mut self, node: &mut NodeContext) {
        if node.now < self.upkeep.next_relief || !self.exports.is_empty() {
            return;
        }

        for follower in stuck_followers(node) {
            if self.source.has_state_in_file(node) {
                self.send_file_if_helpful(node, follower);
            } else if !self.live.is_full(node.now) && may_need_capture(node, follower) {
                // Only a capture shows the size of a database.
                self.exports.add(Request::Relief { to: follower });
                self.upkeep.next_relief = node.now + CAPTURE_INTERVAL;
            }
        }
    }

    /// Sends the database that was captured for a full follower, or else drops the capture.
    pub(super) fn send_capture_if_helpful(
        &mut self,
        node: &mut NodeContext,
        to: RaftId,
        Captures { meta, mut readers }: Captures,
    ) {
        // A large database may have needed minutes to find its size.
        let elapsed =
            (node.now + CAPTURE_INTERVAL).saturating_duration_since(self.upkeep.next_relief);
        self.upkeep.next_relief += PAUSE_FACTOR * elapsed;

        if self.is_helpful(node, to, &meta)
            && let Some(reader) = readers.pop()
        {
            node.core.pause_for_snapshot(to, meta.log_id.index);
            self.live.add(node, to, meta, reader);
            self.send_database(node, to);
        }
    }

    /// Returns whether a new snapshot file may show that the state fits on a follower again.
    pub(super) fn is_awaited_by_full_follower(&self, node: &NodeContext) -> bool {
        // This leader has space, and must not spend most of its time on a state that stays large.
        let is_affordable =
            self.schedule.age(node.now) >= PAUSE_FACTOR * self.source.snapshot_cost().time;
        let stuck = stuck_followers(node);
        if stuck.is_empty() || !is_affordable || !self.source.has_state_in_file(node) {
            return false;
        }

        // A new file would replace the one that a server is receiving with a chance of success.
        let receivers: Vec<RaftId> = self.transfers.receivers().collect();
        receivers.len() < stuck.len() && receivers.iter().all(|id| stuck.contains(id))
    }

    fn send_file_if_helpful(&mut self, node: &mut NodeContext, to: RaftId) {
        let Some(meta) = node.core.snapshot().cloned() else { return };
        if self.schedule.must_replace() || !self.is_helpful(node, to, &meta) {
            return;
        }

        self.upkeep.next_relief = node.now + FILE_INTERVAL;
        node.core.pause_for_snapshot(to, meta.log_id.index);
        let body = TransferBody::Stored(Arc::clone(&node.env.snapshots));
        self.start_transfer(node, to, meta, body);
    }

    /// Returns whether a snapshot fits on a full follower, and is smaller than either the entries
    /// that it replaces or the follower's own state.
    fn is_helpful(&self, node: &NodeContext, to: RaftId, meta: &SnapshotMeta) -> bool {
        let core = &node.core;
        let Some(disk) = core.health().full_disk(to) else { return false };
        let Some(missing) = core.missing_bytes_up_to(to, meta.log_id.index) else { return false };

        let max_bytes = match self.source {
            // A database needs space for the received file, and then for its own copy.
            Source::Database(_) => disk.details.spare_bytes / 2,
            // The follower has reserved its next snapshot, perhaps on another volume than the log.
            Source::Files(_) => {
                disk.details.spare_bytes.saturating_mul(2).max(disk.details.snapshot_bytes)
            }
        };
        let fits = meta.size_bytes <= max_bytes;
        let is_smaller = meta.size_bytes < missing.max(disk.details.snapshot_bytes);
        let awaits_entries = core.progress(to).is_some_and(|known| !known.receives_snapshot);
        fits && is_smaller && core.is_leader() && awaits_entries && has_member(meta, to)
    }
}

/// Returns the followers of this leader that have a lasting shortage, and lack applied entries.
fn stuck_followers(node: &NodeContext) -> Vec<RaftId> {
    let core = &node.core;
    if !core.is_leader() || !core.health().has_full_peer() {
        return Vec::new();
    }

    let is_stuck = |id: &RaftId| {
        let is_full = core.health().full_disk(*id).is_some_and(|disk| disk.is_lasting);
        is_full && core.progress(*id).is_some_and(|known| known.matched < core.applied().index)
    };
    core.membership().all_members().map(|member| member.id.to_raft()).filter(is_stuck).collect()
}

/// Returns `false` if a follower has no space at all, or gets the database anyway.
fn may_need_capture(node: &NodeContext, follower: RaftId) -> bool {
    let disk = node.core.health().full_disk(follower);
    disk.is_some_and(|disk| disk.details.spare_bytes > 0)
        && node.core.missing_bytes(follower).is_some()
}

/// The pause after a snapshot or a capture for a full follower, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 10;
/// The pause after a snapshot file was sent. The transfer may fail again and again.
const FILE_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between two captures of a database, each of which may read all of it.
const CAPTURE_INTERVAL: Duration = Duration::from_secs(60);
