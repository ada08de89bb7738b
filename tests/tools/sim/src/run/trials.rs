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
        let ids = || cluster.options.servers().map(|n| cluster.id(n));
        ids().for_each(|id| cluster.application.set_hanging(id, true));
        cluster.write_in_background(&raft);
        self.until(cluster.options.election_timeout(), |_| false);
        let before = cluster.checker.membership().autopilot().clone();
        let other = AutopilotConfig { min_quorum: before.min_quorum + 1, ..before };
        let (process, pause) = (cluster.sim.process(0), cluster.options.election_timeout());
        let changes = async move {
            for config in [other, before] {
                let change = Change::SetAutopilot(config);
                while raft.change_membership(change.clone()).await.is_err() {
                    process.timer(process.now() + pause).await;
                }
            }
        };
        let within = 50 * cluster.options.election_timeout();
        if cluster.sim.run_until(within, changes).is_err() {
            let what = "the membership cannot be changed while the state machines are behind";
            return self.violated(Invariant::Progress, what);
        }
        ids().for_each(|id| cluster.application.set_hanging(id, false));
        self.end_trial();
    }

    /// Stalls the disk of the leader, and kills a follower that has all its entries. The leader
    /// must name another one as its successor.
    pub(crate) fn kill_successor(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        if !self.has_trial(Trial::DeadSuccessor) {
            return;
        }
        let (voters, timeout) = (cluster.running_voters(), cluster.options.election_timeout());
        let Some(leader) = cluster.leader().filter(|_| voters.len() >= 5) else { return };
        let followers = voters.iter().copied().filter(|n| *n != leader);
        let (Some(raft), Some(dead)) = (cluster.raft(leader), followers.max()) else { return };
        let before = raft.status().last;
        cluster.checker.fault_began();
        cluster.set_disk_stalled(leader, true);
        cluster.write_in_background(&raft);
        // With a majority, the leader commits its entry although its own disk is stalled.
        let is_replicated = |_: &Self| raft.status().commit > before.index;
        if self.until(timeout / 4, is_replicated) && !self.until(timeout / 8, |_| false) {
            self.crash(dead, u64::MAX);
            let killed_at = cluster.sim.elapsed();
            self.until(3 * timeout, |_| false);
            if let Some(successor) = cluster.checker.successor_of(raft.id(), killed_at) {
                cluster.checker.sometimes("a leader stepped down after a follower had failed");
                if successor == cluster.id(dead) {
                    let what = format!("the leader names the dead server {dead} as its successor");
                    return self.violated(Invariant::LeaderResponds, &what);
                }
            }
        }
        self.heal();
        self.end_trial();
    }

    pub(crate) fn has_trial(&self, trial: Trial) -> bool {
        self.cluster.options.trials.contains(&trial) && !self.is_over()
    }

    fn end_trial(&mut self) {
        if !self.reaches_agreement() {
            self.violated(Invariant::Progress, "the servers do not agree after a trial");
        }
        // Pending calls end, and repeated commands arrive.
        let options = &self.cluster.options;
        self.until(10 * options.election_timeout().max(Duration::from_millis(100)), |_| false);
    }
}

impl Cluster {
    /// Returns the voters that are up.
    pub(crate) fn running_voters(&self) -> Vec<u64> {
        let (members, up) = (self.checker.membership(), self.numbers(|state| state == State::Up));
        up.into_iter().filter(|&n| members.voters().any(|voter| voter.id == self.id(n))).collect()
    }

    /// Returns the members that are up.
    pub(crate) fn running_members(&self) -> Vec<u64> {
        let (members, up) = (self.checker.membership(), self.numbers(|state| state == State::Up));
        up.into_iter().filter(|&n| members.member(self.id(n)).is_some()).collect()
    }

    fn write_in_background(self: &Arc<Self>, raft: &Raft) {
        let (mut client, raft) = (self.new_client(), raft.clone());
        spawn(&self.sim.process(0), async move {
            client.write(&raft).await;
        });
    }
}
