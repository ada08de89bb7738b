//! Runs in which servers lose their disks, and no operator helps.
//!
//! Other runs give each server a fixed id, and watch its stores. Here, each machine runs the
//! program of the guide: a builder with a data directory and a list of addresses, which chooses its
//! id itself. The checks therefore use only events, states and directories.

mod checks;
mod disturbances;
mod end;
mod losses;
mod network;
mod plan;
mod program;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kontiki::runtime::Runtime as _;
use kontiki::{GroupId, Health};

use self::disturbances::Aim;
pub(crate) use self::plan::draw_losses;
pub use self::plan::{Disturbance, Loss, LossLimit, LossStep};
use self::program::{Handle, KINDS};
use self::world::{STRANGER, World};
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
    let mut run =
        Run { world: Arc::clone(&world), rng, aim: None, damaged: None, hidden: Vec::new() };
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run.execute(plan))) {
        world.checker.violated(Invariant::NoPanic, panic_text(&*panic));
    }
    let report = Report::of_short_run(options, &world.sim, &world.checker);
    let lines = world.checker.take_trace();
    // The tasks and the world would keep each other in memory.
    world.servers().chain([STRANGER]).for_each(|n| world.kill(n));
    [0, CLIENT, OPERATOR].into_iter().for_each(|n| world.sim.kill(n));
    (report, lines)
}

struct Run {
    world: Arc<World>,
    rng: Rng,
    aim: Option<Aim>,
    /// A machine whose snapshots up to this position may be damaged.
    damaged: Option<(u64, u64)>,
    /// The directories that machines have apart from the visible one.
    hidden: Vec<(u64, String)>,
}

impl Run {
    fn execute(&mut self, plan: &Plan) {
        let world = Arc::clone(&self.world);
        world.servers().for_each(|n| world.start(n));
        self.fill_places();
        let groups = world.options.groups.min(2);
        for (group, kind) in (1..=groups).zip(KINDS) {
            let Some(Handle::Host(host)) = world.handle(1) else { return };
            let clock = world.sim.process(OPERATOR);
            let create = async move {
                // After an unknown outcome, the group may exist.
                while (host.groups().len() as u64) < group {
                    let _ = host.create(GroupId(group), kind).await;
                    clock.timer(clock.now() + INTERVAL).await;
                }
            };
            world.sim.process(OPERATOR).spawn(Box::pin(create));
            self.until(MAX_TIME, |world| has_groups(world, group));
        }
        for group in groups.min(1)..=groups {
            world.sim.process(CLIENT).spawn(Box::pin(program::write(Arc::clone(&world), group)));
        }
        let is_limited = world.options.lost_disks == Some(LossLimit::Minority);
        for timed in &plan.faults {
            let Fault::Loss { server, loss, step, disturbance } = timed.fault else { continue };
            let pause = Duration::from_millis(self.rng.u64(500..2_000));
            self.wait(pause);
            if !world.servers().contains(&server) || self.has_violation() {
                continue;
            }
            world.checker.note(|| format!("{:?}", timed.fault));
            self.aim = Some(Aim { server, step, disturbance });
            self.lose(server, loss);
            match is_limited {
                true => self.fill_places(),
                false => drop(self.until(2 * Duration::from_millis(WAIT_MS), is_whole)),
            }
            self.aim = None;
        }
        match is_limited {
            _ if self.has_violation() => {}
            true => self.check_states(),
            false => self.check_all_directories(),
        }
    }

    /// Waits until each machine has a voter, and nothing of a loss is left.
    fn fill_places(&mut self) {
        // A disturbance may follow in the last step.
        while !is_whole(&self.world) && !self.has_violation() {
            if !self.until(MAX_TIME, is_whole) {
                self.violated(Invariant::Progress, "not all places are filled");
            }
        }
        if let Some((n, at)) = self.damaged.take() {
            let is_past =
                |world: &World| world.status(n).is_some_and(|one| one.snapshot.index > at);
            if !self.until(MAX_TIME, is_past) {
                self.violated(Invariant::Progress, "a damaged snapshot is not replaced");
            }
        }
    }

    fn wait(&mut self, time: Duration) {
        self.until(time, |_| false);
    }

    /// Runs until `condition` is true. Returns `false` if this takes longer than `within`.
    fn until(&mut self, within: Duration, condition: impl Fn(&World) -> bool) -> bool {
        let world = Arc::clone(&self.world);
        let end = world.sim.elapsed() + within;
        while !self.has_violation() && !condition(&world) {
            if world.sim.elapsed() >= end {
                return false;
            }
            self.step();
            for n in world.servers() {
                if world
                    .with(n, |machine| machine.back_at)
                    .is_some_and(|at| at <= world.sim.elapsed())
                {
                    world.start(n);
                }
            }
            world.check_directories();
        }
        true
    }

    /// Advances the time by a short interval, or until the step of the disturbance is reached.
    fn step(&mut self) {
        let world = Arc::clone(&self.world);
        let Some(aim) = self.aim else { return world.sim.run_for(INTERVAL) };
        let parts = if aim.is_short() { 50 } else { 1 };
        for _ in 0..parts {
            world.sim.run_for(INTERVAL / parts);
            if aim.is_reached(&world) {
                self.aim = None;
                return self.disturb(aim);
            }
        }
    }

    fn has_violation(&self) -> bool {
        self.world.checker.violation().is_some()
    }

    fn violated(&self, invariant: Invariant, what: &str) {
        let mut lines = vec![what.to_owned()];
        for (n, status) in self.world.servers().filter_map(|n| Some((n, self.world.status(n)?))) {
            let members = status.membership.members().map(|one| (&one.name, one.role));
            let (members, lost) = (members.collect::<Vec<_>>(), &status.lost_disks);
            lines.push(format!("machine {n}: {}, {members:?}, {lost:?}", status.health()));
        }
        self.world.checker.violated(invariant, lines.join("\n"));
    }
}

/// Returns whether the servers of all machines are the members, vote, and have no old data.
fn is_whole(world: &World) -> bool {
    let is_back = |n: u64| {
        let (address, is_replaced) =
            world.with(n, |machine| (machine.address.clone(), machine.replaced_at.is_some()));
        let status = world.status(n).filter(|_| !is_replaced)?;
        let (members, voters) = (&status.membership, world.options.voters);
        let has_all = [members.voters().count(), members.members().count()] == [voters as usize; 2];
        let is_listed = status.member().is_some_and(|own| own.address == address);
        let is_upgraded = members.version().kontiki >= PLACES;
        let is_ready = status.health() == Health::Ready && status.lost_disks.is_empty();
        (has_all && is_listed && is_upgraded && is_ready).then(|| members.index())
    };
    let first = is_back(1);
    first.is_some() && world.servers().all(|n| is_back(n) == first) && has_groups(world, 0)
}

/// Returns whether each host knows at least `count` groups, all settled with all their replicas.
fn has_groups(world: &World, count: u64) -> bool {
    world.servers().all(|n| {
        let Some(Handle::Host(host)) = world.handle(n) else { return true };
        let groups = host.groups();
        let size = |kind: &str| if kind == KINDS[0] { 3 } else { 2 };
        groups.len() as u64 >= count
            && groups.iter().all(|one| one.is_settled && one.servers.len() == size(&one.kind))
    })
}

/// The time after which a server without data takes the place of a voter, in milliseconds.
const WAIT_MS: u64 = 5_000;
/// The maximum time until all places are filled.
const MAX_TIME: Duration = Duration::from_secs(120);
const INTERVAL: Duration = Duration::from_millis(25);
/// The version of kontiki's data from which voters are replaced.
const PLACES: u32 = 5;
/// The processes of the clients and of the operator.
const CLIENT: u64 = 100;
const OPERATOR: u64 = 101;
