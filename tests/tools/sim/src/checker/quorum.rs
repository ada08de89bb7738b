//! Checks that an entry is durable on a quorum when it is first applied.

use std::collections::BTreeSet;

use kontiki::{LogId, Member, Membership, NodeId};

use super::{Checker, Invariant, State};

/// The first application of an entry, and the servers that had it on disk at that time.
#[derive(Clone, Debug)]
pub(super) struct FirstApply {
    by: NodeId,
    at: LogId,
    holders: BTreeSet<NodeId>,
}

impl Checker {
    /// Returns whether the cluster is certain to survive if the `lost` servers lose their disks:
    /// the other voters can elect a leader, which then has all committed entries. The lost servers
    /// return with new ids, so no vote is repeated.
    pub(crate) fn keeps_quorum_without(&self, lost: &[NodeId]) -> bool {
        // No membership change may be in progress.
        let has_uncommitted_change = self.has_uncommitted_change();
        let state = self.lock();
        let Some((_, newest)) = state.memberships.last_key_value() else { return false };
        if has_uncommitted_change || newest.is_joint() {
            return false;
        }

        // The target is the membership that the leader works towards. It must keep all voters.
        let target = newest.target();
        let stays = |voter: &Member| target.voters().any(|planned| planned.id == voter.id);

        newest.voters().all(stays)
            && state.survivors_know_voters(newest, lost)
            && Self::survivors_stay_majority(newest, lost)
    }

    /// Returns whether the voters that are not `lost` are a majority, even if the leader still
    /// promotes the lost learners that are waiting to become voters (staging).
    fn survivors_stay_majority(newest: &Membership, lost: &[NodeId]) -> bool {
        let is_lost = |member: &&Member| lost.contains(&member.id);
        let voters = newest.voters().count();
        let survivors = voters - newest.voters().filter(is_lost).count();
        let lost_future_voters =
            newest.members().filter(is_lost).filter(|member| newest.is_staging(member.id)).count();
        2 * survivors > voters + lost_future_voters
    }
}

impl State {
    /// Returns whether all voters that are not `lost` have committed the set of voters of `newest`.
    /// A survivor that knows only an older set might wait for a lost server.
    fn survivors_know_voters(&self, newest: &Membership, lost: &[NodeId]) -> bool {
        let changed_at = self.first_index_with_voters_of(newest);
        let mut survivors = newest.voters().filter(|voter| !lost.contains(&voter.id));
        survivors
            .all(|voter| self.disks.get(&voter.id).is_some_and(|disk| disk.commit >= changed_at))
    }

    /// Checks an entry that is applied for the first time. If its membership is not known yet,
    /// checks it later.
    pub(super) fn check_first_apply(&mut self, by: NodeId, at: LogId) {
        let holders = self.disks.iter().filter(|(_, disk)| disk.holds(at));
        let first = FirstApply { by, at, holders: holders.map(|(id, _)| *id).collect() };
        self.check_quorum(first);
    }

    /// Returns the index since which all memberships have had the voters and the witness of
    /// `current`, or `u64::MAX` if the newest one differs or is joint.
    fn first_index_with_voters_of(&self, current: &Membership) -> u64 {
        let ids =
            |membership: &Membership| membership.voters().map(|voter| voter.id).collect::<Vec<_>>();
        let is_same = |membership: &Membership| {
            !membership.is_joint()
                && ids(membership) == ids(current)
                && membership.has_witness() == current.has_witness()
        };
        let same = self.memberships.iter().rev().take_while(|(_, membership)| is_same(membership));
        same.last().map_or(u64::MAX, |(&index, _)| index)
    }

    /// Checks a commit index that a server has sent or written. A leader that is the first to
    /// advance it must have committed an entry of its own term (thesis 3.6.2).
    pub(super) fn commit_announced(&mut self, id: NodeId, term: u64, commit: u64) {
        if commit <= self.announced_commit.max(self.entry_index_of(self.committed())) {
            return;
        }
        self.announced_commit = commit;

        let leads = self.leaders.get(&term) == Some(&id);
        let disk = self.disks.get(&id);
        let stored_term = disk.and_then(|disk| disk.term_at(commit));
        let entry_term = stored_term.unwrap_or(term);
        // A server announces no commit index beyond the end of its own disk. The real commit index
        // may then be higher, so the announced entry can be of an older term.
        let is_capped = disk.is_some_and(|disk| disk.last() == commit);
        self.check(Invariant::CommittedOnQuorum, !leads || is_capped || entry_term == term, || {
            format!(
                "the leader of term {term}, server {id}, commits index {commit}, an entry of \
                 term {entry_term}"
            )
        });

        // The entry must be on a quorum of disks. Skip this for a follower that has not stored the
        // entry yet, because the entry's term is unknown then.
        if leads || stored_term.is_some() {
            self.check_first_apply(id, LogId { term: entry_term, index: commit });
        }
    }

    /// Checks the postponed entries again, because another membership is known.
    pub(super) fn retry_postponed_quorum_checks(&mut self) {
        for first in std::mem::take(&mut self.postponed) {
            self.check_quorum(first);
        }
    }

    /// Checks that an entry was on the disks of a quorum when it was first seen to be committed.
    /// `commit.holders` are the servers that had stored it then.
    ///
    /// The checker learns memberships from the statuses of the servers, which lag behind the logs.
    /// It postpones the check if the membership in effect may still be unknown.
    fn check_quorum(&mut self, commit: FirstApply) {
        let index = commit.at.index;
        // The leader counts the quorum of the last membership up to the entry. If that membership
        // is committed together with the entry, the leader still uses the one before it.
        let known = self.memberships.range(..=index).rev().take(2);
        let candidates: Vec<Membership> = known.map(|(_, members)| members.clone()).collect();
        let Some(newest) = candidates.first() else { return };
        // A membership's own index counts commands, of which a log entry can hold several.
        let newest_index = self.entry_index_of(newest.index());

        let has_entry = |id| commit.holders.contains(&id);
        let is_on_quorum = |membership| self.is_quorum_in(commit.at.term, membership, has_entry);
        if candidates.iter().any(is_on_quorum) {
            self.counts.checks += 1;
            return;
        }

        // A log has a later change that no server has reported yet, so try again later.
        let next_change = self.changes.range(newest_index + 1..).next();
        if next_change.is_some_and(|&change| change <= index) {
            self.postponed.push(commit);
            return;
        }

        // If the entry is itself a change, no status may ever have shown the membership before it,
        // because changes can follow each other quickly. Take that membership from the logs.
        let has_quorum = newest_index == index && self.is_quorum_before(&commit);
        self.check(Invariant::CommittedOnQuorum, has_quorum, || {
            let FirstApply { by, at, holders } = &commit;
            format!(
                "server {by} committed {at}, which only {holders:?} of {candidates:?} had on disk"
            )
        });
    }

    /// Returns whether the holders of an entry are a quorum of the membership before it in the log.
    fn is_quorum_before(&self, FirstApply { at, holders, .. }: &FirstApply) -> bool {
        let is_held = |change| {
            holders.iter().any(|id| self.disks.get(id).is_some_and(|disk| disk.holds(change)))
        };

        // Find the last two memberships before the entry. `None` ends a joint configuration.
        let earlier = self.logged_members.range(..at).rev();
        let earlier = earlier.filter(|(change, _)| change.index < at.index && is_held(**change));
        let mut changes = earlier.map(|(_, members)| members.as_ref()).peekable();
        let has_left_joint = changes.peek() == Some(&None);
        let mut members = changes.flatten().chain(self.memberships.values().next());
        let (Some(new), Some(old)) = (members.next(), members.next()) else { return false };

        let voters =
            |members: &Membership| members.voters().map(|voter| voter.id).collect::<BTreeSet<_>>();
        let is_joint = !has_left_joint && (&voters(new) ^ &voters(old)).len() > 1;
        let is_quorum = |members| self.is_quorum_in(at.term, members, |id| holders.contains(&id));
        is_quorum(new) && (!is_joint || is_quorum(old))
    }
}

/// Returns whether the servers for which `holds` is true are a quorum. A joint configuration needs
/// a quorum of both halves.
pub(crate) fn is_quorum(membership: &Membership, holds: impl Fn(NodeId) -> bool) -> bool {
    let majority = |voters: Vec<&Member>| {
        let count = voters.iter().filter(|voter| holds(voter.id)).count();
        2 * count > voters.len() || voters.is_empty()
    };
    majority(membership.voters().collect()) && majority(membership.outgoing_voters().collect())
}
