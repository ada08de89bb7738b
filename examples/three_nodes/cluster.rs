//! Keeps track of the three nodes, waits for them, and stops them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki::http::Server;
use kontiki::{Node, Raft, Status};
use kontiki_examples::output::Failure;
use kontiki_examples::store::Store;

use crate::link::Links;
use crate::process::Process;

/// The three nodes, which are numbered from 0.
pub(crate) struct Cluster {
    pub(crate) links: Links,
    pub(crate) settings: Vec<NodeSettings>,
    pub(crate) running: Vec<Option<RunningNode>>,
}

/// A running node.
pub(crate) struct RunningNode {
    pub(crate) node: Node<Store>,
    pub(crate) server: Server,
    pub(crate) process: Process,
}

/// The name, the directory and the addresses of a node, which need not be running.
pub(crate) struct NodeSettings {
    pub(crate) name: String,
    pub(crate) directory: PathBuf,
    pub(crate) http: String,
    /// The address on which the node listens for its peers. The port may be 0.
    pub(crate) listen: String,
    /// The address to which the peers connect.
    pub(crate) peer: String,
}

impl NodeSettings {
    fn new(number: u16, data: &Path, first_port: u16) -> Self {
        // With port 0, the system selects a free port for each address.
        let address = |offset| {
            let port = if first_port == 0 { 0 } else { first_port + offset };
            format!("127.0.0.1:{port}")
        };

        let name = format!("n{}", number + 1);
        Self {
            directory: data.join(&name),
            name,
            http: address(10 * number),
            listen: address(10 * number + 1),
            peer: String::new(),
        }
    }
}

impl Cluster {
    /// Returns a cluster without running nodes.
    pub(crate) fn new(data: &Path, first_port: u16, links: Links) -> Self {
        let settings = (0..3).map(|number| NodeSettings::new(number, data, first_port)).collect();
        Self { links, settings, running: vec![None, None, None] }
    }

    /// Waits until each node knows the names of all members.
    pub(crate) async fn wait_for_names(&self) -> Result<(), Failure> {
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

    pub(crate) fn peer_addresses(&self) -> Vec<String> {
        self.settings.iter().map(|settings| settings.peer.clone()).collect()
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
    pub(crate) async fn stop(mut self) -> Result<(), Failure> {
        for number in 0..3 {
            self.stop_node(number).await?;
        }
        Ok(())
    }
}
