//! Trials of the healed and idle cluster, after which it continues as before.

use std::sync::Arc;
use std::time::Duration;

use kontiki::membership::AutopilotConfig;
use kontiki::runtime::Runtime;
use kontiki::{Change, Raft};

use super::Run;
use super::faults::spawn;
use crate::checker::Invariant;
use crate::cluster::{Cluster, State};
use crate::options::Kind;
use crate::trials::Trial;

impl Run {
    /// Checks that the membership can be changed repeatedly while all state machines hang.
    pub(crate) fn change_while_behind(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        if !cluster.options.has(Kind::Application) || !self.has_trial(Trial::ChangesWhileBehind) {
            return;
        }
        let Some(raft) = cluster.leader().and_then(|n| cluster.raft(n)) else { return };
        cluster.checker.fault_began();
        cluster.checker.sometimes("the membership changed while the state machines hung");

        // Let all state machines hang in a command.
        let ids = || cluster.options.servers().map(|n| cluster.id(n));
        for id in ids() {
            cluster.application.set_hanging(id, true);
        }
        cluster.write_in_background(&raft);
        self.run_for(cluster.options.election_timeout());

        // Change a setting in the membership, and change it back.
        let original = cluster.checker.membership().autopilot().clone();
        let changed = AutopilotConfig { min_quorum: original.min_quorum + 1, ..original };
        // Process 0 belongs to no server. It only provides the timer here.
        let process = cluster.sim.process(0);
        let retry_delay = cluster.options.election_timeout();
        let changes = async move {
            for config in [changed, original] {
                let change = Change::SetAutopilot(config);
                while raft.change_membership(change.clone()).await.is_err() {
                    process.timer(process.now() + retry_delay).await;
                }
            }
        };

        let within = 50 * cluster.options.election_timeout();
        if cluster.sim.run_until(within, changes).is_err() {
            let what = "the membership cannot be changed while the state machines are behind";
            return self.violated(Invariant::Progress, what);
        }

        for id in ids() {
            cluster.application.set_hanging(id, false);
        }
        self.end_trial();
    }

    /// Checks that a leader with a stalled disk does not transfer its leadership to a dead
    /// follower, even if that follower has all entries.
    pub(crate) fn check_dead_successor(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        if !self.has_trial(Trial::DeadSuccessor) {
            return;
        }
        let voters = cluster.running_voters();
        let election_timeout = cluster.options.election_timeout();
        let Some(leader) = cluster.leader() else { return };
        // A quorum must remain without the leader and the dead follower.
        if voters.len() < 5 {
            return;
        }
        let Some(raft) = cluster.raft(leader) else { return };
        // The victim is the follower with the highest number.
        let Some(victim) = voters.iter().copied().filter(|n| *n != leader).max() else { return };

        let last_before = raft.status().last;
        cluster.checker.fault_began();
        cluster.set_disk_stalled(leader, true);
        cluster.write_in_background(&raft);

        // The followers alone are a quorum, so the entry commits. Give all of them a moment to
        // store it, and then kill one.
        let is_committed = |_: &Self| raft.status().commit > last_before.index;
        if self.until(election_timeout / 4, is_committed) {
            self.run_for(election_timeout / 8);
            if !self.is_over() && self.kill_and_see_if_successor(&raft, victim) {
                let what = format!("the leader names the dead server {victim} as its successor");
                return self.violated(Invariant::LeaderResponds, &what);
            }
        }

        self.heal();
        self.end_trial();
    }

    /// Kills a follower, and returns whether the leader then requests it to campaign.
    fn kill_and_see_if_successor(&mut self, leader: &Raft, follower: u64) -> bool {
        self.crash_until_healed(follower);
        let killed_at = self.cluster.sim.elapsed();
        self.run_for(3 * self.cluster.options.election_timeout());

        let checker = &self.cluster.checker;
        let Some(successor) = checker.successor_of(leader.id(), killed_at) else { return false };
        checker.sometimes("a leader stepped down after a follower had failed");
        successor == self.cluster.id(follower)
    }

    pub(crate) fn has_trial(&self, trial: Trial) -> bool {
        self.cluster.options.trials.contains(&trial) && !self.is_over()
    }

    pub(super) fn end_trial(&mut self) {
        if !self.reaches_agreement() {
            self.violated(Invariant::Progress, "the servers do not agree after a trial");
        }
        // Pending calls end, and repeated commands arrive.
        let options = &self.cluster.options;
        self.run_for(10 * options.election_timeout().max(Duration::from_millis(100)));
    }
}

impl Cluster {
    /// Returns the voters that are up.
    pub(crate) fn running_voters(&self) -> Vec<u64> {
        let members = self.checker.membership();
        let up = self.numbers(|state| state == State::Up);
        up.into_iter().filter(|&n| members.voters().any(|voter| voter.id == self.id(n))).collect()
    }

    /// Returns the members that are up.
    pub(crate) fn running_members(&self) -> Vec<u64> {
        let members = self.checker.membership();
        let up = self.numbers(|state| state == State::Up);
        up.into_iter().filter(|&n| members.member(self.id(n)).is_some()).collect()
    }

    pub(super) fn write_in_background(self: &Arc<Self>, raft: &Raft) {
        let mut client = self.new_old_client();
        let raft = raft.clone();
        spawn(&self.sim.process(0), async move {
            client.write(&raft).await;
        });
    }
}
