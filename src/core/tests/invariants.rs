//! What a server believes and says must agree with its disk. The test cluster checks this after
//! every step, so each test of the core also tests the rules of durability.

use super::cluster::Server;
use crate::common::id::RaftId;
use crate::core::{DataLoss, Outgoing, take_won_term};
use crate::storage::{HardState, WriteBatch};
use crate::transport::{RaftKind, RaftMessage};

impl Server {
    /// Checks the state of the core against the disk.
    pub(super) fn check_state(&self) {
        // During an installation, the engine is ahead of the log, but accepts no input.
        if self.node.stop_reason().is_some() || self.node.is_installing() {
            return;
        }

        self.check_log();
        self.check_members();
        if self.writing.is_empty() && !self.node.engine.has_writes() {
            self.check_all_is_stored();
        }
    }

    /// Checks a write before it reaches the disk.
    pub(super) fn check_write(&self, batch: &WriteBatch) {
        let old = self.plain(self.disk.hard_state);
        let new = batch.hard_state.map_or(old, |state| self.plain(state));
        assert!(new.term >= old.term && new.commit >= old.commit, "{new:?} follows {old:?}");
        // The mark of a data loss replaces the vote, and the server never starts again.
        if new.term == old.term && old.vote != 0 && DataLoss::stored_in(new).is_none() {
            assert_eq!(new.vote, old.vote, "a second vote in term {}", old.term);
        }
        if let Some(first) = batch.entries.first() {
            assert!(first.log_id.index > old.commit, "{} replaces a commit", first.log_id);
        }

        let changes_vote = (new.term, new.vote) != (old.term, old.vote);
        let changes_log = !batch.entries.is_empty() || batch.reset_to.is_some();
        assert!(batch.sync || !(changes_vote || changes_log), "no fsync for {batch:?}");
    }

    /// Checks that a message which leaves now would still be true after a power failure.
    pub(super) fn check_message(&self, Outgoing { to, message }: &Outgoing) {
        // A pre-vote names a term that has not begun.
        if matches!(message.kind, RaftKind::PreVote | RaftKind::PreVoteResponse) {
            return;
        }

        let stored = self.plain(self.disk.hard_state);
        assert!(message.term <= stored.term, "{message:?} leaves with {stored:?}");
        if message.term < stored.term || message.reject {
            return;
        }

        match message.kind {
            RaftKind::AppendResponse => {
                let last = self.disk.last();
                assert!(message.log_id.index <= last.index, "{message:?} leaves at {last}");
                self.check_confirmation(message);
            }
            RaftKind::HeartbeatResponse => self.check_confirmation(message),
            RaftKind::VoteResponse => assert_eq!(stored.vote, to.0, "{message:?}"),
            _ => assert_eq!(RaftId(stored.vote), self.node.raft_id(), "{message:?}"),
        }
    }

    /// The commit index of a response tells the leader which membership this server remembers.
    fn check_confirmation(&self, response: &RaftMessage) {
        if let Some(change) = self.node.engine.log().changes_after(self.durable_commit()).next() {
            assert!(response.commit < change.index, "{response:?} confirms a change too early");
        }
    }

    fn check_log(&self) {
        let engine = &self.node.engine;
        let log = engine.log();
        let status = engine.status();

        for (what, index) in [("stored", status.stored), ("applicable", engine.applicable())] {
            if index >= log.base().index {
                assert_eq!(self.disk.term_of(index), log.term_of(index), "{what}: {index}");
            }
        }
        assert!(engine.applicable() <= status.committed, "an uncommitted entry is applicable");
        assert!(log.base().index <= log.snapshot_index(), "no snapshot has the compacted entries");
        assert!(log.base().index <= self.node.applying, "unapplied entries were compacted");

        let stored = self.disk.hard_state;
        let last = self.disk.last();
        assert!(stored.commit <= last.index.min(status.committed), "{stored:?} at {last}");
    }

    fn check_members(&self) {
        let membership = self.node.membership();
        if self.node.is_membership_durable() {
            assert!(membership.index <= self.durable_commit(), "a restart forgets {membership:?}");
        }

        self.node.engine.assert_same_members("after a step");
        self.node.health().assert_same_members(membership);
    }

    /// Without a pending write, only the commit index may be newer than the disk.
    fn check_all_is_stored(&self) {
        let engine = &self.node.engine;
        let mut stored = self.disk.hard_state;
        let won_term = take_won_term(&mut stored, self.node.raft_id());
        assert_eq!((stored.term, stored.vote), (self.node.term(), engine.vote()));
        if self.node.is_leader() {
            assert_eq!(won_term, Some(stored.term), "a restart forgets the won election");
        }

        assert_eq!(self.disk.base.log_id, engine.log().base());
        assert_eq!(self.disk.last(), engine.log().last_id());
        assert_eq!(self.disk.last().index, engine.status().stored);
    }

    /// Returns the commit index with which the server would start after a power failure.
    fn durable_commit(&self) -> u64 {
        self.synced_commit.max(self.node.engine.log().snapshot_index())
    }

    /// Replaces the special vote of a winner by its id.
    fn plain(&self, mut state: HardState) -> HardState {
        take_won_term(&mut state, self.node.raft_id());
        state
    }
}
