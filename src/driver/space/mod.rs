//! Keeps a server running on a full disk.
//!
//! The log says how much space commands may use beside the next snapshot
//! (`src/storage/file/space.rs`). As it shrinks, this feature asks for earlier compactions. Without
//! any, a leader appends no commands, and a follower informs its leader (`followers.rs`).
//!
//! A leader may exceed that space by a quarter of the margin, and a follower by half of it. On
//! equal disks, followers therefore store all that the leader accepts before it hears of them.

use std::time::Instant;

mod followers;

use self::followers::Succession;
use super::context::NodeContext;
use super::messages::Obstacle;
use super::pressure::{Allowance, Pressure, Shortage, SnapshotUse};
use crate::common::id::{LogId, NodeId};
use crate::membership::Member;
use crate::results::event::EventKind;
use crate::results::status::DiskSpace;
use crate::storage::{Claim, Room};
use crate::transport::RaftMessage;
use crate::transport::probe::SpaceMessage;

pub(super) struct Space {
    claim: Claim,
    /// See [`SnapshotUse`].
    written_growth: Option<u64>,
    /// What a store has reported whose free space is unknown.
    is_store_full: bool,
    is_restoring: bool,
    refusal: Option<Refusal>,
    /// The shortage at the last tick, and its beginning.
    shortage: Option<(Shortage, Instant)>,
    level: DiskSpace,
    /// The space at which the disk is no longer low.
    enough_bytes: u64,
    /// The position up to which the leader of its term needs this server to store the log.
    needed: LogId,
    next_report: Instant,
    succession: Succession,
}

/// An entry that did not fit, although smaller ones may.
#[derive(Clone, Copy)]
struct Refusal {
    /// The space for commands with which it would have fitted.
    bytes: i64,
    is_of_leader: bool,
    expires_at: Instant,
}

impl Space {
    pub(super) fn new(node: &NodeContext, snapshots: SnapshotUse) -> Self {
        Self {
            claim: Claim { snapshot_bytes: snapshots.needed_bytes, ..Claim::default() },
            written_growth: snapshots.written_growth,
            is_store_full: false,
            is_restoring: false,
            refusal: None,
            shortage: None,
            level: DiskSpace::Enough,
            enough_bytes: 0,
            needed: LogId::default(),
            next_report: node.now,
            succession: Succession::default(),
        }
    }

    pub(super) fn log_written(&mut self, is_store_full: bool) {
        self.is_store_full = is_store_full;
    }

    /// Returns the space for the commands that this leader proposes now.
    pub(super) fn allowance(&mut self, node: &NodeContext) -> Allowance {
        let room = self.room(node);
        let bytes = match room {
            _ if !followers::quorum_has_space(node, true) => 0,
            Some(Room { for_commands: ..=0, .. }) => 0,
            Some(room) => room.for_commands.unsigned_abs() / self.copies() + room.margin / 4,
            None => u64::MAX,
        };
        // Otherwise, one burst could take the space for the growth of the state. Each host could
        // also fill its disk with commands that no other one can store, and so commit.
        let burst_bytes = room.map_or(u64::MAX, |room| {
            (bytes / UNCOMMITTED_PART).saturating_sub(room.uncommitted_bytes)
        });
        Allowance { bytes, burst_bytes, refused: None }
    }

    /// Records that this leader could not append a proposal of `bytes`.
    pub(super) fn proposal_refused(&mut self, node: &NodeContext, bytes: u64) {
        if let Some(room) = self.room(node) {
            self.refuse(node, self.copies() * bytes, self.copies() * room.margin / 4, true);
        }
    }

    /// Removes the entries from an append for which this follower has no space.
    pub(super) fn limit_append(&mut self, node: &NodeContext, append: &mut RaftMessage) {
        let Some(room) = self.room(node) else { return };
        let max_bytes = room.for_commands.saturating_add_unsigned(room.margin / 2).max(0);
        // The groups of a host have all offered the same spare bytes.
        let bytes = || append.entries.iter().map(|entry| entry.data.len() as u64).sum::<u64>();
        let is_needed = self.needed.term == append.term && bytes() <= room.total / 2;
        let needed = if is_needed { self.needed.index } else { 0 };
        if let Some(bytes) = node.core.shorten_append(append, max_bytes.unsigned_abs(), needed) {
            self.refuse(node, bytes, room.margin / 2, false);
        }
    }

    /// Lets the other groups of a host count the entries that this one will write.
    pub(super) fn publish_claim(&mut self, node: &NodeContext) {
        if node.env.host.is_some()
            && node.env.maintenance.is_some()
            && self.claim != self.current_claim(node)
        {
            self.room(node);
        }
    }

    /// Reports the space of this server, and returns how its log must shrink. No snapshot is
    /// possible while the log `is_restoring` a backup.
    pub(super) fn tick(
        &mut self,
        node: &mut NodeContext,
        snapshots: SnapshotUse,
        is_restoring: bool,
    ) -> Pressure {
        self.claim.snapshot_bytes = snapshots.needed_bytes;
        self.written_growth = snapshots.written_growth;
        let room = self.room(node);
        let left = room.map_or(i64::MAX, |room| room.for_commands);
        self.refusal.take_if(|refusal| refusal.bytes <= left || refusal.expires_at <= node.now);
        let wanted = self.refusal.map_or(1, |refusal| refusal.bytes.max(1));
        let used = room
            .map_or(0, |room| room.log_bytes + room.unsaved_bytes)
            .saturating_add(self.claim.pending_bytes);
        // Only the application takes the next snapshot then.
        let is_manual = node.env.config.snapshot_after_entries == 0;
        let used =
            used.saturating_sub(if is_manual { node.core.bytes_after_snapshot() } else { 0 });
        let compacted = left.saturating_add_unsigned(used.saturating_add(snapshots.older_bytes));
        let shortage = (left < wanted).then_some(match compacted < wanted {
            true => Shortage::Lasting,
            false => Shortage::UntilCompaction,
        });
        let since = self.shortage.map(|(_, since)| since);
        self.shortage = shortage.map(|shortage| (shortage, since.unwrap_or(node.now)));
        self.update_level(node, compacted, room.map_or(0, |room| room.recommended));
        self.is_restoring = is_restoring;
        self.inform_leader(node, room, since.is_some());
        room.map_or(Pressure::NONE, |room| pressure(room, shortage))
    }

    pub(super) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: NodeId,
        message: SpaceMessage,
    ) {
        match message {
            SpaceMessage::Available => followers::resume(node, from),
            SpaceMessage::Full { is_compacting, spare_bytes } => {
                node.core.observe().handle_disk_full(from.to_raft(), is_compacting);
                if !followers::quorum_has_space(node, self.shortage.is_none()) {
                    followers::complete_log(node, from, spare_bytes);
                }
            }
            SpaceMessage::Needed { last } => self.needed = self.needed.max(last),
        }
    }

    /// Returns an obstacle if full followers block this leader. Call this once per tick.
    pub(super) fn find_obstacle(&mut self, node: &NodeContext) -> Option<Obstacle> {
        self.succession.find_obstacle(node)
    }

    /// Returns the voter that should lead instead of this full leader, if a quorum has space.
    pub(super) fn successor(&mut self, node: &NodeContext) -> Option<NodeId> {
        (self.level == DiskSpace::Full).then(|| self.succession.successor(node)).flatten()
    }

    /// Returns whether a voter is full that would otherwise be a better leader.
    pub(super) fn is_preferred_leader_full(node: &NodeContext) -> bool {
        let core = &node.core;
        let is_preferred_and_full = |member: &Member| {
            member.priority > node.env.config.priority
                && core.health().full_disk(member.id.to_raft()).is_some()
        };
        core.is_leader() && core.membership().all_members().any(is_preferred_and_full)
    }

    /// Returns whether this follower has stopped storing the log. It could not apply its own
    /// commands, so their outcome would stay unknown.
    pub(super) fn refuses_appends(&self) -> bool {
        self.level == DiskSpace::Full && self.refusal.is_some_and(|refusal| !refusal.is_of_leader)
    }

    /// Returns whether a compaction or another leader may end the wait of commands.
    pub(super) fn may_recover(&self, node: &NodeContext) -> bool {
        let will_have_space = !matches!(self.shortage, Some((Shortage::Lasting, _)));
        match node.core.is_leader() {
            true => followers::quorum_will_have_space(node, will_have_space),
            false => will_have_space,
        }
    }

    /// Returns whether commands have no space, and this will not end within a moment.
    pub(super) fn is_full(&self) -> bool {
        self.level == DiskSpace::Full || matches!(self.shortage, Some((Shortage::Lasting, _)))
    }

    pub(super) fn is_busy(&self) -> bool {
        self.shortage.is_some()
    }

    /// Returns `None` if nothing is known that limits the log.
    fn room(&mut self, node: &NodeContext) -> Option<Room> {
        let known = node.env.maintenance.as_ref().and_then(|maintenance| {
            self.claim = self.current_claim(node);
            maintenance.claim(self.claim)
        });
        known.or_else(|| self.is_store_full.then_some(FULL_STORE))
    }

    /// Returns how often a command must fit: in the log, and perhaps in the next snapshot.
    fn copies(&self) -> u64 {
        1 + u64::from(self.written_growth.is_some())
    }

    fn current_claim(&self, node: &NodeContext) -> Claim {
        let (core, uncommitted) = (&node.core, node.core.uncommitted_bytes());
        let unsaved = core.bytes_after_snapshot().max(uncommitted);
        // A group whose followers are full must not keep the others from writing.
        let can_commit = core.is_leader() && followers::quorum_has_space(node, true);
        Claim {
            snapshot_bytes: self.claim.snapshot_bytes,
            pending_bytes: core.pending_disk_bytes(),
            unsaved_bytes: self.written_growth.map_or(0, |written| unsaved.saturating_sub(written)),
            uncommitted_bytes: if can_commit { uncommitted } else { 0 },
        }
    }

    fn refuse(&mut self, node: &NodeContext, bytes: u64, excess: u64, is_of_leader: bool) {
        let bytes = bytes.cast_signed().saturating_sub_unsigned(excess);
        let expires_at = node.now + REFUSAL_TIMEOUTS * node.env.config.election_timeout;
        self.refusal = Some(Refusal { bytes, is_of_leader, expires_at });
    }

    fn update_level(&mut self, node: &NodeContext, compacted: i64, recommended: u64) {
        // Most shortages end with the next snapshot, and need neither an operator nor an election.
        let timeout = node.env.config.election_timeout;
        let is_full = self.shortage.is_some_and(|(_, since)| since + timeout <= node.now);
        let is_low = compacted.max(0).unsigned_abs() < recommended.max(self.enough_bytes);
        // The space varies with each snapshot, and the level must not follow it.
        self.enough_bytes = if is_low { self.enough_bytes.max(recommended / 4 * 5) } else { 0 };
        let level = match (is_full, is_low) {
            (true, _) => DiskSpace::Full,
            (false, true) => DiskSpace::Low,
            (false, false) => DiskSpace::Enough,
        };
        if std::mem::replace(&mut self.level, level) != level {
            node.shared.status.publish(|state, status| {
                (state.is_disk_full, status.disk_space) = (is_full, level);
                true
            });
            if node.env.host.is_none() {
                node.shared.record(EventKind::DiskSpace(level));
            }
        }
    }

    fn inform_leader(&mut self, node: &mut NodeContext, room: Option<Room>, was_short: bool) {
        let message = match self.shortage.zip(room) {
            Some(_) if was_short && node.now < self.next_report => return,
            Some(((shortage, _), room)) => {
                let is_compacting = shortage == Shortage::UntilCompaction;
                // These bytes are those of the next snapshot, so a compaction must come first.
                // During a restore, it cannot: it waits for an entry that this server lacks.
                let is_compacted = self.is_restoring || node.core.commands_since_snapshot() == 0;
                // New entries would keep the whole segment, and leave no snapshot that frees it.
                let is_idle = !is_compacting || is_compacted && !room.needs_new_segment;
                let may_spare = self.level == DiskSpace::Full && is_idle;
                let spare_bytes = if may_spare { room.total / 2 } else { 0 };
                SpaceMessage::Full { is_compacting, spare_bytes }
            }
            None if was_short => SpaceMessage::Available,
            None => return,
        };
        self.next_report = node.now + node.env.config.heartbeat_interval;
        let leader = node.core.leader();
        node.send_probes(message, |member| leader == Some(member.id.to_raft()));
    }
}

/// Leaves most of the space to the commands that arrive during a snapshot, and to a state that has
/// grown. The groups of a host get equal shares, once their common log is long.
fn pressure(room: Room, shortage: Option<Shortage>) -> Pressure {
    let left = room.for_commands.max(0).unsigned_abs();
    if room.log_bytes < left / 3 || room.margin == 0 {
        return Pressure { shortage, ..Pressure::NONE };
    }
    Pressure {
        max_new_bytes: (left / 3).max(room.margin / 4) / room.nodes,
        max_kept_bytes: (left / 4).max(room.margin) / room.nodes,
        shortage,
    }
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
/// The uncommitted commands of all leaders on a disk may be this part of the commands that fit.
const UNCOMMITTED_PART: u64 = 4;
/// The number of election timeouts for which a refused entry counts. A leader repeats an append
/// after eight at most.
const REFUSAL_TIMEOUTS: u32 = 10;
