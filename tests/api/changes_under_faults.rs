//! Subscribers and waiting callers on servers that crash, restart from snapshots, lose the
//! leadership and restore backups.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use futures::io::Cursor;
use kontiki::runtime::Runtime;
use kontiki::runtime::sim::Sim;
use kontiki::{Freshness, LogId, Node, Publish, ReadError, State, SubscriptionError};
use kontiki_transport_memory::Network;

use crate::harness::address;
use crate::machines::Machines;

/// A chain of numbers. Each link depends on all commands before it.
#[derive(Clone, Debug, Default, serde::Deserialize, serde::Serialize)]
struct Links {
    last: u64,
    /// The position of the last command.
    at: u64,
}

impl State for Links {
    /// The number of links to add.
    type Command = u64;
    type Response = ();

    fn apply(&mut self, at: LogId, count: u64) {
        self.at = at.index;
        for number in 1..=count {
            let next = (self.last ^ at.index).wrapping_add(number).wrapping_mul(FACTOR);
            Self::publish((self.last, next));
            self.last = next;
        }
    }
}

impl Publish for Links {
    /// The last link and the new one.
    type Event = (u64, u64);
    const MAX_RETAINED_EVENTS: usize = 40;
}

/// Any large odd number.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
const SERVERS: [u64; 3] = [1, 2, 3];
const SUBSCRIBERS: u64 = 6;

/// The number of a wait, the server, and the position after which the caller waits for a command.
type Wait = (u64, Node<Links>, u64);

/// What the tasks of a test share. It must not contain the simulation, which drops the tasks.
struct World {
    runtime: Arc<dyn Runtime>,
    nodes: Mutex<BTreeMap<u64, Node<Links>>>,
    /// The last link that each subscriber knows.
    copies: Mutex<BTreeMap<u64, u64>>,
    /// The pending waits by caller.
    waits: Mutex<BTreeMap<u64, Wait>>,
    /// How often subscribers have continued after an error without reading the state again.
    continued: AtomicU64,
    /// How often subscribers had to read the state again.
    missing: AtomicU64,
    waited: AtomicU64,
}

impl World {
    async fn pause(&self, ms: u64) {
        self.runtime.timer(self.runtime.now() + Duration::from_millis(ms)).await;
    }

    fn node(&self, n: u64) -> Node<Links> {
        self.nodes.lock().unwrap()[&n].clone()
    }

    /// Keeps a copy of the last link up to date. After an error, continues at the next server.
    async fn follow(&self, number: u64) {
        let mut copy = None;
        for n in SERVERS.into_iter().cycle().skip(usize::try_from(number).unwrap()) {
            let node = self.node(n);
            if copy.is_none() {
                copy = node.read_with_position(|links| links.last).await.ok();
            }
            let Some((mut last, mut position)) = copy else {
                self.pause(50).await;
                continue;
            };
            self.copies.lock().unwrap().insert(number, last);
            let mut changes = node.subscribe(position);
            let error = loop {
                let published = match changes.next().await.unwrap() {
                    Ok(published) => published,
                    Err(error) => break error,
                };
                assert!(published.position > position, "{published:?} after {position}");
                position = published.position;
                for (before, next) in published.events {
                    assert_eq!(before, last, "subscriber {number} at {position} on server {n}");
                    last = next;
                }
                self.copies.lock().unwrap().insert(number, last);
                // Some subscribers are slow.
                self.pause(number * 10).await;
            };
            if let SubscriptionError::MissingEvents { after } = error {
                assert_eq!(after, position);
                self.missing.fetch_add(1, Ordering::Relaxed);
                copy = None;
            } else {
                self.continued.fetch_add(1, Ordering::Relaxed);
                copy = Some((last, position));
                self.pause(50).await;
            }
        }
    }

    /// Waits for one command after the other on server `n`.
    async fn wait(&self, n: u64) {
        let mut known = 0;
        for wait in 0..u64::MAX {
            let node = self.node(n);
            self.waits.lock().unwrap().insert(n, (wait, node.clone(), known));
            let newer = |links: &Links| (links.at > known).then_some(links.at);
            let (local, timeout) = (Freshness::AtIndex(0), Duration::from_secs(5));
            let found = node.wait_until_with(local, timeout, newer).await;
            self.waits.lock().unwrap().remove(&n);
            match found {
                Ok(at) => {
                    known = at;
                    self.waited.fetch_add(1, Ordering::Relaxed);
                }
                Err(ReadError::ConditionNotMet) => {}
                Err(_) => self.pause(50).await,
            }
        }
    }

    /// Fails if a caller still waits 20 ms after its condition has become true.
    async fn check_waits(&self) {
        let mut late = BTreeMap::new();
        loop {
            self.pause(20).await;
            let waits = self.waits.lock().unwrap();
            let holds = |node: &Node<Links>, known: u64| node.read_stale(|links| links.at > known);
            let due = waits.iter().filter(|(_, (_, node, known))| holds(node, *known));
            let due: BTreeMap<u64, u64> = due.map(|(n, (wait, ..))| (*n, *wait)).collect();
            let forgotten = due.iter().find(|(n, wait)| late.get(*n) == Some(*wait));
            assert_eq!(forgotten, None, "the condition of a caller is true");
            late = due;
        }
    }
}

/// A cluster with subscribers and waiting callers.
struct Test {
    machines: Machines,
    world: Arc<World>,
    rng: Rng,
}

async fn start(machines: &Machines, n: u64) -> Node<Links> {
    let node = Node::builder(machines.sim.process(n), Links::default())
        .data_dir("data")
        .transport(machines.transport(n))
        .cluster(SERVERS.map(address))
        .configure(|config| {
            config.snapshot_after_entries = 30;
            config.trailing_entries = 10;
            config.min_snapshot_interval = Duration::ZERO;
            config.request_timeout = Duration::from_secs(3);
        });
    node.start().await.unwrap()
}

impl Test {
    async fn new(sim: Sim, seed: u64) -> Self {
        let machines = Machines { sim: sim.clone(), network: Network::new(sim.process(0)) };
        let mut nodes = BTreeMap::new();
        for n in SERVERS {
            nodes.insert(n, start(&machines, n).await);
        }
        nodes[&1].ready(Duration::from_secs(60)).await.unwrap();
        let world = Arc::new(World {
            runtime: sim.process(0),
            nodes: Mutex::new(nodes),
            copies: Mutex::default(),
            waits: Mutex::default(),
            continued: AtomicU64::new(0),
            missing: AtomicU64::new(0),
            waited: AtomicU64::new(0),
        });
        for number in 0..SUBSCRIBERS {
            let world = Arc::clone(&world);
            sim.process(0).spawn(Box::pin(async move { world.follow(number).await }));
        }
        for n in SERVERS {
            let world = Arc::clone(&world);
            sim.process(0).spawn(Box::pin(async move { world.wait(n).await }));
        }
        let checked = Arc::clone(&world);
        sim.process(0).spawn(Box::pin(async move { checked.check_waits().await }));
        Self { machines, world, rng: Rng::with_seed(seed) }
    }

    /// Proposes commands on any server. Some fail because of the faults.
    async fn write(&mut self, count: usize) {
        for _ in 0..count {
            let node = self.world.node(self.rng.u64(1..=3));
            let _ = node.propose(&self.rng.u64(0..4)).await;
            self.world.pause(self.rng.u64(0..20)).await;
        }
    }

    async fn restart(&mut self, n: u64) {
        let node = start(&self.machines, n).await;
        self.world.nodes.lock().unwrap().insert(n, node);
    }

    /// Disturbs a server while commands are proposed.
    async fn disturb(&mut self) {
        let (n, count) = (self.rng.u64(1..=3), self.rng.usize(0..60));
        let raft = self.world.node(n).raft().clone();
        match self.rng.u8(0..5) {
            0 => {
                self.machines.sim.kill(n);
                self.write(count).await;
                self.restart(n).await;
            }
            1 => {
                self.machines.sim.exit(n);
                self.restart(n).await;
            }
            2 => {
                self.machines.network.isolate(&address(n));
                self.write(count).await;
                self.machines.network.heal();
            }
            3 => drop(raft.transfer_leadership(raft.id()).await),
            _ => {
                let mut backup = Vec::new();
                if raft.backup(&mut backup).await.is_ok() {
                    self.write(count).await;
                    // It fails if the leader changes.
                    let _ = raft.restore(Box::pin(Cursor::new(backup))).await;
                }
            }
        }
        self.write(10).await;
    }

    /// Checks that all subscribers know the last command soon after the last fault.
    async fn finish(mut self) -> Arc<World> {
        for n in SERVERS {
            self.world.node(n).ready(Duration::from_secs(60)).await.unwrap();
        }
        self.write(3).await;
        let node = self.world.node(1);
        for _ in 0..200 {
            self.world.pause(100).await;
            let last = node.read_stale(|links| links.last);
            let copies = self.world.copies.lock().unwrap();
            if copies.len() as u64 == SUBSCRIBERS && copies.values().all(|copy| *copy == last) {
                drop(copies);
                return self.world;
            }
        }
        panic!("the copies differ: {:?}", self.world.copies.lock().unwrap());
    }
}

#[test]
fn no_change_is_missed_or_repeated() {
    let mut totals = [0; 3];
    let seeds = crate::harness::seeds(20);
    for seed in seeds.clone() {
        let sim = Sim::new(seed);
        let machines = sim.clone();
        let test = async move {
            let mut test = Test::new(machines, seed).await;
            for _ in 0..10 {
                test.disturb().await;
            }
            test.finish().await
        };
        let world = sim.run_until(Duration::from_secs(3_600), test);
        let world = world.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let counts = [&world.continued, &world.missing, &world.waited];
        for (total, count) in totals.iter_mut().zip(counts) {
            *total += count.load(Ordering::Relaxed);
        }
    }
    assert!(totals.iter().all(|total| *total > seeds.end), "{totals:?}");
}
