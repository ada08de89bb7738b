//! Leaves a fault on while an operator stops or removes a server, and probes readiness.
//!
//! A fault of a minority must not stop the others, nor may slow disks everywhere. Whatever the
//! library permits in the meantime must keep the cluster available.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kontiki::{Change, DiskSpace, EventKind, Health, MembershipError, Status, StepDownReason};

use super::{Run, spawn};
use crate::checker::Invariant;
use crate::cluster::Cluster;
use crate::half_broken::{Defect, HalfBroken};
use crate::options::DiskKind;

impl Run {
    /// Waits until the cluster is healthy, and then lets an operator act during a lasting fault.
    pub(super) fn half_break(&mut self, fault: HalfBroken) {
        let cluster = Arc::clone(&self.cluster);
        let timeout = cluster.options.election_timeout();
        cluster.holds_changes.store(true, Ordering::Relaxed);
        cluster.holds_clients.store(fault.is_idle, Ordering::Relaxed);

        if !self.can_be_whole() {
            self.excuse(Invariant::Available, "a server has lost data, or a group is small");
        } else if !self.until(20 * timeout, Self::is_whole) {
            self.excuse(Invariant::Available, "the cluster is not ready for a lasting fault");
        } else if !self.is_over() {
            self.operate_during(fault);
        }

        cluster.holds_clients.store(false, Ordering::Relaxed);
        cluster.holds_changes.store(false, Ordering::Relaxed);
    }

    /// Returns `false` if the cluster has a further fault, or a limit that "Guarantees" admits.
    fn can_be_whole(&self) -> bool {
        !self.has_loss() && !self.cluster.options.has_small_groups
    }

    fn is_whole(&self) -> bool {
        self.is_all_ready() && self.can_be_whole()
    }

    /// Returns whether all members, all groups and the witness are ready.
    pub(super) fn is_all_ready(&self) -> bool {
        let is_ready = |cluster: &Cluster| {
            cluster.has_settled_members()
                && cluster.statuses().all(|status| status.health() == Health::Ready)
        };
        let has_witness = self.cluster.checker.membership().has_witness();
        is_ready(&self.cluster)
            && self.cluster.current_groups().iter().all(|group| is_ready(&group.cluster))
            && (!has_witness || self.cluster.ready_pair().is_some())
    }

    /// Injects a lasting gray failure, and lets an operator try to stop or remove a server. The
    /// cluster must commit commands if it tolerates the fault, and after each action that it
    /// permits.
    ///
    /// With `fault.is_idle`, nothing is written before the operator acts, so kontiki must notice
    /// the fault without the help of commands.
    fn operate_during(&mut self, fault: HalfBroken) {
        let cluster = Arc::clone(&self.cluster);
        // A fault without a particular victim affects all servers.
        let victims: Vec<u64> = match fault.victim {
            Some(target) => self.choose_server(target).into_iter().collect(),
            None => cluster.options.servers().collect(),
        };

        // `FollowersApart` leaves only the links to the leader's server, so a group without a voter
        // there would have no link at all.
        if fault.defect == Defect::FollowersApart && !self.all_groups_vote_at_leader() {
            return self.excuse(Invariant::Available, "a group would have no link");
        }

        // The cluster must tolerate a fault of a minority, and slow disks everywhere.
        let is_redundant =
            |cluster: &Arc<Cluster>| cluster.checker.membership().tolerated_failures() > 0;
        let is_minority = fault.victim.is_some() && self.client_groups().iter().all(is_redundant);
        let must_commit = is_minority || fault.defect == Defect::SlowDisk;

        for &n in &victims {
            cluster.break_server(n, fault.defect);
        }
        cluster.checker.fault_began();
        cluster.checker.sometimes("a fault lasted while an operator acted");
        self.wait_until_noticeable(fault);
        if must_commit && !fault.is_idle {
            self.check_commits(fault, "the cluster commits nothing");
            // A victim that can serve no request must report that it is not ready.
            if is_minority {
                for &n in &victims {
                    self.check_unready(n, fault);
                }
            }
        }

        self.stop_or_remove_during(fault, must_commit);
    }

    /// Returns whether each group has a running voter on the server of the cluster's leader.
    fn all_groups_vote_at_leader(&self) -> bool {
        let leader = self.cluster.leader().unwrap_or_default();
        self.client_groups().iter().all(|group| group.running_voters().contains(&leader))
    }

    /// Lets an operator try to stop or remove a server while `fault` lasts, and checks that a
    /// permitted action does not stop the commits. `must_commit` is true if the cluster must
    /// tolerate the fault itself.
    fn stop_or_remove_during(&mut self, fault: HalfBroken, must_commit: bool) {
        let Some(n) = self.choose_server(fault.stops) else { return };
        if fault.removes {
            // kontiki permits a removal even if all disks are full, so a permitted removal promises
            // commits only if the fault itself is tolerated.
            if must_commit && self.try_to_remove(n) {
                self.check_commits(fault, &format!("the removal of {n} stops all commits"));
            }
        } else if self.try_to_stop(n) {
            self.check_commits(fault, &format!("the permitted stop of {n} stops all commits"));
            self.cluster.start(n);
        } else if must_commit && fault.is_idle {
            // No server was stopped. The commits of an idle cluster have not been checked yet.
            self.check_commits(fault, "the cluster commits nothing");
        }
    }

    /// Waits until the servers can have noticed the fault. A leader must not step down because of a
    /// disk that is as slow as all others.
    fn wait_until_noticeable(&mut self, fault: HalfBroken) {
        let cluster = Arc::clone(&self.cluster);
        let leader = cluster.leader().and_then(|n| cluster.raft(n));
        let term = cluster.checker.newest_term();
        let was_fast = leader.as_ref().is_some_and(|raft| cluster.checker.has_fast_disk(raft.id()));
        self.run_for(6 * cluster.options.election_timeout());

        // The fsyncs of simulated files vary so much that the others may really be faster.
        let are_equal = fault.victim.is_none() && cluster.options.disk == DiskKind::Objects;
        // They are also faster if an earlier fault has already stalled the disk of the leader.
        if !are_equal || !was_fast {
            return;
        }

        let Some(mut events) = leader.map(|raft| raft.events()) else { return };
        let resignation = EventKind::SteppedDown { term, reason: StepDownReason::DiskStalled };
        if std::iter::from_fn(|| events.try_next()).any(|event| event.kind == resignation) {
            self.violated(Invariant::LeaderStable, &format!("the leader resigns during {fault:?}"));
        }
    }

    /// Kills a voter if `may_stop` permits it. Returns whether the server was killed.
    fn try_to_stop(&mut self, n: u64) -> bool {
        let cluster = Arc::clone(&self.cluster);
        // A learner may also stop while the cluster does not work.
        let votes = move |cluster: &Cluster| cluster.running_voters().contains(&n);
        let stop = async move { cluster.may_stop(n).await && votes(&cluster) && cluster.kill(n) };
        let is_permitted = self.as_operator(stop);
        self.cluster.checker.note(|| format!("server {n} may stop: {is_permitted}"));
        is_permitted
    }

    /// Returns whether the removal may have taken effect.
    fn try_to_remove(&mut self, n: u64) -> bool {
        let cluster = Arc::clone(&self.cluster);
        self.as_operator(async move {
            use MembershipError::{Unconfirmed, Unknown};
            let change = Change::Remove(cluster.id(n));
            if !cluster.can_spare_a_voter() {
                return false;
            }
            let result = cluster.request_change(change).await;
            matches!(result, Ok(()) | Err(Unconfirmed | Unknown))
        })
    }

    /// Checks that the cluster, or each group, commits a new command through some server.
    fn check_commits(&mut self, fault: HalfBroken, what: &str) {
        self.checks(Invariant::Available);
        let client_groups = self.client_groups();
        let proposed = client_groups.len();
        let pending = Arc::new(AtomicUsize::new(proposed));
        for cluster in client_groups {
            let pending = Arc::clone(&pending);
            spawn(&self.cluster.sim.process(0), async move {
                cluster.commit_anywhere(fault.defect == Defect::SlowDisk).await;
                pending.fetch_sub(1, Ordering::Relaxed);
            });
        }

        let options = &self.cluster.options;
        let within = 100 * options.election_timeout() + options.max_start_time();
        let is_done = |_: &Self| pending.load(Ordering::Relaxed) == 0;
        if fault.defect == Defect::SlowDisk && options.limits.contains_key("max_write_bytes") {
            self.wait_for_backlog(within, is_done);
        }
        if self.until_progress_ends(within, is_done) {
            return;
        }

        // If another program has filled all disks, compactions can free room for a few commands.
        // A stop is then rightly permitted, and the first groups to commit take that room.
        let were_all_filled = fault.defect == Defect::FullDisk && fault.victim.is_none();
        let had_room = pending.load(Ordering::Relaxed) < proposed;
        let is_full_now = self.cluster.statuses().any(|it| it.disk_space == DiskSpace::Full);
        if were_all_filled && had_room && is_full_now {
            return self.excuse(Invariant::Available, "other groups have taken the last room");
        }

        // Only the last leader still reaches a quorum, and Raft cannot elect it with a shorter log.
        if fault.defect == Defect::FollowersApart && self.cluster.has_leader_lost_entries() {
            return self.excuse(Invariant::Available, "only a shorter log reaches a quorum");
        }

        let groups = self.cluster.describe_groups();
        self.violated(Invariant::Available, &format!("{what} during {fault:?}\n{groups}"));
    }

    /// Waits for as long as the disks store further entries. With a lowered limit for writes, each
    /// entry can need a slow fsync of its own, and new commands and votes wait behind thousands.
    fn wait_for_backlog(&mut self, within: Duration, is_done: impl Fn(&Self) -> bool) {
        let client_groups = self.client_groups();
        let stored =
            || client_groups.iter().map(|cluster| cluster.checker.stored_entries()).sum::<u64>();
        let mut before = stored();
        while !self.until(within, &is_done) && before < stored() {
            before = stored();
        }
    }

    /// Checks that a server that can serve no request becomes unready, and stays so.
    fn check_unready(&mut self, n: u64, fault: HalfBroken) {
        let options = &self.cluster.options;
        let raft = self.cluster.raft(n);
        let is_useless = match fault.defect {
            // With the witness, a leader needs no link.
            Defect::Egress => !options.witness,
            Defect::Ingress => !options.witness,
            // A host without a busy replica does not write.
            Defect::HungDisk => options.groups == 0,
            _ => false,
        };
        let Some(raft) = raft else { return };
        if !is_useless {
            return;
        }

        self.checks(Invariant::Readiness);
        let is_ready = |_: &Self| raft.status().health() == Health::Ready;
        let timeout = options.election_timeout();
        let becomes_unready = self.until(10 * timeout, |run| !is_ready(run));
        let stays_unready = becomes_unready && !self.until(3 * timeout, is_ready);
        if !stays_unready {
            self.violated(Invariant::Readiness, &format!("server {n} is ready during {fault:?}"));
        }
    }

    /// Returns the clusters that accept the commands of clients.
    pub(crate) fn client_groups(&self) -> Vec<Arc<Cluster>> {
        match self.cluster.options.groups {
            0 => vec![Arc::clone(&self.cluster)],
            _ => self.cluster.current_groups().into_iter().map(|group| group.cluster).collect(),
        }
    }
}

impl Cluster {
    /// Gives server `n` a gray failure: it keeps running with a defective link or disk until the
    /// faults end.
    fn break_server(&self, n: u64, defect: Defect) {
        let all_except = |excluded| self.options.servers().filter(move |other| *other != excluded);
        match defect {
            // All that `n` sends to the ports of the other servers is dropped.
            Defect::Egress => {
                for to in all_except(n) {
                    self.links.block_port(n, to);
                }
            }
            // Only the links of the leader remain. Without a leader, those of `n` remain.
            Defect::FollowersApart => {
                let leader = self.leader().unwrap_or(n);
                for from in all_except(leader) {
                    for to in all_except(leader).filter(|to| *to != from) {
                        self.cut(from, to);
                    }
                }
            }
            Defect::FullDisk => {
                self.note_disk_failure(n);
                self.set_free_bytes(n, Some(0));
            }
            Defect::HungDisk => self.set_disk_stalled(n, true),
            Defect::Ingress => {
                for from in all_except(n) {
                    self.links.block_port(from, n);
                }
            }
            Defect::OneWayLink => {
                if let Some(to) = all_except(n).next() {
                    self.cut(n, to);
                }
            }
            Defect::SlowDisk => self.set_fsync_time(n, 3 * self.options.election_ms()),
        }
    }

    /// Writes at one ready server after another until a command succeeds. If the disks are slow,
    /// the client may time out first, so the commit of a new entry is enough.
    async fn commit_anywhere(self: Arc<Self>, is_slow: bool) {
        let last = self.statuses().map(|status| status.last.index).max();
        let mut client = self.new_old_client();
        loop {
            for raft in self.running_members().into_iter().filter_map(|n| self.raft(n)) {
                let is_ready = raft.status().health() == Health::Ready;
                if is_ready && client.write(&raft).await {
                    return;
                }
                if is_slow && self.statuses().map(|status| status.commit).max() > last {
                    return;
                }
            }
            client.pause(self.options.tick_ms).await;
        }
    }

    /// Returns whether the newest leader has lost entries in a crash, which at least half of the
    /// voters have. With fewer than four voters, a follower can win with that leader's vote.
    fn has_leader_lost_entries(&self) -> bool {
        let leader = self.checker.newest_leader();
        let Some(leader) = self.statuses().find(|status| Some(status.id) == leader) else {
            return false;
        };

        let voters: Vec<_> = leader.membership.voters().map(|voter| voter.id).collect();
        let is_ahead =
            |status: &Status| voters.contains(&status.id) && status.last.index > leader.last.index;
        voters.len() >= 4 && 2 * self.statuses().filter(is_ahead).count() >= voters.len()
    }

    pub(crate) fn statuses(&self) -> impl Iterator<Item = Status> {
        self.running_members().into_iter().filter_map(|n| Some(self.raft(n)?.status()))
    }
}
