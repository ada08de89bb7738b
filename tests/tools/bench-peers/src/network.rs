//! A store of keys and values whose three servers are processes of their own, and whose clients
//! use TCP, for a comparison with etcd. Each client has a connection to the leader and its own key.

use std::cell::RefCell;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use futures::lock::Mutex;
use kontiki::runtime::Tokio;
use kontiki::{BoxError, Node};
use kontiki_transport_tcp::Tcp;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::durable::COMMAND_BYTES;
use crate::key_values::{KeyValues, Set};
use crate::load::{self, Load, Run};
use crate::rows::Rows;
use crate::{Options, go, ports, process, requests, threads};

pub(crate) fn run(rows: &mut Rows, options: &Options) {
    for clients in [64, 256] {
        // The system counts the processor time of other processes in hundredths of a second.
        let load = Load { clients, bytes: COMMAND_BYTES, time: 2 * options.time };
        go::measure(rows, options, ETCD, "etcd", load);
        rows.measure(options, KONTIKI, load, || measure(load));
    }
}

fn measure(load: Load) -> Option<Run> {
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    let peers = [(); 3].map(|()| ports::reserve_address().expect("a port is free"));
    let mut servers = peers.each_ref().map(|own| Server::start(directory.path(), own, &peers));
    let leader = servers.each_mut().map(Server::address_of_leader).into_iter().flatten().next()?;
    let runtime = threads::runtime();
    let connect = |number| runtime.block_on(Client::connect(&leader, number, load.bytes));
    let clients: Vec<Arc<Client>> = (0..load.clients).map(connect).map(Arc::new).collect();
    let clients = RefCell::new(clients.iter().cycle());
    let spawn = |stop| {
        let client = Arc::clone(clients.borrow_mut().next().expect("there are clients"));
        let task = runtime.spawn(async move { load::client(stop, || client.set()).await });
        async { task.await.expect("a client does not panic") }
    };
    let seconds = || servers.iter().map(Server::seconds).sum::<f64>();
    smol::block_on(load::run(load.clients, load.time / 4, spawn))?;
    let before = seconds();
    let run = smol::block_on(load::run(load.clients, load.time, spawn))?;
    let of_servers = (seconds() - before) * 1e6 / (run.rate * load.time.as_secs_f64());
    Some(Run { cpu_us: run.cpu_us + of_servers, ..run })
}

/// Sends lines with a key and a value. The response to each is one byte.
struct Client {
    stream: Mutex<TcpStream>,
    line: Vec<u8>,
}

impl Client {
    async fn connect(address: &str, number: usize, bytes: usize) -> Self {
        let stream = TcpStream::connect(address).await.expect("the leader listens");
        stream.set_nodelay(true).expect("the connection is open");
        let line = format!("key/{number}\0{}\n", "a".repeat(bytes)).into();
        Self { stream: Mutex::new(stream), line }
    }

    async fn set(&self) -> std::io::Result<u8> {
        let mut stream = self.stream.lock().await;
        stream.write_all(&self.line).await?;
        stream.read_u8().await
    }
}

/// A process that runs [`serve`]. It is killed when this value is dropped.
struct Server(Child);

impl Server {
    fn start(directory: &Path, own: &str, peers: &[String]) -> Self {
        let mut command = Command::new(std::env::current_exe().expect("the program has a path"));
        command.arg(ARGUMENT).arg(directory.join(own.replace(':', "-"))).arg(own).args(peers);
        let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        Self(started.expect("the program can be started again"))
    }

    /// Waits until the server is ready. Returns its address for clients if it leads.
    fn address_of_leader(&mut self) -> Option<String> {
        let line = BufReader::new(self.0.stdout.as_mut()?).lines().next()?.ok()?;
        line.strip_prefix("leader ").map(str::to_owned)
    }

    fn seconds(&self) -> f64 {
        process::seconds(&self.0.id().to_string()).unwrap_or(f64::NAN)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().expect("the process was not waited for");
        self.0.wait().expect("the process has ended");
    }
}

/// Runs a server until the standard input ends. Prints its role and its address for clients.
pub(crate) fn serve(words: &[String]) {
    let [directory, own, peers @ ..] = words else { panic!("expected a directory and addresses") };
    let runtime = threads::runtime();
    let started = runtime.block_on(start(directory, own, peers));
    let (node, listener) = started.expect("the directory and the port are free");
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond(node.clone(), stream));
        }
    });
    std::io::stdin().lines().for_each(drop);
}

async fn start(
    directory: &str,
    own: &str,
    peers: &[String],
) -> Result<(Node<KeyValues>, TcpListener), BoxError> {
    let node = Node::builder(Tokio::current(), KeyValues::default()).data_dir(directory);
    let node = node.transport(Tcp::listen(own)).cluster(peers).start().await?;
    node.ready(Duration::from_secs(60)).await?;
    requests::wait_for_versions(node.raft()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let role = if node.status().can_serve { "leader" } else { "follower" };
    println!("{role} {}", listener.local_addr()?);
    Ok((node, listener))
}

async fn respond(node: Node<KeyValues>, stream: TcpStream) -> Result<(), BoxError> {
    stream.set_nodelay(true)?;
    let (mut stream, mut line) = (tokio::io::BufReader::new(stream), Vec::new());
    while stream.read_until(b'\n', &mut line).await? > 0 {
        node.propose(&Set::from_bytes(line.trim_ascii_end())?).await?;
        stream.write_u8(1).await?;
        line.clear();
    }
    Ok(())
}

/// The command-line argument that starts [`serve`].
pub(crate) const ARGUMENT: &str = "key-values";
pub(crate) const ETCD: &str = "over the network, etcd";
pub(crate) const KONTIKI: &str = "over the network, kontiki on tokio";
