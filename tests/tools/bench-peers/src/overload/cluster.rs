//! Three durable servers with a slow state machine, in one process.

use std::path::Path;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki::runtime::Tokio;
use kontiki::{BoxError, ProposeError, Raft, RaftRole, blocking};
use kontiki_transport_tcp::Tcp;
use tokio::runtime::Handle;

use super::case::{Case, DEADLINE, System};
use super::machines::{self, Sleeper};
use crate::durable::COMMAND_BYTES;
use crate::ports;

pub(super) struct Cluster {
    /// The first node is the initial leader.
    nodes: Vec<Raft>,
    system: System,
}

impl Cluster {
    pub(super) async fn start(case: Case, directory: &Path) -> Result<Self, BoxError> {
        let addresses: Vec<String> =
            (0..3).map(|_| ports::reserve_address()).collect::<Result<_, _>>()?;
        let start = |address| start_server(case, directory, address, &addresses);
        let mut nodes = try_join_all(addresses.iter().map(String::as_str).map(start)).await?;
        try_join_all(nodes.iter().map(|node| node.ready(START_TIMEOUT))).await?;

        let leader = nodes.iter().position(|node| node.status().role == RaftRole::Leader);
        nodes.swap(0, leader.ok_or("no server leads")?);

        if case.system.is_sqlite() {
            let created = nodes[0].propose("").await?;
            kontiki_sqlite::response(created.response)?;
        }
        Ok(Self { nodes, system: case.system })
    }

    /// Proposes a command at the server that the client with this number uses.
    pub(super) async fn propose(&self, client: usize) -> Result<(), ProposeError> {
        let server = if self.system.is_spread() { client % self.nodes.len() } else { 0 };
        let applied = self.nodes[server].propose(vec![7; COMMAND_BYTES]).await?;
        if self.system.is_sqlite() {
            kontiki_sqlite::response(applied.response).expect("the statement is valid");
        }
        Ok(())
    }

    /// Waits until each server has applied all committed commands.
    pub(super) async fn catch_up(&self) -> Result<(), BoxError> {
        try_join_all(self.nodes.iter().map(Raft::ensure_linearizable)).await?;
        Ok(())
    }

    pub(super) fn term(&self) -> u64 {
        self.nodes[0].status().term
    }
}

async fn start_server(
    case: Case,
    directory: &Path,
    address: &str,
    cluster: &[String],
) -> Result<Raft, BoxError> {
    let runtime = Tokio::new(Handle::current());
    let directory = directory.join(address.replace(':', "-"));
    let mut builder = if case.system.is_sqlite() {
        machines::database(&directory.join("state.db"), case.apply_ms)?.builder(runtime)
    } else {
        Raft::builder(runtime, blocking::machine(Sleeper::new(case.apply_ms)))
    };
    if case.system == System::ExactlyOnce {
        builder = builder.exactly_once();
    }

    let builder = builder
        .configure(|config| config.request_timeout = DEADLINE)
        .data_dir(directory)
        .transport(Tcp::listen(address))
        .cluster(cluster);
    Ok(builder.start().await?)
}

const START_TIMEOUT: Duration = Duration::from_secs(60);
