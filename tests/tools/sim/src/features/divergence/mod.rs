//! A corrupt state on one server, which comparisons must find and heal.
//!
//! The corruption is a register that no client uses, so all other checks still hold. Like a real
//! one, it spreads with the snapshots and the backups of its server.

mod checks;
mod end;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;
use kontiki::NodeId;
use kontiki::runtime::Runtime as _;

use super::Plugin;
use crate::cluster::Cluster;
use crate::options::{Kind, Options};
use crate::plan::{Fault, Target, Timed};
use crate::random::{Stream, stream};
use crate::run::{Action, Run, spawn};

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 35,
    switch_on: |options, _| {
        options.corrupts_state = true;
        options.compare_states = true;
        options.batches = true;
    },
    is_on: |options| options.corrupts_state,
    evidence: &["a state was corrupted"],
    draw_faults,
    check: Run::disturb_healing,
    check_after_healing: Run::check_corrupt_states,
};

/// What has happened to the states of one group.
#[derive(Default)]
pub(crate) struct Divergence {
    /// The servers that have had the corrupt state at some time.
    corrupt: BTreeSet<NodeId>,
    /// Whether all voters have been among them. They may then outvote a healthy server.
    had_only_corrupt_voters: bool,
    /// The corrupt servers that know that they are outvoted.
    outvoted: BTreeMap<NodeId, Outvoted>,
    /// The fault that follows the first such finding, and its delay.
    disturbance: Option<Timed>,
    /// The position of the newest comparison that any server has shown, and the time of that.
    newest: (u64, Duration),
    /// A time before that comparison has begun.
    before_newest: Duration,
    /// A comparison has confirmed all states that servers have received before this time.
    confirmed_until: Duration,
}

/// The moment at which a server has learned that it is outvoted.
#[derive(Clone, Copy)]
struct Outvoted {
    /// The position of the comparison.
    at: u64,
    /// The number of backups that had replaced the state.
    backups: u32,
}

fn draw_faults(options: &Options) -> Vec<Timed> {
    let mut rng = stream(options.seed, Stream::CorruptStates);
    let server = rng.u64(1..=options.voters);
    let target = if rng.u8(..3) == 0 { Target::Leader } else { Target::Server(server) };
    let fault = Fault::CorruptState {
        target,
        compares: rng.u8(..4) > 0,
        after_finding: draw_disturbance(options, server, &mut rng).map(Box::new),
    };
    vec![Timed { at_ms: rng.u64(..=options.faults_ms * 2 / 3), fault }]
}

/// Draws a fault for the healing, because random faults rarely hit this short period.
fn draw_disturbance(options: &Options, server: u64, rng: &mut Rng) -> Option<Timed> {
    let target = if rng.u8(..3) == 0 { Target::Server(server) } else { Target::Leader };
    let ms = rng.u64(..5 * options.election_ms());
    let fault = if options.has(Kind::Partition) && rng.bool() {
        Fault::Isolate { target, ms }
    } else if options.has(Kind::Crash) {
        Fault::Crash { target, down_ms: ms }
    } else {
        return None;
    };
    Some(Timed { at_ms: rng.u64(..=2 * (options.tick_ms + options.snapshot_ms)), fault })
}

impl Run {
    /// Corrupts the state of a running member, if its group compares the states.
    pub(crate) fn corrupt_state(&self, target: Target, compares: bool, then: Option<Timed>) {
        let Some(group) = self.cluster.any_group() else { return };
        let n = match target {
            Target::Leader => group.leader(),
            Target::Server(n) => Some(group.server_near(n)),
        };
        let Some(n) = n.filter(|n| group.running_members().contains(n)) else { return };
        if group.workload.is_some() || !group.compares_states() {
            return;
        }

        group.registers(n).corrupt();
        group.checker.fault_began();
        group.checker.sometimes("a state was corrupted");
        if group.leader() == Some(n) {
            group.checker.sometimes("the state of a leader was corrupted");
        }

        group.record_corrupt_server(group.id(n));
        group.divergence().disturbance = then;
        if compares {
            group.request_comparison();
        }
    }

    /// Schedules the planned fault as soon as a server has begun to heal.
    fn disturb_healing(&mut self) {
        if !self.has_random_faults() {
            return;
        }
        for group in self.client_groups() {
            let mut divergence = group.divergence();
            let is_healing = !divergence.outvoted.is_empty();
            if let Some(Timed { at_ms, fault }) = divergence.disturbance.take_if(|_| is_healing) {
                group.checker.sometimes("a healing was disturbed");
                self.schedule_at(self.now_ms() + at_ms, Action::Fault(fault));
            }
        }
    }
}

impl Cluster {
    fn compares_states(&self) -> bool {
        let version = self.checker.membership().version();
        self.options.compare_states && version.kontiki >= FIRST_VERSION_WITH_COMPARISONS
    }

    /// Lets the program of a random member request a comparison.
    fn request_comparison(&self) {
        let members = self.running_members();
        let pick = usize::try_from(self.sim.process(0).random() >> 1).unwrap_or(0);
        let Some(&n) = members.get(pick % members.len().max(1)) else { return };
        if let Some(raft) = self.raft(n) {
            spawn(&self.sim.process(n), async move { _ = raft.compare_states().await });
        }
    }
}

const FIRST_VERSION_WITH_COMPARISONS: u32 = 10;
