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

#[cfg(feature = "encryption")]
#[path = "../../cli/src/certificates.rs"]
mod certificates;

mod demo;
#[cfg(feature = "encryption")]
mod encrypted;
mod link;
mod options;
mod process;
#[cfg(not(feature = "encryption"))]
mod recompile;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use kontiki::http::{Server, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::storage::FileStoreConfig;
use kontiki::transport::Bound;
use kontiki::{Member, Node, Raft, Role, Status};
use kontiki_examples::front::Front;
use kontiki_examples::output::{self, Failure, say};
use kontiki_examples::service::{MAX_COMMAND_BYTES, Service};
use kontiki_examples::signals;
use kontiki_examples::store::Store;

use self::link::Links;
use self::options::Options;
use self::process::Process;

/// A running node.
pub(crate) struct RunningNode {
    pub(crate) node: Node<Store>,
    server: Server,
    process: Process,
}

/// The name, the directory and the addresses of a node, which need not be running.
pub(crate) struct NodeSettings {
    name: String,
    directory: PathBuf,
    http: String,
    /// The address on which the node listens for its peers. The port may be 0.
    listen: String,
    /// The address to which the peers connect.
    peer: String,
}

/// The open ports of a node that is about to start.
struct Ports {
    server: Server,
    process: Process,
    front: Arc<Front>,
    transport: Bound,
}

pub(crate) struct Cluster {
    links: Links,
    pub(crate) settings: Vec<NodeSettings>,
    pub(crate) running: Vec<Option<RunningNode>>,
}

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

async fn run(options: Options) -> Result<(), Failure> {
    let mut shutdown = kontiki::shutdown_signal()?;
    let links = Links::new(options.transport)?;
    // Declared here, because dropping it deletes the temporary directory.
    let temporary;
    let data = match &options.data {
        Some(data) => data.as_path(),
        None if options.port == 0 => {
            temporary = tempfile::tempdir()?;
            temporary.path()
        }
        None => Path::new("target/three_nodes"),
    };
    let mut cluster = Cluster::new(data, options.port, links);
    let worked = signals::until(&mut shutdown, work(&mut cluster, options.demo)).await;
    let worked = worked.unwrap_or_else(|| {
        say("shutting down");
        Ok(())
    });
    let stopped = cluster.stop().await;
    worked.and(stopped)
}

async fn work(cluster: &mut Cluster, demo: bool) -> Result<(), Failure> {
    cluster.start().await?;
    let leader = cluster.leader().await?;
    if !demo {
        say(format_args!("Open http://{}/ui/raft in a browser.\n", cluster.settings[0].http));
    }
    say(table(&cluster.raft(leader)?.status()));
    if demo {
        return demo::run(cluster).await;
    }
    say(cluster.hints());
    report(cluster).await
}

/// Prints each change of the leader or the membership, until a node fails.
async fn report(cluster: &Cluster) -> Result<(), Failure> {
    let all: Vec<&Raft> =
        cluster.running.iter().flatten().map(|running| running.node.raft()).collect();
    let mut watches: Vec<_> = all.iter().map(|raft| raft.watch()).collect();
    let mut last = String::new();
    loop {
        let statuses: Vec<Status> = all.iter().map(|raft| raft.status()).collect();
        if let Some(reason) = statuses.iter().find_map(|status| status.stop_reason.clone()) {
            return Err(reason.into());
        }
        // A replaced leader may not have stepped down yet. The current one has the highest term.
        let leaders = statuses.iter().filter(|status| status.can_serve);
        let line = leaders.max_by_key(|status| status.term).and_then(describe);
        if let Some(line) = line.filter(|line| *line != last) {
            say(&line);
            last = line;
        }
        let changes = watches.iter_mut().map(|watch| Box::pin(watch.changed()));
        futures::future::select_all(changes).await;
    }
}

fn describe(status: &Status) -> Option<String> {
    let leader = status.membership.member(status.leader?)?;
    let mut members: Vec<_> =
        status.membership.members().map(|member| member.name.as_str()).collect();
    members.sort_unstable();
    let voters = status.membership.voters().count();
    Some(format!(
        "term {}: {} leads {} (voters: {voters})",
        status.term,
        leader.name,
        members.join(", ")
    ))
}

/// Formats the members like Nomad's command `operator raft list-peers`.
pub(crate) fn table(status: &Status) -> String {
    let mut rows =
        vec![["Node", "ID", "Address", "State", "Voter", "RaftProtocol"].map(str::to_owned)];
    let mut members: Vec<&Member> = status.membership.members().collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    rows.extend(members.into_iter().map(|member| {
        let state = if status.leader == Some(member.id) { "leader" } else { "follower" };
        let voter = (member.role == Role::Voter).to_string();
        let name = format!("{}.global", member.name);
        [name, member.id.to_string(), member.address.clone(), state.into(), voter, "3".into()]
    }));
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..6).map(width).collect();
    let line = |row: &[String; 6]| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

impl Cluster {
    /// Returns a cluster without running nodes.
    fn new(data: &Path, port: u16, links: Links) -> Self {
        // With port 0, the system selects a free port for each address.
        let at = |offset| format!("127.0.0.1:{}", if port == 0 { 0 } else { port + offset });
        let settings = |number: u16| {
            let name = format!("n{}", number + 1);
            let (http, listen) = (at(10 * number), at(10 * number + 1));
            NodeSettings { directory: data.join(&name), name, http, listen, peer: String::new() }
        };
        Self { links, settings: (0..3).map(settings).collect(), running: [None, None, None].into() }
    }

    /// Starts all nodes. If their directories are empty, they form a cluster.
    async fn start(&mut self) -> Result<(), Failure> {
        // Each node needs the addresses of all nodes.
        let mut ports = Vec::new();
        for number in 0..3 {
            ports.push(self.listen(number).await?);
        }
        for (number, ports) in ports.into_iter().enumerate() {
            self.start_node(number, ports).await?;
        }
        let has_names = |status: &Status| {
            let mut members = status.membership.members().peekable();
            members.peek().is_some() && members.all(|member| !member.name.is_empty())
        };
        // The nodes learn the names at different times, and any of them may lead and print them.
        for number in 0..3 {
            let id = self.raft(number)?.id();
            // A removed node receives no further changes.
            let knows = |status: &Status| {
                status.id == id && (has_names(status) || status.removed.is_some())
            };
            self.wait_until("each node knows the names of the members", knows).await?;
        }
        Ok(())
    }

    /// Starts a node with the data in its directory.
    pub(crate) async fn restart(&mut self, number: usize) -> Result<(), Failure> {
        let ports = self.listen(number).await?;
        self.start_node(number, ports).await
    }

    async fn listen(&mut self, number: usize) -> Result<Ports, Failure> {
        let process = Process::new();
        let (runtime, settings) = (Arc::new(process.clone()), &mut self.settings[number]);
        let (front, config) = (Arc::<Front>::default(), ServerConfig::default());
        let (net, handler) = (runtime.clone(), front.clone());
        let server = Server::bind(runtime.clone(), net, &settings.http, handler, config).await?;
        settings.http = server.local_address().to_owned();
        let link = self.links.settings(settings, &front);
        let transport = link.bind(runtime.clone(), runtime).await?;
        settings.peer.clone_from(&transport.address);
        Ok(Ports { server, process, front, transport })
    }

    async fn start_node(&mut self, number: usize, ports: Ports) -> Result<(), Failure> {
        let peers: Vec<String> =
            self.settings.iter().map(|settings| settings.peer.clone()).collect();
        let settings = &mut self.settings[number];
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
        let (raft, authorizer) = (node.raft().clone(), Arc::new(AllowAll::new()));
        let operator = Arc::new(OperatorApi::new(raft, authorizer, ApiConfig::default()));
        ports.front.serve(Service { node: node.clone(), operator });
        self.running[number] =
            Some(RunningNode { node, server: ports.server, process: ports.process });
        Ok(())
    }

    /// Waits for a leader that can serve, and returns its number.
    pub(crate) async fn leader(&self) -> Result<usize, Failure> {
        self.wait_until("a leader is ready to serve", |status| status.can_serve).await?;
        let leads = |running: &Option<RunningNode>| {
            running.as_ref().is_some_and(|running| running.node.raft().status().can_serve)
        };
        self.running.iter().position(leads).ok_or_else(|| "the leader was lost again".into())
    }

    /// Waits until the status of any running node satisfies `holds`. The error contains `what` as
    /// the description of this condition.
    pub(crate) async fn wait_until(
        &self,
        what: &str,
        holds: impl Fn(&Status) -> bool,
    ) -> Result<(), Failure> {
        for _ in 0..600 {
            if self.running.iter().flatten().any(|running| holds(&running.node.raft().status())) {
                return Ok(());
            }
            smol::Timer::after(Duration::from_millis(50)).await;
        }
        Err(format!("timed out after 30 s waiting until {what}").into())
    }

    pub(crate) fn node(&self, number: usize) -> Result<Node<Store>, Failure> {
        let running = self.running[number].as_ref().ok_or("the node is not running")?;
        Ok(running.node.clone())
    }

    pub(crate) fn raft(&self, number: usize) -> Result<Raft, Failure> {
        Ok(self.node(number)?.raft().clone())
    }

    pub(crate) fn name(&self, number: usize) -> &str {
        &self.settings[number].name
    }

    fn hints(&self) -> String {
        let http = &self.settings[1].http;
        format!(
            "\nTry these commands on any node ({}):\n  \
             curl '{http}/v1/operator/raft/configuration?pretty'\n  \
             curl -X PUT --data hello {http}/kv/greeting\n  \
             curl {http}/kv/greeting\n  \
             curl -X PUT '{http}/v1/operator/raft/transfer-leadership?address={}'\n\
             Press Ctrl-C to shut down all nodes.\n",
            self.settings
                .iter()
                .map(|settings| settings.http.as_str())
                .collect::<Vec<_>>()
                .join(", "),
            self.settings[2].peer,
        )
    }

    /// Ends a node without a shutdown. It neither transfers its leadership nor informs the others.
    pub(crate) fn crash(&mut self, number: usize) {
        if let Some(running) = self.running[number].take() {
            running.process.crash();
        }
    }

    /// Shuts down a node.
    async fn stop_node(&mut self, number: usize) -> Result<(), Failure> {
        if let Some(running) = self.running[number].take() {
            // The HTTP transport needs the server until the node has transferred its leadership.
            // Requests that wait for a change end with the node.
            running.node.shutdown().await?;
            let timeout = async {
                smol::Timer::after(Duration::from_secs(1)).await;
            };
            smol::future::or(running.server.shutdown(), timeout).await;
        }
        Ok(())
    }

    /// Shuts down all nodes. The leader transfers its leadership to a node that still runs.
    async fn stop(mut self) -> Result<(), Failure> {
        for number in 0..3 {
            self.stop_node(number).await?;
        }
        Ok(())
    }
}
