//! The beginning and the end of a run in which each server has many groups.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kontiki::host::{GroupStatus, ReplicaState};

use super::faults::spawn;
use super::{Action, Run};
use crate::checker::Invariant;
use crate::cluster::{Cluster, State};
use crate::groups::Group;
use crate::linearizable::{Budget, CheckResult, check};
use crate::options::Kind;
use crate::plan::Fault;
use crate::random::{Stream, stream};
use crate::releases::NEWEST_RELEASE;

impl Run {
    /// Creates the first groups.
    pub(super) fn create_groups(&mut self) {
        for group in 1..=self.cluster.options.groups {
            self.fault(Fault::CreateGroup { group, servers: Vec::new() }, self.now_ms());
        }
        self.wait_for_groups();
    }

    /// Restarts servers on which a replica has failed, as an operator does. A server with corrupt
    /// data is erased if that did not help, and one with an old release is upgraded.
    pub(crate) fn restart_failed_replicas(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        for (n, host) in cluster.groups.hosts() {
            let is_damaged = cluster.checker.is_damaged(cluster.id(n));
            let is_old = cluster.options.has(Kind::Upgrade) && cluster.release(n) < NEWEST_RELEASE;
            let is_failed = |group: &GroupStatus| matches!(group.replica, ReplicaState::Failed(_));
            let cannot_open = (is_damaged || is_old) && host.groups().iter().any(is_failed);
            if !cannot_open && !cluster.groups.has_failed_replica(n) {
                continue;
            }

            if is_damaged && cluster.supervisor_has_retried(n) {
                cluster.kill(n);
                self.replace(n);
                continue;
            }
            if is_old {
                cluster.set_release(n, NEWEST_RELEASE);
            }
            self.crash(n, self.now_ms() + 500);
        }
    }

    /// Completes an upgrade. A host with an old release cannot get a replica of a group whose
    /// version has risen.
    pub(crate) fn upgrade_hosts(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        let is_old =
            |n: &u64| cluster.options.has(Kind::Upgrade) && cluster.release(*n) < NEWEST_RELEASE;
        for server in cluster.options.servers().filter(is_old) {
            self.fault(Fault::Upgrade { server, release: NEWEST_RELEASE }, self.now_ms());
        }
    }

    /// Returns whether the operator of hosts makes this change. Hosts join and change their roles.
    /// Their removal needs the steps of the guide for groups, which only lost hosts take here.
    pub(super) fn is_possible_with_groups(&self, fault: &Fault) -> bool {
        match fault {
            // The checks at the end stop one server.
            Fault::Demote { .. } => {
                let voters = self.cluster.checker.membership().voters().count();
                voters > 3 && !self.has_loss() && !self.cluster.has_pending_change()
            }
            Fault::Add { server } => self.cluster.state(*server) == State::Absent,
            Fault::Move { .. }
            | Fault::Remove { .. }
            | Fault::Replace { .. }
            | Fault::SetTarget { .. } => false,
            _ => true,
        }
    }

    /// Ends all faults, and runs the checks of the groups in order, up to the first violation.
    pub(super) fn finish_groups(&mut self) {
        self.heal_disks();
        self.heal();
        self.check_features();
        self.stop_clients();

        // `wait_for_groups` lets the servers agree again after a step has changed the groups.
        let short_steps: &[fn(&mut Self)] = &[
            Self::wait_for_groups,
            |run| run.check_that_all_serve(run.cluster.time_to_serve()),
            Self::wait_for_groups,
            Self::check_group_states,
            Self::check_histories,
        ];
        let all_steps: &[fn(&mut Self)] = &[
            Self::wait_for_groups,
            Self::replace_damaged_hosts,
            Self::wait_for_groups,
            Self::work_without_a_server,
            Self::wait_for_groups,
            Self::check_group_states,
            Self::check_sleep,
            Self::wake_groups,
            Self::check_isolation,
            Self::remove_groups,
            Self::shut_down,
            Self::check_histories,
        ];

        let is_short = self.cluster.options.is_short || self.cluster.options.outgrowth.is_some();
        let steps = if is_short { short_steps } else { all_steps };
        for step in steps {
            if self.is_over() {
                return;
            }
            step(self);
        }
    }

    fn heal_disks(&self) {
        let cluster = &self.cluster;
        for n in cluster.options.servers() {
            cluster.set_free_bytes(n, None);
        }
    }

    /// Replaces the hosts whose corrupt data nobody has read yet. They could stop at any time
    /// ("Fault model" in Guarantees), and the next checks need a cluster without faults.
    fn replace_damaged_hosts(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        for n in cluster.running_members() {
            if cluster.checker.is_damaged(cluster.id(n)) && cluster.kill(n) {
                self.replace(n);
                self.wait_for_groups();
            }
        }
    }

    /// Waits until all servers have the same groups, and the members of each group agree.
    pub(crate) fn wait_for_groups(&mut self) {
        self.checks(Invariant::GroupsAgree);
        let agree = |run: &Self| run.cluster.agrees() && run.cluster.agreed_groups().is_ok();
        if self.until(MAX_SETTLE_TIME, agree) {
            return;
        }

        let reason = match self.cluster.agreed_groups() {
            Ok(_) => "the servers do not agree".to_owned(),
            Err(reason) => reason,
        };
        self.violated(Invariant::GroupsAgree, &reason);
    }

    /// Kills one multi-group server. All groups must continue to serve, and it must be possible to
    /// remove a group and create it again.
    fn work_without_a_server(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        let mut rng = stream(cluster.options.seed, Stream::Minority);
        let victim = rng.u64(1..=cluster.options.voters);
        let replaced_group = rng.u64(1..=cluster.options.groups);

        // Each group needs three voters to survive the kill. `wait_for_groups` alone could return
        // just before a server that has joined gets its missing replica. Each group is modeled as
        // a `cluster` of its own. The checks below run even if this wait times out.
        let has_three_voters =
            |group: &Group| group.cluster.checker.membership().voters().count() >= 3;
        self.until(MAX_SETTLE_TIME, |run| {
            run.cluster.current_groups().iter().all(has_three_voters)
        });
        self.wait_for_groups();

        cluster.kill(victim);
        // This start is never due, but `heal` below executes all scheduled starts.
        let never = u64::MAX;
        self.schedule_at(never, Action::Start(victim));
        self.check_that_all_serve(cluster.time_to_serve());

        // Replace one group while the server is off. The simulator models the requests of an
        // operator as faults.
        for fault in [
            Fault::RemoveGroup { group: replaced_group },
            // With an empty list, kontiki selects the servers.
            Fault::CreateGroup { group: replaced_group, servers: Vec::new() },
        ] {
            self.fault(fault, self.now_ms());
            let operators_are_done =
                |run: &Self| run.cluster.operators.load(Ordering::Relaxed) == 0;
            if !self.until(MAX_SETTLE_TIME, operators_are_done) {
                let what = "a group cannot be replaced while one server is off";
                return self.violated(Invariant::Progress, what);
            }
        }

        self.check_that_all_serve(cluster.time_to_serve());
        self.heal();
    }

    /// Sends a write and a read to each running replica. They must succeed within this time.
    pub(super) fn check_that_all_serve(&mut self, within: Duration) {
        let pending = Arc::new(AtomicUsize::new(0));
        for Group { number, cluster, .. } in self.cluster.current_groups() {
            // Skip replicas that have left the group, which their server may just have deleted.
            let members = cluster.checker.membership();
            let is_member = |n: &u64| members.member(cluster.id(*n)).is_some();
            let up = cluster.numbers(|state| state == State::Up);
            for n in up.into_iter().filter(is_member) {
                let cluster = Arc::clone(&cluster);
                let pending = Arc::clone(&pending);
                pending.fetch_add(1, Ordering::Relaxed);
                cluster.checker.note(|| format!("server {n} must serve group {number}"));
                spawn(&self.cluster.sim.process(0), async move {
                    cluster.serve_at(n).await;
                    pending.fetch_sub(1, Ordering::Relaxed);
                });
            }
        }

        if !self.until(within, |_| pending.load(Ordering::Relaxed) == 0) {
            let left = pending.load(Ordering::Relaxed);
            let groups = self.cluster.describe_groups();
            let what = format!("{left} replicas do not serve within {within:?}\n{groups}");
            self.violated(Invariant::Progress, &what);
        }
    }

    pub(super) fn check_group_states(&mut self) {
        for Group { number, cluster, .. } in self.cluster.current_groups() {
            if let Some((first, second)) = cluster.different_states() {
                let what =
                    format!("servers {first} and {second} have different states of {number}");
                self.violated(Invariant::StateMachineSafety, &what);
            }
        }
    }

    /// Checks that all idle groups fall asleep, which stops their heartbeats, and that they then
    /// send no messages at all.
    fn check_sleep(&mut self) {
        self.checks(Invariant::GroupsSleep);
        // Remove what would wake a group: reordered heartbeats, and leases or sessions that expire.
        self.cluster.keep_message_order();
        let groups = self.cluster.current_groups().into_iter().map(|group| group.cluster);
        let groups: Vec<_> = groups.collect();
        self.end_leases(&groups);
        self.expire_sessions();

        let are_asleep = self.wait_until_groups_sleep(&groups);
        if !are_asleep {
            let groups = self.cluster.describe_groups();
            return self.violated(Invariant::GroupsSleep, &format!("a group is awake\n{groups}"));
        }
        self.cluster.checker.sometimes("all groups slept");

        // The catalog stays awake. When its log makes a small volume tight, the `Host` wakes its
        // groups once, so that they compact.
        let has_small_volumes = self.cluster.options.volume_bytes().is_some();
        let mut change = self.watch_group_messages();
        if change.is_some() && has_small_volumes && self.wait_until_groups_sleep(&groups) {
            change = self.watch_group_messages();
        }
        if let Some(change) = change {
            let what = format!("sleeping groups have sent messages: {change}");
            self.violated(Invariant::GroupsSleep, &what);
        }
    }

    /// Counts the messages of the groups for 20 election timeouts. Describes the counters if they
    /// have changed.
    fn watch_group_messages(&mut self) -> Option<String> {
        let before = self.cluster.group_messages();
        self.run_for(20 * self.cluster.options.election_timeout());
        let after = self.cluster.group_messages();
        (before != after).then(|| format!("{before:?}, {after:?}"))
    }

    /// Waits until all groups sleep, and returns whether they do so in time.
    fn wait_until_groups_sleep(&mut self, groups: &[Arc<Cluster>]) -> bool {
        let timeout = self.cluster.options.election_timeout();
        let are_asleep =
            |run: &Self| run.cluster.current_groups().iter().all(|group| group.cluster.is_asleep());
        let within = MAX_TIME_AWAKE + 40 * timeout;
        let have_slept = self.until(within, are_asleep);

        // An upgrade may have activated the clock of a group only during that wait. Its leases then
        // began to run late and kept it awake, so let them expire, and wait once more.
        let had_leases = groups.iter().any(|group| group.checker.longest_lease().is_some());
        self.end_leases(groups);
        if !have_slept && !had_leases {
            return false;
        }
        self.until(within, are_asleep)
    }

    /// Waits until no session is left. A group wakes up to let one expire.
    fn expire_sessions(&mut self) {
        if let Some(sessions) = self.cluster.options.sessions {
            self.run_for(Duration::from_millis(2 * sessions.timeout_ms));
        }
    }

    /// Wakes all groups with requests. In half of the runs, all servers lose their power first.
    fn wake_groups(&mut self) {
        let options = &self.cluster.options;
        // A sleeping group has a leader, so it needs no election.
        let within = 5 * options.election_timeout();

        if stream(options.seed, Stream::Recovery).bool() {
            self.fault(Fault::CrashAll { down_ms: 10 }, self.now_ms());
            self.run_for(Duration::from_millis(20));
            self.wait_for_groups();
        }
        self.check_that_all_serve(within);
    }

    /// Checks that broken groups do not disturb the others.
    fn check_isolation(&mut self) {
        self.checks(Invariant::GroupsIsolated);
        self.expire_sessions();
        let result = Arc::new(OnceLock::new());
        let cluster = Arc::clone(&self.cluster);
        let reported = Arc::clone(&result);
        spawn(&self.cluster.sim.process(0), async move {
            let _ = reported.set(cluster.break_groups().await);
        });

        self.until(2 * MAX_SETTLE_TIME, |_| result.get().is_some());
        let unfinished = Err("a call to a broken group does not end".to_owned());
        if let Err(what) = result.get().unwrap_or(&unfinished) {
            let groups = self.cluster.describe_groups();
            self.violated(Invariant::GroupsIsolated, &format!("{what}\n{groups}"));
        }
    }

    /// Removes all groups. Their data must disappear from all servers.
    fn remove_groups(&mut self) {
        self.checks(Invariant::GroupsRemoved);
        for group in 1..=self.cluster.options.groups {
            self.fault(Fault::RemoveGroup { group }, self.now_ms());
        }

        // The log that the groups of a server share must shrink to a few segments, plus the entries
        // for the list of groups (the catalog).
        let mut max_bytes = MAX_SEGMENTS * self.cluster.options.segment_bytes + MAX_CATALOG_BYTES;
        if self.cluster.checker.all_sometimes().contains_key("files of a log could not be removed")
        {
            // An earlier fault has blocked the rename that begins a new segment, so the current
            // segment has grown beyond its usual size.
            max_bytes += SEGMENT_GROWTH_BYTES;
        }
        if self.until(MAX_SETTLE_TIME, |run| run.has_removed_all_data(max_bytes)) {
            return;
        }

        let Leftovers { groups, files, log_bytes } = self.leftovers();
        let servers = self.cluster.options.servers();
        let logs: Vec<_> = servers.map(|n| self.cluster.log_segments(n)).collect();
        let what = format!(
            "after the removal of all groups, {groups} remain, files {files:?}, and {log_bytes:?} \
             bytes of the logs, the limit is {max_bytes}: {logs:?}"
        );
        self.violated(Invariant::GroupsRemoved, &what);
    }

    /// Returns whether no group and no file of a replica is left, and all logs are small.
    fn has_removed_all_data(&self, max_log_bytes: u64) -> bool {
        let Leftovers { groups, files, log_bytes } = self.leftovers();
        if groups > 0 || !files.iter().all(Vec::is_empty) {
            return false;
        }

        self.cluster.options.servers().zip(log_bytes).all(|(n, bytes)| {
            let segments = self.cluster.log_segments(n);
            let have_usual_size =
                segments.iter().all(|(name, len)| *len <= self.max_segment_bytes(n, name));
            let are_few = segments.len() as u64 <= MAX_SEGMENTS;
            bytes <= max_log_bytes || (have_usual_size && are_few)
        })
    }

    /// Returns the length that a segment may have. However small `segment_bytes` is, a segment gets
    /// four times the length of its first record, which grows with the number of groups.
    fn max_segment_bytes(&self, n: u64, segment: &str) -> u64 {
        // A spare segment and the watermark have no first record.
        let first_record = self.cluster.first_record_bytes(n, segment).unwrap_or(0);
        LONG_SEGMENT_BYTES.max(4 * first_record)
    }

    fn leftovers(&self) -> Leftovers {
        let cluster = &self.cluster;
        Leftovers {
            files: cluster.options.servers().map(|n| cluster.left_files(n)).collect(),
            log_bytes: cluster.options.servers().map(|n| cluster.log_bytes(n)).collect(),
            groups: cluster.current_groups().len(),
        }
    }

    pub(super) fn check_histories(&mut self) {
        for group in self.cluster.groups.all() {
            group.cluster.check_history();
        }
        self.cluster.collect_violations();

        // The operations on the catalog have no log indexes.
        let history = self.cluster.history().clone();
        if let CheckResult::NotLinearizable(counterexample) = check(&history, Budget::default()) {
            let what = format!("the catalog is not linearizable: {counterexample}");
            self.cluster.checker.violated(Invariant::Linearizable, what);
        }
    }
}

/// What remains after the removal of all groups.
struct Leftovers {
    /// The files of former replicas on each server.
    files: Vec<Vec<String>>,
    /// The size of the log of each server.
    log_bytes: Vec<u64>,
    groups: usize,
}

/// The maximum time until the servers agree after all faults have ended. An operation may still
/// wait for a minute.
pub(crate) const MAX_SETTLE_TIME: Duration = Duration::from_secs(150);
/// The maximum time until an unused group falls asleep, in addition to some election timeouts.
const MAX_TIME_AWAKE: Duration = Duration::from_secs(10);
/// The maximum size of a log without groups, in segments, in addition to the entries of the
/// catalog. The log keeps three sparse segments, the current one and the next one anyway.
const MAX_SEGMENTS: u64 = 8;
const MAX_CATALOG_BYTES: u64 = 64 << 10;
/// A length that any segment may have, because a record that combines many groups needs the space.
const LONG_SEGMENT_BYTES: u64 = 24 << 10;
/// The step in which a segment grows if the log cannot begin another one.
const SEGMENT_GROWTH_BYTES: u64 = 1 << 20;
