//! An operator takes an image of a running server, and later sets the server back to it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki::runtime::Runtime as _;
use kontiki::{Membership, NodeId, Raft, RaftRole, StopReason};

use super::{Action, Run};
use crate::checker::Invariant;
use crate::cluster::{Image, State};
use crate::options::Kind;
use crate::plan::Fault;

impl Run {
    pub(super) fn take_image(&mut self, n: u64, after_ms: u64) {
        let image = self.cluster.take_image(n);
        // With groups, their checkers would need images, too.
        if let Some(image) = image
            && self.cluster.options.groups == 0
        {
            self.images.insert(n, image);
            let fault = Fault::RestoreImage { server: n };
            self.schedule_at(self.now_ms() + after_ms, Action::Fault(fault));
        }
    }

    /// Sets a server back if the budget permits it, or if the guide says what must happen then.
    pub(super) fn restore_image(&mut self, n: u64) {
        let cluster = Arc::clone(&self.cluster);
        let Some(image) = self.images.remove(&n).filter(|image| image.id == cluster.id(n)) else {
            return;
        };

        let timeout = cluster.options.election_timeout();
        if voters(&image.members).len() == 1 && cluster.options.has(Kind::Membership) {
            // An image of a single server matters only after the cluster has grown.
            for server in cluster.options.servers() {
                self.fault(Fault::Add { server }, self.now_ms());
            }
        }

        let is_settled = |run: &Self| run.cluster.has_settled_members() && !run.has_loss();
        let is_ready = self.until(10 * timeout, |run| is_settled(run) && run.can_lose(&[n]));
        if is_ready && image.id == cluster.id(n) {
            self.set_back_if_detectable(n, image);
        } else {
            self.excuse(Invariant::LossNoticed, "the cluster is not ready for an old image");
        }
    }

    /// Sets server `n` back to an old image of its disk, so that it forgets votes and entries.
    /// Skips the cases in which kontiki may fail to detect this ("A disk image is restored" in
    /// Guarantees).
    fn set_back_if_detectable(&mut self, n: u64, image: Image) {
        let cluster = Arc::clone(&self.cluster);
        let members = cluster.checker.membership();
        let has_same_voters =
            voters(&image.members) == voters(&members) && !image.members.is_joint();

        if let Some((leader, follower)) = cluster.ready_pair() {
            // Two voters with a witness as their tiebreaker restart together. The intact server
            // must respond quickly, or the witness would elect the outdated one.
            if has_same_voters && self.responds_at_once() {
                self.crash(leader, self.now_ms() + 1);
                self.crash(follower, self.now_ms() + 1);
                self.set_back(n, image);
            } else {
                self.excuse(Invariant::LossNoticed, UNDETECTABLE);
            }
            return;
        }
        if has_same_voters && !image.members.has_witness() {
            return self.set_back_follower(n, image);
        }

        self.set_back_if_only_voter(n, image);
    }

    /// Sets server `n` back to an image with an outdated membership, if the server was its only
    /// voter. Several old voters could form a quorum of servers that were removed since.
    fn set_back_if_only_voter(&mut self, n: u64, image: Image) {
        let cluster = Arc::clone(&self.cluster);
        let was_only_voter = voters(&image.members) == [image.id].into();
        if !was_only_voter || !self.responds_at_once() {
            return self.excuse(Invariant::LossNoticed, UNDETECTABLE);
        }

        // Only with a list of addresses can the server find the grown cluster before it leads.
        if cluster.options.has_list && cluster.sim.process(0).random().is_multiple_of(2) {
            self.set_back_follower(n, image);
        } else {
            self.split_brain(n, image);
        }
    }

    /// Returns whether a server that starts reaches the others well within an election timeout.
    fn responds_at_once(&self) -> bool {
        let options = &self.cluster.options;
        let is_near = 8 * options.delay_us < 1_000 * options.election_ms();
        let has_addresses = options.lookup_ms == 0 && !options.has_lost_addresses;
        options.is_fast() && is_near && has_addresses && options.spare_descriptors == 0
    }

    /// Kills a server, and sets it back once the other voters no longer depend on its disk.
    fn set_back_follower(&mut self, n: u64, image: Image) {
        let cluster = Arc::clone(&self.cluster);
        let timeout = cluster.options.election_timeout();
        self.crash_until_healed(n);
        let is_safe =
            |run: &Self| run.cluster.checker.may_forget(image.id) && run.cluster.leader().is_some();
        if !self.until(6 * timeout, is_safe) || !self.can_lose(&[n]) || cluster.id(n) != image.id {
            return self
                .excuse(Invariant::LossNoticed, "the voters depend on the old image's disk");
        }

        // The leader may need a moment to connect again, so the server must not rely on it.
        if let Some(leader) = cluster.leader()
            && cluster.running_voters().len() > 1
        {
            cluster.cut(leader, n);
            let back_ms = self.now_ms() + cluster.options.election_ms();
            self.schedule_at(back_ms, Action::RestoreLinks(vec![(leader, n)]));
        }
        self.set_back(n, image);
    }

    /// Starts a server from an image, and waits until it has caught up or is replaced.
    fn set_back(&mut self, n: u64, image: Image) {
        let cluster = Arc::clone(&self.cluster);
        let id = image.id;
        self.checks(Invariant::LossNoticed);
        cluster.restore_image(n, image, cluster.sim.process(0).random().is_multiple_of(2));
        cluster.start(n);

        let committed = cluster.checker.committed();
        let is_back = |run: &Self| {
            let status = run.cluster.raft(n).map(|raft| raft.status());
            run.cluster.id(n) != id || status.is_some_and(|status| status.applied > committed)
        };
        self.until(20 * cluster.options.election_timeout(), is_back);
    }

    /// Provokes a split brain, and checks that it is detected. The run ends afterwards.
    ///
    /// Server `n` starts in isolation from an old disk image in which it is the only voter, so it
    /// elects itself, as the guide admits. If its term is that of the real leader, one of the two
    /// must stop when they meet.
    fn split_brain(&mut self, n: u64, image: Image) {
        let cluster = Arc::clone(&self.cluster);
        let timeout = cluster.options.election_timeout();

        // Let the other servers elect a leader, and check the history while there is one cluster.
        self.crash_until_healed(n);
        if !self.until(10 * timeout, |run| run.cluster.leader().is_some()) {
            return;
        }
        let Some(real_leader) = cluster.leader().and_then(|n| cluster.raft(n)) else { return };
        cluster.check_history();
        cluster.checker.admit_second_cluster();

        self.start_image_in_isolation(n, image);
        let Some(stale_leader) = cluster.raft(n) else { return };

        // Continue only if both lead in the same term, and the real leader knows the other server.
        if !self.lead_in_same_term(n, &stale_leader, &real_leader)
            || real_leader.status().membership.member(stale_leader.id()).is_none()
        {
            return;
        }
        cluster.checker.sometimes("an old image led in the term of the real leader");

        self.check_meeting_of_leaders(n, &stale_leader, &real_leader);
    }

    /// Cuts server `n` off, starts it from `image`, and gives it time to elect itself.
    fn start_image_in_isolation(&mut self, n: u64, image: Image) {
        let cluster = Arc::clone(&self.cluster);
        let timeout = cluster.options.election_timeout();
        for (from, to) in self.links_of(n) {
            cluster.cut(from, to);
        }
        let with_state = true;
        cluster.restore_image(n, image, with_state);
        cluster.start(n);
        self.until(10 * timeout, |run| {
            run.cluster.raft(n).is_some_and(|raft| raft.status().can_serve)
        });
    }

    /// Returns the links from and to server `n`.
    fn links_of(&self, n: u64) -> Vec<(u64, u64)> {
        self.cluster.options.servers().flat_map(|other| [(n, other), (other, n)]).collect()
    }

    /// Returns whether both nodes run and lead in the same term. `stale_leader` runs on server `n`.
    fn lead_in_same_term(&self, n: u64, stale_leader: &Raft, real_leader: &Raft) -> bool {
        let stale = stale_leader.status();
        let real = real_leader.status();
        let both_lead = stale.role == RaftRole::Leader && real.role == RaftRole::Leader;
        let both_run = stale.stop_reason.is_none() && real.stop_reason.is_none();
        stale.term == real.term && both_lead && both_run && self.cluster.state(n) == State::Up
    }

    /// Reconnects server `n`, which runs `stale_leader`, and checks that the two leaders of one
    /// term notice each other.
    fn check_meeting_of_leaders(&mut self, n: u64, stale_leader: &Raft, real_leader: &Raft) {
        let cluster = Arc::clone(&self.cluster);
        let timeout = cluster.options.election_timeout();
        for (from, to) in self.links_of(n) {
            cluster.reconnect(from, to);
        }
        let within = 10 * timeout + cluster.options.max_connection_time();

        // A third of the runs restart the stale leader at this moment.
        if cluster.sim.process(0).random().is_multiple_of(3) {
            return self.restart_other_leader(n, stale_leader.status().term, within);
        }

        let has_stopped =
            |raft: &Raft| matches!(raft.status().stop_reason, Some(StopReason::DataLoss(_)));
        let is_noticed =
            self.until(within, |_| has_stopped(stale_leader) || has_stopped(real_leader));
        if !is_noticed && self.lead_in_same_term(n, stale_leader, real_leader) {
            self.violated(
                Invariant::LossNoticed,
                "two leaders of one term do not notice each other",
            );
        }
    }

    /// A server that has led must not follow another leader of that term after a restart.
    fn restart_other_leader(&mut self, n: u64, term: u64, within: Duration) {
        self.crash(n, self.now_ms());
        let follows = |run: &Self| {
            let status = run.cluster.raft(n).map(|raft| raft.status());
            status.is_some_and(|status| {
                status.term == term && status.leader.is_some_and(|leader| leader != status.id)
            })
        };
        let id = self.cluster.id(n);
        if self.until(within, |run| run.cluster.id(n) == id && follows(run)) {
            self.violated(Invariant::LossNoticed, "a leader follows another one of its term");
        }
    }
}

fn voters(members: &Membership) -> BTreeSet<NodeId> {
    members.voters().map(|voter| voter.id).collect()
}

const UNDETECTABLE: &str = "such an old image may not be detected";
