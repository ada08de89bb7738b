//! kontiki with files and sockets. All nodes run in one process. As in an application, the clients
//! use the leader and run on the same runtime.

use std::path::Path;
use std::sync::Arc;

use kontiki::http::Server;
use kontiki::runtime::{Net, OsFiles, Runtime, Smol, Tokio};
use kontiki::storage::{FileLogStore, FileSnapshotStore, FileStoreConfig};
use kontiki::{Config, GroupId, Member, Parts, Raft, StateMachine};

use crate::certificates::Authority;
use crate::links::Link;
use crate::load::{Load, Run};
use crate::memory_cluster::wait_for_leader;
use crate::requests::{self, Request, States};
use crate::rows::Rows;
use crate::{Options, disk, go, threads};

pub(crate) fn run(rows: &mut Rows, options: &Options) {
    let load = |clients, bytes| Load { clients, bytes, time: options.time };
    for clients in CLIENTS {
        let load = load(clients, COMMAND_BYTES);
        if clients == 1 {
            rows.measure(options, DISK, load, || Some(disk::latency(load)));
        }
        go::measure(rows, options, HASHICORP, "hashicorp", load);
        measure(rows, options, KONTIKI, load, Request::Propose);
        let request = Request::ProposeWithWatermark;
        rows.measure(options, WATERMARK, load, || run_on_smol(load, request, Link::Tcp, 3));
        rows.measure(options, GRPC, load, || run_on_tokio(load, Request::Propose, Link::Grpc));
    }
    measure(rows, options, TYPED, load(256, COMMAND_BYTES), Request::ProposeTyped);
    measure(rows, options, READS, load(64, COMMAND_BYTES), Request::Read);
    for (system, link) in LINKS {
        let load = load(256, COMMAND_BYTES);
        rows.measure(options, system, load, || run_on_smol(load, Request::Propose, link, 3));
    }
    let large = load(64, LARGE_COMMAND_BYTES);
    rows.measure(options, DISK_ALONE, large, || Some(disk::rate(large)));
    // The run includes a snapshot, which frees segments of the log.
    let large = Load { time: Config::default().min_snapshot_interval, ..large };
    measure(rows, options, KONTIKI, large, Request::ProposeAfterGigabyte);
}

/// Measures kontiki on smol and on tokio.
fn measure(
    rows: &mut Rows,
    options: &Options,
    [on_smol, on_tokio]: [&'static str; 2],
    load: Load,
    request: Request,
) {
    rows.measure(options, on_smol, load, || run_on_smol(load, request, Link::Tcp, 3));
    rows.measure(options, on_tokio, load, || run_on_tokio(load, request, Link::Tcp));
}

pub(crate) fn run_on_smol(load: Load, request: Request, link: Link, nodes: u64) -> Option<Run> {
    smol::block_on(run_on(&Arc::new(Smol::new()), load, request, link, nodes))
}

fn run_on_tokio(load: Load, request: Request, link: Link) -> Option<Run> {
    let threads = threads::runtime();
    let tokio = Arc::new(Tokio::new(threads.handle().clone()));
    smol::block_on(run_on(&tokio, load, request, link, 3))
}

/// Returns `None` if the leader was lost.
async fn run_on<R: Runtime + Net>(
    runtime: &Arc<R>,
    load: Load,
    request: Request,
    link: Link,
    nodes: u64,
) -> Option<Run> {
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    let mut states = States::default();
    let state_machine = || request.state_machine(&mut states);
    let fsync_watermark = matches!(request, Request::ProposeWithWatermark);
    let config = Config { fsync_watermark, ..Config::default() };
    let (nodes, _servers) =
        cluster(runtime, directory.path(), link, nodes, config, state_machine).await;
    requests::measure(load, request, &**runtime, nodes, states).await
}

/// Starts a cluster of `count` nodes. The HTTP servers belong to their transport, if it needs them.
pub(crate) async fn cluster<R: Runtime + Net>(
    runtime: &Arc<R>,
    directory: &Path,
    link: Link,
    count: u64,
    config: Config,
    mut state_machine: impl FnMut() -> Box<dyn StateMachine>,
) -> (Vec<Raft>, Vec<Server>) {
    let (mut nodes, mut servers, mut members) = (Vec::new(), Vec::new(), Vec::new());
    let authority = Authority::new("a benchmark").expect("the subject is valid");
    for n in 1..=count {
        let files = |name| {
            OsFiles::new(directory.join(format!("{name}-{n}")))
                .expect("the directory can be created")
        };
        let log = FileLogStore::open(Arc::new(files("log")), FileStoreConfig::default()).await;
        let log = log.expect("a log can be opened in an empty directory");
        let snapshots = FileSnapshotStore::open(Arc::new(files("snapshots"))).await;
        let snapshots = snapshots.expect("the snapshot store can be opened");
        let name = format!("n{n}");
        let (bound, server) = link.open(runtime, &name, &authority, directory).await;
        servers.extend(server);
        let config = Config {
            id: Some(n.into()),
            address: bound.address,
            name: name.clone(),
            ..config.clone()
        };
        members.push(Member::voter(n.into(), config.address.clone()).with_name(name));
        let parts = Parts {
            group: GroupId::default(),
            runtime: runtime.clone(),
            transport: bound.transport,
            log: Box::new(log.with_snapshots(&snapshots)),
            snapshots: Arc::new(snapshots),
            state_machine: state_machine(),
            config,
        };
        nodes.push(Raft::start(parts).await.expect("a node starts on an empty store"));
    }
    for node in &nodes {
        node.bootstrap(members.clone(), "benchmark").await.expect("the node is uninitialized");
    }
    wait_for_leader(&nodes, &**runtime).await;
    (nodes, servers)
}

pub(crate) const DISK: &str = "durable, disk and network alone";
pub(crate) const DISK_ALONE: &str = "durable, disk alone";
pub(crate) const GRPC: &str = "durable, kontiki on tokio with gRPC";
pub(crate) const HASHICORP: &str = "durable, hashicorp/raft";
const WATERMARK: &str = "durable, kontiki on smol with fsync_watermark";
/// kontiki on smol and on tokio.
pub(crate) const KONTIKI: [&str; 2] = ["durable, kontiki on smol", "durable, kontiki on tokio"];
/// The same with typed commands.
pub(crate) const TYPED: [&str; 2] =
    ["durable, typed state on smol", "durable, typed state on tokio"];
pub(crate) const READS: [&str; 2] = ["reads, kontiki on smol", "reads, kontiki on tokio"];
pub(crate) const SECRET: &str = "durable, kontiki on smol with a secret";
/// The rows with other connections than TCP.
pub(crate) const LINKS: [(&str, Link); 4] = [
    (SECRET, Link::Secret),
    ("durable, kontiki on smol with TLS", Link::Tls),
    ("durable, kontiki on smol with QUIC", Link::Quic),
    ("durable, kontiki on smol with HTTP", Link::Http),
];
pub(crate) const CLIENTS: [usize; 4] = [1, 64, 256, 1_024];
pub(crate) const COMMAND_BYTES: usize = 256;
pub(crate) const LARGE_COMMAND_BYTES: usize = 64 << 10;
