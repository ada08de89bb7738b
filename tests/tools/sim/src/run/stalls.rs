//! Trials in which a cluster could stand still although its servers exchange messages.

use std::sync::Arc;

use kontiki::{Health, RaftRole};

use super::Run;
use crate::checker::Invariant;
use crate::plan::{Fault, MessageKind, Target};
use crate::trials::Trial;

impl Run {
    /// Pauses the followers until their leader has stepped down. They still take it for the leader
    /// afterwards, and it still responds to them, but an election must end all the same.
    pub(super) fn pause_followers(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        // Autopilot would remove the servers that are off.
        let is_plain = !cluster.options.witness && cluster.options.min_quorum.is_none();
        if !self.has_trial(Trial::PausedFollowers) || !is_plain {
            return;
        }
        let Some(leader) = cluster.leader() else { return };
        let timeout = cluster.options.election_timeout();

        // With a bare quorum, the election needs each follower.
        cluster.checker.fault_began();
        let mut followers = cluster.running_voters();
        followers.retain(|&n| n != leader);
        let needed = cluster.checker.membership().voters().count() / 2;
        for n in followers.split_off(needed.min(followers.len())) {
            self.crash_until_healed(n);
        }
        self.run_for(timeout);

        let ms = 3 * cluster.options.election_ms();
        for n in followers {
            self.fault(Fault::Pause { target: Target::Server(n), ms }, self.now_ms());
        }
        self.run_for(3 * timeout);

        let leads = |_: &Self| cluster.statuses().any(|status| status.role == RaftRole::Leader);
        if !leads(self) {
            cluster.checker.sometimes("a leader stepped down while its followers were paused");
        }
        let within = MAX_ELECTION_TIMEOUTS * timeout + cluster.options.max_connection_time();
        if !self.until(within, leads) {
            return self.violated(Invariant::Progress, "the election after a pause does not end");
        }

        self.heal();
        self.end_trial();
    }

    /// Lets the network refuse a command, but pass the heartbeats. No server may stay ready.
    pub(super) fn refuse_command(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        // The leader of a pair commits alone, and so does a single voter.
        let needs_followers = !cluster.options.witness && cluster.running_voters().len() > 1;
        if !self.has_trial(Trial::RefusedCommand) || !needs_followers {
            return;
        }
        let Some(raft) = cluster.leader().and_then(|n| cluster.raft(n)) else { return };
        let timeout = cluster.options.election_timeout();

        cluster.checker.fault_began();
        cluster.checker.checks(Invariant::Readiness);
        cluster.checker.sometimes("the network refused a command");
        for n in cluster.options.servers() {
            cluster.links.mute(n, MessageKind::Appends);
        }
        cluster.write_in_background(&raft);

        let is_pending = |_: &Self| raft.status().last.index > raft.status().commit;
        if !self.until(timeout, is_pending) {
            self.excuse(Invariant::Readiness, "the leader has not appended the command");
            return self.heal();
        }

        let is_any_ready = |_: &Self| cluster.statuses().any(|it| it.health() == Health::Ready);
        let within = cluster.options.request_timeout() + 5 * timeout;
        let become_unready = self.until(within, |run| !is_any_ready(run));
        if !become_unready || self.until(10 * timeout, is_any_ready) {
            let what = "a server is ready, although the cluster commits nothing";
            return self.violated(Invariant::Readiness, what);
        }

        self.heal();
        self.end_trial();
    }
}

/// Allows for some split votes, which long round trips make likely.
const MAX_ELECTION_TIMEOUTS: u32 = 25;
