//! Finds committed entries that differ between a leader and a follower. This is possible only after
//! a quorum has lost data, for example because old disk images were restored.
//!
//! The engine assumes that it never happens. A follower responds to entries before its commit index
//! with "I have everything up to there", and the leader counts this as a copy of its own entries.
//! Therefore, the follower compares the terms first, and its responses name a term.

use raft::ProgressState;

use super::inspect::Inspection;
use super::{DataLoss, Engine};
use crate::common::id::{LogId, RaftId};
use crate::membership::Membership;
use crate::transport::{RaftKind, RaftMessage};

impl Engine {
    /// Checks whether an append or a snapshot contradicts an entry that this server has committed.
    ///
    /// Raft rules this out, so raft-rs does not check it. But it can happen after a quorum has lost
    /// data, for example because old disk images were restored.
    pub(super) fn inspect_conflicts(&self, message: &RaftMessage) -> Inspection {
        // The leader of an earlier term may have entries that were replaced since.
        if message.term < self.raw.raft.term {
            return Inspection::Valid;
        }

        let Some(conflict) = self.first_committed_conflict(message) else {
            return Inspection::Valid;
        };

        let is_committed_by_leader = message.snapshot.is_some() || message.commit >= conflict.index;
        if !is_committed_by_leader {
            // The leader has not committed its own entry at this index. Nothing is lost yet,
            // because this server may still win the next election.
            return Inspection::UncommittedConflict(conflict.index);
        }

        // This server still has its committed entry, so other servers have lost data.
        let evidence = format!(
            "the leader of term {} has committed another entry {} than this server",
            message.term, conflict.index
        );
        Inspection::DataLoss(DataLoss::Others, Some(evidence))
    }

    /// Returns the first entry that `message` names, and in whose place this server has certainly
    /// committed a different one.
    fn first_committed_conflict(&self, message: &RaftMessage) -> Option<LogId> {
        std::iter::once(base_entry(message))
            .chain(message.entries.iter().map(|entry| entry.log_id))
            .take_while(|id| id.index <= self.raw.raft.raft_log.committed)
            .find(|id| self.has_other_entry(*id))
    }

    /// Logs once in each term that this server ignores the leader, which may then commit nothing.
    pub(super) fn report_conflict(&mut self, term: u64, index: u64) {
        if self.terms.conflicting != Some(term) {
            self.terms.conflicting = Some(term);
            tracing::warn!(
                term,
                index,
                "the leader lacks commands that this server has committed; its entries are ignored"
            );
        }
    }

    /// Adds a term to the response to an append, so that the leader can detect a conflict: the term
    /// of the acknowledged entry, or in a rejection the term of the last committed entry.
    pub(super) fn add_entry_term(&self, message: &mut RaftMessage) {
        if message.kind != RaftKind::AppendResponse {
            return;
        }

        let log = &self.raw.raft.raft_log;
        if message.reject {
            message.commit_term = log.term(message.commit).unwrap_or_default();
        } else {
            message.log_id.term = log.term(message.log_id.index).unwrap_or_default();
        }
    }

    /// Returns the index of an entry that a follower has acknowledged or committed, and that this
    /// leader does not have.
    pub(super) fn other_entry_in(&self, response: &RaftMessage) -> Option<u64> {
        // Rejections are checked too. After them, the leader might go back until it replaces the
        // follower's log by a snapshot.
        let id = if response.reject {
            LogId { term: response.commit_term, index: response.commit }
        } else {
            response.log_id
        };
        if id.term == 0 {
            // The follower does not know the term of this entry.
            return None;
        }

        let is_conflict = id.index > self.raw.store().last() || self.has_other_entry(id);
        is_conflict.then_some(id.index)
    }

    /// Makes the next append to a follower begin after `index`, so that it finds the conflict.
    pub(super) fn continue_at(&mut self, peer: RaftId, index: u64) {
        let next = index.min(self.raw.store().last()) + 1;
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(peer.0)
            && progress.state != ProgressState::Snapshot
        {
            progress.become_probe();
            progress.next_idx = progress.next_idx.max(next);
        }
    }

    /// Returns whether this log certainly has an entry of another term at the index of `id`.
    fn has_other_entry(&self, id: LogId) -> bool {
        let store = self.raw.store();
        let base = store.base();
        match store.term_of(id.index) {
            Some(term) => term != id.term,
            // The term of a compacted entry is unknown, but terms never decrease.
            None => id.index < base.index && id.term > base.term,
        }
    }
}

/// Returns the last entry of a snapshot, or the predecessor of the entries of an append.
fn base_entry(message: &RaftMessage) -> LogId {
    let Some(meta) = &message.snapshot else { return message.log_id };

    // `meta.log_id` numbers commands, of which an entry can hold several. Converting it needs the
    // snapshot's membership, whose encoding `inspect` has validated.
    let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
    membership.positions().entry_id(meta.log_id)
}
