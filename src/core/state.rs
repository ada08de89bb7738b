//! Read access to the state of the core.

use super::Core;
use super::witness::{State, WitnessVote};
use crate::common::id::{LogId, NodeId, RaftId};
use crate::common::position::{EntryIndex, Positions};
use crate::common::tick::Tick;
use crate::membership::{Member, Membership};
use crate::storage::SnapshotMeta;
use crate::transport::health::{MemberHealth, Storing};

/// How far a leader has replicated its log to a member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemberProgress {
    /// The last position that the member has acknowledged.
    pub(crate) matched: u64,
    /// See [`Core::responds`].
    pub(crate) responds: bool,
    pub(crate) receives_snapshot: bool,
}

impl Core {
    /// Returns whether the log reaches a membership, even if it is not known to be committed.
    pub(crate) fn has_reached(&self, membership: &Membership) -> bool {
        let in_force = self.membership().index;
        let newest = self.engine.log().changes_after(in_force).last();
        newest.map_or(in_force, |change| change.index) >= membership.index
    }

    /// Returns the last committed position.
    pub(crate) fn commit(&self) -> u64 {
        self.positions.of(EntryIndex(self.committed()))
    }

    /// Returns the last committed entry. While a snapshot is being installed, the engine's commit
    /// index is ahead of the log.
    fn committed(&self) -> u64 {
        self.engine.status().committed.min(self.engine.log().last())
    }

    pub(crate) fn applied(&self) -> LogId {
        self.positions.of_id(self.applied)
    }

    pub(crate) fn positions(&self) -> Positions {
        self.positions
    }

    /// Returns the position before the first one in the log.
    pub(crate) fn base(&self) -> LogId {
        self.positions.of_id(self.engine.log().base())
    }

    pub(crate) fn log_bytes(&self) -> u64 {
        self.engine.log().sizes.sum()
    }

    pub(crate) fn last(&self) -> LogId {
        self.positions.of_id(self.engine.log().last_id())
    }

    /// Returns the last entry as the messages of Raft name it, and not as a position.
    pub(crate) fn last_entry(&self) -> LogId {
        self.engine.log().last_id()
    }

    /// Returns the number of commands between two positions. Other entries count as one.
    pub(crate) fn commands_between(&self, from: u64, to: u64) -> u64 {
        let from_entry = self.positions.entry(from).0;
        let to_entry = self.positions.entry(to).0;
        self.engine.log().commands.between(from_entry, to_entry)
    }

    /// Returns how many commands are committed, but not applied. After a restart, and while a
    /// received snapshot is restored, the result is only an upper bound.
    pub(crate) fn lag(&self) -> u64 {
        let applied = self.applied.index;
        let committed = self.committed();
        let commands = &self.engine.log().commands;

        // Entries that this process has not seen may have a command at each of their positions.
        let last_unseen = commands.last_unseen().min(committed).max(applied);
        let max_unseen_commands =
            self.positions.of(EntryIndex(last_unseen)) - self.positions.of(EntryIndex(applied));
        max_unseen_commands + commands.between(last_unseen, committed)
    }

    /// Returns the number of commands that were applied after the newest snapshot.
    pub(crate) fn commands_since_snapshot(&self) -> u64 {
        self.engine.log().commands.between(self.engine.log().snapshot_index(), self.applied.index)
    }

    /// Returns the size of all entries that were applied after the newest snapshot.
    pub(crate) fn bytes_since_snapshot(&self) -> u64 {
        let snapshot = self.engine.log().snapshot_index();
        self.engine.log().sizes.between(snapshot, self.applied.index)
    }

    /// Returns the size of the entries in memory. Durable and committed entries are evicted when
    /// this size exceeds its limit. Other entries must stay in memory.
    pub(crate) fn cached_bytes(&self) -> u64 {
        self.engine.log().bytes()
    }

    pub(crate) fn snapshot(&self) -> Option<&SnapshotMeta> {
        self.engine.log().snapshot_meta()
    }

    pub(crate) fn membership_at(&self, position: u64) -> &Membership {
        self.engine.status().history.at(self.positions.entry(position).0)
    }

    /// Returns whether the other servers should elect a new leader if the disk of this one does not
    /// respond: they can, and their disks are much faster.
    pub(crate) fn should_be_replaced(&self, vote: WitnessVote) -> bool {
        self.health().is_outpaced(self.raft_id()) && self.is_replaceable(vote)
    }

    /// Returns the best voter to replace this leader, of those that are eligible and can campaign.
    pub(crate) fn successor(&self, is_eligible: impl Fn(&Member) -> bool) -> Option<NodeId> {
        let is_candidate = |voter: &Member| is_eligible(voter) && self.can_vote(voter.id.to_raft());
        self.engine.successor(&is_candidate).map(|voter| voter.id)
    }

    fn can_vote(&self, member: RaftId) -> bool {
        let MemberHealth { responds, storing, is_leaving, .. } = self.health().of(member);
        responds && !is_leaving && storing != Storing::Hangs
    }

    /// Returns whether the other servers can elect a leader without this one.
    pub(crate) fn is_replaceable(&self, vote: WitnessVote) -> bool {
        let witness = self.membership().witness();
        let witness_can_vote = witness.is_some()
            && vote == WitnessVote::Available
            && matches!(self.witness_state(), State::InSync { .. });

        // The other servers already use a committed change that still waits for this server's disk.
        let unapplied = self.engine.unapplied_membership();
        let membership = unapplied.as_ref().unwrap_or_else(|| self.membership());
        membership.has_majority(|id| {
            let is_voting_witness = witness_can_vote && Some(id) == witness;
            is_voting_witness || (id != self.raft_id() && self.can_vote(id))
        })
    }

    /// Returns the size of the entries that are not durable yet.
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        let durable = self.engine.status().stored;
        self.engine.log().sizes.between(durable, self.engine.log().last())
    }

    /// Returns what this leader knows about the log of a member, or `None` for other servers.
    pub(crate) fn progress(&self, peer: RaftId) -> Option<MemberProgress> {
        let progress = self.engine.progress(peer)?;
        Some(MemberProgress {
            matched: self.positions.of(EntryIndex(progress.matched)),
            responds: self.responds(peer),
            receives_snapshot: progress.receives_snapshot,
        })
    }

    /// Returns whether a round trip to a member has ended within an election timeout.
    pub(crate) fn responds(&self, member: RaftId) -> bool {
        self.health().responds(member)
    }

    /// Returns the current tick.
    pub(crate) fn now(&self) -> Tick {
        self.health().now()
    }

    /// Returns whether this server has led for less than an election timeout. Followers do not talk
    /// to each other, so it may not have heard of all of them yet.
    pub(crate) fn is_new_leader(&self) -> bool {
        self.health().is_new_leader()
    }

    /// Returns the term of the entry at a position, or 0 if this node does not know it.
    pub(crate) fn term_of(&self, position: u64) -> u64 {
        let entry = self.positions.entry(position).0;
        self.engine.log().term_of(entry).unwrap_or_default()
    }
}
