//! Checks each removal against what has really happened, and that old data stays.

use std::sync::Arc;
use std::time::Duration;

use kontiki::{EventKind, Member, Membership, NodeId, Role};

use super::program::Handle;
use super::world::World;
use super::{LossLimit, WAIT_MS};
use crate::checker::Invariant;

/// Checks the events of a node at the moment at which they happen.
pub(super) async fn watch_events(world: Arc<World>, n: u64, handle: Handle) {
    let (raft, mut elected_at) = (handle.raft(), Duration::ZERO);
    let mut events = raft.events();
    // The voter that this leader removes, and the members before.
    let mut removal = None;
    while let Some(event) = events.next().await {
        world.checker.note(|| format!("machine {n} ({}): {event}", raft.id()));
        let membership = || raft.status().membership;
        match event.kind {
            EventKind::Elected { .. } => {
                world.checker.count(|counts| counts.elections += 1);
                elected_at = world.sim.elapsed();
            }
            EventKind::MembershipChanged { index, .. } => {
                world.check_cluster(n, &handle, index);
                if let Some((old, before)) = removal.take() {
                    world.check_commit(old, &before, &membership());
                }
            }
            EventKind::RemovingFailedServer { id } => {
                let before = membership();
                let Some(old) = before.member(id).filter(|old| old.role == Role::Voter) else {
                    continue;
                };
                world.checker.count(|counts| counts.checks += 1);
                if let Some(reason) = world.reason_to_stay(n, &handle, elected_at, old, &before) {
                    let what = format!("machine {n} removes {}, although {reason}", old.name);
                    world.checker.violated(Invariant::PlaceKept, what);
                }
                removal = Some((id, before));
            }
            _ => {}
        }
    }
}

impl World {
    /// Checks that no node continues in a hidden directory, and that no old data is missing.
    pub(super) fn check_directories(&self) {
        for n in self.servers() {
            let (replaced_at, has_old_data, id) =
                self.with(n, |machine| (machine.replaced_at, machine.has_old_data, machine.id));
            if replaced_at.is_some_and(|at| self.sim.elapsed() > at + MAX_TIME_TO_NOTICE) {
                let what = format!("machine {n} still runs in a directory that is gone or hidden");
                self.checker.violated(Invariant::DirectoryWatched, what);
            }
            if has_old_data && !self.sim.exists(n, "data/replaced/log") {
                self.with(n, |machine| machine.has_old_data = false);
                let status = id.and_then(|id| Some(self.lock().nodes.get(&id)?.0.status()));
                let role = status.and_then(|status| Some(status.member()?.role));
                if role != Some(Role::Voter) {
                    let what = format!("machine {n} has deleted its old data before it votes");
                    self.checker.violated(Invariant::OldDataKept, what);
                }
            }
        }
    }

    /// Returns why the leader on machine `n` must not remove the voter `old` now.
    fn reason_to_stay(
        &self,
        n: u64,
        leader: &Handle,
        elected_at: Duration,
        old: &Member,
        members: &Membership,
    ) -> Option<&'static str> {
        // Ticks are not exact.
        let began = (self.sim.elapsed() + Duration::from_millis(4 * self.options.tick_ms))
            .saturating_sub(Duration::from_millis(WAIT_MS));
        let new =
            self.at(n, &old.address).map(|at| self.with(at, |new| (new.name.clone(), new.id)));
        let (name, id) = new.unwrap_or_default();
        let started_at = id.and_then(|id| Some(self.lock().nodes.get(&id)?.1));
        let stays = |voter: &Member| members.target().voters().any(|one| one.id == voter.id);
        let has_all =
            self.lock().has_operator || members.voters().count() as u64 == self.options.voters;
        let reasons = [
            (self.was_heard(leader.raft().id(), old.id, members), "a voter has heard of it"),
            (elected_at > began, "it has not led for the waiting time"),
            (name != old.name, "the server at that address has another name"),
            (started_at.is_none_or(|at| at > began), "the new server has not waited"),
            (members.vacant_place().is_some() || !has_all, "another place is vacant"),
            (members.is_joint() || !members.voters().all(stays), "an operator has set a target"),
            (is_needed(leader, old.id), "a group has no majority without it"),
        ];
        reasons.into_iter().find_map(|(is_true, reason)| is_true.then_some(reason))
    }

    /// Returns whether the leader or a voter that responds to it has heard of `old` in the middle
    /// of the waiting time. Earlier messages may have been lost, and later ones not reported yet.
    fn was_heard(&self, leader: NodeId, old: NodeId, members: &Membership) -> bool {
        let (now, timeout) = (self.sim.elapsed(), self.options.election_timeout());
        let from = (now + 3 * timeout).saturating_sub(Duration::from_millis(WAIT_MS));
        let messages = &self.lock().messages;
        let responds = |id: &NodeId| {
            let series = messages.get(&(*id, leader));
            series.is_some_and(|one| *one.start() + timeout < now && now < *one.end() + timeout / 2)
        };
        let voters = members.voters().map(|voter| voter.id).filter(responds).chain([leader]);
        let mut series = voters.filter_map(|id| messages.get(&(old, id)));
        series.any(|one| *one.start() + 4 * timeout < now && from < *one.end())
    }

    /// Checks that a majority of the old voters has the removal of one of them.
    fn check_commit(&self, old: NodeId, before: &Membership, after: &Membership) {
        if after.member(old).is_some() {
            return;
        }
        self.checker.sometimes("a server without data took the place of a voter");
        self.checker.count(|counts| counts.membership_changes += 1);
        let last = |id: NodeId| Some(self.lock().nodes.get(&id)?.0.status().last.index);
        let stored = before.voters().filter(|voter| last(voter.id) >= Some(after.index())).count();
        if stored <= before.voters().count() / 2 {
            let what = format!("{old} was removed, although only {stored} voters have this entry");
            self.checker.violated(Invariant::CommittedOnQuorum, what);
        }
    }

    /// Checks that a server with old data forms no cluster, and that a minority does not.
    fn check_cluster(&self, n: u64, handle: &Handle, index: u64) {
        let cluster = handle.raft().status().cluster;
        if cluster == *self.lock().first_cluster.get_or_insert(cluster) {
            return;
        }
        self.checker.sometimes("hidden disks let the servers form another cluster");
        if index == 1 && self.with(n, |machine| machine.has_old_data)
            || self.options.lost_disks == Some(LossLimit::Minority)
        {
            let what = format!("machine {n} forms another cluster, although it knows the old one");
            self.checker.violated(Invariant::OldDataKept, what);
        }
    }
}

fn is_needed(leader: &Handle, server: NodeId) -> bool {
    let Handle::Host(host) = leader else { return false };
    host.groups().iter().any(|group| group.servers.contains(&server) && group.servers.len() < 3)
}

/// The interval of the comparisons, and the time that a node needs to stop.
const MAX_TIME_TO_NOTICE: Duration = Duration::from_secs(3);
