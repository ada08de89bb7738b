//! Finds committed entries that differ between a leader and a follower. This is possible only after
//! a majority has lost data, for example because old disk images were restored.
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
    /// Compares a valid append or snapshot with the entries that this server has committed.
    pub(super) fn inspect_conflicts(&self, message: &RaftMessage) -> Inspection {
        // The leader of an earlier term may have entries that were replaced since.
        if message.term < self.raw.raft.term {
            return Inspection::Valid;
        }
        let snapshot = message.snapshot.as_ref().map(|meta| {
            let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
            membership.positions().entry_id(meta.log_id)
        });
        let first = snapshot.unwrap_or(message.log_id);
        let all = [first].into_iter().chain(message.entries.iter().map(|entry| entry.log_id));
        let mut committed = all.take_while(|id| id.index <= self.raw.raft.raft_log.committed);
        let Some(conflict) = committed.find(|id| self.has_other_entry(*id)) else {
            return Inspection::Valid;
        };
        if snapshot.is_none() && message.commit < conflict.index {
            // Nothing is lost yet if this server wins the next election.
            return Inspection::UncommittedConflict(conflict.index);
        }
        let evidence = format!(
            "the leader of term {} has committed another entry {} than this server",
            message.term, conflict.index
        );
        Inspection::DataLoss(DataLoss::Others, Some(evidence))
    }

    /// Logs once in each term that this server ignores the leader, which may then commit nothing.
    pub(super) fn report_conflict(&mut self, term: u64, index: u64) {
        if std::mem::replace(&mut self.conflict_term, term) != term {
            tracing::warn!(
                term,
                index,
                "the leader lacks commands that this server has committed; its entries are ignored"
            );
        }
    }

    /// Adds the term of the entry that a response acknowledges, or else of the last committed one.
    pub(super) fn add_term(&self, message: &mut RaftMessage) {
        let term = |index| self.raw.raft.raft_log.term(index).unwrap_or_default();
        match (message.kind, message.reject) {
            (RaftKind::AppendResponse, false) => message.log_id.term = term(message.log_id.index),
            (RaftKind::AppendResponse, true) => message.commit_term = term(message.commit),
            _ => {}
        }
    }

    /// Returns the index of an entry that a follower has acknowledged or committed, and that this
    /// leader does not have. Earlier releases name no terms.
    pub(super) fn other_entry_in(&self, response: &RaftMessage) -> Option<u64> {
        // After a rejection, the leader might go back until it replaces the log by a snapshot.
        let committed = LogId { term: response.commit_term, index: response.commit };
        let id = if response.reject { committed } else { response.log_id };
        let is_missing = id.index > self.raw.store().last();
        (id.term != 0 && (is_missing || self.has_other_entry(id))).then_some(id.index)
    }

    /// Makes the next append to a follower begin after `index`, so that it finds the conflict.
    pub(super) fn probe_at(&mut self, peer: RaftId, index: u64) {
        let next = index.min(self.raw.store().last()) + 1;
        let progress = self.raw.raft.mut_prs().get_mut(peer.0);
        if let Some(progress) = progress.filter(|known| known.state != ProgressState::Snapshot) {
            progress.become_probe();
            progress.next_idx = progress.next_idx.max(next);
        }
    }

    /// Returns whether this log certainly has an entry of another term at the index of `id`.
    fn has_other_entry(&self, id: LogId) -> bool {
        let (store, base) = (self.raw.store(), self.raw.store().base());
        match store.term_of(id.index) {
            Some(term) => term != id.term,
            // The term of a compacted entry is unknown, but terms never decrease.
            None => id.index < base.index && id.term > base.term,
        }
    }
}
