//! Servers with the default timeouts, whose links, disks and state machines a test can break.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{ByteReader, Runtime as _};
use kontiki::storage::{
    Entry, LogReader, LogStore, MemoryLogStore, MemorySnapshotStore, Recovered, SnapshotMeta,
    StorageError, WriteBatch,
};
use kontiki::transport::{Inbox, Message, Peer, Transport, TransportError};
use kontiki::{
    BoxError, Bytes, Command, Config, GroupId, Health, Member, NodeId, Parts, Raft, Snapshot,
    StateMachine, typed,
};
use kontiki_transport_memory::Network;
use serde_json::Value;

use crate::operator::stops::{api, json, pause};
use crate::operator::{Nothing, address, id};

pub(super) const FOREVER: u64 = u64::MAX;

/// The faults of one server. Times are in milliseconds.
#[derive(Default)]
pub(super) struct Faults {
    pub(super) apply_ms: u64,
    pub(super) fsync_ms: u64,
    pub(super) read_ms: u64,
    pub(super) is_full: bool,
    /// The servers that its messages do not reach.
    pub(super) blocked: Vec<u64>,
}

pub(super) struct Cluster {
    pub(super) sim: Sim,
    network: Network,
    servers: Vec<(Raft, Arc<Mutex<Faults>>)>,
}

/// Runs a test with an idle cluster that server 1 leads.
pub(super) fn run<F>(voters: u64, test: impl FnOnce(Cluster) -> F + Send + 'static)
where
    F: Future<Output = ()> + Send,
{
    crate::operator::stops::run(|sim| async move {
        let mut cluster =
            Cluster { network: Network::new(sim.process(0)), sim, servers: Vec::new() };
        let member = |n| Member::voter(id(n), address(n)).with_name(format!("n{n}"));
        for _ in 0..voters {
            let members = (1..=voters).map(member).collect();
            cluster.start().await.bootstrap(members, "test").await.unwrap();
        }
        cluster.pause(5_000).await;
        cluster.raft(1).transfer_leadership(id(1)).await.unwrap();

        // The results of these checks must not hide a later fault.
        for n in 1..=voters {
            cluster.raft(n).may_stop(Duration::from_secs(10)).await.unwrap();
        }
        cluster.pause(5_000).await;
        test(cluster).await;
    });
}

impl Cluster {
    /// Starts the next server.
    pub(super) async fn start(&mut self) -> &Raft {
        let n = self.servers.len() as u64 + 1;
        let mut config = Config::default();
        (config.id, config.name, config.address) = (Some(id(n)), format!("n{n}"), address(n));
        // A follower that has missed entries gets them from the disk.
        config.max_log_cache_bytes = 10_000;
        let shared = Faulty { inner: (), faults: Arc::default(), process: self.sim.process(n) };
        let parts = Parts {
            config,
            group: GroupId::default(),
            runtime: self.sim.process(n),
            transport: Arc::new(
                shared.wrap::<Arc<dyn Transport>>(self.network.endpoint(address(n))),
            ),
            log: Box::new(shared.wrap(MemoryLogStore::new())),
            snapshots: Arc::new(MemorySnapshotStore::new()),
            state_machine: Box::new(shared.wrap(typed::machine(Nothing).0)),
        };
        self.servers.push((Raft::start(parts).await.unwrap(), shared.faults));
        self.raft(n)
    }

    pub(super) fn raft(&self, n: u64) -> &Raft {
        &self.servers[n as usize - 1].0
    }

    pub(super) fn set(&self, servers: &[u64], change: impl Fn(&mut Faults)) {
        servers.iter().for_each(|n| change(&mut self.servers[*n as usize - 1].1.lock().unwrap()));
    }

    pub(super) async fn pause(&self, ms: u64) {
        pause(&self.sim, ms).await;
    }

    pub(super) async fn write(&self, n: u64) -> bool {
        self.raft(n).propose(vec![0; 1_000]).await.is_ok()
    }

    pub(super) async fn get(&self, n: u64, path: &str) -> Value {
        json(&api(self.raft(n)), &format!("/v1/kontiki/{path}")).await.1
    }

    pub(super) fn health(&self, n: u64) -> Health {
        self.raft(n).status().health()
    }

    /// Returns in how many of 200 probes, over 20 seconds, a server is ready.
    pub(super) async fn ready_probes(&self, n: u64) -> usize {
        let mut ready = 0;
        for _ in 0..200 {
            self.pause(100).await;
            ready += usize::from(self.health(n) == Health::Ready);
        }
        ready
    }

    /// Lets a client write at a server until the test ends.
    pub(super) fn load(&self, n: u64) {
        let (raft, sim) = (self.raft(n).clone(), self.sim.clone());
        self.sim.process(0).spawn(Box::pin(async move {
            loop {
                let _ = raft.propose("x").await;
                pause(&sim, 200).await;
            }
        }));
    }
}

/// A part of a server.
struct Faulty<T> {
    inner: T,
    faults: Arc<Mutex<Faults>>,
    process: Arc<SimProcess>,
}

impl<T> Faulty<T> {
    fn wrap<U>(&self, inner: U) -> Faulty<U> {
        Faulty { inner, faults: self.faults.clone(), process: self.process.clone() }
    }

    fn delay(&self, ms: fn(&Faults) -> u64) -> impl Future<Output = ()> + Send + use<T> {
        let (Faulty { faults, process, .. }, mut waited) = (self.wrap(()), 0);
        async move {
            while waited < ms(&faults.lock().unwrap()) {
                process.timer(process.now() + Duration::from_millis(20)).await;
                waited += 20;
            }
        }
    }
}

#[async_trait]
impl LogStore for Faulty<MemoryLogStore> {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        self.inner.recover().await
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        if batch.sync {
            self.delay(|faults| faults.fsync_ms).await;
        }
        self.inner.write(batch).await
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(self.wrap(self.inner.reader()))
    }

    fn is_full(&self) -> bool {
        self.faults.lock().unwrap().is_full
    }
}

#[async_trait]
impl LogReader for Faulty<Arc<dyn LogReader>> {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        self.delay(|faults| faults.read_ms).await;
        self.inner.read(indexes, max_bytes).await
    }
}

#[async_trait]
impl StateMachine for Faulty<Box<dyn StateMachine>> {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.delay(|faults| faults.apply_ms).await;
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.inner.snapshot().await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        self.inner.restore(meta, from).await
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[async_trait]
impl Transport for Faulty<Arc<dyn Transport>> {
    fn attach(&self, inbox: Arc<dyn Inbox>) {
        self.inner.attach(inbox);
    }

    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        let is_blocked =
            self.faults.lock().unwrap().blocked.iter().any(|n| peer.id == Some(id(*n)));
        if is_blocked { Ok(()) } else { self.inner.send(peer, message) }
    }

    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        self.inner.send_stream(peer, head, body).await
    }

    fn disconnect(&self, group: GroupId, peer: NodeId) {
        self.inner.disconnect(group, peer);
    }

    async fn detach(&self, group: GroupId) {
        self.inner.detach(group).await;
    }
}
