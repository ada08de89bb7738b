//! Runs a cluster in one process, on any runtime.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki::runtime::sim::Sim;
use kontiki::runtime::{AsyncStd, BoxFuture, Runtime, Smol, Tokio};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::typed::{self, Node, Publish, Shared, State};
use kontiki::{
    Change, Config, GroupId, LogId, Member, NodeId, Parts, Raft, RaftRole, Role, Status,
};
use kontiki_conformance::TestRuntime;
use kontiki_transport_memory::Faults;

use crate::network::TestNetwork;
use crate::sockets::{Kind, Sockets};
use crate::stores::{FaultyLog, FaultySnapshots, LogFaults};

/// A line that stops every server.
pub(crate) const POISON: &str = "poison";

/// All applied lines, in order.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Journal(pub(crate) Vec<String>);

impl State for Journal {
    type Command = String;
    type Response = usize;

    fn apply(&mut self, _: LogId, line: String) -> usize {
        assert_ne!(line, POISON);
        Self::publish(line.clone());
        self.0.push(line);
        self.0.len()
    }
}

impl Publish for Journal {
    type Event = String;
}

pub(crate) struct Server {
    pub(crate) raft: Raft,
    pub(crate) journal: Shared<Journal>,
    pub(crate) log: MemoryLogStore,
    pub(crate) snapshots: MemorySnapshotStore,
}

pub(crate) struct Cluster {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) network: TestNetwork,
    pub(crate) config: Config,
    pub(crate) servers: BTreeMap<u64, Server>,
    pub(crate) logs: Arc<LogFaults>,
}

type Test = fn(Cluster) -> Pin<Box<dyn Future<Output = ()> + Send>>;

pub(crate) fn on_smol(test: Test) {
    smol::block_on(in_memory(TestRuntime::fast_forward(Smol::new()), test));
}

pub(crate) fn on_async_std(test: Test) {
    async_std::task::block_on(in_memory(TestRuntime::fast_forward(AsyncStd::new()), test));
}

pub(crate) fn on_tokio(test: Test) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let adapter = Tokio::new(runtime.handle().clone());
    runtime.block_on(in_memory(TestRuntime::fast_forward(adapter), test));
}

pub(crate) fn on_sim(test: Test) {
    on_sim_with_seed(42, test);
}

pub(crate) fn on_sim_with_seed(seed: u64, test: Test) {
    let sim = Sim::new(seed);
    let runtime: Arc<dyn Runtime> = sim.process(0);
    let network = TestNetwork::memory(Arc::clone(&runtime));
    let cluster = Cluster::new(runtime, network);
    sim.run_until(Duration::from_secs(3_600), test(cluster)).unwrap();
}

/// Returns the first `count` seeds with the feature `slow-tests`, and otherwise a quarter of them.
pub(crate) fn seeds(count: u64) -> std::ops::Range<u64> {
    0..if cfg!(feature = "slow-tests") { count } else { count.div_ceil(4) }
}

pub(crate) fn on_custom_transport(test: Test) {
    let sim = Sim::new(43);
    let cluster = Cluster::new(sim.process(0), TestNetwork::custom());
    sim.run_until(Duration::from_secs(600), test(cluster)).unwrap();
}

pub(crate) fn on_tcp(test: Test) {
    let sim = Sim::new(44);
    let cluster = Cluster::new(sim.process(0), TestNetwork::tcp(sim.process(0)));
    sim.run_until(Duration::from_secs(600), test(cluster)).unwrap();
}

pub(crate) fn http_on_smol(test: Test) {
    smol::block_on(over_sockets(Kind::Http, TestRuntime::new(Smol::new()), test));
}

pub(crate) fn http_on_async_std(test: Test) {
    async_std::task::block_on(over_sockets(Kind::Http, TestRuntime::new(AsyncStd::new()), test));
}

pub(crate) fn http_on_tokio(test: Test) {
    over_sockets_on_tokio(Kind::Http, test);
}

pub(crate) fn quic_on_smol(test: Test) {
    smol::block_on(over_sockets(Kind::Quic, TestRuntime::new(Smol::new()), test));
}

pub(crate) fn quic_on_tokio(test: Test) {
    over_sockets_on_tokio(Kind::Quic, test);
}

fn over_sockets_on_tokio(kind: Kind, test: Test) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let adapter = Tokio::new(runtime.handle().clone());
    runtime.block_on(over_sockets(kind, TestRuntime::new(adapter), test));
}

async fn over_sockets(kind: Kind, runtime: TestRuntime, test: Test) {
    let network = TestNetwork::sockets(Sockets::new(kind, runtime.clone()));
    run(runtime, network, test).await;
}

async fn in_memory(runtime: TestRuntime, test: Test) {
    let network = TestNetwork::memory(Arc::new(runtime.clone()));
    run(runtime, network, test).await;
}

/// Runs a test on a real executor, and fails it after two minutes on the clock of the runtime.
async fn run(runtime: TestRuntime, network: TestNetwork, test: Test) {
    let test = test(Cluster::new(Arc::new(runtime.clone()), network));
    let timeout = async {
        runtime.timer(runtime.now() + Duration::from_secs(120)).await;
        panic!("the test timed out");
    };
    runtime.run(smol::future::or(test, timeout)).await;
}

pub(crate) fn address(n: u64) -> String {
    format!("server-{n}")
}

pub(crate) fn id(n: u64) -> NodeId {
    NodeId::from(n)
}

pub(crate) fn member(n: u64) -> Member {
    Member::voter(id(n), address(n)).with_name(format!("n{n}"))
}

impl Cluster {
    pub(crate) fn new(runtime: Arc<dyn Runtime>, network: TestNetwork) -> Self {
        let mut config = Config::default();
        config.tick = Duration::from_millis(10);
        config.heartbeat_interval = Duration::from_millis(30);
        config.election_timeout = Duration::from_millis(300);
        config.request_timeout = Duration::from_secs(3);
        config.min_snapshot_interval = Duration::ZERO;
        Self { runtime, network, config, servers: BTreeMap::new(), logs: Arc::default() }
    }

    pub(crate) fn parts(
        &self,
        n: u64,
        log: &MemoryLogStore,
        snapshots: &MemorySnapshotStore,
    ) -> Parts {
        self.parts_at(n, address(n), log, snapshots)
    }

    fn parts_at(
        &self,
        n: u64,
        address: String,
        log: &MemoryLogStore,
        snapshots: &MemorySnapshotStore,
    ) -> Parts {
        let mut config = self.config.clone();
        config.id = Some(id(n));
        config.name = format!("n{n}");
        config.address.clone_from(&address);
        let log = FaultyLog {
            log: log.clone(),
            server: n,
            faults: Arc::clone(&self.logs),
            runtime: Arc::clone(&self.runtime),
        };
        Parts {
            config,
            group: GroupId::default(),
            runtime: Arc::clone(&self.runtime),
            transport: self.network.endpoint(address),
            log: Box::new(log),
            snapshots: Arc::new(snapshots.clone()),
            state_machine: typed::machine(Journal::default()).0,
        }
    }

    /// Starts or restarts server `n` at its default address. A restart keeps the stores.
    pub(crate) async fn start(&mut self, n: u64) {
        self.start_at(n, address(n)).await;
    }

    /// Starts or restarts server `n` at `address`. A restart keeps the stores.
    pub(crate) async fn start_at(&mut self, n: u64, address: String) {
        let (log, snapshots) = match self.servers.remove(&n) {
            Some(old) => {
                let _ = old.raft.shutdown().await;
                // The transport frees its address when its task runs next.
                self.pause(1).await;
                (old.log, old.snapshots)
            }
            None => (MemoryLogStore::new(), MemorySnapshotStore::new()),
        };
        let (state_machine, journal) = typed::machine(Journal::default());
        let parts = Parts { state_machine, ..self.parts_at(n, address, &log, &snapshots) };
        let raft = Raft::start(parts).await.unwrap();
        self.servers.insert(n, Server { raft, journal, log, snapshots });
    }

    /// Starts server `n` with the state `initial`. It does not become one of `servers`.
    pub(crate) async fn start_with<S: State>(&self, n: u64, initial: S) -> Node<S> {
        let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
        let (state_machine, state) = typed::machine(initial);
        let parts = Parts { state_machine, ..self.parts(n, &log, &snapshots) };
        Node::new(Raft::start(parts).await.unwrap(), state)
    }

    /// Starts `count` servers, forms a cluster of them and returns the leader.
    pub(crate) async fn form(&mut self, count: u64) -> u64 {
        let members: Vec<Member> = (1..=count).map(member).collect();
        for n in 1..=count {
            self.start(n).await;
        }
        for n in 1..=count {
            self.raft(n).bootstrap(members.clone(), "test").await.unwrap();
        }
        self.leader().await
    }

    /// Forms a cluster that server 1 leads. `change` replaces some of the parts of that server.
    pub(crate) async fn form_with(&mut self, count: u64, change: impl FnOnce(Parts) -> Parts) {
        let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
        let (state_machine, journal) = typed::machine(Journal::default());
        let parts = Parts { state_machine, ..self.parts(1, &log, &snapshots) };
        let raft = Raft::start(change(parts)).await.unwrap();
        self.servers.insert(1, Server { raft, journal, log, snapshots });
        for n in 2..=count {
            self.start(n).await;
        }
        for n in 1..=count {
            let members = (1..=count).map(member).collect();
            self.raft(n).bootstrap(members, "test").await.unwrap();
        }
        self.leader().await;
        self.pause(1_000).await;
        self.raft(1).transfer_leadership(id(1)).await.unwrap();
        // The new leader hears of all servers.
        self.pause(100).await;
    }

    /// Forms a cluster of at least three servers, of which each has led, passed the check before a
    /// stop, taken a snapshot and restarted. Returns the leader, server 1, which restarts last.
    pub(crate) async fn form_with_past(&mut self, count: u64) -> u64 {
        const WAIT: Duration = Duration::from_secs(10);

        self.form(count).await;
        for n in (1..=count).rev() {
            self.pause(500).await;
            let raft = self.raft(n);
            raft.transfer_leadership(id(n)).await.unwrap();
            raft.may_stop(WAIT).await.unwrap();
            raft.snapshot().await.unwrap();
            self.start(n).await;
        }

        self.pause(500).await;
        self.raft(1).transfer_leadership(id(1)).await.unwrap();
        self.raft(2).may_stop(WAIT).await.unwrap();
        self.pause(100).await;
        1
    }

    /// Forms a cluster that server 1 leads, and returns the snapshot store of that server.
    pub(crate) async fn form_with_faults(&mut self, count: u64) -> Arc<FaultySnapshots> {
        let store = Arc::new(FaultySnapshots::new(&self.runtime));
        let snapshots = Arc::clone(&store);
        self.form_with(count, |parts| Parts { snapshots, ..parts }).await;
        store
    }

    /// Starts servers that join as learners, and waits until they have acknowledged entries.
    pub(crate) async fn add_learners(&mut self, leader: u64, learners: &[u64]) {
        self.config.role = Role::Learner;
        for &n in learners {
            self.start(n).await;
            self.raft(n).join(&[address(leader)]).await.unwrap();
            self.write(n, "x").await;
        }
    }

    /// Lets all servers that start later belong to one zone.
    pub(crate) fn use_one_zone(&mut self) {
        self.config.metadata = [("zone".to_owned(), "a".to_owned())].into();
    }

    pub(crate) fn raft(&self, n: u64) -> Raft {
        self.servers[&n].raft.clone()
    }

    pub(crate) fn node(&self, n: u64) -> Node<Journal> {
        Node::new(self.raft(n), self.servers[&n].journal.clone())
    }

    pub(crate) fn lines(&self, n: u64) -> Vec<String> {
        self.servers[&n].journal.read(|journal| journal.0.clone())
    }

    pub(crate) async fn write(&self, n: u64, line: &str) -> usize {
        self.node(n).propose(&line.to_owned()).await.unwrap()
    }

    /// Writes `lines` lines of `bytes` bytes at server 1.
    pub(crate) async fn fill(&self, lines: usize, bytes: usize) {
        for _ in 0..lines {
            self.write(1, &"x".repeat(bytes)).await;
        }
    }

    /// Writes a line, and returns a backup that contains it.
    pub(crate) async fn back_up(&self, n: u64, line: &str) -> Vec<u8> {
        self.write(n, line).await;
        let mut backup = Vec::new();
        self.raft(n).backup(&mut backup).await.unwrap();
        backup
    }

    pub(crate) async fn change(&self, at: u64, change: Change) {
        self.raft(at).change_membership(change).await.unwrap();
    }

    /// Returns the role of server `n` in the membership of server `at`.
    pub(crate) fn role(&self, at: u64, n: u64) -> Option<Role> {
        self.raft(at).status().membership.member(id(n)).map(|member| member.role)
    }

    /// Delays all messages by this time.
    pub(crate) fn delay_messages(&self, ms: u64) {
        let delay = Duration::from_millis(ms)..Duration::from_millis(ms + 1);
        self.network.set_faults(Faults { delay, ..Faults::default() });
    }

    /// Polls every few milliseconds until `holds` returns `true`. `what` describes the condition.
    pub(crate) async fn until(&self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        for _ in 0..4_000 {
            if holds(self) {
                return;
            }
            self.pause(5).await;
        }
        panic!("timed out waiting until {what}: {:#?}", self.statuses());
    }

    pub(crate) async fn pause(&self, ms: u64) {
        self.runtime.timer(self.runtime.now() + Duration::from_millis(ms)).await;
    }

    /// Waits for a leader that can serve and has the highest term, and returns its number.
    pub(crate) async fn leader(&self) -> u64 {
        let mut found = 0;
        self.until("a leader is ready to serve", |cluster| {
            let term = cluster.statuses().iter().map(|(_, status)| status.term).max();
            let leader = cluster.statuses().into_iter().find(|(_, status)| {
                status.role == RaftRole::Leader && status.can_serve && Some(status.term) == term
            });
            found = leader.map_or(0, |(n, _)| n);
            found != 0
        })
        .await;
        found
    }

    /// Waits until the members have announced their versions, and the cluster uses the newest one.
    /// Both change the membership.
    pub(crate) async fn settle(&self, n: u64) {
        let is_settled = |cluster: &Self| {
            let membership = cluster.raft(n).status().membership;
            membership.members().all(|member| member.version == membership.version())
        };
        self.until("the newest version is active", is_settled).await;
    }

    fn statuses(&self) -> Vec<(u64, Status)> {
        self.servers.iter().map(|(n, server)| (*n, server.raft.status())).collect()
    }

    pub(crate) fn others(&self, n: u64) -> Vec<u64> {
        self.servers.keys().copied().filter(|other| *other != n).collect()
    }

    /// Spawns a future. Returns a flag that becomes `true` when the future has ended.
    pub(crate) fn spawn(
        &self,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> Arc<AtomicBool> {
        let done = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&done);
        let task: BoxFuture<'static> = Box::pin(async move {
            future.await;
            flag.store(true, Ordering::SeqCst);
        });
        self.runtime.spawn(task);
        done
    }
}
