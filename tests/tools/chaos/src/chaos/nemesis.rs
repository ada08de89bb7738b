//! Injects the planned faults and checks that they had an effect.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use fastrand::Rng;
use rustix::process::{Pid, Signal, kill_process};

use super::Failure;
use super::cluster::Cluster;
use super::delay::{Conditions, Delayer};
use super::filter;
use super::freezer::Frozen;
use super::machine::Machine;
use super::network;
use super::plan::{Fault, PlannedFault, Step, Targets};
use super::tracer::Tracer;
use super::workload::Recorder;
use crate::kv::Client;
use crate::wall;

/// The number of observed effects of each kind of fault, and of affected servers in total.
pub(crate) type Effects = BTreeMap<&'static str, (usize, usize)>;

pub(crate) struct Nemesis<'a> {
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) machine: &'a Machine,
    pub(crate) recorder: &'a Recorder,
    pub(crate) rng: Rng,
    pub(crate) effects: Effects,
    /// The longest time between the end of a step and the next acknowledged writes.
    pub(crate) longest_write_gap: Duration,
}

/// A fault that must be ended.
enum ActiveFault {
    Clock { target: usize, seconds: i64 },
    Down,
    Filter { kind: &'static str, delayer: Option<Delayer> },
    Frozen(Frozen),
    Full { target: usize },
    SlowLink { target: usize },
    Stopped { target: usize },
    StuckDisk { target: usize },
    Traced { kind: &'static str, target: usize, tracer: Tracer },
}

impl Nemesis<'_> {
    /// Executes one step. Afterwards all faults have ended, and the cluster has made progress.
    pub(crate) fn run_step(&mut self, step: &Step) -> Result<(), Failure> {
        wall::pause_for(step.pause_before);
        self.cluster.check_alive()?;
        let mut active = Vec::new();
        let mut done = Ok(());
        for planned in &step.faults {
            match self.begin(planned) {
                Ok(planned) => active.push(planned),
                Err(failure) => done = Err(failure),
            }
        }
        if done.is_ok() {
            wall::pause_for(step.duration);
        }
        while let Some(planned) = active.pop() {
            let ended = self.end(planned);
            done = done.and(ended);
        }
        done?;
        self.cluster.check_alive()?;
        self.cluster.wait_until_all_respond()?;
        self.wait_for_progress()
    }

    pub(crate) fn had_effect(&self, kind: &str) -> bool {
        self.effects.get(kind).is_some_and(|(times, _)| *times > 0)
    }

    /// Returns whether the other servers continue without a leader whose disk is stuck.
    fn others_continue(&self, target: usize) -> bool {
        match self.cluster.groups {
            0 => self.cluster.leader().is_some_and(|leader| leader != target),
            // The server may still lead the catalog, which has nothing to write. What matters is
            // that the groups continue.
            _ => self.cluster.can_write_to_each_group((target + 1) % self.cluster.servers.len()),
        }
    }

    fn begin(&mut self, planned: &PlannedFault) -> Result<ActiveFault, Failure> {
        let targets = self.targets(planned.targets);
        let target = targets[0];
        let kind = planned.fault.kind();
        match planned.fault {
            Fault::ClockJump { seconds } => {
                if let Some(clock) = &self.cluster.clocks[target] {
                    clock.set(seconds)?;
                }
                Ok(ActiveFault::Clock { target, seconds })
            }
            Fault::Cut(_) | Fault::Delay { .. } | Fault::Loss { .. } => {
                self.filter(&planned.fault, target)
            }
            Fault::DiskFull => {
                self.cluster.disks[target].fill()?;
                Ok(ActiveFault::Full { target })
            }
            Fault::Freeze => {
                let freezer = self.machine.freezer.as_ref();
                let freezer = freezer.ok_or_else(|| "no freezer".to_owned())?;
                let name = super::group(&self.cluster.servers[target].name);
                let frozen = freezer.freeze(&name, self.process(target)?)?;
                self.record_effect(kind, 1);
                Ok(ActiveFault::Frozen(frozen))
            }
            Fault::Kill => {
                let killed = targets.iter().filter(|target| self.kill(**target)).count();
                self.record_effect(kind, killed);
                Ok(ActiveFault::Down)
            }
            Fault::PowerCut { killed_first, disk_fails_first } => {
                let tracers =
                    if killed_first { self.restart_unsynced(&targets)? } else { Vec::new() };
                self.cut_power(&targets, disk_fails_first)?;
                drop(tracers);
                Ok(ActiveFault::Down)
            }
            Fault::SlowDisk { ms } => {
                let tracer = self.trace(target, &format!("delay_enter={}", ms * 1_000))?;
                Ok(ActiveFault::Traced { kind, target, tracer })
            }
            Fault::SlowLink { kbit } => {
                self.cluster.network.limit_bandwidth(target, kbit)?;
                Ok(ActiveFault::SlowLink { target })
            }
            Fault::Stop => {
                let stopped = self.stop(target)?;
                self.record_effect(kind, usize::from(stopped));
                Ok(ActiveFault::Stopped { target })
            }
            Fault::StuckDisk => {
                self.cluster.disks[target].block()?;
                Ok(ActiveFault::StuckDisk { target })
            }
            Fault::SyncFails { after } => {
                let tracer = self.trace(target, &format!("error=EIO:when={after}+"))?;
                self.wait_for_exit(target);
                Ok(ActiveFault::Traced { kind, target, tracer })
            }
        }
    }

    /// Injects a fault with the packet filter.
    fn filter(&mut self, fault: &Fault, target: usize) -> Result<ActiveFault, Failure> {
        let kind = fault.kind();
        let count = self.cluster.servers.len();
        let (rules, delayer) = match *fault {
            Fault::Cut(cut) => {
                let addresses: Vec<String> = (0..count).map(network::address).collect();
                (filter::cut_rules(&filter::link_states(cut, target, count), &addresses), None)
            }
            Fault::Delay { base_ms, jitter_ms, loss_percent } => {
                let (base, jitter) = (wall::ms(base_ms), wall::ms(jitter_ms));
                let conditions = Conditions { base, jitter, loss_percent };
                let delayer = Delayer::start(self.rng.u64(..), conditions)?;
                (filter::queue_rules(delayer.queue_number), Some(delayer))
            }
            Fault::Loss { percent } => (filter::loss_rules(percent), None),
            other => return Err(format!("{other:?} is not a fault of the packet filter").into()),
        };
        filter::apply(&rules)?;
        Ok(ActiveFault::Filter { kind, delayer })
    }

    fn end(&mut self, active: ActiveFault) -> Result<(), Failure> {
        match active {
            ActiveFault::Clock { target, seconds } => {
                let ahead = self.ahead(target);
                let jumped = ahead.is_some_and(|ahead| ahead.abs_diff(seconds) < 5);
                let kind = Fault::ClockJump { seconds }.kind();
                self.record_effect(kind, usize::from(jumped));
                if let Some(clock) = &self.cluster.clocks[target] {
                    clock.set(0)?;
                }
            }
            ActiveFault::Down => self.start_all()?,
            ActiveFault::Filter { kind, delayer } => {
                let packets = filter::packets()?;
                filter::apply(&[])?;
                let packets = delayer.map_or(Ok(packets), Delayer::finish)?;
                self.record_effect(kind, usize::from(packets > 0));
            }
            ActiveFault::Frozen(frozen) => drop(frozen),
            ActiveFault::Full { target } => self.after_full_disk(target)?,
            ActiveFault::SlowLink { target } => {
                let waited = self.cluster.network.remove_limit(target)?;
                self.record_effect("slow-link", usize::from(waited > 0));
            }
            ActiveFault::Stopped { target } => self.signal(target, Signal::CONT)?,
            ActiveFault::StuckDisk { target } => {
                let continues = self.others_continue(target);
                let before = self.recorder.acknowledged();
                wall::pause(500);
                let is_serving = self.recorder.acknowledged() > before;
                self.cluster.disks[target].release()?;
                self.record_effect("stuck-disk", usize::from(continues && is_serving));
            }
            ActiveFault::Traced { kind, target, tracer } => {
                let affected_calls = tracer.affected_calls();
                drop(tracer);
                if kind == "sync-fails" {
                    return self.after_failed_syncs(target, affected_calls);
                }
                self.record_effect(kind, usize::from(affected_calls > 0));
            }
        }
        Ok(())
    }

    /// Checks that a server keeps running on a full disk, and that it can start there.
    fn after_full_disk(&mut self, target: usize) -> Result<(), Failure> {
        let has_noticed = (0..50).any(|_| {
            wall::pause(100);
            self.lacks_space(target)
        });
        self.record_effect("disk-full", usize::from(has_noticed));
        wall::pause(2_000);
        self.cluster.check_alive()?;
        self.kill(target);
        self.start_all()?;
        wall::pause(1_000);
        Ok(self.cluster.disks[target].free()?)
    }

    fn lacks_space(&self, target: usize) -> bool {
        let (kv, server) = (Client::new(wall::ms(1_000)), &self.cluster.servers[target]);
        kv.get_path(&server.http, "/v1/metrics?format=prometheus").is_ok_and(|(_, text, _)| {
            text.lines().any(|line| line.starts_with("raft_disk_isLow") && line.ends_with(" 1"))
        })
    }

    /// Checks that a server exited after a failed sync, because the content of its disk is then
    /// unknown.
    fn after_failed_syncs(&mut self, target: usize, failed: usize) -> Result<(), Failure> {
        let exited = self.cluster.servers[target].ended().is_some();
        self.record_effect("sync-fails", usize::from(failed > 0 && exited));
        if failed > 1 && !exited {
            let name = &self.cluster.servers[target].name;
            let what = format!("{name} continues to run after {failed} failed syncs");
            return Err(Failure::Violation(what));
        }
        self.cluster.servers[target].kill();
        self.start_all()
    }

    fn targets(&mut self, targets: Targets) -> Vec<usize> {
        let count = self.cluster.servers.len();
        match targets {
            Targets::All => (0..count).collect(),
            Targets::Follower(one) => {
                let leads = self.cluster.leader() == Some(one);
                vec![if leads { (one + 1) % count } else { one }]
            }
            Targets::Leader => {
                vec![self.cluster.leader().unwrap_or_else(|| self.rng.usize(..count))]
            }
            Targets::Minority(from) => {
                (0..count.div_ceil(2) - 1).map(|offset| (from + offset) % count).collect()
            }
            Targets::One(one) => vec![one],
        }
    }

    fn record_effect(&mut self, kind: &'static str, servers: usize) {
        let (times, all) = self.effects.entry(kind).or_default();
        *times += usize::from(servers > 0);
        *all += servers;
    }

    /// Kills a server. Returns whether the signal ended the process.
    fn kill(&mut self, target: usize) -> bool {
        let status = self.cluster.servers[target].kill();
        status.is_some_and(|status| status.signal() == Some(9))
    }

    /// Starts all servers that are not running.
    fn start_all(&mut self) -> Result<(), Failure> {
        for server in &mut self.cluster.servers {
            if server.ended().is_some() {
                server.kill();
            }
            if server.child.is_none() {
                server.start(None)?;
            }
        }
        Ok(())
    }

    /// Kills servers during a sync and starts them again. They then read data that was written but
    /// never synced. Syncs are slow until the returned tracers are dropped.
    fn restart_unsynced(&mut self, targets: &[usize]) -> Result<Vec<Tracer>, Failure> {
        let traces = !self.machine.missing.contains_key("slow-disk");
        let slow_syncs = |nemesis: &Self| -> Result<Vec<Tracer>, Failure> {
            let targets = targets.iter().filter(|_| traces);
            targets.map(|target| nemesis.trace(*target, "delay_enter=400000")).collect()
        };
        let tracers = slow_syncs(self)?;
        wall::pause(self.rng.u64(100..300));
        for target in targets {
            self.kill(*target);
        }
        drop(tracers);
        self.start_all()?;
        let tracers = slow_syncs(self)?;
        self.cluster.wait_until_all_respond()?;
        wall::pause(self.rng.u64(..400));
        Ok(tracers)
    }

    fn cut_power(&mut self, targets: &[usize], disk_fails_first: bool) -> Result<(), Failure> {
        let disks = &self.cluster.disks;
        for target in targets {
            let written = disks[*target].write_unsynced();
            written.map_err(|error| format!("writing the unsynced file: {error}"))?;
        }
        let cut = || targets.iter().try_for_each(|target| disks[*target].cut_power());
        if disk_fails_first {
            cut()?;
            // The server must have synced all data that it acknowledges from now on.
            wall::pause(self.rng.u64(..30));
        }
        for target in targets {
            self.cluster.servers[*target].kill();
        }
        if !disk_fails_first {
            cut()?;
        }
        let mut lost = 0;
        for target in targets {
            let disk = &disks[*target];
            disk.unmount()?;
            disk.mount()?;
            lost += usize::from(disk.has_lost_unsynced());
        }
        self.record_effect("power-cut", lost);
        Ok(())
    }

    fn trace(&self, target: usize, inject: &str) -> Result<Tracer, Failure> {
        let log = self.cluster.outputs.join(format!("{}.trace", self.cluster.servers[target].name));
        Ok(Tracer::attach(self.process(target)?, inject, &log)?)
    }

    /// Waits for a server to exit after a fault that it must not survive.
    fn wait_for_exit(&mut self, target: usize) {
        for _ in 0..250 {
            if self.cluster.servers[target].ended().is_some() {
                return;
            }
            wall::pause(20);
        }
    }

    fn process(&self, target: usize) -> Result<u32, Failure> {
        let server = &self.cluster.servers[target];
        let child = server.child.as_ref().ok_or_else(|| format!("{} is down", server.name))?;
        Ok(child.id())
    }

    /// Stops a server with SIGSTOP. Returns whether the process has stopped.
    fn stop(&self, target: usize) -> Result<bool, Failure> {
        self.signal(target, Signal::STOP)?;
        wall::pause(20);
        let status = format!("/proc/{}/status", self.process(target)?);
        let status = fs::read_to_string(status).unwrap_or_default();
        Ok(status.contains("State:\tT"))
    }

    fn signal(&self, target: usize, signal: Signal) -> Result<(), Failure> {
        let process = i32::try_from(self.process(target)?).ok().and_then(Pid::from_raw);
        let process = process.ok_or_else(|| "the process has no id".to_owned())?;
        kill_process(process, signal).map_err(|error| format!("{signal:?}: {error}").into())
    }

    /// Returns how many seconds the wall clock of a server is ahead, if the server responds.
    fn ahead(&self, target: usize) -> Option<i64> {
        let kv = Client::new(wall::ms(1_000));
        let response = kv.get_path(&self.cluster.servers[target].http, "/v1/status/leader?stale");
        let date = httpdate::parse_http_date(&response.ok()?.2).ok()?;
        let server_time = date.duration_since(std::time::UNIX_EPOCH).ok()?.as_secs();
        let local_time = wall::since_the_epoch().as_secs();
        Some(i64::try_from(server_time).ok()? - i64::try_from(local_time).ok()?)
    }

    /// Waits until writes are acknowledged again, now that all servers are running and connected.
    fn wait_for_progress(&mut self) -> Result<(), Failure> {
        let (began, before) = (wall::now(), self.recorder.acknowledged());
        while self.recorder.acknowledged() < before + WRITES_BETWEEN_STEPS {
            if began.elapsed() > PROGRESS_TIMEOUT {
                let seconds = PROGRESS_TIMEOUT.as_secs();
                let what = format!("no write was acknowledged for {seconds} s after the faults");
                return Err(Failure::Violation(what));
            }
            self.cluster.check_alive()?;
            wall::pause(10);
        }
        self.longest_write_gap = self.longest_write_gap.max(began.elapsed());
        Ok(())
    }
}

/// The number of writes that must be acknowledged before the next step.
const WRITES_BETWEEN_STEPS: u64 = 8;
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
