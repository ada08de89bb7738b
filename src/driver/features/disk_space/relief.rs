//! Sends the state to a full follower, although the log still has the entries that it lacks.
//!
//! Those entries may have deleted most of the data, but the follower has no space to store them.
//! The leader keeps its log, so nothing is lost if the snapshot does not fit either. The follower
//! replaces its own log only when the snapshot is durable, as after any other transfer.

use std::time::{Duration, Instant};

use crate::common::id::RaftId;
use crate::driver::context::NodeContext;
use crate::driver::snapshots::Snapshots;
use crate::driver::snapshots::exports::has_member;
use crate::driver::snapshots::results::Captures;
use crate::driver::snapshots::source::Source;
use crate::storage::SnapshotMeta;

pub(crate) struct Relief {
    /// The earliest time at which the state is offered to full followers.
    next_relief: Instant,
}

impl Relief {
    pub(crate) fn new(node: &NodeContext) -> Self {
        Self { next_relief: node.now }
    }

    /// Sends the state to the full followers that it would help. Call this once per tick.
    pub(crate) fn relieve_full_followers(
        &mut self,
        node: &mut NodeContext,
        snapshots: &mut Snapshots,
    ) {
        if node.now < self.next_relief || snapshots.has_pending_exports() {
            return;
        }

        for follower in stuck_followers(node) {
            if snapshots.source.has_state_in_file(node) {
                self.send_file_if_helpful(node, snapshots, follower);
            } else if snapshots.may_stream(node) && may_need_capture(node, follower) {
                // Only a capture shows the size of a database.
                snapshots.request_offer(follower);
                self.next_relief = node.now + CAPTURE_INTERVAL;
            }
        }
    }

    /// Sends the database that was captured for a full follower, or else drops the capture.
    pub(crate) fn send_capture_if_helpful(
        &mut self,
        node: &mut NodeContext,
        snapshots: &mut Snapshots,
        to: RaftId,
        Captures { meta, mut readers }: Captures,
    ) {
        // A large database may have needed minutes to find its size.
        let elapsed = (node.now + CAPTURE_INTERVAL).saturating_duration_since(self.next_relief);
        self.next_relief += PAUSE_FACTOR * elapsed;

        if is_helpful(node, snapshots, to, &meta)
            && let Some(reader) = readers.pop()
        {
            node.core.pause_for_snapshot(to, meta.log_id.index);
            snapshots.send_capture(node, to, meta, reader);
        }
    }

    fn send_file_if_helpful(
        &mut self,
        node: &mut NodeContext,
        snapshots: &mut Snapshots,
        to: RaftId,
    ) {
        let Some(meta) = node.core.snapshot().cloned() else { return };
        if snapshots.schedule.must_replace() || !is_helpful(node, snapshots, to, &meta) {
            return;
        }

        self.next_relief = node.now + FILE_INTERVAL;
        node.core.pause_for_snapshot(to, meta.log_id.index);
        snapshots.send_file(node, to, meta);
    }
}

/// Streams the state to the new members, if the snapshot file that would list them does not fit on
/// the disk of this leader. Call this once per tick.
pub(crate) fn stream_to_new_members(node: &mut NodeContext, snapshots: &mut Snapshots) {
    if !snapshots.disk.lacks_space() || node.shared.fence.is_closed() {
        return;
    }
    let Some(newest) = node.core.snapshot().cloned() else { return };

    let members = node.core.membership().members().map(|member| member.id.to_raft());
    let is_waiting = |id: &RaftId| node.core.awaits_snapshot(*id) && !has_member(&newest, *id);
    let waiting: Vec<RaftId> = members.filter(is_waiting).collect();
    for to in waiting {
        if snapshots.backoff.must_wait(node, to) {
            continue;
        }
        node.core.pause_for_snapshot(to, newest.log_id.index);
        snapshots.stream_state(node, to);
    }
}

/// Returns whether a new snapshot file may show that the state fits on a follower again.
pub(crate) fn is_awaited_by_full_follower(node: &NodeContext, snapshots: &Snapshots) -> bool {
    // This leader has space, and must not spend most of its time on a state that stays large.
    let is_affordable =
        snapshots.schedule.age(node.now) >= PAUSE_FACTOR * snapshots.source.snapshot_cost().time;
    let stuck = stuck_followers(node);
    if stuck.is_empty() || !is_affordable || !snapshots.source.has_state_in_file(node) {
        return false;
    }

    // A new file would replace the one that a server is receiving with a chance of success.
    let receivers: Vec<RaftId> = snapshots.receivers().collect();
    receivers.len() < stuck.len() && receivers.iter().all(|id| stuck.contains(id))
}

/// Returns whether a snapshot fits on a full follower, and is smaller than either the entries
/// that it replaces or the follower's own state.
fn is_helpful(node: &NodeContext, snapshots: &Snapshots, to: RaftId, meta: &SnapshotMeta) -> bool {
    let core = &node.core;
    let Some(disk) = core.health().full_disk(to) else { return false };
    let Some(missing) = core.missing_bytes_up_to(to, meta.log_id.index) else { return false };

    let max_bytes = match snapshots.source {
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
