//! Executes the faults of a plan.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki::Change;
use kontiki::runtime::Runtime as _;

use super::{Action, Run};
use crate::checker::Invariant;
use crate::cluster::{Cluster, State};
use crate::options::Kind;
use crate::plan::{Fault, Target};
use crate::wire::Disturbance;

impl Run {
    /// Executes a scheduled action that is due.
    pub(crate) fn act(&mut self, action: Action) {
        let now = self.now_ms();
        let cluster = Arc::clone(&self.cluster);
        match action {
            // Deploy a fixed release if the application has errors.
            Action::Correct => self.correct_application(),
            Action::Crash { server, back_ms } => self.crash(server, back_ms),
            Action::EndWitnessFault(n, fault) => self.end_witness_fault(n, fault),
            Action::ResumeDisk(n) => cluster.set_disk_stalled(n, false),
            Action::FreeDisk(n) => {
                cluster.set_full(n, false);
                cluster.set_free_bytes(n, None);
                cluster.checker.sometimes("a full disk had room again");
            }
            Action::ReleaseFiles(n) => cluster.set_files_in_use(n, None),
            // The slowness is a factor, so 1 is the normal speed.
            Action::RestoreDiskSpeed(n) => cluster.set_slowness(n, 1),
            Action::Fault(fault) => self.fault(fault, now),
            Action::Flap { a, b, period_ms, until_ms, cut } => {
                // Toggle the link in both directions, and leave it connected at the end.
                let has_ended = now >= until_ms;
                for (from, to) in [(a, b), (b, a)] {
                    if cut && !has_ended {
                        cluster.cut(from, to)
                    } else {
                        cluster.reconnect(from, to)
                    }
                }
                if !has_ended {
                    let next = Action::Flap { a, b, period_ms, until_ms, cut: !cut };
                    self.schedule_at(now + period_ms, next);
                }
            }
            Action::RestoreLinks(cuts) => {
                for (from, to) in cuts {
                    cluster.reconnect(from, to);
                }
            }
            Action::RestoreLookups => cluster.sim.fail_lookups(false),
            Action::ReturnFromCommand(application, id) => application.set_hanging(id, false),
            Action::Resume(n) => cluster.resume(n),
            Action::Unmute(n, kind) => cluster.links.unmute(n, kind),
            Action::Start(n) if cluster.state(n) == State::Down => {
                // Keep the data of the stopped server for a later test of the recovery tools.
                self.read_stopped(n);
                cluster.start(n);
            }
            // A scheduled start applies only to a server that is still down.
            Action::Start(_) => {}
        }
    }

    /// Records a fault in the trace and injects it, unless it needs files and the run has none.
    pub(crate) fn fault(&mut self, fault: Fault, now: u64) {
        if fault.needs_bytes() && !self.has_files() {
            return;
        }
        self.cluster.sim.record(&format!("{fault:?}"));
        self.cluster.checker.note(|| format!("fault {fault:?}"));
        self.inject(fault, now);
    }

    /// Passes a fault to the handler for its category.
    fn inject(&mut self, fault: Fault, now: u64) {
        match fault {
            Fault::Crash { .. }
            | Fault::CrashAfter { .. }
            | Fault::CrashAll { .. }
            | Fault::CrashAtFileOperation { .. }
            | Fault::CrashLoop { .. }
            | Fault::Pause { .. }
            | Fault::Restart { .. }
            | Fault::RollingRestart { .. } => self.interrupt_servers(&fault, now),
            Fault::AtMessage { .. }
            | Fault::Bridge { .. }
            | Fault::Flap { .. }
            | Fault::Isolate { .. }
            | Fault::IsolateAfter { .. }
            | Fault::OneWay { .. }
            | Fault::Ring { .. }
            | Fault::Split { .. } => self.network_fault(fault, now),
            Fault::FailingCommand { .. }
            | Fault::HangingCommand { .. }
            | Fault::UnreadableState { .. } => self.application_fault(&fault, now),
            Fault::Clog { .. } | Fault::Mute { .. } => self.message_fault(&fault, now),
            // `servers` are wrongly told that the server `about` is gone.
            Fault::FalseEvidence { about, servers, cut_ms } => self.mislead(about, servers, cut_ms),
            Fault::LookupsFail { ms } => {
                self.cluster.sim.fail_lookups(true);
                self.schedule_at(now + ms, Action::RestoreLookups);
            }
            Fault::Vanish { target, down_ms } => self.vanish(target, down_ms, now),
            Fault::Drift { .. } | Fault::WallClock { .. } => self.clock_fault(&fault),
            Fault::BitFlip { .. } | Fault::FileVanishes { .. } | Fault::Misdirected { .. } => {
                self.damage(&fault, now);
            }
            // A bit flips on the disk of a server that keeps running.
            Fault::BitRot { server, must_heal } => self.rot(server, must_heal),
            Fault::DiskFull { .. }
            | Fault::DirectorySyncFails { .. }
            | Fault::DiskNearlyFull { .. }
            | Fault::DiskStuck { .. }
            | Fault::FilesInUse { .. }
            | Fault::ReadFails { .. }
            | Fault::SlowDisk { .. }
            | Fault::SnapshotDamaged
            | Fault::StateDiskFull { .. }
            | Fault::SyncFails { .. }
            | Fault::Wipe { .. } => self.disk_fault(&fault, now),
            Fault::CorruptState { target, compares, after_finding } => {
                self.corrupt_state(target, compares, after_finding.map(|timed| *timed));
            }
            Fault::Database { server, fault } => self.database_fault(server, fault, now),
            // A server loses its disk or its address.
            Fault::Loss { server, loss, step, disturbance } => {
                self.loss(server, loss, step, disturbance);
            }
            Fault::Witness { server, fault, for_ms } => self.witness_fault(server, fault, for_ms),
            Fault::Image { server, after_ms } => self.take_image(server, after_ms),
            Fault::FailForGood { .. }
            | Fault::HalfBroken(_)
            | Fault::LoseHost { .. }
            | Fault::LostResponse { .. }
            | Fault::Overload(_)
            | Fault::RestoreImage { .. }
            | Fault::StayOff { .. } => self.without_other_faults(|run| run.exclusive_fault(&fault)),
            Fault::Upgrade { server, release } => self.install_release(server, release),
            Fault::Add { .. }
            | Fault::Demote { .. }
            | Fault::HoldVersion { .. }
            | Fault::Move { .. }
            | Fault::Promote { .. }
            | Fault::Remove { .. }
            | Fault::Replace { .. }
            | Fault::Restore { .. }
            | Fault::SetTarget { .. }
            | Fault::Transfer { .. } => self.start_operation(&fault),
            Fault::BackUpGroups { .. }
            | Fault::CreateGroup { .. }
            | Fault::PlaceGroup { .. }
            | Fault::RemoveGroup { .. }
            | Fault::TransferGroup { .. } => {
                self.cluster.operate(Arc::clone(&self.cluster).operate_on_group(fault));
            }
        }
    }

    /// Runs a fault whose checks hold only while there is no other one.
    fn exclusive_fault(&mut self, fault: &Fault) {
        match *fault {
            Fault::FailForGood { server } => self.fail_for_good(server),
            Fault::HalfBroken(fault) => self.half_break(fault),
            Fault::LoseHost { server } => self.lose_host(server),
            Fault::LostResponse { has_own_session } => {
                self.with_healthy_group(Invariant::OutcomeKnown, |run, group| {
                    run.lose_response(group, has_own_session);
                });
            }
            Fault::Overload(fault) => {
                self.with_healthy_group(Invariant::Recovers, |run, group| {
                    run.overload(group, fault);
                });
            }
            Fault::RestoreImage { server } => self.restore_image(server),
            Fault::StayOff { target, replaces } => self.stay_off(target, replaces),
            _ => {}
        }
    }

    /// Injects a defect into the state machine of a random group, and schedules its end.
    fn application_fault(&mut self, fault: &Fault, now: u64) {
        let Some(cluster) = self.cluster.any_group() else { return };
        let application = cluster.application.clone();
        match *fault {
            Fault::FailingCommand { panics, ms } => {
                application.fail_at_next_command(panics);
                self.schedule_at(now + ms, Action::Correct);
            }
            Fault::HangingCommand { server, ms } => {
                let id = cluster.id(server);
                application.set_hanging(id, true);
                self.schedule_at(now + ms, Action::ReturnFromCommand(application, id));
            }
            Fault::UnreadableState { ms } => {
                application.lose_state();
                self.schedule_at(now + ms, Action::Correct);
            }
            _ => {}
        }
    }

    pub(crate) fn install_release(&mut self, n: u64, release: u32) {
        self.cluster.set_release(n, release);
        self.crash(n, self.now_ms() + 50);
    }

    /// Restarts all servers with a corrected release, if the application has errors.
    pub(crate) fn correct_application(&mut self) {
        let groups = self.cluster.groups.all().into_iter().map(|group| group.cluster);
        let mut had_errors = false;
        for cluster in groups.chain([Arc::clone(&self.cluster)]) {
            if cluster.application.correct() {
                had_errors = true;
            }
        }

        if had_errors {
            let back_ms = self.now_ms() + 10;
            for n in self.cluster.options.servers() {
                self.crash(n, back_ms);
            }
        }
    }

    /// Injects a crash, a pause or a restart, and arranges for the servers to return. Ignores
    /// faults of other categories.
    fn interrupt_servers(&mut self, fault: &Fault, now: u64) {
        let servers: Vec<u64> = self.cluster.options.servers().collect();
        match *fault {
            Fault::Crash { target, down_ms } => {
                let Some(n) = self.choose_server(target) else { return };
                // Update the coverage counter only in runs that enable crashes. Other kinds of
                // faults schedule crashes too.
                if self.cluster.options.has(Kind::Crash) && self.cluster.raft(n).is_some() {
                    self.cluster.checker.sometimes("a server crashed");
                }
                self.crash(n, now + down_ms);
            }
            // The crash happens later. `outages` tells the supervisor when to restart the server.
            Fault::CrashAfter { server, moment, down_ms } => {
                self.outages.insert(server, down_ms);
                self.cluster.links.crash_at(server, moment);
            }
            Fault::CrashAll { down_ms } => {
                for n in servers {
                    self.crash(n, now + down_ms);
                }
                self.cluster.checker.sometimes("every server was down");
            }
            Fault::CrashAtFileOperation { server, count, down_ms } => {
                self.outages.insert(server, down_ms);
                self.cluster.sim.kill_at_file_operation(server, count);
            }
            Fault::CrashLoop { server, times, period_ms } => {
                self.cluster.checker.sometimes("a server crashed repeatedly");
                for turn in 0..times {
                    let at_ms = now + turn * period_ms;
                    let back_ms = at_ms + period_ms / 3;
                    self.schedule_at(at_ms, Action::Crash { server, back_ms });
                }
            }
            Fault::Pause { target, ms } => {
                let Some(n) = self.choose_server(target) else { return };
                if self.cluster.leader() == Some(n) {
                    self.cluster.checker.sometimes("a leader was paused");
                }
                self.cluster.checker.sometimes("a server was paused");
                self.cluster.pause(n);
                self.schedule_at(now + ms, Action::Resume(n));
            }
            Fault::Restart { target, down_ms } => self.restart_gracefully(target, down_ms),
            Fault::RollingRestart { pause_ms } => {
                for (turn, n) in (0..).zip(servers) {
                    let crash = Fault::Crash { target: Target::Server(n), down_ms: pause_ms / 2 };
                    self.schedule_at(now + turn * pause_ms, Action::Fault(crash));
                }
            }
            _ => {}
        }
    }

    fn restart_gracefully(&mut self, target: Target, down_ms: u64) {
        let Some(n) = self.choose_server(target) else { return };
        let Some(raft) = self.cluster.raft(n) else { return };

        self.outages.insert(n, down_ms);
        self.cluster.checker.sometimes("a server was restarted");
        let cluster = Arc::clone(&self.cluster);
        cluster.shutdown_requested(n, &raft.status());

        // The result is also in the status.
        spawn(&cluster.sim.process(0), async move {
            let limit = cluster.max_shutdown_time();
            if cluster.options.drains {
                let limit = limit + 2 * cluster.options.election_timeout();
                let drain = cluster.drain(n, &raft);
                cluster.call_within(limit, raft.id(), "drain", drain).await;
                return;
            }
            let shutdown = cluster.shut_down(n, &raft);
            cluster.call_within(limit, raft.id(), "shutdown", shutdown).await;
        });
    }

    /// Kills a server, which starts again when the faults end.
    pub(crate) fn crash_until_healed(&mut self, server: u64) {
        self.crash(server, u64::MAX);
    }

    /// Kills a server, and schedules its start for the time `back_ms`.
    pub(crate) fn crash(&mut self, n: u64, back_ms: u64) {
        if self.cluster.kill(n) {
            self.schedule_at(back_ms, Action::Start(n));
        }
    }

    pub(super) fn choose_server(&self, target: Target) -> Option<u64> {
        match target {
            Target::Leader => self.cluster.leader(),
            Target::Server(n) => Some(n),
        }
    }

    /// Cuts the links that a network fault affects, and schedules their repair. Ignores faults of
    /// other categories.
    fn network_fault(&mut self, fault: Fault, now: u64) {
        let servers: Vec<u64> = self.cluster.options.servers().collect();
        match fault {
            // `a` and `c` lose their link, but both still reach all other servers.
            Fault::Bridge { a, c, ms } => self.cut_links(links_between(&[a], &[c]), now + ms),
            Fault::Isolate { target, ms } => {
                let Some(n) = self.choose_server(target) else { return };
                if target == Target::Leader {
                    self.cluster.checker.sometimes("a leader was isolated");
                }
                self.cut_links(links_between(&[n], &servers), now + ms);
            }
            // `moment` is a step of the protocol, such as a vote, at which the isolation begins.
            Fault::IsolateAfter { server, moment, ms } => {
                self.cluster.links.isolate_at(server, moment, Duration::from_millis(ms));
            }
            // The effect strikes the `count`th message from now on.
            Fault::AtMessage { count, effect, ms } => {
                let time = Duration::from_millis(ms);
                self.cluster.links.disturb_message(Disturbance { count, effect, time });
            }
            Fault::OneWay { from, to, ms } => {
                self.cluster.checker.sometimes("a link worked in one direction only");
                self.cut_links(vec![(from, to)], now + ms);
            }
            Fault::Ring { ms } => {
                self.cluster.checker.sometimes("servers reached only their neighbours");
                self.cut_links(links_across_ring(&servers), now + ms);
            }
            Fault::Split { side, ms } => {
                let other_side: Vec<u64> =
                    servers.into_iter().filter(|n| !side.contains(n)).collect();
                self.cut_links(links_between(&side, &other_side), now + ms);
            }
            Fault::Flap { a, b, period_ms, ms } if a != b => {
                let until_ms = now + ms;
                self.cluster.checker.sometimes("a link flapped");
                self.act(Action::Flap { a, b, period_ms, until_ms, cut: true });
                // The action has cut the link. This call only counts the fault as a partition.
                self.cut_links(Vec::new(), until_ms);
            }
            // A `Flap` between a server and itself, or a fault of another category.
            _ => {}
        }
    }

    /// Counts a partition, and cuts these directed links until the time `until_ms`.
    fn cut_links(&mut self, mut links: Vec<(u64, u64)>, until_ms: u64) {
        self.cluster.checker.count(|counts| counts.partitions += 1);
        links.retain(|(from, to)| from != to);
        for &(from, to) in &links {
            self.cluster.cut(from, to);
        }
        self.schedule_at(until_ms, Action::RestoreLinks(links));
    }

    fn vanish(&mut self, target: Target, down_ms: u64, now: u64) {
        let Some(n) = self.choose_server(target) else { return };
        self.cluster.checker.sometimes("a machine vanished");
        self.network_fault(Fault::Isolate { target: Target::Server(n), ms: down_ms }, now);
        self.crash(n, now + down_ms);
    }

    /// Gives `servers` false evidence that a server is gone, and cuts them off for `cut_ms`.
    fn mislead(&mut self, about: Target, mut servers: Vec<u64>, cut_ms: u64) {
        let Some(n) = self.choose_server(about) else { return };
        self.cluster.checker.sometimes("a server got false evidence");
        self.cluster.report_gone(n, servers.iter().copied());

        servers.retain(|server| *server != n);
        if cut_ms > 0 {
            self.network_fault(Fault::Split { side: servers, ms: cut_ms }, self.now_ms());
        }
    }

    /// Injects a fault of a disk, and schedules its end if it has a duration. Ignores faults that
    /// do not apply to the present state of the server. Two faults apply only without groups.
    ///
    /// A fault with `down_ms` may stop the server, which then restarts after that time.
    /// `note_disk_failure` tells the simulator that such a stop is permitted.
    fn disk_fault(&mut self, fault: &Fault, now: u64) {
        let cluster = Arc::clone(&self.cluster);
        match *fault {
            Fault::DiskStuck { server, ms } => {
                cluster.checker.sometimes("a disk was stalled");
                cluster.set_disk_stalled(server, true);
                self.schedule_at(now + ms, Action::ResumeDisk(server));
            }
            Fault::DiskFull { server, ms } => {
                cluster.note_disk_failure(server);
                cluster.set_full(server, true);
                self.schedule_at(now + ms, Action::FreeDisk(server));
            }
            Fault::DiskNearlyFull { server, free_bytes, ms } => {
                cluster.note_disk_failure(server);
                cluster.set_free_bytes(server, Some(free_bytes));
                self.schedule_at(now + ms, Action::FreeDisk(server));
            }
            // Files whose names contain `part` cannot be removed or renamed. A server must tolerate
            // that, even across a crash. It must already run, because creating a log needs a
            // rename.
            Fault::FilesInUse { server, ref part, ms } if cluster.raft(server).is_some() => {
                cluster.checker.sometimes("files of a log could not be removed");
                cluster.set_files_in_use(server, Some(part));
                let crash = Fault::Crash { target: Target::Server(server), down_ms: 100 };
                let last_quarter_begins = now + ms - ms / 4;
                self.schedule_at(last_quarter_begins, Action::Fault(crash));
                self.schedule_at(now + ms, Action::ReleaseFiles(server));
            }
            Fault::ReadFails { server, down_ms } if cluster.state(server) == State::Up => {
                cluster.note_disk_failure(server);
                self.outages.insert(server, down_ms);
                cluster.each_directory(server, kontiki::runtime::sim::SimFiles::fail_next_read);
            }
            Fault::SlowDisk { server, times, ms } => {
                cluster.checker.sometimes("a disk was slow");
                cluster.set_slowness(server, times);
                self.schedule_at(now + ms, Action::RestoreDiskSpeed(server));
            }
            Fault::SnapshotDamaged if cluster.options.groups == 0 => {
                let Some(server) = cluster.leader() else { return };
                cluster.note_disk_failure(server);
                cluster.disk_failures(server).damages_snapshot.store(true, Ordering::Relaxed);
            }
            Fault::StateDiskFull { server, down_ms } if cluster.options.groups == 0 => {
                cluster.note_disk_failure(server);
                self.outages.insert(server, down_ms);
                cluster.disk_failures(server).is_state_full.store(true, Ordering::Relaxed);
            }
            Fault::SyncFails { server, down_ms } if cluster.state(server) == State::Up => {
                cluster.note_disk_failure(server);
                self.outages.insert(server, down_ms);
                cluster.checker.sometimes("a sync was made to fail");
                cluster.fail_sync(server);
            }
            Fault::DirectorySyncFails { server, down_ms } => {
                self.fail_directory_sync(server, down_ms)
            }
            Fault::Wipe { server } if self.can_lose(&[server]) => {
                cluster.kill(server);
                self.replace(server);
            }
            // A guard above has failed, or the fault has another category.
            _ => {}
        }
    }

    fn fail_directory_sync(&mut self, server: u64, down_ms: u64) {
        if self.cluster.state(server) == State::Up {
            self.cluster.note_disk_failure(server);
            self.outages.insert(server, down_ms);
            self.cluster.each_directory(server, |files| files.fail_next_directory_sync());
        }
    }

    fn message_fault(&mut self, fault: &Fault, now: u64) {
        let checker = &self.cluster.checker;
        checker.count(|counts| counts.partitions += 1);
        match *fault {
            Fault::Clog { from, to, ms } => {
                let until = self.cluster.sim.elapsed() + Duration::from_millis(ms);
                self.cluster.links.clog(from, to, until);
            }
            Fault::Mute { server, speech, ms } => {
                self.cluster.links.mute(server, speech);
                self.schedule_at(now + ms, Action::Unmute(server, speech));
            }
            _ => {}
        }
    }

    fn clock_fault(&self, fault: &Fault) {
        let cluster = &self.cluster;
        match *fault {
            Fault::Drift { server, ppm } => {
                cluster.checker.sometimes("a clock ran fast or slow");
                cluster.sim.set_drift(server, ppm);
            }
            Fault::WallClock { server, ahead_ms } => {
                if ahead_ms < 0 {
                    cluster.checker.sometimes("a wall clock went back");
                }
                cluster.sim.set_wall_clock(server, ahead_ms);
            }
            _ => {}
        }
    }

    /// Lets an operator change the members, transfer the leadership or restore a backup. Skips
    /// operations that the cluster cannot be expected to survive now.
    fn start_operation(&mut self, fault: &Fault) {
        let cluster = Arc::clone(&self.cluster);
        let membership = cluster.checker.membership();
        if self.is_moving() && !matches!(fault, Fault::Add { .. } | Fault::Transfer { .. }) {
            // A server that has moved counts as lost until the others know its new address.
            return;
        }
        if cluster.options.groups > 0 && !self.is_possible_with_groups(fault) {
            return;
        }

        // An arm either yields a simple change, which is requested below, or does its own work.
        let change = match *fault {
            Fault::Add { server } => return self.add(server),
            Fault::Move { server } => return self.relocate(server),
            Fault::Replace { old, by } => return self.replace_member(old, by),
            Fault::Demote { server } => Change::Demote(cluster.id(server)),
            Fault::HoldVersion { held } => Change::HoldVersion(held),
            Fault::Promote { server } => Change::Promote(cluster.id(server)),
            Fault::Remove { server } if membership.voters().count() > 1 => {
                if cluster.leader() == Some(server) {
                    cluster.checker.sometimes("a leader was asked to remove itself");
                }
                Change::Remove(cluster.id(server))
            }
            Fault::Restore { from, to, after_ms } => {
                let Some(group) = cluster.any_group() else { return };
                // The planned servers may never have had a node of this group. Use ones that have.
                let from = group.server_near(from);
                let to = group.server_near(to);
                return cluster.operate(async move { group.restore(from, to, after_ms).await });
            }
            Fault::SetTarget { ref voters } => return self.request_target(voters.clone()),
            Fault::Transfer { via, to } => {
                let successor = cluster.id(to);
                return self.cluster.operate(async move { cluster.transfer(via, successor).await });
            }
            // A removal while only one voter is left, or a fault of another category.
            _ => return,
        };
        self.cluster.operate(async move { cluster.change_if_safe(change).await });
    }

    /// Starts those of `voters` that are no members, and lets an operator set the target.
    fn request_target(&self, voters: Vec<u64>) {
        let cluster = Arc::clone(&self.cluster);
        // No server starts during a joint configuration, so the target would wait forever.
        let needs_start = voters.iter().any(|&n| cluster.state(n) == State::Absent);
        if needs_start && cluster.checker.membership().is_joint() {
            return;
        }

        let mut started = Vec::new();
        for &n in &voters {
            if self.start_uninitialized(n) {
                started.push(n);
            }
        }
        self.cluster.operate(async move { cluster.set_target(&voters, &started).await });
    }

    fn add(&self, n: u64) {
        let cluster = Arc::clone(&self.cluster);
        if self.start_uninitialized(n) {
            self.cluster.operate(async move {
                cluster.admit(n).await;
            });
        }
    }

    /// Lets servers join again after they have learned that autopilot removed them, unless their
    /// program does this.
    pub(crate) fn readmit_failed_servers(&self) {
        if self.cluster.joins_again() {
            return;
        }
        for n in self.cluster.numbers(|state| state == State::Up) {
            let removal = self.cluster.raft(n).and_then(|raft| raft.status().removed);
            if removal.is_some_and(|removal| removal.by_autopilot) {
                self.cluster.checker.sometimes("a server learned that autopilot had removed it");
                self.add(n);
            }
        }
    }

    fn replace_member(&self, old: u64, by: u64) {
        if old == by {
            return;
        }

        let cluster = Arc::clone(&self.cluster);
        let is_member = cluster.checker.membership().member(cluster.id(by)).is_some();
        if !is_member && !self.start_uninitialized(by) {
            return;
        }

        let old = cluster.id(old);
        self.cluster.operate(async move { cluster.replace_member(by, old).await });
    }

    /// Moves a server to another address, if the others are sufficient without it.
    fn relocate(&mut self, n: u64) {
        let cluster = Arc::clone(&self.cluster);
        let membership = cluster.checker.membership();
        let settled = !self.has_loss() && !membership.is_joint();
        let up = cluster.state(n) == State::Up && membership.member(cluster.id(n)).is_some();
        if !settled || !up || membership.voters().count() < 4 {
            return;
        }

        cluster.kill(n);
        cluster.relocate(n);
        cluster.start(n);
        self.moving = Some((cluster.id(n), cluster.address(n)));
        self.cluster.operate(async move { cluster.update_address(n).await });
    }

    /// Returns whether a server has moved to an address that the others do not know yet.
    pub(crate) fn is_moving(&self) -> bool {
        let Some((id, address)) = &self.moving else { return false };
        let membership = self.cluster.checker.membership();
        membership.member(*id).is_some_and(|member| member.address != *address)
    }

    /// Starts server `n` with an empty disk, so that it can be added to the cluster. Returns
    /// `false`, and does nothing, if the server is a member or must not be erased yet.
    fn start_uninitialized(&self, n: u64) -> bool {
        let cluster = &self.cluster;
        let membership = cluster.checker.membership();
        // A server that is being removed counts as a member until the joint configuration ends.
        if membership.is_joint() || membership.member(cluster.id(n)).is_some() {
            return false;
        }

        // A server that has run before must be erased first.
        if cluster.state(n) != State::Absent {
            if !cluster.checker.was_member(cluster.id(n)) {
                // It has started but has never been a member, so it is still being added.
                return false;
            }
            if cluster.leader().is_none() {
                // A leader that has removed itself must stay until another server leads.
                return false;
            }
            if !cluster.checker.may_delete_removed(cluster.id(n)) {
                // The guide tells the operator to keep the server until the removal is confirmed.
                return false;
            }

            // The server was removed earlier, so it needs a new id.
            cluster.checker.sometimes("a removed server joined under a new id");
            cluster.kill(n);
            cluster.wipe(n);
        }

        cluster.start(n);
        true
    }
}

impl Cluster {
    fn pause(&self, n: u64) {
        self.checker.paused(self.id(n), true);
        self.groups.paused(n, true);
        self.sim.pause(n);
    }

    pub(crate) fn resume(&self, n: u64) {
        self.sim.resume(n);
        self.checker.paused(self.id(n), false);
        self.groups.paused(n, false);
    }

    pub(crate) fn each_directory(&self, n: u64, act: impl Fn(&kontiki::runtime::sim::SimFiles)) {
        for files in &self.directories(n, &self.sim.process(n)) {
            act(files);
        }
    }

    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.sim.cut(from, to);
        self.links.cut(from, to);
    }

    pub(crate) fn reconnect(&self, from: u64, to: u64) {
        self.sim.reconnect(from, to);
        self.links.reconnect(from, to);
    }
}

pub(crate) fn spawn(
    process: &kontiki::runtime::sim::SimProcess,
    task: impl Future<Output = ()> + Send + 'static,
) {
    process.spawn(Box::pin(task));
}

/// Returns the links between two sets of servers, in both directions.
fn links_between(side: &[u64], other_side: &[u64]) -> Vec<(u64, u64)> {
    let mut links = Vec::new();
    for &a in side {
        for &b in other_side {
            links.extend([(a, b), (b, a)]);
        }
    }
    links
}

/// Returns the links between servers that are no neighbours if all servers form a ring.
fn links_across_ring(servers: &[u64]) -> Vec<(u64, u64)> {
    let mut links = Vec::new();
    for &a in servers {
        for &b in servers {
            let distance = a.abs_diff(b);
            let closes_ring = distance + 1 == servers.len() as u64;
            if distance > 1 && !closes_ring {
                links.push((a, b));
            }
        }
    }
    links
}
