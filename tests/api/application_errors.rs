//! Mistakes in an application that would otherwise stop all servers at once.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;
use kontiki::http::{Body, Handler as _};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::ByteReader;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore, SnapshotMeta};
use kontiki::typed::{self, Node, State};
use kontiki::{
    BoxError, Command, EventKind, Health, JoinError, LogId, MembershipError, Parts, ProposeError,
    Raft, ReadError, Snapshot, SnapshotError, StateMachine, StopReason,
};
use serde::{Deserialize, Serialize};

use crate::harness::{Cluster, address, member, on_sim};

/// Prices of goods, and shelves that cannot be encoded unless they are empty.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Shop {
    prices: BTreeMap<String, Price>,
    shelves: Vec<Shelf>,
    #[serde(skip)]
    read: Option<ReadError>,
}

/// A number whose decoder rejects NaN, although `apply` can compute it.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
#[serde(try_from = "f64")]
struct Price(f64);

impl TryFrom<f64> for Price {
    type Error = &'static str;

    fn try_from(price: f64) -> Result<Self, Self::Error> {
        if price.is_nan() { Err("a price must not be NaN") } else { Ok(Self(price)) }
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
enum Shelf {
    #[serde(skip_serializing)]
    Full,
}

#[derive(Deserialize, Serialize)]
enum Order {
    /// Divides a price. The result may be NaN.
    Divide(String, f64),
    Panic,
    /// Reads the state of the same node.
    Read,
    Set(String, Price),
    Shelve,
    /// Removes everything from the shelves.
    Tidy,
}

/// The node that a command reads.
static READER: Mutex<Option<Node<Shop>>> = Mutex::new(None);

impl State for Shop {
    type Command = Order;
    type Response = Vec<Shelf>;

    fn apply(&mut self, _: LogId, order: Order) -> Self::Response {
        match order {
            Order::Divide(name, by) => self.prices.entry(name).or_default().0 /= by,
            Order::Panic => panic!("planted"),
            Order::Read => {
                let node = READER.lock().unwrap().clone().unwrap();
                self.read = node.read(|_| ()).now_or_never().unwrap().err();
                node.read_stale(|_| ());
            }
            Order::Set(name, price) => drop(self.prices.insert(name, price)),
            Order::Shelve => self.shelves.push(Shelf::Full),
            Order::Tidy => self.shelves.clear(),
        }
        self.shelves.clone()
    }
}

/// Forms a cluster of three servers with state machines that `create` returns.
async fn form(cluster: &Cluster, create: impl Fn(u64) -> Box<dyn StateMachine>) -> Vec<Raft> {
    let mut servers = Vec::new();
    for n in 1..=3 {
        let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
        let parts = Parts { state_machine: create(n), ..cluster.parts(n, &log, &snapshots) };
        servers.push(Raft::start(parts).await.unwrap());
    }
    for raft in &servers {
        raft.bootstrap((1..=3).map(member).collect(), "test").await.unwrap();
    }
    for raft in &servers {
        raft.ready(Duration::from_secs(10)).await.unwrap();
    }
    servers
}

async fn shop(cluster: &Cluster) -> Node<Shop> {
    let node = cluster.start_with(1, Shop::default()).await;
    node.raft().bootstrap(vec![member(1)], "test").await.unwrap();
    node.ready(Duration::from_secs(10)).await.unwrap();
    node
}

pub(crate) async fn command_is_rejected_if_no_server_could_decode_it(cluster: Cluster) {
    let node = shop(&cluster).await;
    let error = node.propose(&Order::Set("tea".into(), Price(f64::NAN))).await.unwrap_err();
    assert!(error.is_not_applied() && error.to_string().contains("NaN"), "{error}");
    let raw = node.raft().propose("no order").await.unwrap_err();
    assert!(matches!(raw, ProposeError::Encoding { .. }), "{raw}");
    node.propose(&Order::Set("tea".into(), Price(3.5))).await.unwrap();
    assert_eq!(node.read(|shop| shop.prices["tea"].0).await, Ok(3.5));
}

pub(crate) async fn command_that_panics_is_named(cluster: Cluster) {
    let node = shop(&cluster).await;
    let error = node.propose(&Order::Panic).await.unwrap_err();
    let ProposeError::StateMachine { log_id, .. } = &error else { panic!("{error}") };
    assert!(!error.is_not_applied());
    let stopped = node.raft().stopped().await.to_string();
    assert!(stopped.contains(&format!("the command {log_id} panicked: planted")), "{stopped}");
    assert!(stopped.contains(&format!("--skip {log_id}")), "{stopped}");
}

pub(crate) async fn response_that_cannot_be_encoded_stops_no_server(cluster: Cluster) {
    let node = shop(&cluster).await;
    let error = node.propose(&Order::Shelve).await.unwrap_err();
    assert!(matches!(error, ProposeError::Response { .. }), "{error}");
    assert!(error.to_string().contains("cannot be serialized"), "{error}");
    assert_eq!(node.read(|shop| shop.shelves.len()).await, Ok(1));
    node.propose(&Order::Tidy).await.unwrap();
}

pub(crate) async fn unreadable_state_is_noticed_after_the_first_command(cluster: Cluster) {
    let node = shop(&cluster).await;
    let mut events = node.raft().events();
    node.propose(&Order::Divide("tea".into(), 0.0)).await.unwrap();
    let failed = |raft: &Raft| raft.status().snapshot_error.is_some();
    cluster.until("the problem is reported", |_| failed(node.raft())).await;
    let status = node.raft().status();
    assert_eq!((status.health(), status.stop_reason.clone()), (Health::Ready, None));
    let reason = status.snapshot_error.unwrap();
    assert!(reason.contains("prices.tea") && reason.contains("NaN"), "{reason}");
    let is_reported = |kind: &EventKind| matches!(kind, EventKind::StateNotSaved { .. });
    assert!(std::iter::from_fn(|| events.try_next()).any(|event| is_reported(&event.kind)));

    let error = node.raft().snapshot().await.unwrap_err();
    assert!(matches!(error, SnapshotError::State { .. }), "{error}");
    let joiner = cluster.start_with(2, Shop::default()).await;
    let error = joiner.raft().join([address(1)]).await.unwrap_err();
    let JoinError::Rejected { source: MembershipError::StateNotSaved { .. }, .. } = error else {
        panic!("{error}")
    };

    node.propose(&Order::Set("tea".into(), Price(1.0))).await.unwrap();
    cluster.until("a snapshot is taken", |_| !failed(node.raft())).await;
    joiner.raft().join([address(1)]).await.unwrap();
    assert_eq!(joiner.read(|shop| shop.prices["tea"].0).await, Ok(1.0));
}

pub(crate) async fn full_log_rejects_commands_until_a_snapshot_succeeds(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 10;
    cluster.config.max_log_bytes = 20_000;
    let servers = form(&cluster, |_| typed::machine(Shop::default()).0).await;
    let order = |order: Order| serde_json::to_vec(&order).unwrap();
    let set = || order(Order::Set("x".repeat(1_000), Price(1.0)));
    servers[0].propose(order(Order::Divide("tea".into(), 0.0))).await.unwrap();
    let mut accepted = 0;
    let error = loop {
        match servers[accepted % 3].propose(set()).await {
            Ok(_) => accepted += 1,
            Err(error) => break error,
        }
        assert!(accepted < 30, "the log has no limit");
    };
    assert!(accepted >= 10 && error.is_not_applied(), "{accepted}: {error}");
    for raft in &servers {
        let error = raft.propose(set()).await.unwrap_err();
        assert!(matches!(&error, ProposeError::LogFull { reason } if reason.contains("tea")));
        raft.ensure_linearizable().await.unwrap();
    }
    // An operator has enlarged the disks.
    for raft in &servers {
        raft.configure(|settings| settings.max_log_bytes = 1 << 30).unwrap();
    }
    cluster.pause(100).await;
    servers[0].propose(order(Order::Set("tea".into(), Price(1.0)))).await.unwrap();
    // The next attempt may follow after a minute.
    cluster.pause(60_000).await;
    for raft in &servers {
        assert_eq!(raft.status().snapshot_error, None);
        assert!(raft.status().counters.snapshots_taken > 0);
    }
}

pub(crate) async fn request_inside_apply_returns_an_error(cluster: Cluster) {
    let node = shop(&cluster).await;
    *READER.lock().unwrap() = Some(node.clone());
    // The stale read panics.
    let error = node.propose(&Order::Read).await.unwrap_err();
    assert!(error.to_string().contains("the state cannot be read inside `apply`"), "{error}");
    assert_eq!(node.read_stale(|shop| shop.read.clone()), Some(ReadError::InsideApply));
    READER.lock().unwrap().take();
}

/// Does not return from the command `hang` if `hangs` is set.
struct Deadlock {
    hangs: bool,
}

#[async_trait]
impl StateMachine for Deadlock {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        for command in &commands {
            command.started();
            if self.hangs && command.data == "hang" {
                std::future::pending::<()>().await;
            }
        }
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(typed::machine(Shop::default()).0.snapshot().await?)
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

/// Forms a cluster whose leader is server 1, and proposes a command that hangs on the servers in
/// `hanging`.
async fn hang(cluster: &mut Cluster, hanging: &'static [u64]) -> Vec<Raft> {
    cluster.config.apply_stall_timeout = Duration::from_secs(2);
    let create = |n| Box::new(Deadlock { hangs: hanging.contains(&n) }) as Box<dyn StateMachine>;
    let servers = form(cluster, create).await;
    servers[1].transfer_leadership(servers[0].id()).await.unwrap();
    cluster.until("server 1 leads", |_| servers[0].status().can_serve).await;
    let raft = servers[0].clone();
    cluster.spawn(async move {
        assert!(raft.propose("hang").await.is_err());
    });
    let stalled =
        |raft: &Raft| matches!(raft.status().health(), Health::StateMachineStalled { .. });
    cluster.until("the command is reported", |_| stalled(&servers[0])).await;
    servers
}

pub(crate) async fn hanging_command_costs_the_leadership(mut cluster: Cluster) {
    let servers = hang(&mut cluster, &[1, 2]).await;
    let leads = |_: &Cluster| servers[2].status().can_serve;
    cluster.until("the server that has applied the command leads", leads).await;
    servers[2].propose("next").await.unwrap();
}

pub(crate) async fn leader_stays_if_all_servers_hang(mut cluster: Cluster) {
    let servers = hang(&mut cluster, &[1, 2, 3]).await;
    let term = servers[0].status().term;
    cluster.pause(10_000).await;
    assert_eq!((servers[0].status().can_serve, servers[0].status().term), (true, term));
    let api = OperatorApi::new(servers[0].clone(), Arc::new(AllowAll::new()), ApiConfig::default());
    let live = api.handle(http::Request::get("/live").body(Body::empty()).unwrap()).await;
    assert_eq!(live.status(), 503, "a restart may help");
    // It would wait for the command.
    servers[0].backup(&mut Vec::new()).await.unwrap_err();
}

/// A state in a database. Each command is the code of the system's error with which it fails.
struct FailingDatabase;

#[async_trait]
impl StateMachine for FailingDatabase {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Err(match commands[0].data.first() {
            Some(code) => io::Error::from_raw_os_error((*code).into()).into(),
            None => io::Error::from(io::ErrorKind::UnexpectedEof).into(),
        })
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        typed::machine(Shop::default()).0.snapshot().await
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[test]
fn full_disk_in_apply_is_no_fault_of_the_command() {
    on_sim(|cluster| {
        Box::pin(async move {
            let servers = form(&cluster, |_| Box::new(FailingDatabase)).await;
            assert_eq!(servers[0].propose(vec![28]).await, Err(ProposeError::Unknown));
            let reason = servers[0].stopped().await;
            assert!(matches!(reason, StopReason::Storage(_)), "{reason}");
            let text = reason.to_string();
            assert!(text.contains("free space") && !text.contains("--skip"), "{text}");
        })
    });
}

#[test]
fn truncated_command_is_no_failure_of_the_disk() {
    on_sim(|cluster| {
        Box::pin(async move {
            let servers = form(&cluster, |_| Box::new(FailingDatabase)).await;
            servers[0].propose("").await.unwrap_err();
            let reason = servers[0].stopped().await;
            assert!(reason.to_string().contains("--skip"), "{reason}");
        })
    });
}
