//! The end of a run. All faults end, except that a minority may stay down. The cluster must then
//! serve requests, reach agreement, become idle, and shut down.

use std::future::Future as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use kontiki::{Membership, Role};

use super::faults::spawn;
use super::{Action, Run};
use crate::checker::Invariant;
use crate::client::Client;
use crate::cluster::{Cluster, State};
use crate::features::witness::is_changing;
use crate::history::History;
use crate::ledger::complete;
use crate::linearizable::{Budget, CheckResult, check, check_log_order};
use crate::options::IDLE_TIMEOUT;
use crate::random::{Stream, stream};
use crate::trials::Trial;

impl Run {
    pub(crate) fn finish(&mut self) {
        if self.cluster.options.is_overloaded {
            self.cluster.checker.check_shares(self.cluster.options.voters);
        }
        self.heal();
        self.cluster.checker.stop_leases();
        self.disturb_minority();
        self.heal();
        self.check_features();
        self.keep_minority_down();
        let timeout = self.cluster.options.election_timeout();
        // The servers may have to look up each other first.
        let connecting = 2 * Duration::from_millis(self.cluster.options.lookup_ms);
        // While a minority is down, the leader may need a follower that is far behind.
        let has_leader = |run: &Self| run.cluster.leader().is_some();
        if !self.until_progress_ends(40 * timeout + connecting, has_leader) {
            return self
                .violated(Invariant::Progress, "there is no leader after all faults have ended");
        }
        self.stop.store(true, Ordering::Relaxed);
        if !self.serves(&[]) {
            return self.violated(Invariant::Progress, "the healed cluster does not serve");
        }
        if !self.reaches_agreement() {
            return self
                .violated(Invariant::Progress, "the servers of the healed cluster do not agree");
        }
        self.check_states();
        self.end_leases(&[Arc::clone(&self.cluster)]);
        self.check_each_member();
        self.check_quiet();
        self.change_while_behind();
        self.kill_successor();
        self.exceed_pending_limit();
        self.find_leader();
        let mut rng = stream(self.cluster.options.seed, Stream::Recovery);
        let (recovers, restores) = (rng.bool(), rng.u8(..3) == 0);
        let backup = restores.then(|| self.back_up()).flatten();
        self.shut_down();
        if !self.is_over() {
            self.cluster.check_history();
        }
        match backup {
            _ if self.is_over() => {}
            // Only fixed ids can form a cluster again.
            _ if !recovers && !self.cluster.options.has_list && !self.cluster.options.witness => {
                self.reform_cluster()
            }
            Some(backup) => self.restore_offline(backup),
            None => self.recover_cluster(),
        }
        if self.has_trial(Trial::OldImages) {
            self.restore_old_images();
        }
    }

    /// Ends all faults, and waits until all servers have applied all commands.
    pub(crate) fn finish_briefly(&mut self) {
        self.heal();
        self.check_features();
        self.stop.store(true, Ordering::Relaxed);
        if !self.serves(&[]) {
            self.violated(Invariant::Progress, "the healed cluster does not serve");
        } else if !self.reaches_agreement() {
            self.violated(Invariant::Progress, "the servers of the healed cluster do not agree");
        }
    }

    /// Ends all faults, and checks the states and the history.
    pub(crate) fn finish_short_run(&mut self) {
        self.finish_briefly();
        if !self.is_over() {
            self.check_states();
            self.cluster.check_history();
        }
    }

    /// Lets each feature check the healed cluster.
    pub(crate) fn check_features(&mut self) {
        for plugin in self.plugins.clone() {
            if !self.is_over() {
                (plugin.check_after_healing)(self);
            }
        }
    }

    pub(crate) fn stop_clients(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns whether some server commits a new command soon.
    pub(crate) fn commits(&mut self) -> bool {
        let (cluster, done) = (Arc::clone(&self.cluster), Arc::new(AtomicU64::new(0)));
        let (mut client, counted) = (cluster.new_old_client(), Arc::clone(&done));
        spawn(&self.cluster.sim.process(0), async move {
            while counted.load(Ordering::Relaxed) == 0 {
                let up = cluster.numbers(|state| state == State::Up).into_iter();
                let leader = up.filter_map(|n| cluster.raft(n)).find(|one| one.status().can_serve);
                match leader {
                    Some(raft) if client.write(&raft).await => counted.store(1, Ordering::Relaxed),
                    _ => client.pause(cluster.options.tick_ms).await,
                }
            }
        });
        let options = &self.cluster.options;
        let within = 40 * options.election_timeout() + options.max_start_time();
        self.until_progress_ends(within, |_| done.load(Ordering::Relaxed) > 0)
    }

    /// Waits until all servers agree. On slow links a follower may need a long time, but it must
    /// make progress.
    pub(crate) fn reaches_agreement(&mut self) -> bool {
        let options = &self.cluster.options;
        // A new server shows no progress while it connects, and while its snapshot is written and
        // waits for another connection.
        let joining = Duration::from_millis(4 * options.lookup_ms + 2 * options.snapshot_ms);
        self.until_progress_ends(100 * options.election_timeout(), Self::agrees)
            || self.until(joining, Self::agrees)
    }

    /// Waits for a condition, up to ten times as long if the servers store or apply entries.
    pub(crate) fn until_progress_ends(
        &mut self,
        within: Duration,
        condition: impl Fn(&Self) -> bool,
    ) -> bool {
        let mut progress = self.progress();
        for _ in 0..10 {
            if self.until(within, &condition) {
                return true;
            }
            let before = std::mem::replace(&mut progress, self.progress());
            if progress == before {
                return false;
            }
        }
        false
    }

    /// Checks that the open leases of these clusters expire without a request, and not much too
    /// late.
    pub(crate) fn end_leases(&mut self, clusters: &[Arc<Cluster>]) {
        clusters.iter().for_each(|cluster| cluster.checker.stop_leases());
        let longest = || clusters.iter().filter_map(|one| one.checker.longest_lease()).max();
        let options = &self.cluster.options;
        // A leader that takes a snapshot, or is replaced by a preferred one, loses some time.
        let late = Duration::from_millis(4 * options.snapshot_ms + options.max_lease_ms / 10);
        let late = late + 20 * options.election_timeout();
        // A command that is still on its way may begin a longer lease.
        let mut awaited = Duration::ZERO;
        while let Some(duration) = longest() {
            if duration <= awaited {
                let what = format!("a lease of {duration:?} does not expire");
                return self.violated(Invariant::Progress, &what);
            }
            awaited = duration;
            self.until(duration + late, |_| longest().is_none());
        }
    }

    /// Checks that all members have the same state and belong to the same cluster.
    fn check_states(&self) {
        if let Some((one, two)) = self.cluster.different_states() {
            let what = format!("the states of servers {one} and {two} differ");
            self.violated(Invariant::StateMachineSafety, &what);
        }
    }

    /// Checks that each member that is up can lead, and that it executes requests and changes.
    fn check_each_member(&self) {
        let cluster = &self.cluster;
        let members = cluster.checker.membership();
        let is_member = |n: &u64| members.member(cluster.id(*n)).is_some();
        let options = &cluster.options;
        // Followers close connections that they do not use.
        let within = 100 * options.election_timeout() + options.max_connection_time();
        for n in cluster.numbers(|state| state == State::Up).into_iter().filter(is_member) {
            let work = Arc::clone(cluster).exercise(n);
            if cluster.sim.run_until(within, work).is_err() {
                let what = format!("server {n} of the healed cluster cannot do everything");
                return self.violated(Invariant::Progress, &what);
            }
        }
    }

    fn progress(&self) -> u64 {
        let up = self.cluster.numbers(|state| state == State::Up);
        let all = up.into_iter().filter_map(|n| self.cluster.raft(n)).map(|raft| raft.status());
        all.map(|status| status.last.index + status.applied).sum()
    }

    pub(crate) fn heal(&mut self) {
        self.cluster.sim.kill(crate::operator::OPERATOR);
        self.end_faults();
    }

    /// Ends the faults that are active, starts all servers that have crashed, and drops the rest of
    /// the plan.
    pub(crate) fn end_faults(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        cluster.sim.heal();
        cluster.sim.cancel_pending_faults();
        cluster.links.heal();
        cluster.set_faulty(false);
        let all: Vec<u64> = cluster.options.servers().collect();
        for &n in &all {
            cluster.resume(n);
            cluster.sim.set_drift(n, 0);
            cluster.set_slowness(n, 1);
            cluster.set_full(n, false);
            cluster.set_free_bytes(n, None);
            cluster.set_disk_stalled(n, false);
            if cluster.options.volume_bytes().is_some() {
                // A segment that is in use forever would keep all later ones, and fill the volume.
                cluster.set_files_in_use(n, None);
            }
            // A server that is still joining has not met this fault yet.
            cluster.disk_failures(n).is_state_full.store(false, Ordering::Relaxed);
        }
        self.correct_application();
        let schedule = std::mem::take(&mut self.schedule);
        let starts = schedule.into_values().filter(|action| matches!(action, Action::Start(_)));
        starts.for_each(|action| self.act(action));
        self.outages = all.iter().map(|&n| (n, 10)).collect();
    }

    /// Executes ten writes and ten reads at members that are up, except at some.
    pub(crate) fn serves(&mut self, except: &[u64]) -> bool {
        let cluster = Arc::clone(&self.cluster);
        let done = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&done);
        let number = FINAL_CLIENT + u64::from(except.is_empty());
        let process = cluster.sim.process(number);
        let mut client = Client::new(&cluster, number - crate::client::CLIENTS);
        let except = except.to_vec();
        spawn(&process, async move {
            let mut turn = 0;
            while counted.load(Ordering::Relaxed) < 20 {
                turn += 1;
                let members = cluster.checker.membership();
                let up = cluster.numbers(|state| state == State::Up);
                let is_member = |n| members.member(cluster.id(n)).is_some();
                let up = up.into_iter().filter(|&n| is_member(n) && !except.contains(&n));
                let up: Vec<u64> = up.collect();
                let Some(&n) = up.get(turn % up.len().max(1)) else {
                    client.pause(10).await;
                    continue;
                };
                let Some(raft) = cluster.raft(n) else {
                    client.pause(10).await;
                    continue;
                };
                let registers = cluster.registers(n);
                let worked = match counted.load(Ordering::Relaxed) % 2 {
                    0 => client.write(&raft).await,
                    _ => client.read(&raft, &registers).await,
                };
                counted.fetch_add(u64::from(worked), Ordering::Relaxed);
                client.pause(5).await;
            }
        });
        let options = &self.cluster.options;
        let restorations =
            self.cluster.checker.backup_count() * Duration::from_millis(options.snapshot_ms);
        let within = 80 * options.election_timeout() + restorations;
        let has_served = |_: &Self| done.load(Ordering::Relaxed) >= 20;
        // Commands are rejected until a restoration has ended. On slow links it may need a long
        // time, but it must make progress.
        self.until_progress_ends(within, has_served)
    }

    fn agrees(&self) -> bool {
        self.cluster.agrees()
    }

    /// Changes the settings of all servers so that they make no changes on their own.
    fn stop_changes(&self) {
        let up = self.cluster.numbers(|state| state == State::Up);
        for raft in up.into_iter().filter_map(|n| self.cluster.raft(n)) {
            let result = raft.configure(|settings| {
                settings.compare_states_every = Duration::ZERO;
                // A preferred server may wait for a while before it leads.
                settings.priority = 0;
            });
            result.expect("the settings are valid");
        }
    }

    /// Checks that the state of the cluster does not change without load and faults.
    fn check_quiet(&mut self) {
        let options = self.cluster.options.clone();
        let timeout = options.election_timeout();
        // The last comparison of the states takes as long as a snapshot.
        let comparison = Duration::from_millis(options.snapshot_ms);
        // A server that autopilot has removed may learn this in the first pause, and join again.
        let pauses = if options.min_quorum.is_some() { 2 } else { 1 };
        for _ in 0..pauses {
            self.stop_changes();
            // By then, all pending requests have ended, all delayed messages have arrived, and the
            // connections of unknown hosts are closed.
            let pause = options.max_message_delay().max(10 * timeout).max(IDLE_TIMEOUT);
            self.until(pause + comparison, |_| false);
        }
        if options.min_quorum.is_some() && options.lookup_ms > 0 {
            // With slow lookups, autopilot waits longer than this before it removes a server that
            // stays down.
            let has_all = |run: &Self| {
                let (cluster, members) = (&run.cluster, run.cluster.checker.membership());
                let mut down = cluster.numbers(|state| state == State::Down).into_iter();
                down.all(|n| members.member(cluster.id(n)).is_none())
            };
            self.until(self.cluster.checker.membership().autopilot().dead_server_timeout, has_all);
        }
        // A command that was still pending may have got a lease.
        self.end_leases(&[Arc::clone(&self.cluster)]);
        if let Some(sessions) = self.cluster.options.sessions {
            // The log time advances until the last session has expired.
            self.until(2 * Duration::from_millis(sessions.timeout_ms), |_| false);
        }
        let before = self.leader_state();
        self.until(20 * timeout, |_| false);
        let after = self.leader_state();
        if (before.is_none() || before != after) && !self.is_over() {
            let what =
                format!("leader, term and commit index changed from {before:?} to {after:?}");
            return self.violated(Invariant::Quiet, &what);
        }
        self.check_members();
        self.check_leaks();
    }

    /// Checks that the entries of all running members are current, that those which have joined
    /// vote, and that the active version is the newest one that all members support.
    fn check_members(&self) {
        let cluster = &self.cluster;
        let membership = cluster.checker.membership();
        for n in cluster.numbers(|state| state == State::Up) {
            let Some(member) = membership.member(cluster.id(n)) else { continue };
            let is_current = member.version.application == cluster.release(n)
                && member.name == format!("n{n}")
                && member.address == cluster.address(n);
            let may_wait = membership.has_witness() || !cluster.checker.must_vote(member.id);
            let votes = member.role == Role::Voter || may_wait;
            if !is_current || !votes {
                let what = format!("server {n} has an outdated entry: {member:?}");
                return self.violated(Invariant::ReportedResults, &what);
            }
        }
        let newest = membership.members().map(|member| member.version.application).min();
        let may_rise = newest.is_some_and(|newest| newest > membership.version().application);
        if may_rise && !membership.is_version_held() {
            self.violated(Invariant::KnownCommands, "the active version has not risen");
        }
    }

    /// Sends more requests at once than the limit allows. The rest must be rejected immediately.
    fn exceed_pending_limit(&self) {
        let max_pending = self.cluster.options.waiting_requests;
        if max_pending > MAX_CONCURRENT_READS {
            return;
        }
        let up = self.cluster.numbers(|state| state == State::Up);
        let Some(raft) = up.first().and_then(|&n| self.cluster.raft(n)) else { return };
        let mut reads: Vec<_> =
            (0..max_pending + 9).map(|_| Box::pin(raft.ensure_linearizable())).collect();
        let mut cx = Context::from_waker(Waker::noop());
        let pending = reads
            .iter_mut()
            .filter_map(|read| read.as_mut().poll(&mut cx).is_pending().then_some(()))
            .count();
        if pending > max_pending {
            let what = format!("{pending} reads are pending, the limit is {max_pending}");
            self.violated(Invariant::Bounded, &what);
        }
        self.cluster.checker.sometimes("the limit on pending requests was reached");
    }

    fn leader_state(&self) -> Option<(u64, u64, u64)> {
        let n = self.cluster.leader()?;
        let status = self.cluster.raft(n)?.status();
        Some((n, status.term, status.commit))
    }

    pub(crate) fn shut_down(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        let up = cluster.numbers(|state| state == State::Up);
        for (n, raft) in up.iter().filter_map(|&n| Some((n, cluster.raft(n)?))) {
            cluster.shutdown_requested(n, &raft.status());
            let cluster = Arc::clone(&cluster);
            spawn(&self.cluster.sim.process(0), async move {
                // If the node has already stopped, its status contains the reason.
                let _ = cluster.shut_down(n, &raft).await;
            });
        }
        let end = self.now_ms() + 15_000;
        while self.now_ms() < end && up.iter().any(|&n| cluster.sim.tasks(n) > 0) {
            cluster.sim.run_for(Duration::from_millis(100));
        }
        if let Some(n) = up.into_iter().find(|&n| cluster.sim.tasks(n) > 0) {
            self.violated(
                Invariant::Bounded,
                &format!("server {n} was shut down, but still has tasks"),
            );
        }
        if cluster.options.groups == 0 {
            self.check_locks();
        }
    }
}

impl Cluster {
    /// Returns whether all members that are up have the same state, and no change is pending.
    pub(crate) fn agrees(&self) -> bool {
        let Some(leader) = self.leader().and_then(|n| self.raft(n)) else { return false };
        let leader = leader.status();
        let membership: &Membership = &leader.membership;
        let busy = self.operators.load(Ordering::Relaxed) > 0;
        if busy || is_changing(membership) || leader.applied < leader.commit {
            return false;
        }
        let up = self.numbers(|state| state == State::Up);
        let members = up.into_iter().filter(|&n| membership.member(self.id(n)).is_some());
        members.into_iter().all(|n| {
            let status = self.raft(n).map(|raft| raft.status());
            status.is_some_and(|status| {
                let same = status.applied == leader.applied && status.membership == *membership;
                same && status.leader == Some(leader.id) && status.stop_reason.is_none()
            })
        })
    }

    /// Returns two members with different states, or of different clusters, if there are any.
    pub(crate) fn different_states(&self) -> Option<(u64, u64)> {
        let members = self.checker.membership();
        let up = self.numbers(|state| state == State::Up);
        let mut up = up.into_iter().filter(|&n| members.member(self.id(n)).is_some());
        let first = up.next()?;
        let of = |n| self.raft(n).map(|raft| (raft.status().cluster, raft.status().applied));
        let is_same = |other| match (of(first), of(other)) {
            // Another command may have been applied in the meantime.
            (Some((_, one)), Some((_, two))) if one != two => true,
            (one, two) => one == two && self.registers(first).is_equal(&self.registers(other)),
        };
        up.find(|&other| self.workload.is_none() && !is_same(other)).map(|other| (first, other))
    }

    /// Returns the history of the clients, with the outcomes of all writes and with the restores.
    pub(crate) fn checked_history(&self) -> History {
        match self.options.groups {
            0 => complete(&self.history(), &self.checker.changes(), self.options.keys),
            // The library proposes the commands of the catalog, so they have no numbers.
            _ => self.history().clone(),
        }
    }

    /// Checks that the requests of the clients are linearizable.
    pub(crate) fn check_history(&self) {
        let history = self.checked_history();
        let in_log_order = check_log_order(&history);
        let result = check(&history, Budget::default());
        match (in_log_order, result) {
            (_, CheckResult::NotLinearizable(found)) => {
                self.checker.violated(Invariant::Linearizable, found.to_string());
            }
            // The order of the log is a proof, even if the search could not decide.
            (Ok(()), CheckResult::Linearizable | CheckResult::Unknown(_)) => {}
            (Err(found), _) => self.checker.violated(Invariant::Linearizable, found.to_string()),
        }
    }
}

/// The first process number of the clients that check the healed cluster.
pub(super) const FINAL_CLIENT: u64 = crate::client::CLIENTS + 50;
/// The maximum number of requests that are sent at once.
const MAX_CONCURRENT_READS: usize = 1_000;
