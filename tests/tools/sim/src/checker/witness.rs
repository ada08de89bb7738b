//! Compares the record of a witness with the disks of the servers, and counts its vote.

use std::collections::BTreeMap;

use kontiki::{LogId, Member, Membership, NodeId};

use super::{Checker, Invariant, State};
use crate::features::witness::Record;

/// The highest term in which each server has written a record that lets it work alone.
pub(super) type OpenRecords = BTreeMap<u64, u64>;

impl Checker {
    /// Records a successful compare-and-swap of the object.
    pub(crate) fn record_written(&self, record: Record) {
        if record.is_open {
            let open_records = &mut self.lock().open_records;
            let term = open_records.entry(record.server).or_default();
            *term = record.term.max(*term);
        }
    }

    /// Checks that the witness, the tiebreaker of two voters, cannot elect a server that lacks a
    /// committed command. Also checks that the writer of its `record` has stored the record's term.
    ///
    /// If `record.is_open`, `record.server` commits alone, so only this server can be elected.
    /// Otherwise, both voters are in sync. Nothing is checked if `is_old_copy`: the
    /// simulator itself has then put an outdated record into the store.
    pub(crate) fn check_record(&self, record: Record, is_old_copy: bool) {
        let mut state = self.lock();
        let Some((_, members)) = state.memberships.last_key_value() else { return };
        if is_old_copy || !members.has_witness() {
            return;
        }

        // In a joint configuration, a voter of only one half cannot win with the witness alone.
        let votes_in_both_halves = |id: &NodeId| {
            !members.is_joint() || members.outgoing_voters().any(|voter| voter.id == *id)
        };
        let voters: Vec<NodeId> =
            members.voters().map(|voter| voter.id).filter(votes_in_both_halves).collect();
        let committed = state.entry_id(state.last_command());

        for id in voters {
            // Corruption may have dropped commands ("The end of a log is corrupt" in Guarantees).
            if state.damaged.contains(&id) {
                continue;
            }
            let Some(disk) = state.disks.get(&id) else { continue };
            let is_writer = record.server == id.raft_id();
            let stored_term = disk.term;

            let last = LogId { term: disk.term_at(disk.last()).unwrap_or(0), index: disk.last() };
            let is_electable = state.can_witness_elect(record, id, last);
            let is_safe = !is_electable || disk.holds(committed);
            state.check(Invariant::WitnessTruthful, is_safe, || {
                format!("{record:?} permits server {id}, which lacks {committed}")
            });
            state.check(Invariant::VoteDurable, !is_writer || stored_term >= record.term, || {
                format!("server {id} has written {record:?}, but has stored term {stored_term}")
            });
        }
    }
}

impl State {
    /// Returns whether voter `id`, whose log ends at `last`, could win an election with the
    /// vote of a witness that holds `record`.
    fn can_witness_elect(&self, record: Record, id: NodeId, last: LogId) -> bool {
        let Some((&membership_index, members)) = self.memberships.last_key_value() else {
            return false;
        };
        // An open record says that its writer commits alone, so it permits no other server.
        if record.is_open && record.server != id.raft_id() {
            return false;
        }

        // A new voter does not campaign before it has the entry that promotes it.
        let may_campaign = last.index >= membership_index;
        // A leader that leaves the cluster writes its last entry into the record as `end`. The
        // witness then elects no voter whose log is less up to date.
        let has_writer_left = members.voters().all(|voter| voter.id.raft_id() != record.server);
        let lacks_end =
            has_writer_left && last < LogId { term: record.end_term, index: record.end };
        may_campaign && !lacks_end
    }

    /// Like [`is_quorum`](super::is_quorum), but the witness counts for two voters if one of the
    /// servers has opened the record in this term or a later one.
    pub(super) fn is_quorum_in(
        &self,
        term: u64,
        membership: &Membership,
        holds: impl Fn(NodeId) -> bool,
    ) -> bool {
        // The API does not tell whether the old half of a joint configuration has a witness.
        let may_vote = membership.has_witness() || membership.is_joint();
        let works_alone = |voter: &Member| {
            holds(voter.id) && self.open_records.get(&voter.id.raft_id()) >= Some(&term)
        };
        let has_witness =
            may_vote && membership.members().chain(membership.outgoing_voters()).any(works_alone);

        let majority = |voters: Vec<&Member>| {
            let count = voters.iter().filter(|voter| holds(voter.id)).count();
            let is_tie_broken = has_witness && count == 1 && voters.len() == 2;
            2 * count > voters.len() || voters.is_empty() || is_tie_broken
        };
        majority(membership.voters().collect()) && majority(membership.outgoing_voters().collect())
    }
}
