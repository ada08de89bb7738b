//! Checks each removal against what has really happened, and that old data stays.

use std::sync::Arc;
use std::time::Duration;

use kontiki::host::GroupStatus;
use kontiki::{EventKind, Member, Membership, NodeId, Raft, Role};

use crate::checker::{Invariant, is_quorum};
use crate::cluster::{Cluster, State};
use crate::options::Kind;
use crate::run::spawn;

impl Cluster {
    /// Checks each removal that the node on machine `n` begins as a leader.
    pub(crate) fn watch_removals(self: &Arc<Self>, n: u64, raft: &Raft) {
        let (cluster, mut events, leader) = (Arc::clone(self), raft.events(), raft.id());
        // In this process, the check also runs while the server is paused.
        spawn(&self.sim.process(0), async move {
            let mut elected_at = Duration::ZERO;
            while let Some(event) = events.next().await {
                match event.kind {
                    EventKind::Elected { .. } => elected_at = cluster.sim.elapsed(),
                    EventKind::RemovingFailedServer { id } if cluster.id(n) == leader => {
                        cluster.check_removal(n, elected_at, id);
                    }
                    _ => {}
                }
            }
        });
    }

    /// Checks that no node continues in a hidden directory, and that no old data is missing.
    pub(super) fn check_directories(&self) {
        let now = self.sim.elapsed();
        for n in self.options.servers() {
            let id = self.id(n);
            let runs = self.raft(n).is_some_and(|raft| raft.status().stop_reason.is_none());
            let cannot_look = self.has_slow_disk(n) || self.checker.was_paused(id, now);
            // A node that has stopped waits for its state machine before it reports the reason.
            let cannot_report = self.application.hangs(id);
            let max = MAX_TIME_TO_NOTICE + Duration::from_millis(self.options.snapshot_ms);
            let replaced_at = self.losses().replaced_at.get(&id).copied();
            match replaced_at {
                None => {}
                Some(_) if !runs => drop(self.losses().replaced_at.remove(&id)),
                Some(_) if cannot_look || cannot_report => {
                    self.losses().replaced_at.insert(id, now);
                }
                Some(at) => {
                    self.checker.lock().check(Invariant::DirectoryWatched, now <= at + max, || {
                        format!("server {n} still runs in a directory that is gone or hidden")
                    })
                }
            }
            let keeper = self.losses().old_data.get(&n).copied();
            if let Some(id) = keeper.filter(|_| !self.has_old_data(n)) {
                self.release_old_data(n);
                // The third server of a pair stays a learner, also until the witness returns.
                let members = self.checker.membership();
                let is_pair = self.options.witness && members.voters().count() == 2;
                let is_standby = is_pair && members.member(id).is_some();
                if !self.checker.has_caught_up(id) && !is_standby {
                    let what = format!("server {n} has deleted its old data before it votes");
                    self.checker.violated(Invariant::OldDataKept, what);
                }
            }
        }
    }

    fn check_removal(&self, n: u64, elected_at: Duration, id: NodeId) {
        let Some(members) = self.raft(n).map(|raft| raft.status().membership) else { return };
        let Some(old) = members.member(id) else { return };
        let reason = match old.role {
            // The checker judges the removals of autopilot by the silence of the server.
            _ if members.autopilot().cleanup_dead_servers => return,
            Role::Voter => self.reason_to_stay(n, elected_at, old, &members),
            _ => self.is_needed(n, id).then_some("a group moves, or has no quorum without it"),
        };
        self.checker.sometimes("a server without data took the place of a member");
        self.checker.lock().check(Invariant::PlaceKept, reason.is_none(), || {
            format!("server {n} removes {}, although {}", old.name, reason.unwrap_or_default())
        });
    }

    /// Returns why the leader on machine `n` must not remove the voter `old` now.
    fn reason_to_stay(
        &self,
        n: u64,
        elected_at: Duration,
        old: &Member,
        members: &Membership,
    ) -> Option<&'static str> {
        let speed = if self.options.has(Kind::Clock) { 1.1 } else { 1.0 };
        let wait = self.options.replace_lost_after().div_f64(speed);
        // Ticks are not exact.
        let ticks = Duration::from_millis(4 * self.options.tick_ms);
        let began = (self.sim.elapsed() + ticks).saturating_sub(wait);
        let (name, started_at) = self.claimant(n, &old.address).unwrap_or_default();
        let stays = |voter: &Member| members.target().voters().any(|one| one.id == voter.id);
        let has_all = self.has_operator() || members.voters().count() as u64 == self.options.voters;
        let reasons = [
            (self.checker.was_heard(self.id(n), old.id, wait), "a voter has heard of it"),
            (elected_at > began, "it has not led for the waiting time"),
            (name != old.name, "the server at that address has another name"),
            (started_at > began, "the new server has not waited"),
            (members.vacant_place().is_some() || !has_all, "another place is vacant"),
            (members.is_joint() || !members.voters().all(stays), "an operator has set a target"),
            (self.is_needed(n, old.id), "a group moves, or has no quorum without it"),
        ];
        reasons.into_iter().find_map(|(is_true, reason)| is_true.then_some(reason))
    }

    /// Returns the name and the first start of the server that machine `from` finds at an address.
    fn claimant(&self, from: u64, address: &str) -> Option<(String, Duration)> {
        let stranger = self.losses().stranger.clone().filter(|one| one.is_found(from, address));
        if let Some(stranger) = stranger {
            return Some((stranger.name, stranger.since));
        }
        let n = self.links.directory.machine_at(address)?;
        let id = self.id(n);
        // The server may have crashed since its last request, and has no id then.
        let started_at = self.losses().first_starts.get(&id).copied().unwrap_or_default();
        (self.state(n) != State::Absent).then(|| (format!("n{n}"), started_at))
    }

    fn is_needed(&self, leader: u64, server: NodeId) -> bool {
        let groups = self.groups.host(leader).map(|host| host.groups()).unwrap_or_default();
        let needs_it = |status: &GroupStatus| {
            // The servers of the status are those to which the group moves.
            let members = self.groups.of_status(status).map(|one| one.cluster.checker.membership());
            let is_elsewhere = |members: &Membership, id| {
                members.member(id).is_some_and(|one| one.address != server.to_string())
            };
            let votes =
                |members: &Membership| members.voters().any(|one| !is_elsewhere(members, one.id));
            members.is_some_and(|one| {
                votes(&one) && (!status.is_settled || !is_quorum(&one, |id| is_elsewhere(&one, id)))
            })
        };
        groups.iter().any(needs_it)
    }

    /// Returns whether the members may differ from the founders for another reason than a loss.
    pub(super) fn has_operator(&self) -> bool {
        self.options.has(Kind::Membership) || self.options.witness || self.losses().has_operator
    }

    pub(crate) fn note_operator(&self) {
        self.losses().has_operator = true;
    }
}

/// The interval of the comparisons, and the time that a node needs to stop.
const MAX_TIME_TO_NOTICE: Duration = Duration::from_secs(3);
