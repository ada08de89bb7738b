//! Tests of three servers that share connections, in virtual time.

mod network;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, join3};
use futures::io::Cursor;
use futures::stream::{self, TryStreamExt as _};
use serde::{Deserialize, Serialize};

use self::network::{Endpoint, MAX_BYTES, Network, Recorder};
use super::{BeatTimings, HostLink};
use crate::common::id::{ClusterId, GroupId, LogId, NodeId};
use crate::common::lock::lock;
use crate::config::Config;
use crate::driver::HostShare;
use crate::membership::Member;
use crate::runtime::sim::{Sim, SimProcess};
use crate::runtime::{ByteReader, Runtime};
use crate::storage::{MemoryLogStore, MemorySnapshotStore};
use crate::transport::{
    HostMessage, Message, MessageBody, Peer, StreamRejected, Transport, TransportError,
};
use crate::typed::machine;
use crate::{Node, Parts, Raft, State};

const TIMINGS: BeatTimings =
    BeatTimings { interval: Duration::from_millis(200), timeout: Duration::from_secs(1) };

/// Three servers with the ids 1 to 3.
struct Servers {
    sim: Sim,
    network: Arc<Network>,
    all: Vec<Server>,
}

struct Server {
    link: Arc<HostLink>,
    catalog: Arc<Recorder>,
    /// The reported servers, and whether each one was alive at the time of the report.
    changes: Arc<Mutex<Vec<(u64, bool)>>>,
}

/// A replica without a node.
struct Replica {
    transport: Arc<dyn Transport>,
    inbox: Arc<Recorder>,
}

fn cluster() -> ClusterId {
    ClusterId::from_random(1, 2)
}

fn member(n: u64) -> Member {
    Member::voter(n.into(), format!("a{n}"))
}

/// Returns the replica `id` on a server.
fn peer(server: u64, id: u64) -> Peer {
    Peer { id: Some(id.into()), address: NodeId::from(server).to_string() }
}

fn new_link(sim: &Sim, network: &Arc<Network>, n: u64, share: &Arc<HostShare>) -> Arc<HostLink> {
    let process = sim.process(n);
    let network = Arc::clone(network);
    let endpoint = Endpoint { network, process: Arc::clone(&process), address: format!("a{n}") };
    HostLink::new(Arc::new(endpoint), process, Arc::clone(share), TIMINGS)
}

/// Returns the transport of a server that is alone.
pub(in crate::host) fn lone_transport(process: Arc<SimProcess>) -> Arc<dyn Transport> {
    Arc::new(Endpoint { network: Arc::default(), process, address: "a1".to_owned() })
}

/// Returns a function that connects processes to one network. Process 1 has the address "a1".
pub(in crate::host) fn transports() -> impl Fn(Arc<SimProcess>) -> Arc<dyn Transport> {
    let network = Arc::<Network>::default();
    move |process| {
        let address = format!("a{}", process.id());
        Arc::new(Endpoint { network: Arc::clone(&network), process, address })
    }
}

impl HostLink {
    /// Returns the number of other servers.
    pub(in crate::host) fn known_servers(&self) -> usize {
        lock(&self.servers).count()
    }

    /// Returns the number of replicas that are attached, or have recently stopped.
    pub(in crate::host) fn known_replicas(&self) -> usize {
        lock(&self.replicas).all().len() + lock(&self.stopped).len()
    }
}

impl Servers {
    fn start() -> Self {
        let (sim, network) = (Sim::new(1), Arc::default());
        let all = (1..=3).map(|n| Server::start(&sim, &network, n)).collect();
        let servers = Self { sim, network, all };
        servers.run(5_000);
        for server in &servers.all {
            let others = (1..=3).filter(|n| server.catalog.local.node != NodeId::from(*n));
            assert_eq!(server.take_changes(), others.map(|n| (n, true)).collect::<Vec<_>>());
        }
        servers
    }

    fn run(&self, millis: u64) {
        self.sim.run_for(Duration::from_millis(millis));
    }
}

impl Server {
    fn start(sim: &Sim, network: &Arc<Network>, n: u64) -> Self {
        let share = HostShare::new(1, 1);
        let link = new_link(sim, network, n, &share);
        let catalog = Recorder::new(cluster(), 0, n);
        link.for_catalog().attach(catalog.clone());
        link.set_servers([1, 2, 3].map(member).iter());
        let changes = Arc::<Mutex<Vec<_>>>::default();
        let reported = Arc::clone(&changes);
        let changed = move |server: NodeId| {
            let is_alive = share.is_alive(&server.to_string());
            lock(&reported).push((server.raft_id(), is_alive));
        };
        sim.process(n).spawn(link.watch(changed));
        Self { link, catalog, changes }
    }

    fn open(&self, group: u64, id: u64) -> Replica {
        let replica = Replica {
            transport: self.link.for_group(),
            inbox: Recorder::new(ClusterId::from_random(group, 1), group, id),
        };
        replica.transport.attach(replica.inbox.clone());
        replica
    }

    fn take_changes(&self) -> Vec<(u64, bool)> {
        std::mem::take(&mut lock(&self.changes))
    }
}

impl Replica {
    fn message(&self, to: u64, payload: impl Into<Bytes>) -> Message {
        let local = self.inbox.local.clone();
        Message::probe(local.cluster, local.group, local.node, to.into(), payload.into())
    }

    fn send(&self, server: u64, to: u64, text: &'static str) -> Result<(), TransportError> {
        self.transport.send(&peer(server, to), self.message(to, text))
    }

    /// Sends a stream in a task of its own.
    fn stream(
        &self,
        server: u64,
        to: u64,
        body: ByteReader,
    ) -> impl Future<Output = Result<(), TransportError>> + Send + 'static {
        let (transport, head) = (Arc::clone(&self.transport), self.message(to, "head"));
        async move { transport.send_stream(&peer(server, to), head, body).await }
    }
}

fn endless() -> ByteReader {
    Box::pin(stream::pending::<std::io::Result<Vec<u8>>>().into_async_read())
}

#[test]
fn messages_reach_only_the_addressed_replica() {
    let servers = Servers::start();
    let [one, two, _] = &servers.all[..] else { unreachable!() };
    let (sender, local) = (one.open(7, 71), one.open(7, 74));
    // Two of them belong to the same group.
    let replicas = [(7, 72), (7, 73), (8, 82)].map(|(group, id)| two.open(group, id));
    for (to, text) in [(72, "to 72"), (73, "to 73"), (82, "to 82"), (99, "to nothing")] {
        sender.send(2, to, text).unwrap();
    }
    sender.send(1, 74, "to the same server").unwrap();
    let unknown = sender.send(9, 72, "to an unknown server");
    assert!(matches!(unknown, Err(TransportError::Unreachable { .. })), "{unknown:?}");
    let any = Message { to: None, ..sender.message(73, "to any replica") };
    sender.transport.send(&Peer { id: None, ..peer(2, 73) }, any).unwrap();
    servers.run(100);
    let received = replicas.each_ref().map(|replica| replica.inbox.take_messages());
    let expected = [&["to 72", "to any replica"][..], &["to 73"], &["to 82"]];
    for (received, expected) in received.iter().zip(expected) {
        let mut texts: Vec<_> = received.iter().filter_map(Message::probe_payload).collect();
        texts.sort();
        assert_eq!(texts, expected);
        // Its node responds to this address.
        let sender = NodeId::from(1).to_string();
        assert!(received.iter().all(|message| *message.from_address == *sender));
    }
    assert_eq!(local.inbox.take_probes(), ["to the same server"]);
    assert!(servers.all.iter().all(|server| server.catalog.take_messages().is_empty()));
}

#[test]
fn check_counts_the_envelope() {
    let servers = Servers::start();
    let (sender, receiver) = (servers.all[0].open(7, 71), servers.all[1].open(7, 72));
    let address = peer(2, 72).address;
    let overhead = sender.message(72, "").encode().len() as u64;
    let fits = |bytes| sender.transport.check(&address, bytes).is_ok();
    let max = (0..MAX_BYTES).rev().find(|bytes| fits(*bytes)).unwrap();
    let send = |bytes| {
        let message = sender.message(72, vec![0; usize::try_from(bytes - overhead).unwrap()]);
        sender.transport.send(&peer(2, 72), message)
    };
    assert!(send(max).is_ok() && send(max + 1).is_err());
    servers.run(100);
    assert_eq!(receiver.inbox.take_messages().len(), 1);
    assert!(sender.transport.check("a2", 0).is_err(), "this is not the id of a server");
}

#[test]
fn detached_replica_is_released() {
    let servers = Servers::start();
    let [one, two, _] = &servers.all[..] else { unreachable!() };
    let (other, old, new) = (one.open(7, 71), two.open(7, 72), two.open(7, 73));
    let incoming = other.stream(2, 72, endless());
    let outgoing = old.stream(1, 71, endless());
    let unaffected = other.stream(2, 73, Box::pin(Cursor::new("snapshot")));
    let transport = Arc::clone(&old.transport);
    let detaching = async move {
        transport.detach(GroupId(7)).await;
        unaffected.await
    };
    let all = join3(incoming, outgoing, detaching);
    let results = servers.sim.run_until(Duration::from_secs(1), all).unwrap();
    assert!(matches!(results.0, Err(TransportError::Rejected(StreamRejected::Stopped))));
    assert!(matches!(results.1, Err(TransportError::Detached)));
    assert!(results.2.is_ok());
    assert_eq!(new.inbox.take_streams(), [b"snapshot"]);
    assert!(other.inbox.take_streams().is_empty() && old.inbox.take_streams().is_empty());
    assert_eq!(Arc::strong_count(&old.inbox), 1, "only the test holds the inbox");
    assert!(matches!(old.send(1, 71, "late"), Err(TransportError::Detached)));
    // The same replica is opened again before the old transport is dropped.
    let again = two.open(7, 72);
    drop(old.transport);
    other.send(2, 72, "to the opened one").unwrap();
    other.send(2, 73, "to the new one").unwrap();
    servers.run(100);
    assert!(old.inbox.take_messages().is_empty());
    assert_eq!(again.inbox.take_probes(), ["to the opened one"]);
    assert_eq!(new.inbox.take_probes(), ["to the new one"]);
    // The runtime may drop a node without detaching it.
    drop(new.transport);
    assert_eq!(Arc::strong_count(&new.inbox), 1);
}

#[test]
fn senders_of_recent_messages_learn_that_a_server_is_unreachable() {
    let servers = Servers::start();
    let one = &servers.all[0];
    let replicas = [71, 81, 91].map(|id| one.open(id / 10, id));
    replicas[0].send(2, 72, "long ago").unwrap();
    servers.run(60_000);
    replicas[1].send(2, 82, "recent").unwrap();
    replicas[2].send(3, 93, "to another server").unwrap();
    servers.network.inbox("a1").unreachable(2.into());
    assert_eq!(one.catalog.take_unreachable(), [2.into()]);
    let reported = replicas.each_ref().map(|replica| replica.inbox.take_unreachable());
    assert_eq!(reported, [vec![], vec![82.into()], vec![]]);
}

#[test]
fn all_groups_learn_of_a_lack_of_descriptors() {
    let servers = Servers::start();
    let one = &servers.all[0];
    let replica = one.open(7, 71);
    servers.network.inbox("a1").out_of_descriptors();
    assert!(*one.catalog.lacks_descriptors.lock().unwrap());
    assert!(*replica.inbox.lacks_descriptors.lock().unwrap());
}

#[test]
fn silent_server_fails_and_returns() {
    let servers = Servers::start();
    let [one, _, three] = &servers.all[..] else { unreachable!() };
    servers.network.isolate("a3");
    servers.run(900);
    assert_eq!(one.take_changes(), []);
    servers.run(400);
    assert_eq!(one.take_changes(), [(3, false)]);
    assert_eq!(three.take_changes(), [(1, false), (2, false)]);
    servers.run(5_000);
    assert_eq!(one.take_changes(), [], "each failure is reported once");
    servers.network.heal();
    servers.run(500);
    assert_eq!(one.take_changes(), [(3, true)]);
    assert_eq!(three.take_changes(), [(1, true), (2, true)]);
}

#[test]
fn new_and_removed_servers_are_reported() {
    let servers = Servers::start();
    let [one, _, three] = &servers.all[..] else { unreachable!() };
    let (receiver, sender) = (one.open(7, 71), three.open(7, 73));
    // There is no server 4.
    one.link.set_servers([1, 2, 4].map(member).iter());
    servers.run(900);
    assert_eq!(one.take_changes(), [(3, false), (4, true)]);
    servers.run(400);
    assert_eq!(one.take_changes(), [(4, false)]);
    sender.send(1, 71, "from a removed server").unwrap();
    servers.run(100);
    assert!(receiver.inbox.take_messages().is_empty());
    one.link.set_servers([1, 2, 3].map(member).iter());
    servers.run(100);
    assert_eq!(one.take_changes(), [(3, true), (4, false)]);
}

#[test]
fn stopped_replica_wakes_only_its_group() {
    let servers = Servers::start();
    let [one, two, _] = &servers.all[..] else { unreachable!() };
    let (member, other) = (one.open(7, 71), one.open(8, 81));
    let members = [(1, 71), (2, 72), (9, 79)];
    let members = members.map(|(server, id)| Member::voter(id.into(), peer(server, id).address));
    two.link.replica_stopped(two.open(7, 72).inbox.local.clone(), members.iter());
    // The first probes are lost.
    servers.network.isolate("a2");
    servers.run(400);
    servers.network.heal();
    servers.run(1_000);
    let probes = member.inbox.take_messages();
    let is_probe = |probe: &Message| {
        (probe.cluster, probe.from) == (member.inbox.local.cluster, 72.into())
            && probe.probe_payload().is_some_and(Bytes::is_empty)
    };
    assert!(!probes.is_empty() && probes.iter().all(is_probe), "{probes:?}");
    servers.run(5_000);
    assert!(member.inbox.take_messages().is_empty() && other.inbox.take_messages().is_empty());
    assert_eq!(one.take_changes(), []);
    assert!(lock(&two.link.stopped).is_empty());
}

#[test]
fn restarts_are_reported() {
    let mut servers = Servers::start();
    servers.all[1] = Server::start(&servers.sim, &servers.network, 2);
    servers.run(500);
    assert_eq!(servers.all[0].take_changes(), [(2, true)]);
    servers.run(5_000);
    assert_eq!(servers.all[0].take_changes(), [], "each change is reported once");
}

/// Otherwise, it would wake all groups.
#[test]
fn late_message_of_an_earlier_process_is_no_restart() {
    let mut servers = Servers::start();
    let restarted = Server::start(&servers.sim, &servers.network, 2);
    let earlier = std::mem::replace(&mut servers.all[1], restarted);
    servers.run(500);
    assert_eq!(servers.all[0].take_changes(), [(2, true)]);
    earlier.open(7, 72).send(1, 71, "late").unwrap();
    servers.run(2_000);
    assert_eq!(servers.all[0].take_changes(), []);
}

#[test]
fn suspended_process_does_not_mark_others_as_failed() {
    let servers = Servers::start();
    servers.sim.pause(1);
    servers.run(60_000);
    servers.sim.resume(1);
    servers.run(5_000);
    assert_eq!(servers.all[0].take_changes(), []);
    assert_eq!(servers.all[1].take_changes(), [(1, false), (1, true)]);
}

#[test]
fn misdirected_messages_are_passed_to_the_catalog() {
    let servers = Servers::start();
    let two = &servers.all[1];
    let (sender, receiver) = (servers.all[0].open(7, 71), two.open(7, 72));
    let message = Some(Box::new(sender.message(72, "message")));
    let good = Message {
        cluster: cluster(),
        group: GroupId(0),
        from: 1.into(),
        from_address: Arc::from(""),
        to: Some(2.into()),
        body: MessageBody::Host(HostMessage { start: 1, reserved: 0, message }),
    };
    let misdirected = [
        Message { cluster: ClusterId::from_random(7, 7), ..good.clone() },
        Message { cluster: ClusterId::NIL, ..good.clone() },
        Message { from: 2.into(), ..good.clone() },
        Message { from: 9.into(), ..good.clone() },
        Message { to: Some(3.into()), ..good.clone() },
        Message { to: None, ..good.clone() },
    ];
    let inbox = servers.network.inbox("a2");
    for message in misdirected {
        inbox.deliver(message);
        assert!(receiver.inbox.take_messages().is_empty());
        // The node counts and drops every message of this kind without a cluster.
        let passed = two.catalog.take_messages();
        assert!(matches!(&passed[..], [one] if one.cluster.is_nil()), "{passed:?}");
    }
    inbox.deliver(good);
    assert_eq!(receiver.inbox.take_probes(), ["message"]);
    assert!(two.catalog.take_messages().is_empty());
}

/// The sum of all commands.
#[derive(Clone, Deserialize, Serialize)]
struct Sum(u64);

impl State for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: LogId, command: u64) -> u64 {
        self.0 += command;
        self.0
    }
}

/// Starts a node, and forms its cluster with the others.
async fn start_node(
    runtime: Arc<dyn Runtime>,
    transport: Arc<dyn Transport>,
    group: u64,
    members: Vec<Member>,
    own: usize,
) -> Node<Sum> {
    let (state_machine, state) = machine(Sum(0));
    let Member { id, address, .. } = members[own].clone();
    let parts = Parts {
        config: Config { id: Some(id), address, ..Config::default() },
        group: GroupId(group),
        runtime,
        transport,
        log: Box::new(MemoryLogStore::new()),
        snapshots: Arc::new(MemorySnapshotStore::new()),
        state_machine,
    };
    let raft = Raft::start(parts).await.unwrap();
    raft.bootstrap(members, "test").await.unwrap();
    Node::new(raft, state)
}

#[test]
fn nodes_of_several_groups_share_a_transport() {
    let (sim, network) = (Sim::new(1), Arc::default());
    let servers = [1, 2, 3].map(|n| {
        let link = new_link(&sim, &network, n, &HostShare::new(1, 1));
        (link, sim.process(n))
    });
    let running = async move {
        let mut nodes = Vec::new();
        for (own, (link, process)) in servers.iter().enumerate() {
            let start = |transport, group, members| {
                start_node(process.clone(), transport, group, members, own)
            };
            let catalog = start(link.for_catalog(), 0, [1, 2, 3].map(member).into()).await;
            link.set_servers(catalog.raft().status().membership.members());
            nodes.push(catalog);
            for group in [7, 8] {
                let replica = |n| Member::voter(NodeId::from(10 * group + n), peer(n, 0).address);
                let members = [1, 2, 3].map(replica).into();
                nodes.push(start(link.for_group(), group, members).await);
            }
        }
        let mut sums = Vec::new();
        for node in &nodes {
            node.raft().ready(Duration::from_secs(30)).await.unwrap();
            sums.push(node.propose(&1).await.unwrap());
        }
        // A node that shuts down detaches itself.
        let stopped = join_all(nodes.iter().map(|node| node.raft().clone().shutdown())).await;
        assert!(stopped.iter().all(Result::is_ok), "{stopped:?}");
        sums
    };
    let sums = sim.run_until(Duration::from_secs(120), running).unwrap();
    assert_eq!(sums, [1, 1, 1, 2, 2, 2, 3, 3, 3]);
}
