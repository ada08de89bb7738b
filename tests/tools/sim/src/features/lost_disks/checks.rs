//! Checks each removal against what has really happened, and that old data stays.

use std::sync::Arc;
use std::time::Duration;

use kontiki::{EventKind, Member, Membership, NodeId, Raft, Role};

use crate::checker::{Invariant, is_quorum};
use crate::cluster::{Cluster, State};
use crate::options::Kind;
use crate::run::spawn;

impl Cluster {
    /// Checks each removal that the node on machine `n` begins as a leader.
    pub(crate) fn watch_removals(self: &Arc<Self>, n: u64, raft: &Raft) {
        let cluster = Arc::clone(self);
        let mut events = raft.events();
        let leader = raft.id();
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
        for n in self.options.servers() {
            self.check_replaced_directory(n);
            self.check_old_data(n);
        }
    }

    /// Checks that a node stops soon after its directory was deleted or hidden.
    fn check_replaced_directory(&self, n: u64) {
        let now = self.sim.elapsed();
        let id = self.id(n);
        let runs = self.raft(n).is_some_and(|raft| raft.status().stop_reason.is_none());
        let cannot_look = self.has_slow_disk(n) || self.checker.was_paused(id, now);
        // A node that has stopped waits for its state machine before it reports the reason.
        let cannot_report = self.application.hangs(id);
        let Some(replaced_at) = self.losses().replaced_at.get(&id).copied() else { return };

        if !runs {
            self.losses().replaced_at.remove(&id);
        } else if cannot_look || cannot_report {
            // The time to notice begins again.
            self.checker.excuse(Invariant::DirectoryWatched, "the server or its disk hangs");
            self.losses().replaced_at.insert(id, now);
        } else {
            let deadline =
                replaced_at + MAX_TIME_TO_NOTICE + Duration::from_millis(self.options.snapshot_ms);
            self.checker.lock().check(Invariant::DirectoryWatched, now <= deadline, || {
                format!("server {n} still runs in a directory that is gone or hidden")
            });
        }
    }

    /// Checks that a server deletes its old data only after it has caught up.
    fn check_old_data(&self, n: u64) {
        let Some(id) = self.losses().old_data.get(&n).copied() else { return };
        if self.has_old_data(n) {
            return;
        }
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

    /// Checks that the leader on machine `n` may remove the member `id`.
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

    /// Returns why the leader on machine `n` must not remove the voter `old` now, or `None` if the
    /// removal is valid.
    ///
    /// A server that has lost its disk returns with a new id, and asks for the voter slot (place)
    /// of its old id. The leader may remove the old id only after it has been silent for a waiting
    /// time.
    fn reason_to_stay(
        &self,
        n: u64,
        elected_at: Duration,
        old: &Member,
        members: &Membership,
    ) -> Option<&'static str> {
        // Find the latest time at which the wait can have begun. Allow for a clock that is 10 %
        // fast, and for a few ticks of rounding.
        let max_clock_speed = if self.options.has(Kind::Clock) { 1.1 } else { 1.0 };
        let wait = self.options.replace_lost_after().div_f64(max_clock_speed);
        let tolerance = Duration::from_millis(4 * self.options.tick_ms);
        let latest_wait_start = (self.sim.elapsed() + tolerance).saturating_sub(wait);

        // Find the server that now has the address. If there is none, the name is empty.
        let (new_name, new_started_at) = self.claimant(n, &old.address).unwrap_or_default();
        let is_in_target =
            |voter: &Member| members.target().voters().any(|planned| planned.id == voter.id);
        // The expected number of voters is known only if no operator changes the members.
        let is_voter_count_valid =
            self.has_operator() || members.voters().count() as u64 == self.options.voters;

        // In these texts, "it" is `old`, except in "it has not led", where it is the leader.
        let reasons = [
            (self.checker.was_heard(self.id(n), old.id, wait), "a voter has heard of it"),
            (elected_at > latest_wait_start, "it has not led for the waiting time"),
            (new_name != old.name, "the server at that address has another name"),
            (new_started_at > latest_wait_start, "the new server has not waited"),
            (members.vacant_place().is_some() || !is_voter_count_valid, "another place is vacant"),
            (
                members.is_joint() || !members.voters().all(is_in_target),
                "an operator has set a target",
            ),
            (self.is_needed(n, old.id), "a group moves, or has no quorum without it"),
        ];
        reasons.into_iter().find_map(|(is_true, reason)| is_true.then_some(reason))
    }

    /// Returns the name and the first start of the server that machine `from` finds at an address.
    fn claimant(&self, from: u64, address: &str) -> Option<(String, Duration)> {
        let stranger =
            self.losses().stranger.clone().filter(|stranger| stranger.is_found(from, address));
        if let Some(stranger) = stranger {
            return Some((stranger.name, stranger.since));
        }

        let n = self.links.directory.machine_at(address)?;
        let id = self.id(n);
        // The server may have crashed since its last request, and has no id then.
        let started_at = self.losses().first_starts.get(&id).copied().unwrap_or_default();
        (self.state(n) != State::Absent).then(|| (format!("n{n}"), started_at))
    }

    /// Returns whether `server` votes in a group that is moving, or has no quorum without it.
    fn is_needed(&self, leader: u64, server: NodeId) -> bool {
        let groups = self.groups.host(leader).map(|host| host.groups()).unwrap_or_default();
        groups.iter().any(|status| {
            // The status names the servers to which the group moves, so use the real members.
            let Some(group) = self.groups.of_status(status) else { return false };
            let members = group.cluster.checker.membership();

            let is_elsewhere =
                |id| members.member(id).is_some_and(|member| member.address != server.to_string());
            let votes = members.voters().any(|voter| !is_elsewhere(voter.id));
            votes && (!status.is_settled || !is_quorum(&members, is_elsewhere))
        })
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
