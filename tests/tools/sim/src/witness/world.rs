//! The two servers, their clients, and the checks that hold at each moment.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::storage::FileStoreConfig;
use kontiki::transport::{Bound, Transport as _};
use kontiki::{Chain, Config, EventKind, GroupId, LogId, Node, Status, WitnessStatus};
use kontiki_transport_memory::{Faults, Network};
use serde::{Deserialize, Serialize};

use super::store::{Connection, Objects};
use crate::checker::{Checker, Invariant, hash};
use crate::options::Options;
use crate::random::{Stream, stream};

pub(super) struct World {
    pub(super) sim: Sim,
    pub(super) options: Options,
    /// Only collects violations, situations and the trace.
    pub(super) checker: Checker,
    pub(super) network: Network,
    objects: Mutex<Objects>,
    state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// The machines that are switched on, with their nodes once they have started.
    machines: BTreeMap<u64, Option<Node<Chained>>>,
    /// The id, the term and the last position of each server, when it was last seen.
    seen: BTreeMap<u64, (u64, u64, LogId)>,
    leaders: BTreeMap<u64, u64>,
    /// The hash of the state after each number of commands.
    hashes: BTreeMap<u64, u64>,
    /// The last command that any server has applied.
    committed: LogId,
    /// The highest number of commands that a client has seen.
    pub(super) acknowledged: u64,
    /// Whether an old copy of the object may not have been noticed yet.
    pub(super) is_restored: bool,
}

/// The number of applied commands, their hash, and the last one.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
pub(super) struct Chained {
    count: u64,
    hash: u64,
    last: (u64, u64),
}

impl kontiki::State for Chained {
    type Command = u64;
    type Response = Self;

    fn apply(&mut self, at: LogId, command: u64) -> Self {
        let hash = hash(self.hash, &command.to_le_bytes());
        *self = Self { count: self.count + 1, hash, last: (at.term, at.index) };
        *self
    }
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
        let objects = Mutex::new(Objects::new(stream(options.seed, Stream::WitnessStore)));
        let checker = Checker::new(sim.clone(), &options);
        Arc::new(Self { sim, options, checker, network, objects, state: Mutex::default() })
    }

    /// Switches a machine on, unless it runs.
    pub(super) fn start(self: &Arc<Self>, n: u64) {
        if !self.lock().machines.contains_key(&n) {
            self.checker.note(|| format!("machine {n} is switched on"));
            self.lock().machines.insert(n, None);
            self.sim.process(n).spawn(Box::pin(Arc::clone(self).serve(n)));
        }
    }

    /// Switches a machine off, as a power loss does.
    pub(super) fn kill(&self, n: u64) {
        self.observe();
        self.checker.note(|| format!("machine {n} is switched off"));
        self.sim.resume(n);
        self.sim.kill(n);
        let node = self.lock().machines.remove(&n);
        drop(node);
        let _ = self.network.endpoint(address(n)).detach(GroupId::default()).now_or_never();
    }

    async fn serve(self: Arc<Self>, n: u64) {
        let (process, options) = (self.sim.process(n), &self.options);
        let node = Node::builder(Arc::clone(&process), Chained::default())
            .data_dir("data")
            .transport(Bound::new(self.network.endpoint(address(n)), address(n)))
            .store_config(FileStoreConfig { segment_bytes: options.segment_bytes })
            .configure(|config| {
                *config = options.config();
                config.kontiki_version = Config::default().kontiki_version;
                config.check_witness_every = CHECK * options.election_timeout();
            })
            .cluster(SERVERS.map(address))
            .witness(Connection { server: n, world: Arc::downgrade(&self) });
        let node = match node.start().await {
            Ok(node) => node,
            Err(error) => {
                return self.checker.violated(Invariant::NoPanic, Chain(&error).to_string());
            }
        };
        self.lock().machines.insert(n, Some(node.clone()));
        for writes in [false, true] {
            let client = Arc::clone(&self).use_node(node.clone(), Arc::clone(&process), writes);
            process.spawn(Box::pin(client));
        }
        let mut events = node.raft().events();
        while let Some(event) = events.next().await {
            self.checker.note(|| format!("machine {n}: {event}"));
            self.check_event(n, &event.kind);
        }
    }

    fn check_event(&self, n: u64, event: &EventKind) {
        let situation = match event {
            EventKind::Elected { term, .. } => {
                self.checker.count(|counts| counts.elections += 1);
                if self.lock().leaders.insert(*term, n).is_some() {
                    let what = format!("term {term} has two leaders");
                    self.checker.violated(Invariant::ElectionSafety, what);
                }
                return;
            }
            EventKind::Stopped(reason) => {
                return self.checker.violated(Invariant::NoPanic, Chain(reason).to_string());
            }
            EventKind::SnapshotInstalled { .. } => "a server of a pair installed a snapshot",
            EventKind::Witness(WitnessStatus::Alone) => "a server worked alone",
            EventKind::Witness(WitnessStatus::Lost { .. }) => "the witness was lost",
            EventKind::Witness(WitnessStatus::Waits { .. }) => "a server waited for the other one",
            _ => return,
        };
        self.checker.sometimes(situation);
    }

    /// Writes or reads. Each response must contain all commands of the earlier ones.
    async fn use_node(self: Arc<Self>, node: Node<Chained>, clock: Arc<SimProcess>, writes: bool) {
        loop {
            let pause = clock.random() % (2 * self.options.think_ms);
            clock.timer(clock.now() + Duration::from_millis(pause)).await;
            let before = self.lock().acknowledged;
            let (state, invariant) = match writes {
                true => (node.propose(&clock.random()).await.ok(), Invariant::NothingLost),
                false => (node.read(|state| *state).await.ok(), Invariant::ReadIndexFresh),
            };
            let Some(state) = state else { continue };
            self.checker.count(|counts| counts.operations += 1);
            if state.count < before + u64::from(writes) {
                let what = format!("a client has seen {before} commands, then {}", state.count);
                self.checker.violated(invariant, what);
            }
            self.note_applied(state);
            let mut known = self.lock();
            known.acknowledged = known.acknowledged.max(state.count);
        }
    }

    fn note_applied(&self, Chained { count, hash, last: (term, index) }: Chained) {
        let mut state = self.lock();
        state.committed = state.committed.max(LogId { term, index });
        if *state.hashes.entry(count).or_insert(hash) != hash {
            let what = format!("there are two states with {count} commands");
            self.checker.violated(Invariant::StateMachineSafety, what);
        }
    }

    fn observe(&self) {
        for (n, node) in SERVERS.into_iter().filter_map(|n| Some((n, self.node(n)?))) {
            let status = node.status();
            self.lock().seen.insert(n, (status.id.raft_id(), status.term, status.last));
            self.note_applied(node.read_stale(|state| *state));
        }
    }

    /// Checks that each server that the witness could elect has all committed commands, and that
    /// its server remembers the term.
    pub(super) fn check_record(&self) {
        self.observe();
        let Some(record) = self.objects().record() else { return };
        let state = self.lock();
        for (n, &(id, term, last)) in state.seen.iter().filter(|_| !state.is_restored) {
            let is_own = record.server == id;
            if (is_own || !record.is_open) && last < state.committed {
                let what =
                    format!("{record:?} permits machine {n}, which lacks {}", state.committed);
                self.checker.violated(Invariant::WitnessTruthful, what);
            }
            if is_own && term < record.term {
                let what = format!("machine {n} has written {record:?}, but is in term {term}");
                self.checker.violated(Invariant::VoteDurable, what);
            }
        }
    }

    pub(super) fn node(&self, n: u64) -> Option<Node<Chained>> {
        self.lock().machines.get(&n)?.clone()
    }

    /// Returns the machine with the newest leader that can serve, and its status.
    pub(super) fn leader(&self) -> Option<(u64, Status)> {
        let all = SERVERS.into_iter().filter_map(|n| Some((n, self.node(n)?.status())));
        all.filter(|(_, status)| status.can_serve).max_by_key(|(_, status)| status.term)
    }

    pub(super) fn objects(&self) -> MutexGuard<'_, Objects> {
        self.objects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn address(n: u64) -> String {
    format!("server-{n}:4647")
}

pub(super) const SERVERS: [u64; 2] = [1, 2];
/// The processes of the store and of the operator.
pub(super) const STORE: u64 = 100;
pub(super) const OPERATOR: u64 = 101;
/// The election timeouts between two regular checks of the witness.
pub(super) const CHECK: u32 = 12;
