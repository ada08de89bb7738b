//! The end of a run. All faults end, except that a minority may stay down. The cluster must then
//! serve requests, reach agreement, become idle, and shut down.

use std::future::Future as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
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
    /// Ends all faults, and runs all checks of the healed cluster.
    pub(crate) fn finish(&mut self) {
        if self.cluster.options.is_overloaded {
            // Each server must have had a fair share of the throughput.
            self.cluster.checker.check_shares(self.cluster.options.voters);
        }

        // End the random faults. Some runs then test lasting faults of a minority.
        self.heal();
        self.cluster.checker.stop_leases();
        self.disturb_minority();

        // End these faults too. Some runs then kill a minority for good, which must do no harm.
        self.heal();
        self.check_features();
        self.keep_minority_down();

        let election_timeout = self.cluster.options.election_timeout();
        // Allow for slow lookups of host names.
        let lookup_time = 2 * Duration::from_millis(self.cluster.options.lookup_ms);
        // A quorum may now need a follower that is far behind, so wait as long as it catches up.
        let has_leader = |run: &Self| run.cluster.leader().is_some();
        if !self.until_progress_ends(40 * election_timeout + lookup_time, has_leader) {
            return self
                .violated(Invariant::Progress, "there is no leader after all faults have ended");
        }

        // The cluster must serve requests, and all servers must reach the same state.
        self.stop_clients();
        let skipped_servers = [];
        if !self.serves(&skipped_servers) {
            return self.violated(Invariant::Progress, "the healed cluster does not serve");
        }
        if !self.reaches_agreement() {
            return self
                .violated(Invariant::Progress, "the servers of the healed cluster do not agree");
        }
        self.check_states();

        // Test the idle cluster.
        self.end_leases(&[Arc::clone(&self.cluster)]);
        self.check_each_member();
        self.check_quiet();
        self.change_while_behind();
        self.check_dead_successor();
        self.pause_followers();
        self.refuse_command();
        self.exceed_pending_limit();
        self.check_leader_search();
        self.shut_down_and_recover();
    }

    /// Shuts the cluster down, checks its history, and tests one kind of disaster recovery.
    fn shut_down_and_recover(&mut self) {
        let mut rng = stream(self.cluster.options.seed, Stream::Recovery);
        let prefers_bootstrap = !rng.bool();
        let takes_backup = rng.u8(..3) == 0;
        let backup = if takes_backup { self.back_up() } else { None };

        self.shut_down();
        if !self.is_over() {
            self.cluster.check_history();
        }
        if self.is_over() {
            return;
        }

        // A second bootstrap with the old ids is tested only without a witness, and with fixed ids.
        // With a list of addresses, kontiki chooses the ids itself.
        let can_bootstrap = !self.cluster.options.has_list && !self.cluster.options.witness;
        if prefers_bootstrap && can_bootstrap {
            self.reform_cluster();
        } else if let Some(backup) = backup {
            self.restore_offline(backup);
        } else {
            // Continue with the data of a single survivor.
            self.recover_cluster();
        }

        if self.has_trial(Trial::OldImages) {
            self.restore_old_images();
        }
        if self.has_trial(Trial::LostVolumes) {
            self.lose_all_volumes();
        }
    }

    /// Ends all faults, and waits until all servers have applied all commands.
    pub(crate) fn finish_briefly(&mut self) {
        self.heal();
        self.check_features();
        self.stop_clients();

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

    /// Retries a write at the current leader, and returns whether it succeeds in time.
    pub(crate) fn commits(&mut self) -> bool {
        let cluster = Arc::clone(&self.cluster);
        // This client uses only commands that every release supports.
        let mut client = cluster.new_old_client();
        let is_done = Arc::new(AtomicBool::new(false));
        let has_committed = Arc::clone(&is_done);

        spawn(&self.cluster.sim.process(0), async move {
            loop {
                let up = cluster.numbers(|state| state == State::Up).into_iter();
                let leader =
                    up.filter_map(|n| cluster.raft(n)).find(|raft| raft.status().can_serve);
                if let Some(raft) = &leader
                    && client.write(raft).await
                {
                    has_committed.store(true, Ordering::Relaxed);
                    return;
                }
                client.pause(cluster.options.tick_ms).await;
            }
        });

        let options = &self.cluster.options;
        let within = 40 * options.election_timeout() + options.max_start_time();
        self.until_progress_ends(within, |_| is_done.load(Ordering::Relaxed))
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
            let before = progress;
            progress = self.progress();
            if progress == before {
                return false;
            }
        }
        false
    }

    /// Checks that the open leases of these clusters expire without a request, and not much too
    /// late.
    pub(crate) fn end_leases(&mut self, clusters: &[Arc<Cluster>]) {
        for cluster in clusters {
            cluster.checker.stop_leases();
        }

        let longest =
            || clusters.iter().filter_map(|cluster| cluster.checker.longest_lease()).max();
        let options = &self.cluster.options;
        // A leader that takes a snapshot, or is replaced by a preferred one, loses some time.
        let tolerance = Duration::from_millis(4 * options.snapshot_ms + options.max_lease_ms / 10)
            + 20 * options.election_timeout();

        // If all servers have just restarted, none leads before they have looked up each other.
        let lookups = Duration::from_millis(options.lookup_ms * options.servers().count() as u64);
        let is_ready = |cluster: &Arc<Cluster>| {
            cluster.checker.longest_lease().is_none() || cluster.leader().is_some()
        };
        self.until(lookups, |_| clusters.iter().all(is_ready));

        // A command that is still on its way may begin a longer lease.
        let mut awaited = Duration::ZERO;
        while let Some(duration) = longest() {
            if duration <= awaited {
                let what = format!("a lease of {duration:?} does not expire");
                return self.violated(Invariant::Progress, &what);
            }
            awaited = duration;
            self.until(duration + tolerance, |_| longest().is_none());
        }
    }

    /// Checks that all members have the same state and belong to the same cluster.
    pub(super) fn check_states(&self) {
        if let Some((first, second)) = self.cluster.different_states() {
            let what = format!("the states of servers {first} and {second} differ");
            self.violated(Invariant::StateMachineSafety, &what);
        }
    }

    /// Checks that each member that is up can lead, and that it executes requests and changes.
    fn check_each_member(&self) {
        let cluster = &self.cluster;
        let options = &cluster.options;
        // Followers close connections that they do not use.
        let within = 100 * options.election_timeout() + options.max_connection_time();
        for n in cluster.running_members() {
            let work = Arc::clone(cluster).exercise(n);
            if cluster.sim.run_until(within, work).is_err() {
                let what = format!("server {n} of the healed cluster cannot do everything");
                return self.violated(Invariant::Progress, &what);
            }
        }
    }

    /// Returns a number that changes when a running server stores or applies entries.
    fn progress(&self) -> u64 {
        let up = self.cluster.numbers(|state| state == State::Up);
        let statuses =
            up.into_iter().filter_map(|n| self.cluster.raft(n)).map(|raft| raft.status());
        statuses.map(|status| status.last.index + status.applied).sum()
    }

    /// Stops the operator who uses the HTTP API, and ends all faults.
    pub(crate) fn heal(&mut self) {
        self.cluster.sim.kill(crate::operator::OPERATOR);
        self.end_faults();
    }

    /// Ends the faults that are active, starts all servers that have crashed, and drops the rest of
    /// the plan.
    pub(crate) fn end_faults(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        cluster.sim.heal();
        cluster.sim.fail_lookups(false);
        cluster.sim.cancel_pending_faults();
        cluster.links.heal();
        cluster.set_faulty(false);

        let servers: Vec<u64> = cluster.options.servers().collect();
        for &n in &servers {
            self.end_machine_faults(n);
        }

        self.correct_application();

        // Start the crashed servers now, and drop all other scheduled actions.
        let schedule = std::mem::take(&mut self.schedule);
        for action in schedule.into_values() {
            if matches!(action, Action::Start(_)) {
                self.act(action);
            }
        }

        // A server that still stops because of an earlier fault restarts after 10 ms.
        self.outages = servers.iter().map(|&n| (n, 10)).collect();
    }

    /// Ends the pause of server `n`, the drift of its clock, and the faults of its disk.
    fn end_machine_faults(&self, n: u64) {
        let cluster = &self.cluster;
        cluster.resume(n);
        cluster.sim.set_drift(n, 0);
        cluster.set_slowness(n, 1);
        cluster.set_full(n, false);
        cluster.set_free_bytes(n, None);
        cluster.set_disk_stalled(n, false);
        if cluster.options.volume_bytes().is_some() {
            // If the log can never delete one segment, it keeps all later ones, too, and would
            // fill a volume of limited size.
            cluster.set_files_in_use(n, None);
        }
        // Cancel a pending failure of the state's disk, which a joining server has not hit yet.
        cluster.disk_failures(n).is_state_full.store(false, Ordering::Relaxed);
    }

    /// Returns whether writes and reads succeed in time at the running members, other than those
    /// in `except`.
    pub(crate) fn serves(&mut self, except: &[u64]) -> bool {
        self.checks(Invariant::Progress);
        let cluster = Arc::clone(&self.cluster);
        let number = if except.is_empty() { FINAL_CLIENT + 1 } else { FINAL_CLIENT };
        let process = cluster.sim.process(number);
        let client = Client::new(&cluster, number - crate::client::CLIENTS);
        let served = Arc::new(AtomicU64::new(0));
        spawn(&process, cluster.send_final_requests(client, except.to_vec(), Arc::clone(&served)));

        let options = &self.cluster.options;
        let restore_time =
            self.cluster.checker.backup_count() * Duration::from_millis(options.snapshot_ms);
        let within = 80 * options.election_timeout() + restore_time;
        let has_served = |_: &Self| served.load(Ordering::Relaxed) >= FINAL_REQUESTS;
        // Commands are rejected until a restore has ended. On slow links, the restore may need a
        // long time, but it must make progress.
        self.until_progress_ends(within, has_served)
    }

    fn agrees(&self) -> bool {
        self.cluster.agrees()
    }

    /// Changes the settings of all servers so that they make no changes on their own.
    fn stop_changes(&self) {
        let up = self.cluster.numbers(|state| state == State::Up);
        for raft in up.into_iter().filter_map(|n| self.cluster.raft(n)) {
            // A preferred server may wait for a while before it leads.
            let result = raft.configure(|settings| settings.priority = 0);
            result.expect("the settings are valid");
        }
    }

    /// Checks that the state of the cluster does not change without load and faults.
    fn check_quiet(&mut self) {
        self.wait_until_idle();
        self.checks(Invariant::Quiet);

        let before = self.leader_state();
        self.run_for(20 * self.cluster.options.election_timeout());
        let after = self.leader_state();

        let is_quiet = match (before, after) {
            // While a deadline is open, the leader appends entries with the time. Unlike the
            // simulator's leases, the deadlines of a user need not ever end.
            (Some((leader, term, _)), Some((new_leader, new_term, _)))
                if self.cluster.checker.has_user_deadlines() =>
            {
                leader == new_leader && term == new_term
            }
            _ => before.is_some() && before == after,
        };
        if !is_quiet && !self.is_over() {
            let what =
                format!("leader, term and commit index changed from {before:?} to {after:?}");
            return self.violated(Invariant::Quiet, &what);
        }

        self.check_members();
        self.check_leaks();
    }

    /// Waits for the end of everything that may still append entries: pending requests, removals
    /// by autopilot, leases, sessions and comparisons.
    fn wait_until_idle(&mut self) {
        let options = self.cluster.options.clone();
        let autopilot_removes_servers = options.min_quorum.is_some();

        // A server that autopilot has removed may learn this in the first pause, and join again.
        let pauses = if autopilot_removes_servers { 2 } else { 1 };
        for _ in 0..pauses {
            self.stop_changes();
            self.wait_out_pending_work();
        }

        if autopilot_removes_servers && options.lookup_ms > 0 {
            // With slow lookups of host names, autopilot's timeout for dead servers outlasts the
            // pauses above.
            self.wait_for_removal_of_dead_servers();
        }

        // A command that was still pending may have got a lease.
        self.end_leases(&[Arc::clone(&self.cluster)]);
        if let Some(sessions) = self.cluster.options.sessions {
            // The leader appends entries with the time until the last client session has expired.
            self.run_for(2 * Duration::from_millis(sessions.timeout_ms));
        }
        self.finish_comparisons(&Arc::clone(&self.cluster));
    }

    /// Waits until no member is down, at most for autopilot's timeout for dead servers.
    fn wait_for_removal_of_dead_servers(&mut self) {
        let are_removed = |run: &Self| {
            let cluster = &run.cluster;
            let members = run.cluster.checker.membership();
            let mut down = cluster.numbers(|state| state == State::Down).into_iter();
            down.all(|n| members.member(cluster.id(n)).is_none())
        };
        self.until(self.cluster.checker.membership().autopilot().dead_server_timeout, are_removed);
    }

    /// Waits until all pending requests have ended, all delayed messages have arrived, and the
    /// connections of unknown hosts are closed.
    fn wait_out_pending_work(&mut self) {
        let options = &self.cluster.options;
        let pause =
            options.max_message_delay().max(10 * options.election_timeout()).max(IDLE_TIMEOUT);
        self.run_for(pause + Duration::from_millis(options.snapshot_ms));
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

        let leaderless_calls = &self.cluster.limits.max_leaderless_calls;
        let rejected_before = leaderless_calls.reached();
        let mut reads: Vec<_> =
            (0..max_pending + 9).map(|_| Box::pin(raft.ensure_linearizable())).collect();
        let mut cx = Context::from_waker(Waker::noop());
        let mut pending = 0;
        for read in &mut reads {
            if read.as_mut().poll(&mut cx).is_pending() {
                pending += 1;
            }
        }

        // A server without a leader has rejected further reads, but delays their errors a little.
        pending -= leaderless_calls.reached() - rejected_before;
        if pending > max_pending as u64 {
            let what = format!("{pending} reads are pending, the limit is {max_pending}");
            self.violated(Invariant::Bounded, &what);
        }
        self.cluster.checker.sometimes("the limit on pending requests was reached");
    }

    /// Returns the number of the leader, its term and its commit index.
    fn leader_state(&self) -> Option<(u64, u64, u64)> {
        let n = self.cluster.leader()?;
        let status = self.cluster.raft(n)?.status();
        Some((n, status.term, status.commit))
    }

    /// Shuts all servers down cleanly, and checks that they leave no tasks and no locks behind.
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
    /// Alternates writes and reads at one member after another, skipping the servers in `except`.
    /// Counts the successes in `served`, and returns after `FINAL_REQUESTS` of them.
    async fn send_final_requests(
        self: Arc<Self>,
        mut client: Client,
        except: Vec<u64>,
        served: Arc<AtomicU64>,
    ) {
        let retry_ms = 10;
        let between_requests_ms = 5;

        let mut turn = 0;
        while served.load(Ordering::Relaxed) < FINAL_REQUESTS {
            // Select the next member whose node runs.
            turn += 1;
            let mut servers = self.running_members();
            servers.retain(|n| !except.contains(n));
            // The list may be empty, so `max` prevents a division by zero.
            let Some(&n) = servers.get(turn % servers.len().max(1)) else {
                client.pause(retry_ms).await;
                continue;
            };
            let Some(raft) = self.raft(n) else {
                client.pause(retry_ms).await;
                continue;
            };

            let registers = self.registers(n);
            let is_write = served.load(Ordering::Relaxed).is_multiple_of(2);
            let has_succeeded = if is_write {
                client.write(&raft).await
            } else {
                client.read(&raft, &registers).await
            };
            if has_succeeded {
                served.fetch_add(1, Ordering::Relaxed);
            }
            client.pause(between_requests_ms).await;
        }
    }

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
        if self.workload.is_some() {
            return None;
        }

        let mut members = self.running_members().into_iter();
        let first = members.next()?;
        let position_of =
            |n| self.raft(n).map(|raft| (raft.status().cluster, raft.status().applied));
        let matches_first = |n| match (position_of(first), position_of(n)) {
            // Another command may have been applied in the meantime.
            (Some((_, first_applied)), Some((_, applied))) if first_applied != applied => true,
            (expected, actual) => {
                expected == actual && self.registers(first).is_equal(&self.registers(n))
            }
        };
        let different = members.find(|&n| !matches_first(n))?;
        Some((first, different))
    }

    /// Returns the history of the clients, with the outcomes of all writes and with the restores.
    pub(crate) fn checked_history(&self) -> History {
        match self.options.groups {
            0 => complete(&self.history(), &self.checker.changes(), self.options.keys),
            // The library proposes the commands of the catalog, so they have no numbers.
            _ => self.history().clone(),
        }
    }

    /// Ends the run after a loss that the guide admits. It excuses nothing that happened before.
    pub(crate) fn end_with_quorum_loss(&self) {
        self.check_history();
        self.checker.admit_quorum_loss();
    }

    /// Checks that the requests of the clients are linearizable.
    pub(crate) fn check_history(&self) {
        self.checker.checks(Invariant::Linearizable);
        let history = self.checked_history();
        let in_log_order = check_log_order(&history);
        let result = check(&history, Budget::default());
        match (in_log_order, result) {
            (_, CheckResult::NotLinearizable(counterexample)) => {
                self.checker.violated(Invariant::Linearizable, counterexample.to_string());
            }
            // The order of the log is a proof, even if the search could not decide.
            (Ok(()), CheckResult::Linearizable | CheckResult::Unknown(_)) => {}
            (Err(violation), _) => {
                self.checker.violated(Invariant::Linearizable, violation.to_string())
            }
        }
    }
}

/// The first process number of the clients that check the healed cluster.
pub(super) const FINAL_CLIENT: u64 = crate::client::CLIENTS + 50;
/// The number of requests that such a client must complete.
const FINAL_REQUESTS: u64 = 20;
/// The maximum number of requests that are sent at once.
const MAX_CONCURRENT_READS: usize = 1_000;
