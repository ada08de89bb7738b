//! Groups of three nodes, each on a server of its own, that sleep and wake together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::gate::lock;
use crate::common::id::{GroupId, NodeId};
use crate::common::version::Version;
use crate::config::Config;
use crate::driver::HostShare;
use crate::handle::Raft;
use crate::membership::Member;
use crate::parts::Parts;
use crate::results::operations::ProposeError;
use crate::runtime::ByteReader;
use crate::runtime::sim::Sim;
use crate::state::machine::{BoxError, Command, Snapshot, StateMachine};
use crate::state::sessions::CommandId;
use crate::storage::{MemoryLogStore, MemorySnapshotStore, SnapshotMeta};
use crate::transport::{Inbox, Message, Peer, Transport, TransportError};

const TICK: Duration = Duration::from_millis(10);
const ELECTION_TIMEOUT: Duration = Duration::from_millis(200);

/// Delivers messages immediately.
#[derive(Default)]
struct Network {
    inboxes: Mutex<BTreeMap<String, Arc<dyn Inbox>>>,
    /// Pairs of servers that cannot reach each other.
    cut: Mutex<BTreeSet<(String, String)>>,
    messages: Mutex<u64>,
}

struct Port {
    network: Arc<Network>,
    address: String,
}

impl Port {
    fn reach(&self, to: &str) -> Option<Arc<dyn Inbox>> {
        let is_cut = lock(&self.network.cut).contains(&(self.address.clone(), to.to_owned()));
        lock(&self.network.inboxes).get(to).filter(|_| !is_cut).cloned()
    }
}

#[async_trait]
impl Transport for Port {
    fn check(&self, _: &str, _: u64) -> Result<u64, TransportError> {
        Ok(u64::MAX)
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        lock(&self.network.inboxes).insert(self.address.clone(), inbox);
    }

    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        *lock(&self.network.messages) += 1;
        if let Some(inbox) = self.reach(&peer.address) {
            inbox.deliver(message);
        }
        Ok(())
    }

    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        let inbox = self.reach(&peer.address).ok_or(TransportError::Detached)?;
        inbox.receive_stream(head, body).await.map_err(TransportError::Rejected)
    }

    async fn detach(&self, _: GroupId) {
        lock(&self.network.inboxes).remove(&self.address);
    }
}

#[derive(Clone)]
struct Empty;

#[async_trait]
impl StateMachine for Empty {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(Self))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[async_trait]
impl Snapshot for Empty {
    async fn write_to(
        self: Box<Self>,
        _: &mut (dyn futures::io::AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(())
    }
}

struct Group {
    sim: Sim,
    network: Arc<Network>,
    hosts: Vec<Arc<HostShare>>,
    nodes: Vec<Raft>,
}

fn address(server: usize) -> String {
    format!("a{}", server + 1)
}

impl Group {
    /// Returns a group that sleeps.
    fn new() -> Self {
        let (sim, network) = (Sim::new(1), Arc::<Network>::default());
        let id = |server: usize| NodeId::from(server as u64 + 1);
        let voter = |server| Member {
            version: Version::FIRST,
            ..Member::voter(id(server), address(server))
        };
        let members: Vec<Member> = (0..3).map(voter).collect();
        let hosts: Vec<_> = (0..3).map(|_| HostShare::new(1 << 20, 4)).collect();
        let start = |server: usize| {
            let mut config = Config::default().with_election_timeout(ELECTION_TIMEOUT);
            config.id = Some(id(server));
            config.address = address(server);
            config.min_snapshot_interval = Duration::ZERO;
            config.kontiki_version = Version::FIRST.kontiki;
            let parts = Parts {
                config,
                group: GroupId::default(),
                runtime: sim.process(server as u64 + 1),
                transport: Arc::new(Port {
                    network: Arc::clone(&network),
                    address: address(server),
                }),
                log: Box::new(MemoryLogStore::new()),
                snapshots: Arc::new(MemorySnapshotStore::new()),
                state_machine: Box::new(Empty),
            };
            let (host, members) = (Arc::clone(&hosts[server]), members.clone());
            let node = async move {
                let raft = Raft::start_in_host(parts, host).await.unwrap();
                raft.bootstrap(members, "test").await.unwrap();
                raft
            };
            sim.run_until(Duration::from_secs(1), node).unwrap()
        };
        let nodes = (0..3).map(start).collect();
        let group = Self { sim, network, hosts, nodes };
        group.wait(30, || group.sleeps(&[0, 1, 2]));
        group
    }

    /// Runs the group until `is_done` returns `true`. Returns the number of election timeouts that
    /// this took, which must be at most `max`.
    fn wait(&self, max: u32, is_done: impl Fn() -> bool) -> u32 {
        let start = self.sim.elapsed();
        let timeouts = |group: &Self| {
            let elapsed = group.sim.elapsed() - start;
            u32::try_from(elapsed.as_millis() / ELECTION_TIMEOUT.as_millis()).unwrap()
        };
        while !is_done() {
            assert!(
                timeouts(self) <= max,
                "{:?}",
                self.nodes.iter().map(Raft::status).collect::<Vec<_>>()
            );
            self.sim.run_for(TICK);
        }
        timeouts(self)
    }

    fn sleeps(&self, servers: &[usize]) -> bool {
        servers.iter().all(|server| self.nodes[*server].status().is_asleep)
    }

    fn leader(&self) -> usize {
        self.nodes.iter().position(|node| node.status().can_serve).unwrap()
    }

    /// Returns the highest term, and the number of sent messages.
    fn activity(&self) -> (u64, u64) {
        let term = self.nodes.iter().map(|node| node.status().term).max().unwrap();
        (term, *lock(&self.network.messages))
    }

    /// Cuts or restores the connection between two servers. Their hosts notice it, and wake their
    /// nodes.
    fn connect(&self, a: usize, b: usize, is_connected: bool) {
        for (from, to) in [(a, b), (b, a)] {
            let pair = (address(from), address(to));
            match is_connected {
                true => lock(&self.network.cut).remove(&pair),
                false => lock(&self.network.cut).insert(pair),
            };
            self.hosts[from].set_alive(&address(to), is_connected);
            self.nodes[from].wake();
        }
    }
}

#[test]
fn group_sleeps_until_it_is_used() {
    let group = Group::new();
    let (leader, before) = (group.leader(), group.activity());
    group.sim.run_for(Duration::from_secs(3600));
    assert_eq!(group.activity(), before);
    for server in 0..3 {
        let node = group.nodes[server].clone();
        let used = async move {
            node.propose("command").await.unwrap();
            node.ensure_linearizable().await.unwrap();
        };
        group.sim.run_until(ELECTION_TIMEOUT / 4, used).unwrap();
        group.wait(10, || group.sleeps(&[0, 1, 2]));
    }
    // A snapshot needs no other server, but the node must not be awake alone.
    let node = group.nodes[(leader + 1) % 3].clone();
    let snapshot = async move { node.snapshot().await.unwrap() };
    group.sim.run_until(ELECTION_TIMEOUT, snapshot).unwrap();
    group.wait(10, || group.sleeps(&[0, 1, 2]));
    assert_eq!((group.leader(), group.activity().0), (leader, before.0), "there was an election");
}

/// Their responses would otherwise stay in memory.
#[test]
fn sessions_expire_during_the_sleep() {
    let group = Group::new();
    let node = group.nodes[0].clone();
    let registered = async move { node.register_session().await.unwrap() };
    let session = group.sim.run_until(ELECTION_TIMEOUT, registered).unwrap();
    // They may expire 20 % later than after an hour.
    group.sim.run_for(Duration::from_secs(75 * 60));
    group.wait(20, || group.sleeps(&[0, 1, 2]));
    let before = group.activity();
    group.sim.run_for(Duration::from_secs(3600));
    assert_eq!(group.activity(), before, "there are no sessions");
    let (node, id) = (group.nodes[0].clone(), CommandId { session, number: 1 });
    let proposed = async move { node.propose_once(id, "command").await };
    let outcome = group.sim.run_until(10 * ELECTION_TIMEOUT, proposed).unwrap();
    assert_eq!(outcome, Err(ProposeError::SessionExpired));
}

#[test]
fn failed_leader_is_replaced() {
    let group = Group::new();
    let (old, others) = (group.leader(), [(group.leader() + 1) % 3, (group.leader() + 2) % 3]);
    group.sim.run_for(Duration::from_secs(60));
    others.iter().for_each(|other| group.connect(old, *other, false));
    let term = group.activity().0;
    group.sim.run_for(5 * TICK);
    assert!(others.iter().any(|server| group.nodes[*server].status().can_serve));
    assert_eq!(group.activity().0, term + 1, "only one of them campaigns");
    group.wait(20, || group.sleeps(&others));
    let before = group.activity();
    let node = group.nodes[others[0]].clone();
    let proposed = async move { node.propose("command").await.unwrap().log_id };
    let last = group.sim.run_until(ELECTION_TIMEOUT, proposed).unwrap();
    group.wait(20, || group.sleeps(&others));
    others.iter().for_each(|other| group.connect(old, *other, true));
    group.wait(20, || group.sleeps(&[0, 1, 2]));
    assert!(group.nodes.iter().all(|node| node.status().applied >= last.index));
    assert_eq!(group.activity().0, before.0, "the returned server has caused an election");
}

/// The host may not notice that a leader has failed, for example if only its node hangs.
#[test]
fn request_replaces_a_leader_that_does_not_respond() {
    let group = Group::new();
    let leader = group.leader();
    group.sim.run_for(Duration::from_secs(60));
    group.sim.pause(leader as u64 + 1);
    let node = group.nodes[(leader + 1) % 3].clone();
    let read = async move { node.ensure_linearizable().await.unwrap() };
    group.sim.run_until(3 * ELECTION_TIMEOUT, read).unwrap();
}

/// Two of the servers can reach the third one, but not each other. If the group slept, the one that
/// the leader cannot reach would replace the leader again and again.
#[cfg(feature = "slow-tests")]
#[test]
fn partial_partition_causes_no_repeated_elections() {
    let group = Group::new();
    let leader = group.leader();
    group.connect(leader, (leader + 1) % 3, false);
    group.sim.run_for(10 * ELECTION_TIMEOUT);
    let term = group.activity().0;
    group.sim.run_for(500 * ELECTION_TIMEOUT);
    assert_eq!(group.activity().0, term);
    group.connect(leader, (leader + 1) % 3, true);
    group.wait(20, || group.sleeps(&[0, 1, 2]));
}
