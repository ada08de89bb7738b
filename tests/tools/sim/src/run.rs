//! Executes a run: starts a cluster, injects faults while clients work, ends all faults, and checks
//! that the cluster recovers.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use kontiki::recovery::StoppedServer;
use kontiki::runtime::Runtime as _;
use kontiki::{DiskSpace, NodeId, RaftRole};
use serde::Serialize;

use crate::application::Application;
use crate::checker::{Counts, Invariant, Violation, describe_members};
use crate::client::{CLIENTS, Client};
use crate::cluster::{Cluster, Image, State};
use crate::features::witness::WitnessFault;
use crate::features::{Plugin, plugins};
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
mod minority;
mod offline_restore;
mod old_images;
mod recovered;
mod scenario;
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
    if cluster.checker.has_second_cluster() || cluster.checker.has_lost_quorum() {
        // The clients have used both clusters, as the guide admits, or have not finished.
        return (report, Vec::new());
    }
    let groups = cluster.groups.all().into_iter().map(|group| group.cluster);
    (report, [cluster].into_iter().chain(groups).map(|one| one.checked_history()).collect())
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

fn execute(mut run: Run, plan: &Plan) -> Report {
    let cluster = Arc::clone(&run.cluster);
    let executed = catch_unwind(AssertUnwindSafe(|| run.execute_plan(plan)));
    if let Err(panic) = executed {
        cluster.checker.violated(Invariant::NoPanic, panic_text(&*panic));
    }
    if cluster.options.canary && stream(cluster.options.seed, Stream::Canary).u8(..100) == 0 {
        cluster.checker.violated(Invariant::Canary, "requested violation".to_owned());
    }
    let (counts, mut sometimes) = cluster.totals();
    if cluster.sim.descriptors_exhausted() > 0 {
        sometimes
            .insert("a server ran out of file descriptors", cluster.sim.descriptors_exhausted());
    }
    let limits = cluster.limits.all().into_iter().filter(|(_, limit)| limit.reached() > 0);
    sometimes.extend(limits.map(|(name, limit)| (name, limit.reached())));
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
    };
    cluster.end();
    report
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}

/// The state of a run.
pub(crate) struct Run {
    pub(crate) cluster: Arc<Cluster>,
    plugins: Vec<&'static Plugin>,
    /// The time at which the faults end, in milliseconds.
    end_ms: u64,
    /// A sequence of steps is in progress, which no other one may interrupt.
    is_in_scenario: bool,
    /// Scheduled actions, by time in milliseconds.
    schedule: BTreeMap<(u64, u64), Action>,
    count: u64,
    /// The time for which each server stays down after its process has ended, in milliseconds.
    outages: BTreeMap<u64, u64>,
    /// A server that has moved to another address.
    moving: Option<(NodeId, String)>,
    /// Data that was read while a server was down, and the number of the server.
    stopped: Option<(u64, StoppedServer)>,
    /// The image to which each server will be set back.
    images: BTreeMap<u64, Image>,
    stop: Arc<AtomicBool>,
    /// The run ends as soon as the healed cluster serves and agrees.
    is_brief: bool,
}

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
            count: 0,
            outages: BTreeMap::new(),
            moving: None,
            stopped: None,
            images: BTreeMap::new(),
            stop: Arc::default(),
            is_brief: false,
        }
    }

    /// Executes the whole run. Ends early at a violation.
    fn execute_plan(&mut self, plan: &Plan) {
        let options = self.cluster.options.clone();
        if options.has(Kind::Message) && options.loss_ppm + options.duplication_ppm > 0 {
            self.cluster.checker.sometimes("messages were lost or duplicated");
        }
        match options.voters {
            1 => self.cluster.checker.sometimes("a cluster had one voter"),
            even if even.is_multiple_of(2) => {
                self.cluster.checker.sometimes("a cluster had an even number of voters")
            }
            _ => {}
        }
        (1..=options.voters).for_each(|n| self.cluster.start(n));
        let within = 50 * options.election_timeout() + options.max_connection_time();
        if !self.until(within, |run| run.cluster.leader().is_some()) {
            return self.violated(Invariant::Progress, "no leader was elected");
        }
        if options.groups > 0 {
            self.create_groups();
        }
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
        let began = self.now_ms();
        for timed in &plan.faults {
            self.schedule_at(began + timed.at_ms, Action::Fault(timed.fault.clone()));
        }
        self.end_ms = began + options.faults_ms;
        // Only a run with hidden disks has something left to check in a second cluster.
        let has_split =
            |run: &Self| run.cluster.checker.has_second_cluster() && !run.may_exceed_budget();
        while self.now_ms() < self.end_ms && !self.is_over() && !has_split(self) {
            self.step(self.end_ms);
        }
        match options.groups {
            _ if self.is_over() || has_split(self) => {}
            _ if self.may_exceed_budget() => self.finish_with_hidden_disks(),
            0 if self.is_brief => self.finish_briefly(),
            0 if options.is_short => self.finish_short_run(),
            0 => self.finish(),
            _ => self.finish_groups(),
        }
    }

    /// Advances the time to the next scheduled action, or by a short interval.
    fn step(&mut self, end_ms: u64) {
        let now = self.now_ms();
        if now > MAX_RUN_MS || self.cluster.checker.counts().messages > MAX_MESSAGES {
            return self.violated(Invariant::Progress, "the run does not end");
        }
        let next = self.schedule.first_key_value().map_or(u64::MAX, |((ms, _), _)| *ms);
        let observe_every_ms = match self.cluster.options.groups {
            0 if !self.is_brief => OBSERVE_EVERY_MS,
            _ => OBSERVE_RARELY_EVERY_MS,
        };
        let until = next.min(end_ms).min(now + observe_every_ms).max(now + 1);
        self.cluster.sim.run_for(Duration::from_millis(until - now));
        self.observe();
        while let Some(entry) = self.schedule.first_entry()
            && entry.key().0 <= until
        {
            let action = entry.remove();
            self.act(action);
        }
    }

    /// Detects servers that have stopped, and checks the status of all servers.
    fn observe(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        // This comes first, because a server that was shut down has no tasks left either.
        for n in cluster.numbers(|state| state == State::Stopped) {
            if !cluster.exit(n) {
                cluster.end_failed(n);
            }
            self.outages.entry(n).or_insert(500);
            self.schedule_restart(n);
        }
        for n in cluster.ended_processes() {
            cluster.process_ended(n);
            self.schedule_restart(n);
        }
        for n in cluster.numbers(|state| state == State::Lost) {
            self.cluster.sim.kill(n);
            self.replace(n);
        }
        cluster.observe_status();
        self.readmit_failed_servers();
        self.plugins.clone().into_iter().for_each(|plugin| (plugin.check)(self));
    }

    fn schedule_restart(&mut self, n: u64) {
        let down = self.outages.remove(&n).unwrap_or(500);
        self.schedule_at(self.now_ms() + down, Action::Start(n));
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
        self.count += 1;
        self.schedule.insert((at_ms, self.count), action);
    }

    /// Runs until `condition` is true. Returns `false` if this takes longer than `within`.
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

    pub(crate) fn is_over(&self) -> bool {
        self.cluster.checker.violation().is_some() || self.cluster.checker.has_lost_quorum()
    }

    pub(crate) fn violated(&self, invariant: Invariant, what: &str) {
        let state = self.cluster.describe();
        self.cluster.checker.violated(invariant, format!("{what}\n{state}"));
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
        let member = |n: &u64| membership.member(self.id(*n)).is_some();
        let up = self.numbers(|state| state == State::Up);
        let statuses = up.into_iter().filter(|n| membership.index() == 0 || member(n));
        let statuses = statuses.filter_map(|n| Some((n, self.raft(n)?.status())));
        let statuses: Vec<_> =
            statuses.filter(|(_, status)| status.stop_reason.is_none()).collect();
        let term = statuses.iter().map(|(_, status)| status.term).max()?;
        let leads = |status: &kontiki::Status| status.can_serve && status.term == term;
        statuses.into_iter().find(|(_, status)| leads(status)).map(|(n, _)| n)
    }

    /// Checks the status of all nodes.
    pub(crate) fn observe_status(&self) {
        let mut leaders = 0;
        for n in self.numbers(|state| state == State::Up) {
            if let Some(raft) = self.raft(n) {
                let status = raft.status();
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
                self.checker.observe_space(&status, self.options.volume_bytes());
                if status.disk_stalled_since.is_some() {
                    self.checker.sometimes("a stalled disk was detected");
                }
                if status.can_serve && status.member().is_some_and(|member| member.priority > 0) {
                    self.checker.sometimes("a preferred server led");
                }
                leaders += usize::from(status.role == RaftRole::Leader);
                let now = self.sim.process(n).now();
                self.checker.status(&status, now, self.disk_failed(n));
            }
        }
        if leaders > 1 {
            self.checker.sometimes("two servers led at once, in different terms");
        }
    }

    /// Describes the status of all nodes.
    pub(crate) fn describe(&self) -> String {
        let mut lines = vec![describe_members(&self.checker.membership())];
        for n in self.options.servers() {
            let state = self.state(n);
            let status = self.raft(n).map(|raft| raft.status());
            let line = status.map(|s| {
                format!(
                    "{:?} term {} leader {:?} last {} commit {} applied {} snapshot {} \
                     removed {:?} stopped {:?} witness {:?} lost {:?} join {:?} disk {:?} {:?}",
                    s.role,
                    s.term,
                    s.leader,
                    s.last,
                    s.commit,
                    s.applied,
                    s.snapshot,
                    s.removed,
                    s.stop_reason,
                    s.witness,
                    s.lost_disks,
                    s.join_error,
                    s.disk_space,
                    s.snapshot_error
                )
            });
            lines.push(format!(
                "server {n} ({}) {state:?} {}",
                self.id(n),
                line.unwrap_or_default()
            ));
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
        (0..=last).filter(|n| self.sim.tasks(*n) > 0).for_each(|n| self.sim.kill(n));
    }
}

/// The interval in which the status of all servers is checked, in milliseconds.
const OBSERVE_EVERY_MS: u64 = 25;
/// The same, if each server has many groups, or if the run is brief.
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
