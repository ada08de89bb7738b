//! The machines of a run, and what is known about their servers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::transport::Transport as _;
use kontiki::{ClusterId, GroupId, NodeId, Raft, Status};
use kontiki_transport_memory::{Faults, Network};

use super::network::endpoint;
use super::program::{self, Handle};
use crate::checker::Checker;
use crate::options::Options;

pub(super) struct World {
    pub(super) sim: Sim,
    pub(super) options: Options,
    /// Only collects violations, situations and the trace.
    pub(super) checker: Checker,
    pub(super) network: Network,
    state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) machines: BTreeMap<u64, Machine>,
    /// The only machine that finds the stranger at its address. `None` if all do, while it runs.
    pub(super) stranger_for: Option<u64>,
    /// The last node with each id, and the time at which the first one started.
    pub(super) nodes: BTreeMap<NodeId, (Raft, Duration)>,
    /// The last series of messages without a long pause, by sender and receiver.
    pub(super) messages: BTreeMap<(NodeId, NodeId), RangeInclusive<Duration>>,
    /// The acknowledged commands of each group. The only one of a node has the number 0.
    pub(super) acknowledged: BTreeMap<u64, BTreeSet<u64>>,
    pub(super) first_cluster: Option<ClusterId>,
    /// Whether an operator has changed the members.
    pub(super) has_operator: bool,
}

#[derive(Default)]
pub(super) struct Machine {
    pub(super) name: String,
    pub(super) address: String,
    /// `None` while the machine is off.
    pub(super) process: Option<Arc<SimProcess>>,
    /// `None` while no node runs.
    pub(super) handle: Option<Handle>,
    /// The id of the last node.
    pub(super) id: Option<NodeId>,
    /// The time at which a machine that has crashed starts again.
    pub(super) back_at: Option<Duration>,
    /// The time at which the directory of the running node was deleted or hidden.
    pub(super) replaced_at: Option<Duration>,
    /// Whether the program is moving its data or starting a node.
    pub(super) is_busy: bool,
    /// Whether the visible directory must contain old data, until the server votes.
    pub(super) has_old_data: bool,
}

impl World {
    pub(super) fn new(options: Options) -> Arc<Self> {
        let sim = Sim::new(options.seed);
        let network = Network::new(sim.process(0));
        network.set_encoded(true);
        network.set_faults(Faults {
            loss: f64::from(options.loss_ppm) / 1e6,
            duplication: f64::from(options.duplication_ppm) / 1e6,
            delay: Duration::from_micros(200)..Duration::from_micros(options.delay_us),
        });
        let machine = |n| {
            let (name, address) = (format!("n{n}"), address(n));
            (n, Machine { name, address, ..Machine::default() })
        };
        let machines = (1..=options.voters).chain([STRANGER]).map(machine).collect();
        let state = Mutex::new(State { machines, ..State::default() });
        let checker = Checker::new(sim.clone(), &options);
        Arc::new(Self { sim, options, checker, network, state })
    }

    /// Switches a machine on, unless it runs.
    pub(super) fn start(self: &Arc<Self>, n: u64) {
        let process = self.sim.process(n);
        let was_on = self.with(n, |machine| {
            machine.back_at = None;
            machine.process.replace(Arc::clone(&process)).is_some()
        });
        if !was_on {
            self.note(n, "is switched on");
            self.with(n, |machine| machine.is_busy = true);
            process.spawn(Box::pin(program::run(Arc::clone(self), n, Arc::clone(&process))));
        }
    }

    /// Switches a machine off, as a power loss does.
    pub(super) fn kill(&self, n: u64) {
        self.note(n, "is switched off");
        self.sim.kill(n);
        let handle = self.with(n, |machine| {
            (machine.process, machine.back_at) = (None, None);
            (machine.replaced_at, machine.is_busy) = (None, false);
            machine.handle.take()
        });
        drop(handle);
        let _ = self.network.endpoint(endpoint(n)).detach(GroupId::default()).now_or_never();
    }

    /// Returns the machine that `from` finds at an address.
    pub(super) fn at(&self, from: u64, address: &str) -> Option<u64> {
        let state = self.lock();
        let is_hidden = |n: u64, machine: &Machine| {
            let is_visible = state.stranger_for.is_none_or(|only| only == from);
            n == STRANGER && (machine.process.is_none() || !is_visible)
        };
        let mut all = state.machines.iter().rev();
        all.find(|(n, one)| one.address == address && !is_hidden(**n, one)).map(|(n, _)| *n)
    }

    pub(super) fn note_message(&self, from: NodeId, to: NodeId) {
        let (now, max_pause) = (self.sim.elapsed(), 3 * self.options.election_timeout());
        let mut state = self.lock();
        let series = state.messages.entry((from, to)).or_insert(now..=now);
        *series = if now > *series.end() + max_pause { now..=now } else { *series.start()..=now };
    }

    pub(super) fn servers(&self) -> RangeInclusive<u64> {
        1..=self.options.voters
    }

    pub(super) fn handle(&self, n: u64) -> Option<Handle> {
        self.with(n, |machine| machine.handle.clone())
    }

    pub(super) fn status(&self, n: u64) -> Option<Status> {
        Some(self.handle(n)?.raft().status())
    }

    /// Returns the machine with the newest leader that can serve, and its status.
    pub(super) fn leader(&self) -> Option<(u64, Status)> {
        let all = self.servers().filter_map(|n| Some((n, self.status(n)?)));
        all.filter(|(_, status)| status.can_serve).max_by_key(|(_, status)| status.term)
    }

    pub(super) fn note(&self, n: u64, text: &str) {
        self.checker.note(|| format!("machine {n} {text}"));
    }

    pub(super) fn with<T>(&self, n: u64, act: impl FnOnce(&mut Machine) -> T) -> T {
        act(self.lock().machines.get_mut(&n).expect("the numbers in a plan were checked earlier"))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the address that a machine has at first.
pub(super) fn address(n: u64) -> String {
    format!("server-{n}:4647")
}

/// The machine that gets the address of a server by mistake.
pub(super) const STRANGER: u64 = 99;
/// The data directory of each machine.
pub(super) const DATA: &str = "data";
