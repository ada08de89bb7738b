//! Kills a server before and after each operation on its stores, while it forms or joins a cluster
//! or takes or installs a snapshot. After a restart, the server must have everything that it
//! acknowledged, and must complete the interrupted operation.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::io::AsyncWrite;
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::{
    LogReader, LogStore, MemoryLogStore, MemorySnapshotStore, Recovered, SnapshotMeta,
    SnapshotSink, SnapshotStore, StorageError, WriteBatch,
};
use kontiki::typed::{self, Node, Shared, State};
use kontiki::{
    BoxError, Command, Config, GroupId, JoinError, LogId, Member, Parts, Raft, Role, Snapshot,
    StateMachine,
};
use kontiki_transport_memory::Network;

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Journal(Vec<u64>);

impl State for Journal {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _: LogId, line: u64) {
        self.0.push(line);
    }
}

/// Kills a process after a given number of steps. There is one step before and one after each store
/// operation.
#[derive(Clone)]
struct CrashInjector {
    sim: Sim,
    process: u64,
    steps_left: Arc<AtomicI64>,
}

impl CrashInjector {
    async fn step(&self) -> Result<(), StorageError> {
        if self.steps_left.fetch_sub(1, Ordering::SeqCst) != 0 {
            return Ok(());
        }
        self.sim.kill(self.process);
        // A task of the killed process is never polled again. A task of another process that
        // streams to this store continues, and receives the error.
        let mut again = false;
        std::future::poll_fn(|cx| {
            cx.waker().wake_by_ref();
            if std::mem::replace(&mut again, true) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        Err(StorageError::Poisoned)
    }
}

struct CrashingLog(MemoryLogStore, CrashInjector);

#[async_trait]
impl LogStore for CrashingLog {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        self.0.recover().await
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        self.1.step().await?;
        self.0.write(batch).await?;
        self.1.step().await?;
        Ok(())
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        self.0.reader()
    }
}

#[derive(Clone)]
struct CrashingSnapshots(MemorySnapshotStore, CrashInjector);

impl std::fmt::Debug for CrashingSnapshots {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

#[async_trait]
impl SnapshotStore for CrashingSnapshots {
    async fn create(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotSink>, StorageError> {
        Ok(Box::new(CrashingSink(self.0.create(meta).await?, self.1.clone())))
    }

    async fn list(&self) -> Result<Vec<SnapshotMeta>, StorageError> {
        self.0.list().await
    }

    async fn open(&self, meta: &SnapshotMeta, from: u64) -> Result<ByteReader, StorageError> {
        self.0.open(meta, from).await
    }

    async fn remove(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        self.1.step().await?;
        self.0.remove(meta).await?;
        self.1.step().await?;
        Ok(())
    }
}

struct CrashingSink(Box<dyn SnapshotSink>, CrashInjector);

#[async_trait]
impl SnapshotSink for CrashingSink {
    async fn commit(self: Box<Self>) -> Result<SnapshotMeta, StorageError> {
        self.1.step().await?;
        let meta = self.0.commit().await?;
        self.1.step().await?;
        Ok(meta)
    }
}

impl AsyncWrite for CrashingSink {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_close(cx)
    }
}

/// A state machine whose state and applied index survive crashes of its process.
#[derive(Clone)]
struct DurableStateMachine(Arc<Mutex<Vec<(LogId, u64)>>>, CrashInjector);

#[async_trait]
impl StateMachine for DurableStateMachine {
    async fn applied(&mut self) -> Result<LogId, BoxError> {
        let lines = self.0.lock().unwrap();
        Ok(lines.last().map_or_else(LogId::default, |(log_id, _)| *log_id))
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.1.step().await?;
        let line = |command: &Command| u64::from_le_bytes(command.data[..].try_into().unwrap());
        let lines = commands.iter().map(|command| (command.log_id, line(command)));
        self.0.lock().unwrap().extend(lines);
        self.1.step().await?;
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(EmptySnapshot))
    }

    /// A snapshot may have a higher index than the last command, because not all entries are
    /// commands. It never contains a command that this state machine has not applied.
    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

struct EmptySnapshot;

#[async_trait]
impl Snapshot for EmptySnapshot {
    async fn write_to(
        self: Box<Self>,
        _: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(())
    }
}

struct Server {
    /// `None` if the server was killed while it started.
    raft: Option<Raft>,
    journal: Shared<Journal>,
    log: MemoryLogStore,
    snapshots: MemorySnapshotStore,
}

/// Servers that each run in their own simulated process. Process 0 runs the test.
struct Cluster {
    sim: Sim,
    runtime: Arc<dyn Runtime>,
    network: Network,
    servers: BTreeMap<u64, Server>,
    /// The server that is killed.
    target: u64,
    /// The number of steps until the target is killed. Negative after that.
    steps_left: Arc<AtomicI64>,
    proposed: u64,
    acknowledged: Vec<u64>,
}

fn member(n: u64) -> Member {
    Member::voter(n.into(), format!("a{n}"))
}

impl Cluster {
    fn new(sim: &Sim, target: u64) -> Self {
        let runtime: Arc<dyn Runtime> = sim.process(0);
        Self {
            sim: sim.clone(),
            network: Network::new(Arc::clone(&runtime)),
            runtime,
            servers: BTreeMap::new(),
            target,
            steps_left: Arc::new(AtomicI64::new(i64::MAX)),
            proposed: 0,
            acknowledged: Vec::new(),
        }
    }

    async fn start(&mut self, n: u64) -> Option<Raft> {
        let (state_machine, journal) = typed::machine(Journal::default());
        self.start_with(n, state_machine, journal).await
    }

    /// Starts a server with the durable data of its stores. Returns `None` if the server is killed
    /// before it has started.
    async fn start_with(
        &mut self,
        n: u64,
        state_machine: Box<dyn StateMachine>,
        journal: Shared<Journal>,
    ) -> Option<Raft> {
        let (log, snapshots) = match self.servers.remove(&n) {
            Some(old) => (old.log.crash(0), old.snapshots),
            None => (MemoryLogStore::new(), MemorySnapshotStore::new()),
        };
        let unlimited = Arc::new(AtomicI64::new(i64::MAX));
        let steps_left = if n == self.target { Arc::clone(&self.steps_left) } else { unlimited };
        let crash = CrashInjector { sim: self.sim.clone(), process: n, steps_left };
        let mut config = Config::default();
        (config.id, config.address) = (Some(n.into()), format!("a{n}"));
        config.snapshot_after_entries = 5;
        config.trailing_entries = 1;
        config.min_snapshot_interval = Duration::ZERO;
        config.request_timeout = Duration::from_secs(3);
        let parts = Parts {
            config,
            group: GroupId::default(),
            runtime: self.sim.process(n),
            transport: self.network.endpoint(format!("a{n}")),
            log: Box::new(CrashingLog(log.clone(), crash.clone())),
            snapshots: Arc::new(CrashingSnapshots(snapshots.clone(), crash)),
            state_machine,
        };
        // Start the node in the server's own process, which may be killed.
        let (done, started) = oneshot::channel();
        self.sim.process(n).spawn(Box::pin(async move {
            let _ = done.send(Raft::start(parts).await);
        }));
        let raft = started.await.ok().map(Result::unwrap);
        self.servers.insert(n, Server { raft: raft.clone(), journal, log, snapshots });
        raft
    }

    /// Proposes the next line on server `n`. Returns `false` if that server has stopped.
    async fn write(&mut self, n: u64) -> bool {
        let server = &self.servers[&n];
        let Some(raft) = server.raft.clone() else { return false };
        self.proposed += 1;
        let node = Node::new(raft.clone(), server.journal.clone());
        if node.propose(&self.proposed).await.is_ok() {
            self.acknowledged.push(self.proposed);
        }
        raft.status().stop_reason.is_none()
    }

    /// Waits until the condition `holds`. Returns `false` if the server has stopped.
    async fn wait(&self, raft: &Raft, holds: impl Fn(&Self) -> bool) -> bool {
        for _ in 0..1_000 {
            if raft.status().stop_reason.is_some() {
                return false;
            }
            if holds(self) {
                return true;
            }
            self.runtime.timer(self.runtime.now() + Duration::from_millis(20)).await;
        }
        panic!("timed out waiting for a condition: {:#?}", raft.status());
    }

    fn lines(&self, n: u64) -> Vec<u64> {
        self.servers[&n].journal.read(|journal| journal.0.clone())
    }

    /// Checks that no acknowledged line is missing, and that no line was applied twice.
    fn check(&self, n: u64) {
        let lines = self.lines(n);
        assert!(lines.is_sorted_by(|a, b| a < b), "{lines:?}");
        let missing: Vec<_> =
            self.acknowledged.iter().filter(|line| !lines.contains(line)).collect();
        assert!(missing.is_empty(), "acknowledged lines {missing:?} are missing in {lines:?}");
    }

    /// Forms a cluster of `count` servers, and writes until the target has taken snapshots.
    async fn form(&mut self, count: u64) {
        let members: Vec<_> = (1..=count).map(member).collect();
        for n in 2..=count {
            self.start(n).await.unwrap().bootstrap(members.clone(), "test").await.unwrap();
        }
        while let target = self.target
            && self.acknowledged.len() < 14
        {
            let Some(raft) = self.start(target).await else { continue };
            if raft.status().cluster.is_nil()
                && raft.bootstrap(members.clone(), "test").await.is_err()
            {
                continue;
            }
            while self.acknowledged.len() < 14 && self.write(target).await {}
        }
        self.check(self.target);
    }

    /// Lets the target join a cluster of one other server.
    async fn join(&mut self) {
        let first = self.start(1).await.unwrap();
        first.bootstrap(vec![member(1)], "test").await.unwrap();
        for _ in 0..7 {
            assert!(self.write(1).await);
        }
        loop {
            let Some(raft) = self.start(self.target).await else { continue };
            match raft.join(&["a1".to_owned()]).await {
                Ok(()) | Err(JoinError::AlreadyInitialized) => {}
                Err(_) => continue,
            }
            let me = raft.id();
            let equal = |cluster: &Self| cluster.lines(1) == cluster.lines(cluster.target);
            let votes = |cluster: &Self| {
                let membership = raft.status().membership;
                membership.member(me).is_some_and(|member| member.role == Role::Voter)
                    && equal(cluster)
            };
            if self.wait(&raft, votes).await
                && self.write(self.target).await
                && self.wait(&raft, equal).await
            {
                break;
            }
        }
        self.check(1);
        self.check(self.target);
    }

    /// Writes to a cluster whose only server is the target, with a durable state machine.
    async fn run_durable(&mut self) {
        let state = Arc::default();
        let steps_left = Arc::clone(&self.steps_left);
        let crash = CrashInjector { sim: self.sim.clone(), process: 1, steps_left };
        while self.acknowledged.len() < 6 {
            let machine = Box::new(DurableStateMachine(Arc::clone(&state), crash.clone()));
            let (_, journal) = typed::machine(Journal::default());
            let Some(raft) = self.start_with(1, machine, journal).await else { continue };
            if raft.status().cluster.is_nil()
                && raft.bootstrap(vec![member(1)], "test").await.is_err()
            {
                continue;
            }
            while self.acknowledged.len() < 6 {
                self.proposed += 1;
                if raft.propose(self.proposed.to_le_bytes().to_vec()).await.is_err() {
                    break;
                }
                self.acknowledged.push(self.proposed);
            }
        }
        let state = state.lock().unwrap();
        assert!(state.is_sorted_by(|(a, x), (b, y)| a < b && x < y), "{state:?}");
        let lost = self.acknowledged.iter().filter(|line| !state.iter().any(|(_, x)| x == *line));
        assert_eq!(lost.count(), 0, "{:?}, {state:?}", self.acknowledged);
    }

    /// Isolates the target for so long that the leader sends it a snapshot. The target is killed
    /// `steps` after the isolation has ended.
    async fn install(&mut self, steps: i64) {
        let members: Vec<_> = (1..=3).map(member).collect();
        for n in 1..=3 {
            self.start(n).await.unwrap();
        }
        for n in 1..=3 {
            let raft = self.servers[&n].raft.clone().unwrap();
            raft.bootstrap(members.clone(), "test").await.unwrap();
        }
        assert!(self.write(3).await);
        self.network.isolate("a3");
        while self.acknowledged.len() < 20 {
            assert!(self.write(1).await);
        }
        self.steps_left.store(steps, Ordering::SeqCst);
        self.network.heal();
        let mut raft = self.servers[&3].raft.clone();
        loop {
            if let Some(raft) = &raft
                && self.wait(raft, |cluster| cluster.lines(3) == cluster.lines(1)).await
                && self.write(3).await
            {
                break;
            }
            raft = self.start(3).await;
        }
        let raft = raft.expect("the server has just accepted a line");
        let equal = |cluster: &Self| (1..=2).all(|n| cluster.lines(n) == cluster.lines(3));
        assert!(self.wait(&raft, equal).await);
        self.check(3);
    }
}

/// Runs a scenario repeatedly, and kills the target one step later each time, until the scenario
/// ends before the target is killed. Fails if the scenario has fewer steps than `least`.
fn at_every_step(
    least: i64,
    scenario: impl Fn(Cluster, i64) -> Pin<Box<dyn Future<Output = ()> + Send>>,
    target: u64,
) {
    for steps in 0.. {
        let sim = Sim::new(7);
        let cluster = Cluster::new(&sim, target);
        let steps_left = Arc::clone(&cluster.steps_left);
        sim.run_until(Duration::from_secs(600), scenario(cluster, steps)).unwrap();
        if steps_left.load(Ordering::SeqCst) >= 0 {
            assert!(steps >= least, "the scenario has only {steps} steps, not {least}");
            return;
        }
    }
}

/// P22, P23.
#[test]
fn formation_and_snapshots_survive_any_crash() {
    let scenario = |mut cluster: Cluster, steps: i64| -> Pin<Box<dyn Future<Output = ()> + Send>> {
        cluster.steps_left.store(steps, Ordering::SeqCst);
        Box::pin(async move { cluster.form(1).await })
    };
    at_every_step(20, scenario, 1);
    let scenario = |mut cluster: Cluster, steps: i64| -> Pin<Box<dyn Future<Output = ()> + Send>> {
        cluster.steps_left.store(steps, Ordering::SeqCst);
        Box::pin(async move { cluster.form(3).await })
    };
    at_every_step(20, scenario, 1);
}

#[test]
fn join_survives_any_crash() {
    let scenario = |mut cluster: Cluster, steps: i64| -> Pin<Box<dyn Future<Output = ()> + Send>> {
        cluster.steps_left.store(steps, Ordering::SeqCst);
        Box::pin(async move { cluster.join().await })
    };
    at_every_step(8, scenario, 2);
}

/// P23.
#[test]
fn snapshot_installation_survives_any_crash() {
    let scenario = |mut cluster: Cluster, steps: i64| -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move { cluster.install(steps).await })
    };
    at_every_step(6, scenario, 3);
}

/// P25: the state machine stores its state and the applied index together. The log has all later
/// entries, and no command is applied twice.
#[test]
fn durable_state_machine_survives_any_crash() {
    let scenario = |mut cluster: Cluster, steps: i64| -> Pin<Box<dyn Future<Output = ()> + Send>> {
        cluster.steps_left.store(steps, Ordering::SeqCst);
        Box::pin(async move { cluster.run_durable().await })
    };
    at_every_step(20, scenario, 1);
}
