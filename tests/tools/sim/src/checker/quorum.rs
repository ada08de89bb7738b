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
    /// Returns whether the other voters can elect a leader, which then has all committed entries.
    /// The lost servers return with new ids, so no vote is repeated.
    pub(crate) fn keeps_quorum_without(&self, lost: &[NodeId]) -> bool {
        let has_change = self.has_uncommitted_change();
        let state = self.lock();
        let Some(members) = state.memberships.values().next_back() else { return false };
        if has_change || members.is_joint() {
            return false;
        }

        // All surviving voters must know the present set of voters, which must not be about to
        // shrink. A voter that knows an older set might wait for the vote of a lost server.
        let ids =
            |membership: &Membership| membership.voters().map(|voter| voter.id).collect::<Vec<_>>();
        let is_same = |membership: &Membership| {
            !membership.is_joint()
                && ids(membership) == ids(members)
                && membership.has_witness() == members.has_witness()
        };
        let same = state.memberships.iter().rev().take_while(|(_, membership)| is_same(membership));
        let changed_at = same.last().map_or(u64::MAX, |(&index, _)| index);
        let knows = |id| state.disks.get(&id).is_some_and(|disk| disk.commit >= changed_at);
        let target = members.target();
        let stays = |voter: &Member| target.voters().any(|planned| planned.id == voter.id);
        let is_settled =
            |voter: &Member| stays(voter) && (lost.contains(&voter.id) || knows(voter.id));
        if !members.voters().all(is_settled) {
            return false;
        }

        // The survivors must be a majority, even if the leader promotes the lost learners.
        let is_lost = |member: &&Member| lost.contains(&member.id);
        let voters = members.voters().count();
        let survivors = voters - members.voters().filter(is_lost).count();
        let promoted = members
            .members()
            .filter(is_lost)
            .filter(|member| members.is_staging(member.id))
            .count();
        2 * survivors > voters + promoted
    }
}

impl State {
    /// Checks an entry that is applied for the first time. If its membership is not known yet,
    /// checks it later.
    pub(super) fn check_first_apply(&mut self, by: NodeId, at: LogId) {
        let holders = self.disks.iter().filter(|(_, disk)| disk.holds(at));
        let first = FirstApply { by, at, holders: holders.map(|(id, _)| *id).collect() };
        self.check_quorum(first);
    }

    /// Checks a commit index that a server has sent or written. A leader that is the first to
    /// advance it must have committed an entry of its own term (thesis 3.6.2).
    pub(super) fn commit_announced(&mut self, id: NodeId, term: u64, commit: u64) {
        if commit <= self.announced_commit.max(self.entry(self.committed())) {
            return;
        }
        self.announced_commit = commit;

        let leads = self.leaders.get(&term) == Some(&id);
        let disk = self.disks.get(&id);
        let stored = disk.and_then(|disk| disk.term_at(commit));
        let entry_term = stored.unwrap_or(term);
        // A server limits the commit index to the end of its own log.
        let is_capped = disk.is_some_and(|disk| disk.last() == commit);
        self.check(Invariant::CommittedOnQuorum, !leads || is_capped || entry_term == term, || {
            format!(
                "the leader of term {term}, server {id}, commits index {commit}, an entry of \
                 term {entry_term}"
            )
        });

        // A follower may not have stored the entry yet.
        if leads || stored.is_some() {
            self.check_first_apply(id, LogId { term: entry_term, index: commit });
        }
    }

    /// Checks the postponed entries again, because another membership is known.
    pub(super) fn check_postponed(&mut self) {
        for first in std::mem::take(&mut self.postponed) {
            self.check_quorum(first);
        }
    }

    /// Checks that the holders of an entry are a quorum of the membership in effect.
    fn check_quorum(&mut self, first: FirstApply) {
        let index = first.at.index;
        // The engine uses the membership that is in effect when it commits: that of the last change
        // before the entry, or, if this change was committed at the same time, the one before.
        let known = self.memberships.range(..=index).rev().take(2);
        let candidates: Vec<Membership> = known.map(|(_, members)| members.clone()).collect();
        let Some(newest) = candidates.first().map(|members| self.entry(members.index())) else {
            return;
        };
        let holds = |id| first.holders.contains(&id);
        if candidates.iter().any(|membership| self.is_quorum_in(first.at.term, membership, holds)) {
            self.counts.checks += 1;
            return;
        }

        // A log has a later change that no server has reported yet, so try again later.
        if self.changes.range(newest + 1..).next().is_some_and(|&change| change <= index) {
            self.postponed.push(first);
            return;
        }

        // A status shows only the last of several changes that follow each other quickly.
        let has_quorum = newest == index && self.is_quorum_before(&first);
        self.check(Invariant::CommittedOnQuorum, has_quorum, || {
            let FirstApply { by, at, holders } = &first;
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
