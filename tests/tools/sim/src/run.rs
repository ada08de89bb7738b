//! Executes a run: starts a cluster, injects faults while clients work, ends all faults, and checks
//! that the cluster recovers.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use kontiki::recovery::StoppedServer;
use kontiki::runtime::Runtime as _;
use kontiki::{DiskSpace, NodeId, RaftRole, Status};
use serde::Serialize;

use crate::application::Application;
use crate::checker::{Counts, Invariant, Leniency, Violation, describe_members};
use crate::client::{CLIENTS, Client};
use crate::cluster::{Cluster, Image, State};
use crate::features::witness::WitnessFault;
use crate::features::{Plugin, plugins};
use crate::groups::Group;
use crate::history::History;
use crate::kit::Workload;
use crate::options::{DiskKind, Kind, Options};
use crate::plan::{Fault, MessageKind, Plan};
use crate::random::{Stream, stream};

mod availability;
mod budget;
mod corruption;
mod end;
mod faults;
mod formed_again;
mod groups;
mod half_broken;
mod images;
mod leaks;
mod lost_response;
mod lost_volumes;
mod minority;
mod offline_restore;
mod old_images;
mod outgrowth;
mod overload;
mod recovered;
mod scenario;
mod stalls;
mod trials;

pub(crate) use self::faults::spawn;
pub(crate) use self::groups::MAX_SETTLE_TIME;

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The first violation.
    pub violation: Option<Violation>,
    /// A hash of all events. Runs with equal seeds and plans have equal hashes.
    pub trace: u64,
    /// The virtual time that has passed.
    pub virtual_time: Duration,
    /// Counters of the run.
    pub counts: Counts,
    /// The number of occurrences of each situation.
    pub sometimes: BTreeMap<&'static str, u64>,
    /// The invariants that were checked and excused.
    #[doc(hidden)]
    pub leniency: Leniency,
}

/// Runs a plan.
#[must_use]
pub fn run(options: &Options, plan: &Plan) -> Report {
    run_workload(options, plan, None)
}

/// Runs a plan and also returns its trace: the actions of clients, operators, faults and servers,
/// up to the violation if there is one. Each line begins with the virtual time in seconds.
#[must_use]
pub fn run_traced(options: &Options, plan: &Plan) -> (Report, Vec<String>) {
    let cluster = Cluster::new(options.clone(), None);
    cluster.checker.keep_trace();
    let report = run_cluster(&cluster, plan);
    (report, cluster.take_trace())
}

/// Runs a plan and also returns every event that [`Report::trace`] is a hash of, to find where two
/// runs of one seed differ.
#[must_use]
pub fn run_with_events(options: &Options, plan: &Plan) -> (Report, Vec<String>) {
    let cluster = Cluster::new(options.clone(), None);
    cluster.sim.keep_trace();
    let report = run_cluster(&cluster, plan);
    (report, cluster.sim.trace())
}

/// Runs a plan and also returns the histories of its clients, for another checker: that of the
/// cluster, and one for each group.
#[must_use]
pub fn run_with_histories(options: &Options, plan: &Plan) -> (Report, Vec<History>) {
    let cluster = Cluster::new(options.clone(), None);
    let report = run_cluster(&cluster, plan);
    if cluster.checker.has_second_cluster() {
        // The clients have used both clusters, as the guide admits.
        return (report, Vec::new());
    }

    let groups = cluster.groups.all().into_iter().map(|group| group.cluster);
    let clusters = [cluster].into_iter().chain(groups);
    (report, clusters.map(|cluster| cluster.checked_history()).collect())
}

pub(crate) fn run_workload(
    options: &Options,
    plan: &Plan,
    workload: Option<Arc<dyn Workload>>,
) -> Report {
    run_cluster(&Cluster::new(options.clone(), workload), plan)
}

/// Runs a plan without the long checks of the healed cluster, which only concern the library.
pub(crate) fn run_briefly(options: &Options, plan: &Plan, workload: Arc<dyn Workload>) -> Report {
    let cluster = Cluster::new(options.clone(), Some(workload));
    execute(Run { is_brief: true, ..Run::new(cluster) }, plan)
}

fn run_cluster(cluster: &Arc<Cluster>, plan: &Plan) -> Report {
    execute(Run::new(Arc::clone(cluster)), plan)
}

/// Executes a plan, turns a panic into a violation, and collects the report.
fn execute(mut run: Run, plan: &Plan) -> Report {
    let cluster = Arc::clone(&run.cluster);
    let executed = catch_unwind(AssertUnwindSafe(|| run.execute_plan(plan)));
    if let Err(panic) = executed {
        cluster.checker.violated(Invariant::NoPanic, panic_text(&*panic));
    }

    // On request, one seed in a hundred fails on purpose, to prove that failures are reported.
    if cluster.options.canary && stream(cluster.options.seed, Stream::Canary).u8(..100) == 0 {
        cluster.checker.violated(Invariant::Canary, "requested violation".to_owned());
    }

    cluster.hash_final_state();

    // `sometimes` counts how often the run has reached each rare situation.
    let (counts, mut sometimes) = cluster.totals();
    add_reached_limits(&cluster, &mut sometimes);

    let with_labels = |violation: Violation| Violation {
        what: cluster.links.directory.with_labels(violation.what),
        ..violation
    };
    let report = Report {
        seed: cluster.options.seed,
        violation: cluster.checker.violation().map(with_labels),
        trace: cluster.sim.trace_hash(),
        virtual_time: cluster.sim.elapsed(),
        counts,
        sometimes,
        leniency: cluster.leniency(),
    };

    cluster.end();
    report
}

/// Adds to `situations` how often the run has reached each limit on a resource.
fn add_reached_limits(cluster: &Cluster, situations: &mut BTreeMap<&'static str, u64>) {
    let exhaustions = cluster.sim.descriptors_exhausted();
    if exhaustions > 0 {
        situations.insert("a server ran out of file descriptors", exhaustions);
    }
    for (name, limit) in cluster.limits.all() {
        if limit.reached() > 0 {
            situations.insert(name, limit.reached());
        }
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<String>() {
        return text.clone();
    }
    panic.downcast_ref::<&str>().copied().unwrap_or("a panic").to_owned()
}

/// The state of a run.
pub(crate) struct Run {
    pub(crate) cluster: Arc<Cluster>,
    plugins: Vec<&'static Plugin>,
    /// The time at which the faults end, in milliseconds.
    end_ms: u64,
    /// A sequence of steps is in progress, which no other one may interrupt.
    is_in_scenario: bool,
    /// Scheduled actions, by their time in milliseconds and their sequence number.
    schedule: BTreeMap<(u64, u64), Action>,
    /// The sequence number of the action that was scheduled last.
    last_sequence: u64,
    /// The time for which each server stays down after its process has ended, in milliseconds.
    outages: BTreeMap<u64, u64>,
    /// A server that has moved to another address.
    moving: Option<(NodeId, String)>,
    /// Data that was read while a server was down, and the number of the server.
    stopped: Option<(u64, StoppedServer)>,
    /// The image to which each server will be set back.
    images: BTreeMap<u64, Image>,
    /// The group of the hosts whose state outgrows the disks.
    growing_group: Option<Group>,
    has_begun_to_grow: bool,
    /// Tells the clients to stop.
    stop: Arc<AtomicBool>,
    /// The run ends as soon as the healed cluster serves and agrees.
    is_brief: bool,
}

/// Something that a run does at a scheduled time.
pub(crate) enum Action {
    /// Starts a corrected release of the application.
    Correct,
    Crash {
        server: u64,
        back_ms: u64,
    },
    EndWitnessFault(u64, WitnessFault),
    ResumeDisk(u64),
    FreeDisk(u64),
    ReleaseFiles(u64),
    RestoreDiskSpeed(u64),
    Fault(Fault),
    Flap {
        a: u64,
        b: u64,
        period_ms: u64,
        until_ms: u64,
        cut: bool,
    },
    RestoreLinks(Vec<(u64, u64)>),
    RestoreLookups,
    Resume(u64),
    ReturnFromCommand(Application, NodeId),
    Unmute(u64, MessageKind),
    Start(u64),
}

impl Run {
    fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            plugins: plugins(&cluster.options),
            cluster,
            end_ms: 0,
            is_in_scenario: false,
            schedule: BTreeMap::new(),
            last_sequence: 0,
            outages: BTreeMap::new(),
            moving: None,
            stopped: None,
            images: BTreeMap::new(),
            growing_group: None,
            has_begun_to_grow: false,
            stop: Arc::default(),
            is_brief: false,
        }
    }

    /// Starts the first voters. Returns whether they have elected a leader.
    fn form_cluster(&mut self) -> bool {
        let options = self.cluster.options.clone();
        let within = 50 * options.election_timeout() + options.max_connection_time();
        let must_grow = self.cluster.is_single(1) && options.servers().count() > 1;
        for n in 1..=options.voters {
            self.cluster.start(n);
        }

        // A single server accepts no other members, so the operator restarts it with the list.
        if must_grow {
            let is_formed =
                |run: &Self| run.cluster.leader().is_some() && !run.cluster.is_single(1);
            if !self.until(within, is_formed) {
                return false;
            }
            self.cluster.kill(1);
            self.cluster.start(1);
        }
        self.until(within, |run| run.cluster.leader().is_some())
    }

    /// Executes the whole run. Ends early at a violation.
    fn execute_plan(&mut self, plan: &Plan) {
        let options = self.cluster.options.clone();
        self.record_options();

        // Form the cluster before any planned fault begins.
        if !self.form_cluster() {
            return self.violated(Invariant::Progress, "no leader was elected");
        }
        if options.groups > 0 {
            self.create_groups();
        }

        self.start_actors();
        self.run_faults(plan);
        if self.is_over() || self.ends_with_split_brain() {
            return;
        }

        // End the faults, and run the final checks that fit this kind of run.
        if self.may_lose_quorum() {
            // A quorum may have started without its disks, so check that the data is recoverable.
            self.finish_with_hidden_disks();
        } else if let Some(outgrowth) = options.outgrowth {
            self.finish_with_outgrowth(outgrowth);
        } else if options.groups > 0 {
            self.finish_groups();
        } else if self.is_brief {
            // A test of an application skips the checks that only concern the library.
            self.finish_briefly();
        } else if options.is_short {
            // Like `finish_briefly`, but also checks the states and the history.
            self.finish_short_run();
        } else {
            self.finish();
        }
    }

    /// Records the situations that follow from the options alone.
    fn record_options(&self) {
        let options = &self.cluster.options;
        if options.has(Kind::Message) && options.loss_ppm + options.duplication_ppm > 0 {
            self.cluster.checker.sometimes("messages were lost or duplicated");
        }
        if options.voters == 1 {
            self.cluster.checker.sometimes("a cluster had one voter");
        } else if options.voters.is_multiple_of(2) {
            self.cluster.checker.sometimes("a cluster had an even number of voters");
        }
    }

    /// Starts the background tasks of a run: the clients and, depending on the options, operators
    /// and unknown machines that try to join.
    fn start_actors(&self) {
        let options = &self.cluster.options;
        for number in 1..=options.clients {
            let stop = Arc::clone(&self.stop);
            let process = self.cluster.sim.process(CLIENTS + number);
            process.spawn(match options.groups {
                0 => Box::pin(Client::new(&self.cluster, number).run(stop)),
                _ => Box::pin(Arc::clone(&self.cluster).use_groups(number, stop)),
            });
        }

        if let Some(min_quorum) = options.min_quorum {
            let operator = Arc::clone(&self.cluster);
            self.cluster.operate(async move { operator.remove_failed_servers(min_quorum).await });
        }
        if options.http {
            let operator = Arc::clone(&self.cluster).operate_over_http();
            self.cluster.sim.process(crate::operator::OPERATOR).spawn(Box::pin(operator));
        }

        if options.network.is_streams() && options.unknown_host_ms > 0 {
            let hosts = Arc::clone(&self.cluster).start_unknown_hosts(Arc::clone(&self.stop));
            self.cluster.sim.process(0).spawn(Box::pin(hosts));
        }
    }

    /// Schedules the faults of the plan, and advances the time until the period of faults ends.
    fn run_faults(&mut self, plan: &Plan) {
        let began = self.now_ms();
        for timed in &plan.faults {
            self.schedule_at(began + timed.at_ms, Action::Fault(timed.fault.clone()));
        }

        self.end_ms = began + self.cluster.options.faults_ms;
        while self.now_ms() < self.end_ms && !self.is_over() && !self.ends_with_split_brain() {
            self.step(self.end_ms);
        }
    }

    /// Returns whether the run ends because a second cluster has formed. Only a run with hidden
    /// disks has something left to check then.
    fn ends_with_split_brain(&self) -> bool {
        self.cluster.checker.has_second_cluster() && !self.may_lose_quorum()
    }

    /// Advances the time to the next scheduled action, or by a short interval.
    fn step(&mut self, end_ms: u64) {
        let now = self.now_ms();
        if now > MAX_RUN_MS || self.cluster.checker.counts().messages > MAX_MESSAGES {
            return self.violated(Invariant::Progress, "the run does not end");
        }

        let next = self.schedule.first_key_value().map_or(u64::MAX, |((ms, _), _)| *ms);
        let observe_every_ms = match self.cluster.options.groups {
            0 if !self.is_brief && self.cluster.options.outgrowth.is_none() => OBSERVE_EVERY_MS,
            _ => OBSERVE_RARELY_EVERY_MS,
        };
        let until = next.min(end_ms).min(now + observe_every_ms).max(now + 1);
        self.run_and_charge_databases(until - now);
        self.observe();

        // Execute the actions that are due.
        while let Some(entry) = self.schedule.first_entry()
            && entry.key().0 <= until
        {
            let action = entry.remove();
            self.act(action);
        }
    }

    /// Acts as the supervisor after each step of the simulation: restarts or replaces the servers
    /// that have stopped, and then checks the status of all servers.
    fn observe(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        // Handle stopped nodes first. They have no tasks left, so the next loop would mistake a
        // clean shutdown for a crash.
        for n in cluster.numbers(|state| state == State::Stopped) {
            let has_exited_cleanly = cluster.exit(n);
            if !has_exited_cleanly {
                cluster.end_failed(n);
            }
            self.outages.entry(n).or_insert(DEFAULT_DOWN_MS);
            self.schedule_restart(n);
        }
        for n in cluster.ended_processes() {
            cluster.process_ended(n);
            self.schedule_restart(n);
        }

        // A server whose data is lost or corrupt must return with a new id.
        for n in cluster.numbers(|state| state == State::Lost) {
            self.cluster.sim.kill(n);
            self.replace(n);
        }

        cluster.observe_status(&cluster);
        cluster.release_files_on_short_volumes();
        cluster.lend_space_for_corrupt_snapshots();
        self.readmit_failed_servers();
        for plugin in self.plugins.clone() {
            (plugin.check)(self);
        }
    }

    fn schedule_restart(&mut self, n: u64) {
        let down_ms = self.outages.remove(&n).unwrap_or(DEFAULT_DOWN_MS);
        self.schedule_at(self.now_ms() + down_ms, Action::Start(n));
    }

    /// Erases a server that is down. It returns with a new id.
    fn replace(&mut self, n: u64) {
        self.replace_after(n, 0);
    }

    /// Like [`replace`](Self::replace), but a server that needs no operator is off for a while.
    pub(crate) fn replace_after(&mut self, n: u64, off_ms: u64) {
        let old = self.cluster.id(n);
        self.cluster.wipe(n);
        if self.cluster.options.has(Kind::Wipe) {
            self.cluster.checker.sometimes("a server lost its data");
        }

        if self.cluster.replaces_lost_servers() {
            return self.schedule_at(self.now_ms() + off_ms, Action::Start(n));
        }
        self.cluster.note_operator();
        self.cluster.operate(Arc::clone(&self.cluster).replace_lost_server(n, old));
    }

    pub(crate) fn schedule_at(&mut self, at_ms: u64, action: Action) {
        self.last_sequence += 1;
        self.schedule.insert((at_ms, self.last_sequence), action);
    }

    /// Lets time pass, while scheduled actions and checks continue.
    pub(crate) fn run_for(&mut self, duration: Duration) {
        self.until(duration, |_| false);
    }

    /// Runs until `condition` is true. Returns `false` if this takes longer than `within`.
    ///
    /// Also returns `true` as soon as the run [is over](Self::is_over).
    pub(crate) fn until(&mut self, within: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let end = self.now_ms() + u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
        while !self.is_over() {
            if condition(self) {
                return true;
            }
            if self.now_ms() >= end {
                return false;
            }
            self.step(end);
        }
        true
    }

    /// Returns whether a violation or an admitted quorum loss has ended the run.
    pub(crate) fn is_over(&self) -> bool {
        self.cluster.checker.violation().is_some() || self.cluster.checker.has_lost_quorum()
    }

    pub(crate) fn violated(&self, invariant: Invariant, what: &str) {
        let state = self.cluster.describe();
        self.cluster.checker.violated(invariant, format!("{what}\n{state}"));
    }

    /// Records a check whose failure its caller reports with [`Self::violated`].
    pub(crate) fn checks(&self, invariant: Invariant) {
        if !self.is_over() {
            self.cluster.checker.checks(invariant);
        }
    }

    pub(crate) fn excuse(&self, invariant: Invariant, reason: &'static str) {
        self.cluster.checker.excuse(invariant, reason);
    }

    pub(crate) fn now_ms(&self) -> u64 {
        u64::try_from(self.cluster.sim.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn has_files(&self) -> bool {
        self.cluster.options.disk == DiskKind::Bytes
    }
}

impl Cluster {
    /// Returns the leader that can serve and has the highest term of all members.
    pub(crate) fn leader(&self) -> Option<u64> {
        let membership = self.checker.membership();
        let statuses: Vec<_> = self
            .numbers(|state| state == State::Up)
            .into_iter()
            .filter(|&n| membership.index() == 0 || membership.member(self.id(n)).is_some())
            .filter_map(|n| Some((n, self.raft(n)?.status())))
            .filter(|(_, status)| status.stop_reason.is_none())
            .collect();

        let term = statuses.iter().map(|(_, status)| status.term).max()?;
        let leads = |status: &Status| status.can_serve && status.term == term;
        statuses.into_iter().find(|(_, status)| leads(status)).map(|(n, _)| n)
    }

    /// Checks the status of all nodes. `machines` is the cluster of the run, which has the disks.
    pub(crate) fn observe_status(&self, machines: &Self) {
        let mut leaders = 0;
        for n in self.numbers(|state| state == State::Up) {
            let Some(raft) = self.raft(n) else { continue };
            let status = raft.status();
            self.hash_status(&status);
            self.record_situations(&status);
            self.check_comparison(n, &status);
            if status.can_serve && machines.log_exceeds_room(n, &status) {
                self.checker.leader_lacks_room(status.term);
            }
            if status.role == RaftRole::Leader {
                leaders += 1;
            }

            let now = self.sim.process(n).now();
            self.checker.status(&status, now, self.disk_failed(n));
        }

        if leaders > 1 {
            self.checker.sometimes("two servers led at once, in different terms");
        }
    }

    /// Counts the rare situations that a status shows for the coverage report, and tells the
    /// checker about a lack of disk space.
    fn record_situations(&self, status: &Status) {
        if status.counters.lease_reads > 0 {
            self.checker.sometimes("a lease confirmed reads");
        }
        if status.counters.state_comparisons > 0 {
            self.checker.sometimes("states were compared");
        }
        if status.snapshot_error.is_some() && !self.application.can_save_state() {
            self.checker.sometimes("an unreadable state was reported");
        }
        if status.is_asleep {
            self.checker.sometimes("a replica slept");
        }
        if status.stalled_at.is_some() {
            self.checker.sometimes("a hanging command was detected");
        }

        if status.disk_space == DiskSpace::Full {
            self.checker.disk_is_full(status.id);
        }
        if status.disk_stalled_since.is_some() {
            self.checker.sometimes("a stalled disk was detected");
        }

        if status.can_serve && status.member().is_some_and(|member| member.priority > 0) {
            self.checker.sometimes("a preferred server led");
        }
    }

    /// Describes the status of all nodes.
    pub(crate) fn describe(&self) -> String {
        let mut lines = vec![describe_members(&self.checker.membership())];
        for n in self.options.servers() {
            let state = self.state(n);
            let status =
                self.raft(n).map(|raft| describe_status(&raft.status())).unwrap_or_default();
            lines.push(format!("server {n} ({}) {state:?} {status}", self.id(n)));
        }
        lines.join("\n")
    }

    /// Ends all processes, so that nothing of the run stays in memory.
    fn end(&self) {
        for n in self.options.servers() {
            self.sim.kill(n);
            self.process_ended(n);
        }

        // A task that is left keeps the cluster, and the cluster keeps the simulation.
        let last = (CLIENTS + self.options.clients).max(end::FINAL_CLIENT + 1);
        for n in 0..=last {
            if self.sim.tasks(n) > 0 {
                self.sim.kill(n);
            }
        }
    }
}

fn describe_status(status: &Status) -> String {
    format!(
        "{:?} term {} leader {:?} last {} commit {} applied {} snapshot {} \
         removed {:?} stopped {:?} witness {:?} lost {:?} join {:?} disk {:?} {:?}",
        status.role,
        status.term,
        status.leader,
        status.last,
        status.commit,
        status.applied,
        status.snapshot,
        status.removed,
        status.stop_reason,
        status.witness,
        status.lost_disks,
        status.join_error,
        status.disk_space,
        status.snapshot_error
    )
}

/// The time for which a server stays down if no fault has set another one, in milliseconds.
const DEFAULT_DOWN_MS: u64 = 500;
/// The interval in which the status of all servers is checked, in milliseconds.
const OBSERVE_EVERY_MS: u64 = 25;
/// The same, if each server has many groups, if the run is brief, or if it waits on full disks.
const OBSERVE_RARELY_EVERY_MS: u64 = 100;
/// The maximum duration of a run, in milliseconds of virtual time.
const MAX_RUN_MS: u64 = 10_000_000;
/// The maximum number of messages in a run.
const MAX_MESSAGES: u64 = 10_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_tasks_do_not_keep_a_run_in_memory() {
        let cluster = Cluster::new(Options::default(), None);
        for n in [0, crate::operator::OPERATOR, end::FINAL_CLIENT, end::FINAL_CLIENT + 1] {
            let kept = Arc::clone(&cluster);
            spawn(&cluster.sim.process(n), async move { drop(kept) });
        }
        cluster.end();
        assert_eq!(Arc::strong_count(&cluster), 1);
    }
}
