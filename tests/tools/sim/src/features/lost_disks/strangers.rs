//! Empty servers that get the address of a voter by mistake. They must never join, so no checker
//! watches them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt as _;
use kontiki::host::{Host, Kind};
use kontiki::runtime::ByteReader;
use kontiki::transport::{Bound, Inbox, Message, Peer, Transport, TransportError};
use kontiki::{Chain, Config, GroupId, NodeId, Raft, StartError};

use crate::checker::Invariant;
use crate::cluster::Cluster;
use crate::machine::Registers;
use crate::run::{Run, spawn};

/// A server that runs at the address of another one.
#[derive(Clone)]
pub(super) struct Stranger {
    pub(super) name: String,
    pub(super) since: Duration,
    address: String,
    /// The only machine that finds it. `None` if all do.
    only_for: Option<u64>,
}

impl Stranger {
    /// Returns whether the messages of a machine to an address arrive here.
    pub(super) fn is_found(&self, from: u64, address: &str) -> bool {
        self.address == address && self.only_for.is_none_or(|only| only == from)
    }
}

impl Run {
    /// Stops a voter, and runs a server with another name at its address.
    pub(super) fn run_stranger(&mut self, n: u64) {
        if self.has_safe_place(n) {
            self.cluster.checker.sometimes("a stranger had the address of a voter that was off");
            self.crash_until_healed(n);
            self.impersonate(n, "stranger".to_owned(), None);
            self.cluster.start(n);
        }
    }

    /// Cuts a voter off from the leader, which finds an empty server with its name instead. Only
    /// whole messages can take such a detour.
    pub(super) fn run_twin(&mut self, n: u64) {
        let cluster = Arc::clone(&self.cluster);
        let n = if cluster.leader() == Some(n) { n % cluster.options.voters + 1 } else { n };
        let is_possible = !cluster.options.network.is_streams() && self.has_safe_place(n);
        // Another voter must be able to tell the leader that the old server still runs.
        let has_third = cluster.running_voters().len() > 2;

        if let Some(leader) = cluster.leader()
            && leader != n
            && is_possible
            && has_third
        {
            cluster.checker.sometimes("a stranger had the address of a voter that was cut off");
            cluster.checker.count(|counts| counts.partitions += 1);
            cluster.cut(n, leader);
            self.impersonate(n, format!("n{n}"), Some(leader));
            cluster.reconnect(n, leader);
        }
    }

    /// Returns whether neither an operator nor autopilot may remove this voter soon. Its address
    /// would be free for the stranger then.
    fn has_safe_place(&mut self, n: u64) -> bool {
        let within = 2 * self.cluster.options.replace_lost_after();
        self.cluster.options.min_quorum.is_none()
            && self.until(within, |run| run.cluster.has_settled_members())
            && self.cluster.running_voters().contains(&n)
    }

    /// Runs an empty server at the address of machine `n` for twice the waiting time.
    fn impersonate(&mut self, n: u64, name: String, only_for: Option<u64>) {
        let cluster = Arc::clone(&self.cluster);
        let address = cluster.address(n);
        let since = cluster.sim.elapsed();
        let endpoint = if only_for.is_some() { TWIN.to_owned() } else { address.clone() };
        let config = Config { name: name.clone(), ..cluster.node_config(n) };
        cluster.losses().stranger = Some(Stranger { name, since, address, only_for });

        let running = Arc::clone(&cluster);
        let task_endpoint = endpoint.clone();
        spawn(&cluster.sim.process(STRANGER), async move {
            if let Err(error) = running.serve_as_stranger(&task_endpoint, config).await {
                running.checker.violated(Invariant::NoPanic, Chain(&error).to_string());
            }
        });
        self.run_for(2 * cluster.options.replace_lost_after());

        cluster.sim.kill(STRANGER);
        if let Some(network) = cluster.network() {
            let _ = network.endpoint(endpoint).detach(GroupId::default()).now_or_never();
        }
        cluster.losses().stranger = None;
    }
}

impl Cluster {
    async fn serve_as_stranger(&self, endpoint: &str, config: Config) -> Result<(), StartError> {
        let process = self.sim.process(STRANGER);
        let transport = Bound::new(self.bind(endpoint, &process).await?, config.address.clone());
        let configure = |settings: &mut Config| *settings = config;
        if self.options.groups > 0 {
            let kind = Kind::state_machine("none", |_, _| Box::new(Registers::default()));
            let host = Host::builder(process).in_memory().transport(transport).kind(kind);
            let _host = host.configure(configure).start().await?;
            return std::future::pending().await;
        }

        let node = Raft::builder(process, Box::new(Registers::default())).in_memory();
        let _raft = node.transport(transport).configure(configure).start().await?;
        std::future::pending().await
    }
}

/// The transport of a machine that may find a stranger at the address of a running server.
pub(crate) struct Detour {
    pub(crate) inner: Arc<dyn Transport>,
    pub(crate) machine: u64,
    pub(crate) cluster: Weak<Cluster>,
}

impl Detour {
    fn route(&self, peer: &Peer) -> Option<Peer> {
        let cluster = self.cluster.upgrade()?;
        let losses = cluster.losses();
        let twin = losses.stranger.as_ref().filter(|stranger| stranger.only_for.is_some())?;
        let peer_at_twin = Peer { id: peer.id, address: TWIN.to_owned() };
        twin.is_found(self.machine, &peer.address).then_some(peer_at_twin)
    }
}

#[async_trait]
impl Transport for Detour {
    fn check(&self, address: &str, message_bytes: u64) -> Result<u64, TransportError> {
        self.inner.check(address, message_bytes)
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        self.inner.attach(inbox);
    }

    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        self.inner.send(self.route(peer).as_ref().unwrap_or(peer), message)
    }

    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        self.inner.send_stream(self.route(peer).as_ref().unwrap_or(peer), head, body).await
    }

    fn disconnect(&self, group: GroupId, peer: NodeId) {
        self.inner.disconnect(group, peer);
    }

    async fn detach(&self, group: GroupId) {
        self.inner.detach(group).await;
    }
}

/// The process of the stranger.
const STRANGER: u64 = 92;
/// The place in the network of a stranger whose address another server still has.
const TWIN: &str = "twin:1";
