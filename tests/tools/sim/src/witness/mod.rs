//! Runs with two servers and a witness.
//!
//! The store of the witness is a part of the world. At each moment, the checks compare its record
//! with the logs of the servers, so a wrong record is found before a second fault makes use of it.

mod end;
mod plan;
mod store;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kontiki::runtime::Runtime as _;
use kontiki::{Change, WitnessStatus};

pub use self::plan::WitnessFault;
pub(crate) use self::plan::draw_witness_faults;
use self::world::{CHECK, OPERATOR, SERVERS, STORE, World, address};
use crate::checker::Invariant;
use crate::options::Options;
use crate::plan::{Fault, Plan};
use crate::random::{Stream, stream};
use crate::run::{Report, panic_text};

/// Runs a plan. Also returns its trace if it is requested. Each situation counts once in a run.
pub(crate) fn run(options: &Options, plan: &Plan, is_traced: bool) -> (Report, Vec<String>) {
    let world = World::new(options.clone());
    if is_traced {
        world.checker.keep_trace();
    }
    let rng = stream(options.seed, Stream::Loop);
    let mut run = Run { world: Arc::clone(&world), rng, lasting: Vec::new() };
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run.execute(plan))) {
        world.checker.violated(Invariant::NoPanic, panic_text(&*panic));
    }
    let report = Report::of_short_run(options, &world.sim, &world.checker);
    let lines = world.checker.take_trace();
    // The tasks and the world would keep each other in memory.
    SERVERS.into_iter().for_each(|n| world.kill(n));
    [0, STORE, OPERATOR].into_iter().for_each(|n| world.sim.kill(n));
    (report, lines)
}

struct Run {
    world: Arc<World>,
    rng: Rng,
    /// The faults that have begun, each with its end and its server.
    lasting: Vec<(Duration, u64, WitnessFault)>,
}

impl Run {
    fn execute(&mut self, plan: &Plan) {
        SERVERS.into_iter().for_each(|n| self.world.start(n));
        // Some faults begin while the witness is being added.
        self.until(10, |world| world.leader().is_some());
        let mut last_ms = 0;
        for timed in &plan.faults {
            let Fault::Witness { server, fault, for_ms } = timed.fault else { continue };
            let pause = timed.at_ms.saturating_sub(std::mem::replace(&mut last_ms, timed.at_ms));
            self.run_for(Duration::from_millis(pause), |_| false);
            if SERVERS.contains(&server) && self.world.checker.violation().is_none() {
                self.begin(server, fault, Duration::from_millis(for_ms));
            }
        }
        self.wait(4);
        self.finish();
    }

    fn begin(&mut self, n: u64, fault: WitnessFault, time: Duration) {
        let world = Arc::clone(&self.world);
        world.checker.note(|| format!("{fault:?} of machine {n} for {time:?}"));
        self.lasting.push((world.sim.elapsed() + time, n, fault));
        match fault {
            WitnessFault::Crash => {
                world.checker.count(|counts| counts.crashes += 1);
                world.kill(n);
            }
            WitnessFault::CutLink => world.network.partition(&address(1), &address(2)),
            WitnessFault::CutStore => drop(world.objects().cut.insert(n)),
            WitnessFault::Isolate => {
                self.begin(n, WitnessFault::CutLink, time);
                self.begin(n, WitnessFault::CutStore, time);
            }
            WitnessFault::LoseObject => {
                let mut objects = world.objects();
                objects.epoch += 1;
                objects.newest().into_iter().for_each(|contents| contents.push(None));
            }
            WitnessFault::Pause if world.node(n).is_some() => world.sim.pause(n),
            WitnessFault::Pause => {}
            WitnessFault::Remove => self.change(Change::RemoveWitness),
            WitnessFault::RestoreObject => self.restore_object(),
            WitnessFault::SlowStore => drop(world.objects().slow.insert(n)),
            WitnessFault::Stall | WitnessFault::StallAndCrash => self.set_stalled(n, true),
            WitnessFault::Transfer => self.transfer(n),
            WitnessFault::Unmount => drop(world.objects().unmounted.insert(n)),
            WitnessFault::UnmountAboveCopy => self.unmount_above_copy(n, time),
        }
    }

    /// Ends the faults whose time is over at `now`.
    fn end_faults(&mut self, now: Duration) {
        let world = Arc::clone(&self.world);
        let ended: Vec<_> = self.lasting.extract_if(.., |(end, ..)| *end <= now).collect();
        for (_, n, fault) in ended {
            match fault {
                WitnessFault::Crash => world.start(n),
                WitnessFault::CutLink => world.network.heal(),
                WitnessFault::CutStore => drop(world.objects().cut.remove(&n)),
                WitnessFault::Pause => world.sim.resume(n),
                WitnessFault::Remove => self.change(Change::AddWitness),
                WitnessFault::SlowStore => drop(world.objects().slow.remove(&n)),
                WitnessFault::Stall => self.set_stalled(n, false),
                WitnessFault::StallAndCrash => {
                    world.kill(n);
                    self.set_stalled(n, false);
                    world.start(n);
                }
                WitnessFault::Unmount => drop(world.objects().unmounted.remove(&n)),
                _ => {}
            }
        }
    }

    /// The leader must notice the old record at its next check. Until then, nothing else may fail.
    fn restore_object(&mut self) {
        let (world, percent) = (Arc::clone(&self.world), self.world.objects().fault_percent);
        let Some(leader) = self.settle() else { return };
        let old = world.objects().newest().and_then(|contents| contents.last()?.clone());
        world.kill(3 - leader);
        self.wait(3);
        world.checker.sometimes("an old copy replaced the object");
        world.lock().is_restored = true;
        world.objects().epoch += 1;
        world.objects().newest().into_iter().for_each(|contents| contents.push(old.clone()));
        self.wait(CHECK + 3);
        world.lock().is_restored = false;
        world.check_record();
        world.objects().fault_percent = percent;
        world.start(3 - leader);
    }

    /// Earlier releases have left such copies. The server must have seen the real object before.
    fn unmount_above_copy(&mut self, n: u64, time: Duration) {
        let (world, percent) = (Arc::clone(&self.world), self.world.objects().fault_percent);
        let is_ready = |world: &World| {
            world.node(n).is_some_and(|node| node.status().witness == Some(WitnessStatus::Ready))
        };
        if self.settle().is_none() || !self.until(CHECK, is_ready) {
            return;
        }
        world.checker.sometimes("a server started above an old copy");
        world.objects().copy_first_record(n);
        world.objects().fault_percent = percent;
        let time = time + 4 * world.options.election_timeout();
        self.begin(n, WitnessFault::Crash, Duration::ZERO);
        self.begin(n, WitnessFault::Unmount, time);
        self.begin(n, WitnessFault::CutLink, time);
    }

    fn set_stalled(&self, n: u64, is_stalled: bool) {
        self.world.sim.process(n).files("data/log").set_stalled(is_stalled);
    }

    fn change(&self, change: Change) {
        let Some(node) = self.world.leader().and_then(|(n, _)| self.world.node(n)) else { return };
        let call = async move { drop(node.raft().change_membership(change).await) };
        self.world.sim.process(OPERATOR).spawn(Box::pin(call));
    }

    fn transfer(&self, to: u64) {
        let Some(node) = self.world.node(to) else { return };
        let call = async move { drop(node.raft().transfer_leadership(node.raft().id()).await) };
        self.world.sim.process(OPERATOR).spawn(Box::pin(call));
    }

    fn wait(&mut self, election_timeouts: u32) {
        self.until(election_timeouts, |_| false);
    }

    fn until(&mut self, election_timeouts: u32, condition: impl Fn(&World) -> bool) -> bool {
        self.run_for(election_timeouts * self.world.options.election_timeout(), condition)
    }

    /// Runs until `condition` is true. Returns `false` if this takes longer than `time`.
    fn run_for(&mut self, time: Duration, condition: impl Fn(&World) -> bool) -> bool {
        let world = Arc::clone(&self.world);
        let (end, timeout) = (world.sim.elapsed() + time, world.options.election_timeout());
        while world.checker.violation().is_none() && !condition(&world) {
            if world.sim.elapsed() >= end {
                return false;
            }
            world.sim.run_for(timeout / 10);
            world.check_record();
            self.end_faults(world.sim.elapsed());
            let has_late_close = std::mem::take(&mut world.objects().has_late_close);
            if has_late_close && world.objects().fault_percent > 0 {
                self.begin(1, WitnessFault::CutLink, 4 * timeout);
            }
        }
        true
    }

    fn violated(&self, invariant: Invariant, what: &str) {
        let mut lines = vec![format!("{what}; {:?}", self.world.objects().record())];
        for (n, node) in SERVERS.into_iter().filter_map(|n| Some((n, self.world.node(n)?))) {
            lines.push(format!(
                "machine {n}: {}, {:?}",
                node.status().health(),
                node.status().witness
            ));
        }
        self.world.checker.violated(invariant, lines.join("\n"));
    }
}
