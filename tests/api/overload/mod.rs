//! More commands than the state machine can apply, and calls during an outage. All tests run in
//! virtual time, with the default timeouts.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{Either, join_all, select};
use futures::io::AsyncWrite;
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore, SnapshotMeta};
use kontiki::{
    BoxError, Command, Config, LogId, LogTime, Parts, ProposeError, Raft, Snapshot, StateMachine,
};

use crate::harness::{Cluster, id, member};
use crate::network::TestNetwork;

#[cfg(feature = "slow-tests")]
mod bursts;
mod outages;
#[cfg(feature = "slow-tests")]
mod slow_links;
#[cfg(feature = "slow-tests")]
mod spikes;

pub(crate) const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Returns a command whose `apply` takes this time.
pub(crate) fn command(cost: Duration) -> Bytes {
    cost.as_micros().to_string().into()
}

/// A state machine that needs as long as its commands say.
#[derive(Clone)]
pub(crate) struct Slow {
    runtime: Arc<dyn Runtime>,
    slowdown: f64,
    call_cost: Duration,
    /// The time for each command, in addition to what the command says.
    command_cost: Duration,
    deadline: Option<LogTime>,
    applied: Arc<AtomicUsize>,
    expired: Arc<AtomicUsize>,
}

impl Slow {
    pub(crate) fn new(runtime: Arc<dyn Runtime>) -> Self {
        Self {
            runtime,
            slowdown: 1.0,
            call_cost: Duration::ZERO,
            command_cost: Duration::ZERO,
            deadline: None,
            applied: Arc::default(),
            expired: Arc::default(),
        }
    }
}

#[async_trait]
impl StateMachine for Slow {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut cost = self.call_cost;
        for command in &commands {
            cost += self.command_cost;
            cost += Duration::from_micros(str::from_utf8(&command.data)?.parse()?);
        }

        self.runtime.timer(self.runtime.now() + cost.mul_f64(self.slowdown)).await;
        self.applied.fetch_add(commands.len(), Ordering::Relaxed);
        Ok(vec![Bytes::new(); commands.len()])
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.deadline
    }

    async fn expire(&mut self, _: LogId, _: LogTime) -> Result<(), BoxError> {
        self.deadline = None;
        self.expired.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(self.clone()))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[async_trait]
impl Snapshot for Slow {
    async fn write_to(
        self: Box<Self>,
        _: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Runs a test without and with `exactly_once`.
fn run<F>(test: impl Fn(Cluster) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    for exactly_once in [false, true] {
        println!("exactly_once: {exactly_once}");
        let sim = Sim::new(1);
        let mut cluster = Cluster::new(sim.process(0), TestNetwork::memory(sim.process(0)));
        cluster.config = Config::default();
        cluster.config.exactly_once = exactly_once;
        sim.run_until(3_600 * SECOND, test(cluster)).unwrap();
    }
}

/// Three servers with a [`Slow`] state machine. The first one leads.
struct Servers {
    cluster: Cluster,
    rafts: Vec<Raft>,
    machines: Vec<Slow>,
}

/// Clients in an open loop.
#[derive(Clone, Copy)]
struct Clients {
    cost: Duration,
    /// If this is not 0, commands have this size, and their `cost` is that of the network.
    bytes: usize,
    /// The offered load, relative to the capacity.
    load: f64,
    /// The indexes of the servers that receive the commands in turns.
    servers: &'static [usize],
    /// The time after which a client drops its call.
    patience: Duration,
    attempts: usize,
}

const CLIENTS: Clients = Clients {
    cost: Duration::from_millis(10),
    bytes: 0,
    load: 3.0,
    servers: &[0, 1, 2],
    patience: Duration::from_secs(60),
    attempts: 1,
};

impl Clients {
    fn command(&self) -> Bytes {
        if self.bytes == 0 { command(self.cost) } else { vec![b'0'; self.bytes].into() }
    }
}

#[derive(Clone, Debug, Default)]
struct Tally {
    /// The successful commands at each server.
    applied: [usize; 3],
    refused: usize,
    abandoned: usize,
    other_errors: Vec<ProposeError>,
    slowest: Duration,
}

impl Tally {
    fn successes(&self) -> usize {
        self.applied.iter().sum()
    }

    fn record<T>(&mut self, server: usize, result: Result<T, ProposeError>) {
        match result {
            Ok(_) => self.applied[server] += 1,
            Err(ProposeError::Overloaded { .. }) => self.refused += 1,
            Err(error) => self.other_errors.push(error),
        }
    }

    fn failures(&self) -> usize {
        self.refused + self.abandoned + self.other_errors.len()
    }
}

/// The results of some clients, which grow until their last call has ended.
#[derive(Clone, Default)]
struct Results(Arc<Mutex<Tally>>);

impl Results {
    fn now(&self) -> Tally {
        self.0.lock().unwrap().clone()
    }
}

impl Servers {
    async fn start(cluster: Cluster) -> Self {
        Self::start_with(cluster, |_, _| {}).await
    }

    /// `change` receives the index of each server and its state machine.
    async fn start_with(cluster: Cluster, change: impl Fn(usize, &mut Slow)) -> Self {
        cluster.delay_messages(1);
        let mut rafts = Vec::new();
        let mut machines = Vec::new();
        for n in 1..=3 {
            let mut machine = Slow::new(Arc::clone(&cluster.runtime));
            change(rafts.len(), &mut machine);
            machines.push(machine.clone());

            let parts = cluster.parts(n, &MemoryLogStore::new(), &MemorySnapshotStore::new());
            let raft = Raft::start(Parts { state_machine: Box::new(machine), ..parts }).await;
            let raft = raft.unwrap();
            raft.bootstrap((1..=3).map(member).collect(), "test").await.unwrap();
            rafts.push(raft);
        }

        cluster.pause(4_000).await;
        rafts[0].transfer_leadership(id(1)).await.unwrap();
        cluster.pause(1_000).await;
        Self { cluster, rafts, machines }
    }

    /// Starts calls for some seconds, and does not wait for the last ones.
    async fn offer(&self, clients: Clients, seconds: u32) -> Results {
        let runtime = &self.cluster.runtime;
        let results = Results::default();
        let interval = clients.cost.div_f64(clients.load);
        let end = runtime.now() + seconds * SECOND;

        let mut servers = clients.servers.iter().copied().cycle();
        let mut next_call = runtime.now();
        while runtime.now() < end {
            while next_call <= runtime.now() {
                self.spawn_client(clients, servers.next().unwrap(), results.clone());
                next_call += interval;
            }
            self.cluster.pause(10).await;
        }
        results
    }

    fn spawn_client(&self, clients: Clients, server: usize, results: Results) {
        let raft = self.rafts[server].clone();
        let runtime = Arc::clone(&self.cluster.runtime);
        self.cluster.spawn(async move {
            for _ in 0..clients.attempts {
                let began = runtime.now();
                let call = Box::pin(raft.propose(clients.command()));
                let outcome = select(call, runtime.timer(began + clients.patience)).await;

                let mut tally = results.0.lock().unwrap();
                tally.slowest = tally.slowest.max(runtime.now() - began);
                match outcome {
                    Either::Left((result @ Ok(_), _)) => return tally.record(server, result),
                    Either::Left((result, _)) => tally.record(server, result),
                    Either::Right(_) => tally.abandoned += 1,
                }
            }
        });
    }

    /// Proposes commands at once, and waits for all of them.
    async fn burst(&self, server: usize, count: usize, cost: Duration) -> Tally {
        let calls = (0..count).map(|_| self.rafts[server].propose(command(cost)));
        let mut tally = Tally::default();
        for result in join_all(calls).await {
            tally.record(server, result);
        }
        tally
    }

    /// Returns the number of commands that the first server has applied.
    fn applied(&self) -> usize {
        self.machines[0].applied.load(Ordering::Relaxed)
    }
}
