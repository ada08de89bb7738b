//! A leader in a separate process, with the usual limit on file descriptors.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use kontiki::Config;
use kontiki::http::{Server as HttpServer, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::Smol;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::cluster::{self, Server, wait};
use crate::fixed_state::FixedState;

pub(crate) struct Leader {
    pub(crate) process: Child,
    pub(crate) address: String,
    /// The address of the operator API.
    pub(crate) http: String,
}

/// Runs the process of the leader. It joins the cluster at `address`, prints its own addresses, and
/// runs until its input is closed.
pub(crate) fn run(address: &str) {
    limit_descriptors(Some(MAX_DESCRIPTORS));
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    smol::block_on(async {
        let net = Arc::new(Smol::new());
        let state = Box::new(FixedState::default());
        let server = cluster::start(directory.path(), net.clone(), state, Config::default()).await;
        server.join(address).await;
        let api =
            OperatorApi::new(server.raft.clone(), Arc::new(AllowAll::new()), ApiConfig::default());
        let api = Arc::new(api);
        // The scenarios allow 512 descriptors, which a single client may use by default.
        let config = ServerConfig { max_connections_per_client: 100, ..ServerConfig::default() };
        let http = HttpServer::bind(net.clone(), net, "127.0.0.1:0", api, config).await;
        let http = http.expect("a port is free");
        println!("{} {}", server.address, http.local_address());
        smol::unblock(|| std::io::stdin().read_to_end(&mut Vec::new()))
            .await
            .expect("the input can be read");
        // The other servers have stopped already, or are stopping.
        let _ = server.raft.shutdown().await;
    });
}

/// Starts two servers in this process and the leader in another one.
pub(crate) async fn start_cluster(directory: &Path) -> ([Server; 2], Leader) {
    // This process has the other end of every connection to the leader.
    limit_descriptors(getrlimit(Resource::Nofile).maximum);
    let start = async |name: &str| {
        let (net, directory) = (Arc::new(Smol::new()), directory.join(name));
        cluster::start(&directory, net, Box::new(FixedState::default()), Config::default()).await
    };
    let others = [start("one").await, start("two").await];
    others[0].form().await;
    others[1].join(&others[0].address).await;
    let leader = Leader::start(&others[0].address);
    let [one, two] = [&others[0].raft, &others[1].raft];
    let id = one.status().membership.member_at(&leader.address).expect("the server has joined").id;
    one.transfer_leadership(id).await.expect("the transfer target has the complete log");
    wait(two, "new leader", |raft| raft.status().leader == Some(id)).await;
    (others, leader)
}

impl Leader {
    fn start(contact: &str) -> Self {
        let program = std::env::current_exe().expect("the path of this program is known");
        let mut command = Command::new(program);
        command.args(["leader", contact]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().expect("this program can be started again");
        let mut line = String::new();
        let output = process.stdout.take().expect("the output is a pipe");
        BufReader::new(output).read_line(&mut line).expect("the leader starts");
        let (address, http) = line.trim().split_once(' ').expect("the leader has two addresses");
        Self { process, address: address.to_owned(), http: http.to_owned() }
    }

    pub(crate) fn descriptors(&self) -> usize {
        let directory = format!("/proc/{}/fd", self.process.id());
        std::fs::read_dir(directory).expect("the leader is running").count()
    }

    pub(crate) fn stop(&mut self) {
        drop(self.process.stdin.take());
        self.process.wait().expect("the leader is a child process");
    }
}

impl Drop for Leader {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
    }
}

fn limit_descriptors(limit: Option<u64>) {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum })
        .expect("the limit does not exceed the maximum");
}

/// The default limit of a service on most systems.
const MAX_DESCRIPTORS: u64 = 1_024;
