//! Runs a cluster of three nodes on smol, with durable logs, TCP connections between the nodes, and
//! an operator API for each node.
//!
//! `--transport` selects encrypted TCP connections, QUIC, or HTTP instead. With HTTP, each node has
//! a single port for clients, operators and the other nodes. The first use of encryption compiles
//! more crates.
//!
//! `cargo run --example three_nodes` serves until Ctrl-C. It prints a table of the members, curl
//! commands to try, and one line for each change of the leader or the membership. On Ctrl-C or
//! SIGTERM, the leader transfers its leadership, and all three nodes shut down.
//!
//! With `--demo`, it runs these steps and exits: elect a leader, write a hundred values, crash the
//! leader, measure the outage, read the values with a linearizable read, restart the old leader,
//! and transfer the leadership back to it.
//!
//! To start nodes in your own application, copy from `start_cluster`, `open_ports` and
//! `start_node`. `examples/hello_smol.rs` is the shortest program with one node per process.

mod cluster;
mod demo;
#[cfg(feature = "encryption")]
mod encrypted;
mod link;
mod options;
mod process;
#[cfg(not(feature = "encryption"))]
mod recompile;
mod report;

use std::process::ExitCode;
use std::sync::Arc;

use kontiki::Node;
use kontiki::http::{Server, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::Smol;
use kontiki::storage::FileStoreConfig;
use kontiki::transport::Bound;
use kontiki_examples::front::Front;
use kontiki_examples::output::{self, Failure, say};
use kontiki_examples::service::{MAX_COMMAND_BYTES, Service};
use kontiki_examples::signals;
use kontiki_examples::store::Store;

use self::cluster::{Cluster, NodeSettings, RunningNode};
use self::link::Links;
use self::options::Options;
use self::process::Process;

fn main() -> ExitCode {
    let options = match Options::parse() {
        Ok(options) => options,
        Err(code) => return code,
    };

    match smol::block_on(run(options)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => output::fail("three_nodes", &*error),
    }
}

/// Runs the cluster until the demo ends, a node fails or a signal arrives, and shuts it down.
async fn run(options: Options) -> Result<(), Failure> {
    let mut shutdown = kontiki::shutdown_signal()?;
    let links = Links::new(options.transport)?;
    let data = options.data_directory()?;
    let mut cluster = Cluster::new(data.path(), options.port, links);

    let work = async {
        start_cluster(&mut cluster).await?;
        if options.demo { demo::run(&mut cluster).await } else { report::run(&cluster).await }
    };
    let result = match signals::until(&mut shutdown, work).await {
        Some(result) => result,
        None => {
            say("shutting down");
            Ok(())
        }
    };

    let stopped = cluster.stop().await;
    result.and(stopped)
}

/// Starts the three nodes. If their directories are empty, they form a new cluster.
async fn start_cluster(cluster: &mut Cluster) -> Result<(), Failure> {
    // Open all ports first, because each node needs the addresses of all nodes.
    let mut all_ports = Vec::new();
    for settings in &mut cluster.settings {
        all_ports.push(open_ports(settings, &cluster.links).await?);
    }
    let peers = cluster.peer_addresses();

    for (number, ports) in all_ports.into_iter().enumerate() {
        let node = start_node(&cluster.settings[number], ports, &peers).await?;
        cluster.running[number] = Some(node);
    }

    cluster.wait_for_names().await
}

/// Opens the ports of one node, and stores their addresses in `settings`.
async fn open_ports(settings: &mut NodeSettings, links: &Links) -> Result<Ports, Failure> {
    // smol provides both the tasks and the sockets. An application uses `Smol::new()` directly: the
    // wrapper only lets the demo crash a node.
    let process = Process::new(Smol::new());
    let runtime = Arc::new(process.clone());
    let net = runtime.clone();

    // The HTTP port, for clients and operators.
    let front = Arc::new(Front::default());
    let config = ServerConfig::default();
    let server =
        Server::bind(runtime.clone(), net.clone(), &settings.http, front.clone(), config).await?;
    settings.http = server.local_address().to_owned();

    // The transport to the other nodes. By default, it is `Tcp::listen(&settings.listen)`.
    let transport = links.transport(settings, &front).bind(runtime, net).await?;
    settings.peer.clone_from(&transport.address);

    Ok(Ports { server, process, front, transport })
}

/// Starts one node with the data in its directory. `peers` has the addresses of all three nodes.
async fn start_node(
    settings: &NodeSettings,
    ports: Ports,
    peers: &[String],
) -> Result<RunningNode, Failure> {
    // `Store` is the replicated state: a map that implements `kontiki::State`.
    let node = Node::builder(ports.process.clone(), Store::new())
        .data_dir(&settings.directory)
        .transport(ports.transport)
        .cluster(peers)
        .name(&settings.name)
        .store_config(FileStoreConfig { segment_bytes: 4 << 20 })
        .configure(|config| config.max_command_bytes = MAX_COMMAND_BYTES)
        .exactly_once()
        .start()
        .await?;

    // Serve the store, the operator API and the web console. Every client may use them.
    let authorizer = Arc::new(AllowAll::new());
    let operator = OperatorApi::new(node.raft().clone(), authorizer, ApiConfig::default());
    ports.front.serve(Service { node: node.clone(), operator: Arc::new(operator) });

    Ok(RunningNode { node, server: ports.server, process: ports.process })
}

/// The open ports of a node that is about to start.
struct Ports {
    server: Server,
    process: Process,
    front: Arc<Front>,
    transport: Bound,
}
