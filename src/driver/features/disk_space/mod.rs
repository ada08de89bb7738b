//! Keeps a server running on a full disk.
//!
//! The log says how much space commands may use beside the next snapshot
//! (`src/storage/file/space.rs`). As it shrinks, `plan.rs` asks for earlier compactions, which
//! `reclaim.rs` carries out. Without any space, a leader appends no commands, and a follower
//! informs its leader (`followers.rs`), which may send it a smaller state (`relief.rs`).
//!
//! A leader may exceed that space by a quarter of the margin, and a follower by half of it. On
//! equal disks, followers therefore store all that the leader accepts before it hears of them.
//!
//! Two kinds of commands may use more, because they lead out of a full disk: those that an operator
//! has allowed (`cleanup.rs`), and those with which the catalog of a `Host` removes or moves
//! groups.
//!
//! Its other parts:
//!
//! - `src/storage/file/space.rs` divides the disk between a reserve, the next snapshot, a margin
//!   and commands. `src/driver/snapshots/disk_use.rs` estimates the size of that snapshot.
//! - `src/core/health/space.rs`, `src/core/space.rs` and `followers.rs` track the full members, and
//!   control the replication to them.
//! - `src/handle/cleanup.rs` and `cleanup.rs` request and grant the allowance for commands that
//!   delete data.
//! - `src/host/full_disks.rs` lets a `Host` with a full disk remove and move groups.
//! - `src/handle/database_space.rs` lets a database report its space, so that commands are rejected
//!   before it fills its disk.
//! - `sqlite/src/disk.rs` measures that space for SQLite, and sizes the reserve.
//! - `sqlite/src/machine/space.rs` waits for space if a committed command still does not fit,
//!   because it can no longer be rejected.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

mod cleanup;
mod followers;
mod plan;
pub(super) mod reclaim;
pub(super) mod relief;
mod spare;

use self::cleanup::Cleanup;
use self::followers::{Leader, Succession};
use self::plan::{Origin, Refusal, SpacePlan, leader_allowance, pressure};
use self::spare::{catalog_spare_bytes, cleanup_capacity, max_cleanup_bytes, spare_bytes};
use crate::common::codec::encode;
use crate::common::id::{LogId, NodeId};
use crate::common::lock::lock;
use crate::core::{DiskDetails, disk_bytes};
use crate::driver::context::NodeContext;
use crate::driver::disk_pressure::{Allowance, Pressure, Shortage, SnapshotUse};
use crate::driver::leadership::obstacle::Obstacle;
use crate::membership::{Member, Role};
use crate::results::event::EventKind;
use crate::results::status::DiskSpace;
use crate::storage::{Claim, Room};
use crate::transport::RaftMessage;
use crate::transport::probe::{CleanupRequest, SpaceMessage};

pub(crate) struct Space {
    claim: Claim,
    /// The space for snapshots at the last tick.
    snapshots: SnapshotUse,
    /// Whether the log store has reported that it is full. Used if its free space is unknown.
    is_store_full: bool,
    /// Whether a snapshot can be expected to free space soon.
    can_take_snapshot: bool,
    /// During the upload of a backup: the size of the earlier entries that no snapshot has.
    unsaved_before_upload: Option<u64>,
    /// The time since which commands lack space that no compaction or other leader will provide.
    hopeless_since: Option<Instant>,
    plan: SpacePlan,
    level: DiskSpace,
    /// The position up to which the leader of its term needs this server to store the log.
    needed: LogId,
    next_report: Instant,
    succession: Succession,
    cleanup: Cleanup,
}

impl Space {
    pub(crate) fn new(node: &NodeContext, snapshots: SnapshotUse) -> Self {
        Self {
            claim: Claim { snapshot_bytes: snapshots.needed_bytes, ..Claim::default() },
            snapshots,
            is_store_full: false,
            can_take_snapshot: true,
            unsaved_before_upload: None,
            hopeless_since: None,
            plan: SpacePlan::default(),
            level: DiskSpace::Enough,
            needed: LogId::default(),
            next_report: node.now,
            succession: Succession::default(),
            cleanup: Cleanup::default(),
        }
    }

    pub(crate) fn log_written(&mut self, is_store_full: bool) {
        self.is_store_full = is_store_full;
    }

    /// Returns the space for the commands that this leader proposes now. `is_log_at_limit` states
    /// whether only a cleanup may add to the log, because its snapshot does not fit.
    pub(crate) fn allowance(&mut self, node: &NodeContext, is_log_at_limit: bool) -> Allowance {
        let room = self.claim_room(node);
        let quorum_has_space = followers::quorum_has_space(node, Leader::HasSpace);
        let usual = leader_allowance(room, self.copies(), quorum_has_space);
        let granted_bytes = self.cleanup.remaining_bytes(node);
        let needs_cleanup = usual.bytes == 0 || is_log_at_limit;
        if !needs_cleanup || granted_bytes == 0 {
            return usual;
        }

        // The disks may have less space by now than at the time of the grant.
        let bytes = granted_bytes.min(cleanup_capacity(node, room));
        Allowance { bytes, burst_bytes: u64::MAX, refused: None, cleanup_bytes: Some(bytes) }
    }

    /// Records what the proposals of this turn have left of their `allowance`.
    pub(crate) fn proposals_ended(&mut self, node: &mut NodeContext, allowance: &Allowance) {
        if let Some(refused_bytes) = allowance.refused {
            self.proposal_refused(node, refused_bytes);
        }

        let spent_bytes = allowance.cleanup_bytes.map_or(0, |initial| initial - allowance.bytes);
        if spent_bytes > 0 {
            self.cleanup.spend(spent_bytes);
            followers::complete_all_logs(node);
        }
    }

    /// Begins a cleanup for `requester`, or passes the request of this server to its leader.
    pub(crate) fn allow_cleanup(
        &mut self,
        node: &mut NodeContext,
        requester: NodeId,
        request: CleanupRequest,
    ) {
        if !node.core.is_leader() {
            if let Some(leader) = node.core.leader().filter(|_| requester == node.env.id) {
                node.send_probe_to(leader, SpaceMessage::Cleanup { request });
            }
            return;
        }
        // A new leader does not know what its followers lack. The requester will ask again.
        if !node.core.can_serve() {
            return;
        }

        let room = self.claim_room(node);
        let available_bytes = cleanup_capacity(node, room).min(max_cleanup_bytes(node, room));
        let granted_bytes = self.cleanup.grant(node, request, available_bytes);
        node.send_query_response(requester, request.number, encode(&granted_bytes));
    }

    /// Records that this leader could not append a proposal of `bytes`.
    fn proposal_refused(&mut self, node: &NodeContext, bytes: u64) {
        let Some(room) = self.claim_room(node) else { return };
        let needed_bytes = self.copies() * bytes;
        let excess = self.copies() * room.margin / 4;
        self.refuse(node, needed_bytes, excess, Origin::Proposal);
    }

    /// Removes the entries from an append for which this follower has no space.
    pub(crate) fn limit_append(&mut self, node: &NodeContext, append: &mut RaftMessage) {
        let Some(room) = self.claim_room(node) else { return };

        // A follower may exceed its space by half of the margin.
        let excess = room.margin / 2;
        let free_bytes = room.for_commands.saturating_add_unsigned(excess).max(0).unsigned_abs();
        let usual_bytes = share_of_append(node, append, free_bytes);
        // Otherwise, a full `Host` would never learn that it can delete a group.
        let max_bytes = usual_bytes.max(catalog_spare_bytes(node).unwrap_or(0));

        // Entries that the leader needs may use the spare bytes that this server has offered. Check
        // that they still fit, because all groups of a `Host` have offered the same bytes.
        let is_needed = self.needed.term == append.term && entry_bytes(append) <= spare_bytes(room);
        let keep_up_to = if is_needed { self.needed.index } else { 0 };

        let refused_bytes = node.core.shorten_append(append, max_bytes, keep_up_to);
        if let Some(bytes) = refused_bytes {
            self.refuse(node, bytes, excess, Origin::Append);
        }
    }

    /// Lets the other groups of a `Host` count the entries that this one will write.
    pub(crate) fn publish_claim(&mut self, node: &NodeContext) {
        let shares_disk = node.env.server.is_group() && node.env.maintenance.is_some();
        if shares_disk && self.claim != self.current_claim(node) {
            self.claim_room(node);
        }
    }

    /// Measures and reports the free disk space, and returns how far the log must be compacted.
    /// `is_restoring` states whether a backup is being restored, which prevents snapshots.
    pub(crate) fn tick(
        &mut self,
        node: &mut NodeContext,
        snapshots: SnapshotUse,
        is_restoring: bool,
    ) -> Pressure {
        // Update the space to reserve for the next snapshot.
        self.claim.snapshot_bytes = snapshots.needed_bytes;
        self.snapshots = snapshots;
        let is_automatic = node.env.config.takes_snapshots();
        self.can_take_snapshot = is_automatic && !is_restoring && !snapshots.is_too_large;
        let unsaved_bytes =
            self.unsaved_before_upload.unwrap_or_else(|| node.core.bytes_after_snapshot());
        self.unsaved_before_upload = is_restoring.then_some(unsaved_bytes);
        self.note_refused_snapshot(node);

        // Reserve that space. `room` describes what is left, and is `None` if no limit is known.
        let room = self.claim_room(node);

        // Calculate the bytes that are free for commands, now and after a full log compaction. A
        // negative number means that the reservation does not fit.
        let free_bytes = room.map_or(i64::MAX, |room| room.for_commands);
        node.shared.load.free_bytes.store(free_bytes, Ordering::Relaxed);
        let reclaimable_bytes = self.reclaimable_bytes(node, room);
        let free_after_compaction = free_bytes.saturating_add_unsigned(reclaimable_bytes);

        let had_shortage = self.plan.shortage.is_some();
        let shortage = self.plan.update_shortage(node.now, free_bytes, free_after_compaction);

        let recommended_bytes = room.map_or(0, |room| room.recommended);
        // Report the level of free space to the operator, and a shortage or its end to the leader.
        let timeout = node.env.config.election_timeout;
        let level =
            self.plan.update_level(node.now, timeout, free_after_compaction, recommended_bytes);
        self.publish_level(node, level);
        self.inform_leader(node, room, had_shortage);

        let has_full_followers = node.core.is_leader()
            && node.core.health().has_full_peer()
            && !followers::quorum_has_space(node, Leader::HasSpace);
        node.shared.load.set_has_full_followers(has_full_followers);

        let is_hopeless = (shortage.is_some() || has_full_followers) && !self.may_recover(node);
        self.hopeless_since = is_hopeless.then(|| self.hopeless_since.unwrap_or(node.now));

        match room {
            Some(room) => pressure(room, shortage, self.claim.pending_bytes),
            None => Pressure::NONE,
        }
    }

    /// Handles a follower's report about its disk, or the leader's request to store more entries.
    pub(crate) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: NodeId,
        message: SpaceMessage,
    ) {
        match message {
            SpaceMessage::Available => followers::resume(node, from),
            SpaceMessage::Cleanup { request } => {
                if node.core.membership().member(from).is_some() {
                    self.allow_cleanup(node, from, request);
                }
            }
            SpaceMessage::Discarded { replicas } => {
                if node.core.leader() == Some(from.to_raft())
                    && let Some(groups) = node.env.server.groups()
                {
                    groups.discard_early(replicas);
                }
            }
            SpaceMessage::Full { is_compacting, spare_bytes, snapshot_bytes } => {
                let details = DiskDetails { is_compacting, spare_bytes, snapshot_bytes };
                node.core.observe().handle_disk_full(from.to_raft(), details);
                followers::name_discarded_replicas(node, from);

                let leader =
                    if self.plan.shortage.is_some() { Leader::Full } else { Leader::HasSpace };
                if !followers::quorum_has_space(node, leader) {
                    followers::complete_log(node, from, spare_bytes);
                }
            }
            SpaceMessage::Needed { last } => {
                self.needed = self.needed.max(last);
                if let Some(refusal) = &mut self.plan.refusal {
                    refusal.origin = Origin::NeededAppend;
                }
            }
        }
    }

    /// Returns an obstacle if full followers block this leader. Call this once per tick.
    pub(crate) fn find_obstacle(&mut self, node: &NodeContext) -> Option<Obstacle> {
        self.succession.find_obstacle(node)
    }

    /// Returns the voter that should lead instead of this full leader, if a quorum has space.
    pub(crate) fn successor(&mut self, node: &NodeContext) -> Option<NodeId> {
        if self.level != DiskSpace::Full {
            return None;
        }
        self.succession.successor(node)
    }

    /// Returns whether a voter is full that would otherwise be a better leader.
    pub(crate) fn is_preferred_leader_full(node: &NodeContext) -> bool {
        let core = &node.core;
        let is_preferred_and_full = |member: &Member| {
            member.priority > node.env.config.priority
                && core.health().full_disk(member.id.to_raft()).is_some()
        };
        core.is_leader() && core.membership().all_members().any(is_preferred_and_full)
    }

    /// Returns whether this follower has stopped storing the log. It could not apply its own
    /// commands, so their outcome would stay unknown.
    pub(crate) fn refuses_appends(&self) -> bool {
        self.level == DiskSpace::Full
            && self.plan.refusal.is_some_and(|refusal| {
                matches!(refusal.origin, Origin::Append | Origin::Snapshot { .. })
            })
    }

    /// Returns how long a command waits for space before it is rejected, or `None` if a compaction
    /// or another leader may end that wait.
    pub(crate) fn max_wait(&self, node: &NodeContext) -> Option<Duration> {
        if self.may_recover(node) {
            return None;
        }

        // Waiting commands hold the connections that reads need. So after a lasting shortage, a
        // command waits only until the leader has heard of the space that was freed before it.
        let config = &node.env.config;
        let patience = SPACE_TIMEOUTS * config.election_timeout;
        let has_lasted = self.hopeless_since.is_some_and(|since| since + patience <= node.now);
        Some(if has_lasted { config.election_timeout / 4 } else { patience })
    }

    fn may_recover(&self, node: &NodeContext) -> bool {
        let will_have_space =
            self.plan.shortage.is_none_or(|(shortage, _)| self.will_compact(shortage));
        if !node.core.is_leader() {
            return will_have_space;
        }

        let leader = if will_have_space { Leader::HasSpace } else { Leader::Full };
        followers::quorum_will_have_space(node, leader)
    }

    /// Returns whether a compaction will end a shortage. It needs a snapshot, which must fit.
    fn will_compact(&self, shortage: Shortage) -> bool {
        shortage == Shortage::UntilCompaction && !self.snapshots.is_too_large
    }

    /// Returns whether an operator has allowed a cleanup, and this leader has some of it left.
    pub(crate) fn is_cleaning_up(&self, node: &NodeContext) -> bool {
        self.cleanup.remaining_bytes(node) > 0
    }

    /// Returns whether commands have no space, and this will not end within a moment.
    pub(crate) fn is_full(&self) -> bool {
        self.level == DiskSpace::Full || matches!(self.plan.shortage, Some((Shortage::Lasting, _)))
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.plan.shortage.is_some()
    }

    /// Tells the log how much space this node will need, and returns the space that is left.
    /// Returns `None` if nothing is known that limits the log.
    fn claim_room(&mut self, node: &NodeContext) -> Option<Room> {
        let Some(maintenance) = &node.env.maintenance else {
            return self.is_store_full.then_some(FULL_STORE).or_else(|| full_database(node));
        };

        self.claim = self.current_claim(node);
        match maintenance.claim(self.claim) {
            None if self.is_store_full => {
                Some(Room { total: maintenance.allocated_bytes(), ..FULL_STORE })
            }
            None => full_database(node),
            room => room,
        }
    }

    /// Returns how often a command must fit: in the log, and perhaps in the next snapshot.
    fn copies(&self) -> u64 {
        if self.snapshots.written_growth.is_some() { 2 } else { 1 }
    }

    fn current_claim(&self, node: &NodeContext) -> Claim {
        let core = &node.core;
        let uncommitted = core.uncommitted_bytes();
        let mut unsaved = core.bytes_after_snapshot().max(uncommitted);

        // An uploaded backup replaces the state, so it adds only its excess to the next snapshot.
        if let Some(earlier_bytes) = self.unsaved_before_upload {
            unsaved -= unsaved.saturating_sub(earlier_bytes).min(self.claim.snapshot_bytes);
        }

        // A group whose followers are full must not keep the others from writing.
        let can_commit = core.is_leader() && followers::quorum_has_space(node, Leader::HasSpace);
        let written_growth = self.snapshots.written_growth;
        Claim {
            snapshot_bytes: self.claim.snapshot_bytes,
            pending_bytes: core.pending_disk_bytes(),
            unsaved_bytes: written_growth.map_or(0, |written| unsaved.saturating_sub(written)),
            uncommitted_bytes: if can_commit { uncommitted } else { 0 },
            database_spare_bytes: database_spare_bytes(node),
        }
    }

    /// Returns the space that a new snapshot and a full compaction would free.
    fn reclaimable_bytes(&self, node: &NodeContext, room: Option<Room>) -> u64 {
        let used_bytes = room.map_or(0, |room| room.log_bytes + room.unsaved_bytes);
        let mut log_bytes = used_bytes.saturating_add(self.claim.pending_bytes);

        // Without automatic snapshots, the newest entries stay until the application takes one.
        if !node.env.config.takes_snapshots() {
            log_bytes = log_bytes.saturating_sub(node.core.bytes_after_snapshot());
        }
        log_bytes.saturating_add(self.snapshots.older_bytes)
    }

    /// Counts a snapshot of the leader that did not fit like a refused entry. Otherwise, neither
    /// the operator nor the leader would learn why this follower stays behind.
    fn note_refused_snapshot(&mut self, node: &NodeContext) {
        let applied = node.core.applied().index;
        self.plan.refusal.take_if(
            |refusal| matches!(refusal.origin, Origin::Snapshot { commit } if commit < applied),
        );

        let bytes = node.shared.reception.refused_bytes.swap(0, Ordering::Relaxed);
        if bytes > 0 {
            self.refuse(node, bytes, 0, Origin::Snapshot { commit: node.core.commit() });
        }
    }

    /// Records that an entry of `bytes` did not fit, although it may exceed the space by `excess`.
    fn refuse(&mut self, node: &NodeContext, bytes: u64, excess: u64, origin: Origin) {
        let bytes = bytes.cast_signed().saturating_sub_unsigned(excess);
        let expires_at = node.now + REFUSAL_TIMEOUTS * node.env.config.election_timeout;
        self.plan.refusal = Some(Refusal { bytes, origin, expires_at });
    }

    /// Publishes the level of the disk space, if it has changed.
    fn publish_level(&mut self, node: &NodeContext, level: DiskSpace) {
        if level == self.level {
            return;
        }

        self.level = level;
        node.shared.status.publish(|state, status| {
            state.is_disk_full = level == DiskSpace::Full;
            status.disk_space = level;
            // Notify the watchers of the status.
            true
        });
        // The Raft groups of a `Host` share one disk, so they do not each record an event.
        if !node.env.server.is_group() {
            node.shared.record_with(EventKind::DiskSpace(level), describe_free_space(node));
        }
    }

    /// Tells the leader when a shortage begins and ends, and once per heartbeat interval between.
    fn inform_leader(&mut self, node: &mut NodeContext, room: Option<Room>, was_short: bool) {
        let message = if let Some((shortage, _)) = self.plan.shortage
            && let Some(room) = room
        {
            if was_short && node.now < self.next_report {
                return;
            }
            self.describe_shortage(node, shortage, room)
        } else if was_short {
            SpaceMessage::Available
        } else {
            return;
        };

        self.next_report = node.now + node.env.config.heartbeat_interval;

        // Any voter may be the next leader. Unless it knows, it appends its waiting commands at
        // once, and one that no quorum can store blocks the membership changes behind it.
        let informs_voters = self.level == DiskSpace::Full;
        let leader = node.core.leader();
        node.send_probes(message, |member| {
            leader == Some(member.id.to_raft()) || (informs_voters && member.role == Role::Voter)
        });
    }

    /// Returns the report of a full disk, which may offer space for entries that the leader needs.
    fn describe_shortage(
        &self,
        node: &NodeContext,
        shortage: Shortage,
        room: Room,
    ) -> SpaceMessage {
        let is_compacting = shortage == Shortage::UntilCompaction;

        // The spare bytes are reserved for the next snapshot, so a compaction must come first. That
        // is impossible during a restore, where it waits for an entry that this server lacks, and
        // if the snapshot does not fit before some data is deleted.
        let awaits_snapshot = self.can_take_snapshot && node.core.commands_since_snapshot() > 0;
        // If the current segment must end first, new entries would keep all of it on the disk, and
        // leave no snapshot that frees it.
        let must_compact_first = is_compacting && (awaits_snapshot || room.needs_new_segment);

        let may_spare = self.level == DiskSpace::Full && !must_compact_first;
        let usual_spare_bytes = if may_spare { spare_bytes(room) } else { 0 };
        let spare_bytes = catalog_spare_bytes(node).unwrap_or(usual_spare_bytes);
        let is_compacting = self.will_compact(shortage);
        SpaceMessage::Full {
            is_compacting,
            spare_bytes,
            snapshot_bytes: self.snapshots.state_bytes,
        }
    }
}

/// Returns the space by which the database may grow for further commands, if it reports that.
fn database_spare_bytes(node: &NodeContext) -> Option<i64> {
    let reported = (*lock(&node.shared.database_spare_bytes))?;

    // A sleeping group cannot renew its claim, which would then limit the others for too long.
    if node.shared.with_state(|state| state.is_asleep) {
        return None;
    }

    // The commands that are in the log must be applied, and each may add its size to the database.
    Some(reported.saturating_sub_unsigned(node.core.unapplied_bytes()))
}

/// Returns the room of a log with unknown free space, if the database has none left.
fn full_database(node: &NodeContext) -> Option<Room> {
    let is_full = database_spare_bytes(node).is_some_and(|bytes| bytes <= 0);
    is_full.then_some(Room { log_bytes: 0, ..FULL_STORE })
}

/// Names the measured space, which omits the blocks that a file system reserves for root.
fn describe_free_space(node: &NodeContext) -> String {
    match node.env.maintenance.as_ref().and_then(|log| log.free_bytes()) {
        Some(bytes) => format!("the volume of the log has {bytes} bytes available"),
        None => String::new(),
    }
}

/// Returns how many of the `free_bytes` of a follower one append may use.
///
/// A database grows by the commands too, and that counts only once they are in the log. So a
/// follower that catches up takes a long append in parts, which keeps the reserve of its database
/// free. A single entry may use all the space, as it does on the leader.
fn share_of_append(node: &NodeContext, append: &RaftMessage, free_bytes: u64) -> u64 {
    if database_spare_bytes(node).is_none() {
        return free_bytes;
    }

    let sizes = append.entries.iter().map(|entry| disk_bytes(&entry.data));
    let largest_entry = sizes.max().unwrap_or(0);
    largest_entry.clamp(free_bytes / 2, free_bytes)
}

fn entry_bytes(append: &RaftMessage) -> u64 {
    append.entries.iter().map(|entry| entry.data.len() as u64).sum()
}

/// What is assumed of a store that only says that it is full: a few more writes will succeed, and a
/// compaction may help.
const FULL_STORE: Room = Room {
    for_commands: 0,
    total: 128 << 10,
    margin: 0,
    log_bytes: 1 << 40,
    needs_new_segment: false,
    unsaved_bytes: 0,
    uncommitted_bytes: 0,
    recommended: 0,
    nodes: 1,
};
/// The election timeouts for which the first commands wait on full disks. A shortage may look
/// lasting for a moment, and a database measures its space only once per second.
const SPACE_TIMEOUTS: u32 = 2;
/// The number of election timeouts for which a refused entry counts. A leader repeats an append
/// after eight at most.
const REFUSAL_TIMEOUTS: u32 = 10;
