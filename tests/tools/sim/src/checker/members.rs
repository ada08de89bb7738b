//! Checks what servers report about themselves: roles, indexes, memberships and stop reasons.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Instant;

use kontiki::storage::StorageError;
use kontiki::{LogId, Member, Membership, NodeId, RaftRole, Role, Status, StopReason, Version};

use super::disk::Disk;
use super::trace::difference;
use super::{Checker, Invariant, State};
use crate::failing_disk::is_injected;

impl Checker {
    /// Records the start of a server. Its indexes may be lower than before.
    pub(crate) fn started(&self, id: NodeId) {
        let mut state = self.lock();
        state.indexes.remove(&id);
        state.first_applied.remove(&id);
        state.forget_contacts(id);
        state.note(|| format!("server {id} starts"));
    }

    /// Records that the application on a server cannot apply a command. The server then stops.
    pub(crate) fn application_failed(&self, id: NodeId, at: LogId) {
        let mut state = self.lock();
        state.failed_commands.insert(at);
        state.leadership.will_stop(id);
    }

    /// Records the end of a server's process. `led` is true if the server was the leader.
    pub(crate) fn crashed(&self, id: NodeId, led: bool) {
        let mut state = self.lock();
        state.counts.crashes += 1;
        state.forget_contacts(id);
        state.note(|| format!("server {id} is down"));

        if state.disks.get(&id).is_some_and(Disk::is_writing) {
            state.sometimes("a server crashed during a write");
            if led {
                state.sometimes("a leader crashed during a write");
            }
        }
        if let Some(what) = state.busy.remove(&id) {
            state.sometimes(what);
        }
    }

    /// Checks that a server has stored its commit index in a clean shutdown. Returns `false`, and
    /// checks nothing, if the server is still writing.
    ///
    /// `may_lack_commit` excuses a lower stored index. For example, a durable state machine can
    /// have applied entries whose commit the log lost in an earlier crash.
    pub(crate) fn exited(&self, status: &Status, may_lack_commit: bool) -> bool {
        let mut state = self.lock();
        let id = status.id;
        let commit = status.commit;
        let Some(stored) = state.sync_model(id) else { return false };
        state.learn_position_mapping(id);

        // All entries in a snapshot are committed.
        let stored = stored.max(state.entry_index_of(status.snapshot.index));
        let commit = state.entry_index_of(commit);
        state.check(Invariant::DurableBeforeAck, may_lack_commit || stored >= commit, || {
            format!("server {id} was shut down with commit index {commit}, but has stored {stored}")
        });

        state.sometimes("a server was shut down");
        if state.memberships.last_key_value().is_some_and(|(_, newest)| newest.is_joint()) {
            state.sometimes("a server was shut down in a joint configuration");
        }
        if state.busy.remove(&id).is_some() {
            state.sometimes("a server was shut down during a snapshot");
        }
        true
    }

    /// Records that the state machine of a server begins or ends a long operation. `what` is the
    /// situation that occurs if the process ends before the operation.
    pub(crate) fn busy(&self, id: NodeId, what: Option<&'static str>) {
        let mut state = self.lock();
        match what {
            Some(what) => state.busy.insert(id, what),
            None => state.busy.remove(&id),
        };
    }

    /// Checks the status of a server. `now` is the time of its own clock, and `disk_failed` is true
    /// if its disk was made to fail.
    pub(crate) fn status(&self, status: &Status, now: Instant, disk_failed: bool) {
        let mut state = self.lock();
        let id = status.id;
        state.note_role(status);

        // A full or failing disk is a valid reason for a leader to step down.
        let lacks_space = state.leadership.lacks_space(status);
        if (lacks_space && state.has_full_disks) || disk_failed {
            state.leadership.may_step_down(status);
        }
        state.check_role(status, now);

        if status.role == RaftRole::Leader && status.stop_reason.is_none() {
            let leader = *state.leaders.entry(status.term).or_insert(id);
            state.check(Invariant::ElectionSafety, leader == id, || {
                format!("servers {leader} and {id} both lead in term {}", status.term)
            });
        }
        state.check_leader_is_voter(status);
        state.check_indexes(status);

        state.add_membership(&status.membership);
        state.check_membership_is_committed(status);
        state.check_removal(status);
        if let Some(reason) = &status.stop_reason {
            state.check_stop_reason(id, reason, disk_failed);
        }
        drop(state);

        // The loop of the guide sets the data of such a server aside at once.
        if status.removed.is_some_and(|removed| removed.by_autopilot) {
            self.vote_given_up(id);
        }
    }

    /// Checks that the other voters can elect a leader without a server that gives up its data.
    pub(crate) fn vote_given_up(&self, id: NodeId) {
        let holds = self.may_delete_removed(id);
        self.lock().check(Invariant::VoteKept, holds, || {
            format!("server {id} gives up its vote before a quorum knows of its removal")
        });
    }

    /// Checks a membership change that was reported as successful. Its commit must survive a
    /// restart, because a removed server may never return.
    pub(crate) fn change_confirmed(&self, after: &Membership) {
        let mut state = self.lock();
        let durable = state.disks.values().map(|disk| disk.commit).max().unwrap_or(0);
        let changed = state.entry_index_of(after.index());
        state.check(Invariant::DurableBeforeAck, changed <= durable, || {
            format!(
                "the change at {changed} was reported, but the highest durable commit index is \
                 {durable}"
            )
        });
    }

    /// Checks a removal after which an operator may delete the server.
    pub(crate) fn removal_reported(&self, id: NodeId) {
        let holds = self.may_delete_removed(id);
        self.lock().check(Invariant::DurableBeforeAck, holds, || {
            format!("the removal of {id} was reported, but no majority has stored its commit")
        });
    }

    /// Returns whether the cluster survives without a removed server. If it was a voter, a majority
    /// of the remaining ones must remember the removal, so that they do not need its vote.
    pub(crate) fn may_delete_removed(&self, id: NodeId) -> bool {
        let state = self.lock();
        let contains_server = |membership: &Membership| {
            membership.members().chain(membership.outgoing_voters()).any(|member| member.id == id)
        };
        let last_membership =
            state.memberships.iter().rfind(|(_, members)| contains_server(members));
        let Some((&last, before)) = last_membership else {
            return true;
        };
        let Some(&removal) = state.changes.range(last + 1..).next() else { return true };

        let was_voter = before.voters().chain(before.outgoing_voters()).any(|voter| voter.id == id);
        let knows = |voter| {
            // A state machine or a snapshot may remember more than the log.
            let first =
                state.first_applied.get(&voter).map(|position| state.entry_index_of(*position));
            state.disks.get(&voter).map(|disk| disk.commit).max(first) >= Some(removal)
        };
        let mut later = state.memberships.range(removal..).map(|(_, members)| members).peekable();
        let is_stored = |members| state.is_quorum_in(0, members, knows);
        !was_voter || later.peek().is_none() || later.any(is_stored)
    }

    /// Returns whether `holds` is true for a known membership with index `since` or later. Always
    /// true if `since` is 0, because no membership was known then.
    pub(crate) fn is_true_since(&self, since: u64, holds: impl Fn(&Membership) -> bool) -> bool {
        let state = self.lock();
        let first = state.entry_index_of(since);
        since == 0 || state.memberships.range(first..).any(|(_, members)| holds(members))
    }

    /// Returns whether a log has a membership change that may still be committed.
    pub(crate) fn has_uncommitted_change(&self) -> bool {
        let state = self.lock();
        let known = state.memberships.last_key_value().map_or(0, |(&index, _)| index);
        let leader = state.leaders.last_key_value().and_then(|(_, id)| state.disks.get(id));
        // A change that the leader has replaced with a committed entry is gone.
        let is_replaced = |index: u64| {
            leader.is_some_and(|disk| !disk.has_change_at(index)) && index <= state.announced_commit
        };
        state.changes.range(known + 1..).any(|&index| !is_replaced(index))
    }

    /// Returns whether a server was a member of any known membership.
    pub(crate) fn was_member(&self, id: NodeId) -> bool {
        self.lock().memberships.values().any(|membership| membership.member(id).is_some())
    }

    /// Returns the newest known membership.
    pub(crate) fn membership(&self) -> Membership {
        self.lock().memberships.last_key_value().map(|(_, m)| m.clone()).unwrap_or_default()
    }

    /// Returns whether any known membership pins the version.
    pub(crate) fn was_version_pinned(&self) -> bool {
        self.lock().memberships.values().any(Membership::is_version_held)
    }
}

impl State {
    /// Checks that the indexes of a status never decrease, and are in the right order.
    fn check_indexes(&mut self, status: &Status) {
        let Status { id, commit, applied, .. } = *status;
        self.first_applied.entry(id).or_insert(applied);

        let now = [commit, applied, status.snapshot.index];
        let before = self.indexes.insert(id, now).unwrap_or_default();
        let is_monotone = before.iter().zip(&now).all(|(before, now)| before <= now);
        self.check(Invariant::CommitMonotone, is_monotone, || {
            format!("server {id}: [commit, applied, snapshot] changed from {before:?} to {now:?}")
        });

        let last = status.last.index;
        self.check(Invariant::IndexesInOrder, applied <= commit && commit <= last, || {
            format!(
                "server {id} has applied index {applied}, commit index {commit}, last index {last}"
            )
        });

        if let Some(commit) = self.reported_entry(commit) {
            self.commit_announced(id, status.term, commit);
        }
    }

    /// Adds the term and the role of a server to the trace if they have changed.
    fn note_role(&mut self, status: &Status) {
        if self.trace.is_none() {
            return;
        }

        let Status { id, term, role, .. } = *status;
        let before = self.roles.insert(id, (term, role));
        if before != Some((term, role)) {
            let leader = status.leader.map(|leader| format!(" leader={leader}"));
            self.note(|| {
                format!("server {id} role={role:?} term={term}{}", leader.unwrap_or_default())
            });
        }
    }

    /// Records a membership that a server has reported. A known membership must be the same on all
    /// servers, and a new one must be a valid successor of the one before it.
    pub(super) fn add_membership(&mut self, membership: &Membership) {
        // The API numbers commands, but the checker keeps memberships by the index of their entry.
        let index = self.entry_index_of(membership.index());
        if index == 0 {
            // The server belongs to no cluster yet.
            return;
        }
        if let Some(known) = self.memberships.get(&index).cloned() {
            self.check(Invariant::MembershipSafety, known == *membership, || {
                let difference = difference(&known, membership);
                format!("two servers have different memberships at index {index}: {difference}")
            });
            return;
        }

        self.check_new_membership(index, membership);

        self.memberships.insert(index, membership.clone());
        self.retry_postponed_quorum_checks();
    }

    /// Counts a membership that was reported for the first time, and checks it against the newest
    /// known one before its entry `index`.
    fn check_new_membership(&mut self, index: u64, membership: &Membership) {
        self.counts.membership_changes += 1;
        let previous = self.memberships.range(..index).next_back();
        let previous_index = previous.map(|(&index, _)| index);
        let before = previous.map(|(_, members)| members.clone()).unwrap_or_default();
        self.note(|| difference(&before, membership));
        let is_new_learner =
            |member: &Member| member.role != Role::Voter && before.member(member.id).is_none();
        if membership.members().any(is_new_learner) {
            self.sometimes("a learner was added");
        }

        self.check_changes_were_requested(&before, membership);
        self.check_removed_stay_removed(membership);
        self.check_version(&before, membership);

        // Statuses can skip a membership. The rules for a single step therefore apply only if no
        // log has another change in between.
        if let Some(previous_index) = previous_index
            && self.changes.range(previous_index + 1..index).next().is_none()
        {
            self.check_step(&before, membership);
        }
    }

    /// Checks that two consecutive memberships follow Raft's rules for changing the voters.
    fn check_step(&mut self, before: &Membership, after: &Membership) {
        // In a joint configuration, `voters` is the new half, and `outgoing_voters` the old half.
        let voters = |members: &Membership| {
            members.voters().map(|voter| voter.id).collect::<BTreeSet<NodeId>>()
        };
        let old_voters = voters(before);
        let new_voters = voters(after);

        // Only a joint configuration may change more than one voter.
        let changed_voters = old_voters.symmetric_difference(&new_voters).count();
        let uses_joint = before.is_joint() || after.is_joint();
        self.check(Invariant::MembershipSafety, uses_joint || changed_voters <= 1, || {
            format!("more than one voter in one step: {}", difference(before, after))
        });

        // A joint configuration must begin with the old voters, and end with its new voters.
        if after.is_joint() {
            let outgoing: BTreeSet<_> = after.outgoing_voters().map(|voter| voter.id).collect();
            self.check(Invariant::MembershipSafety, outgoing == old_voters, || {
                format!(
                    "the joint configuration leaves {outgoing:?}, the voters were \
                     {old_voters:?}: {}",
                    difference(before, after)
                )
            });
            self.sometimes("a joint configuration was entered");
        } else if before.is_joint() {
            self.check(Invariant::MembershipSafety, old_voters == new_voters, || {
                format!(
                    "the final membership differs from the joint configuration: {}",
                    difference(before, after)
                )
            });
            self.sometimes("a joint configuration was left");
        }

        self.record_step_coverage(before, after, &old_voters, &new_voters);
    }

    /// Counts the kind of a membership change for the coverage report. `old` and `new` are the
    /// voters before and after it.
    fn record_step_coverage(
        &mut self,
        before: &Membership,
        membership: &Membership,
        old: &BTreeSet<NodeId>,
        new: &BTreeSet<NodeId>,
    ) {
        // The target is the membership that an operator has requested, and that the leader reaches
        // step by step.
        let has_leaving_members =
            |members: &Membership| members.target().members().count() < members.members().count();
        if has_leaving_members(before) && !has_leaving_members(membership) {
            self.sometimes("a target was reached");
        }
        if new.len() > old.len() {
            self.sometimes("a learner was promoted");
        }
        if new.len() < old.len() {
            self.sometimes("a voter was removed");
        }
        let leader = self.leaders.last_key_value().map(|(_, leader)| *leader);
        if leader.is_some_and(|leader| old.contains(&leader) && !new.contains(&leader)) {
            self.sometimes("a leader was removed");
        }
    }

    /// Checks that a server reports only committed memberships. The end of the run checks that it
    /// reports them soon enough.
    fn check_membership_is_committed(&mut self, status: &Status) {
        let id = status.id;
        let index = status.membership.index();
        let commit = status.commit;
        self.check(Invariant::MembershipSafety, index <= commit, || {
            format!(
                "server {id} reports the membership of index {index}, but its commit index \
                 is {commit}"
            )
        });
    }

    /// Checks that a server which reports its removal is not in any later membership.
    fn check_removal(&mut self, status: &Status) {
        let id = status.id;
        let Some(removed) = status.removed else { return };
        self.sometimes("a removed server learned of its removal");
        let since = self.memberships.range(self.entry_index_of(removed.index)..);
        let named =
            since.map(|(_, members)| members).find(|members| members.member(id).is_some()).cloned();
        self.check(Invariant::MembershipSafety, named.is_none(), || {
            format!(
                "server {id} reports that it was removed at {}, but it is in {named:?}",
                removed.index
            )
        });
    }

    /// Checks that a leader is a voter in the membership that it reports.
    fn check_leader_is_voter(&mut self, status: &Status) {
        let id = status.id;
        let membership = &status.membership;
        let later = self.changes.range(self.entry_index_of(membership.index()) + 1..).next();
        if later.is_some_and(|&change| change <= self.entry_index_of(status.commit)) {
            // A later membership may be in effect, which the server does not report yet.
            return;
        }

        let leads = status.role == RaftRole::Leader && status.stop_reason.is_none();
        let mut voters = membership.voters().chain(membership.outgoing_voters());
        let votes = voters.any(|voter| voter.id == id);
        self.check(Invariant::MembershipSafety, !leads || votes, || {
            format!("server {id} leads in term {}, but is no voter in {membership:?}", status.term)
        });
    }

    /// Checks that a removed server never becomes a member again, because it may have lost
    /// acknowledged data.
    fn check_removed_stay_removed(&mut self, membership: &Membership) {
        let index = self.entry_index_of(membership.index());
        let earlier = || self.memberships.range(..index).rev().map(|(_, members)| members);
        let Some(before) = earlier().next() else { return };
        let returned = membership.members().map(|member| member.id).find(|&id| {
            let left = before.member(id).is_none();
            left && earlier().any(|old| old.member(id).is_some())
        });
        self.check(Invariant::MembershipSafety, returned.is_none(), || {
            format!("{returned:?} was removed, but is a member again at {}", membership.index())
        });
    }

    /// Checks the active version, which determines the formats and commands that the cluster uses.
    /// It must never decrease, all members must support it, and it must not change while it is
    /// pinned (held). `before` is the previous membership that the checker has seen.
    fn check_version(&mut self, before: &Membership, membership: &Membership) {
        let active = membership.version();
        if active.application != before.version().application && before.index() > 0 {
            self.sometimes("the active version has risen");
        }

        let between =
            self.entry_index_of(before.index()) + 1..self.entry_index_of(membership.index());
        let is_consecutive = self.changes.range(between).next().is_none();
        let outdated = membership.members().find(|member| {
            // A server that was added before its first start has no known version. That is valid
            // unless the version has risen while this server was already a member.
            let may_be_added_after_rise = !is_consecutive && before.member(member.id).is_none();
            let may_be_unknown =
                active == FIRST_VERSION || active == before.version() || may_be_added_after_rise;
            let is_excused = member.version.is_unknown() && may_be_unknown;
            !member.version.includes(active) && !is_excused
        });
        let holds = outdated.is_none() && active.includes(before.version());
        self.check(Invariant::KnownCommands, holds, || {
            format!("the active version changed to {active}, but {outdated:?} does not support it")
        });

        // A change that the checker has not seen may have unpinned the version.
        let may_rise = !is_consecutive || !before.is_version_held();
        self.check(Invariant::KnownCommands, may_rise || active == before.version(), || {
            format!("the active version changed to {active} although it was held")
        });
    }

    /// Returns whether the newest entry of a server contains a version. If the server does not
    /// support this version any more, it has returned to an old release, and the version rose
    /// before it could announce that. An operator may also add a server whose version is unknown.
    fn has_announced(&self, id: NodeId, version: Version) -> bool {
        let newest = self.memberships.values().rev().find_map(|membership| membership.member(id));
        let first = self.memberships.values().find_map(|membership| membership.member(id));
        let is_unchecked = |first: &Member| first.version.is_unknown() && first.role != Role::Voter;
        // The statuses show the members of a group only with a delay, but the logs have them.
        let logged =
            || self.logged_members.values().flatten().filter_map(|members| members.member(id));
        let first = first.or_else(|| logged().next());
        let Some(member) = newest.or_else(|| logged().next_back()) else { return false };

        member.version.includes(version)
            || (member.role != Role::Voter && first.is_some_and(is_unchecked))
    }

    /// Checks that server `id` has stopped only because of a shutdown or an injected fault.
    /// `disk_failed` is true if the simulator has made its disk fail. `sometimes` counts a
    /// situation for the coverage report.
    fn check_stop_reason(&mut self, id: NodeId, reason: &StopReason, disk_failed: bool) {
        let text = reason.to_string();
        let is_justified = match reason {
            StopReason::Shutdown => true,
            // The simulator must really have replaced the directory. This has its own message.
            StopReason::Storage(StorageError::Replaced { .. }) => {
                self.sometimes("a server noticed that its directory was replaced");
                return self.check(Invariant::NoPanic, self.places.replaced.contains(&id), || {
                    format!("server {id} stopped, although it has the same directory")
                });
            }
            // A disk fault justifies a stop, except for a full disk or a failed snapshot.
            StopReason::Storage(error) => {
                let has_fault = (disk_failed && is_injected(reason)) || self.damaged.contains(&id);
                has_fault && !Self::must_survive(error, &text)
            }
            // A state machine reports the corruption of a snapshot that it reads.
            StopReason::StateMachine(_) if text.contains("is corrupt") => {
                self.damaged.contains(&id)
            }
            // The reason must name a command that was made to fail.
            StopReason::StateMachine(_) if !self.failed_commands.is_empty() => {
                self.sometimes("a command failed on a server");
                self.failed_commands.iter().any(|log_id| text.contains(&log_id.to_string()))
            }
            // Only a server with an empty log may find that its id was used before.
            StopReason::UsedId => self.disks.get(&id).is_none_or(|disk| disk.last() == 0),
            // A server may have been rolled back after it had announced a newer version.
            StopReason::UnsupportedVersion(error) => {
                self.sometimes("a server with an old release stopped");
                self.has_announced(id, error.active)
            }
            // A server that was set back to an old disk image counts as damaged, too.
            StopReason::DataLoss(_) => self.damaged.contains(&id),
            // No injected fault explains any other reason, such as another state machine error.
            _ => false,
        };

        if matches!(reason, StopReason::Storage(_)) && is_justified {
            self.sometimes("a failing disk stopped its server");
        }
        self.check(Invariant::NoPanic, is_justified, || {
            format!("server {id} stopped: {}", kontiki::Chain(reason))
        });
    }

    /// Returns whether a server must keep running despite `error`, whose stop reason reads `text`.
    /// That is so for a full disk, and for a failed snapshot, because the log still has all
    /// entries.
    fn must_survive(error: &StorageError, text: &str) -> bool {
        let is_disk_full = match error {
            StorageError::Io { source, .. } => source.kind() == ErrorKind::StorageFull,
            _ => false,
        };
        let is_snapshot = SNAPSHOT_FAILURES.iter().any(|what| text.contains(what));
        is_disk_full || is_snapshot
    }
}

/// The active version of a new cluster.
const FIRST_VERSION: Version = Version { kontiki: 1, application: 1 };
/// The operations of the file store that write a snapshot.
const SNAPSHOT_FAILURES: [&str; 2] = ["creating a snapshot", "writing a snapshot"];
