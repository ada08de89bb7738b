//! Tests of the TCP transport that the conformance suite for transports does not cover: its
//! protocol, limits, timeouts, counters and log lines.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, Cursor};
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::transport::{
    Admission, Inbox, Local, Message, Peer, RaftKind, StreamRejected, Transport as _,
};
use kontiki::{ClusterId, GroupId, NodeId, Removed};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

mod addresses;
mod descriptors;
mod dialing;
mod evidence;
mod idle;
mod lanes;
mod logs;
mod messages;
mod rejected;
mod remains;
mod streams;
#[cfg(feature = "tls")]
mod tls;
mod unacknowledged;
mod unidentified;
mod wire;

const MINUTE: Duration = Duration::from_secs(60);
pub(crate) const APPEND: &[u8] = b"an append";
pub(crate) const CONSENSUS: &[u8] = b"another consensus message";

#[derive(Default)]
pub(crate) struct Received {
    pub(crate) messages: Vec<Bytes>,
    pub(crate) streams: Vec<Vec<u8>>,
    pub(crate) unreachable: Vec<NodeId>,
    pub(crate) gone: Vec<NodeId>,
    pub(crate) removals: Vec<(NodeId, Removed)>,
}

pub(crate) struct FakeInbox {
    local: Mutex<Local>,
    pub(crate) received: Mutex<Received>,
}

impl FakeInbox {
    pub(crate) fn new(node: u64) -> Arc<Self> {
        Self::of(cluster(1), node)
    }

    pub(crate) fn of(cluster: ClusterId, node: u64) -> Arc<Self> {
        let local = Local { cluster, group: GroupId(0), node: node.into() };
        Arc::new(Self { local: Mutex::new(local), received: Mutex::default() })
    }

    pub(crate) fn join(&self, cluster: ClusterId) {
        self.local.lock().unwrap().cluster = cluster;
    }

    pub(crate) fn messages(&self) -> usize {
        self.received.lock().unwrap().messages.len()
    }

    pub(crate) fn unreachable(&self) -> usize {
        self.received.lock().unwrap().unreachable.len()
    }
}

#[async_trait]
impl Inbox for FakeInbox {
    fn local(&self) -> Local {
        self.local.lock().unwrap().clone()
    }

    fn deliver(&self, message: Message) {
        let payload = match message.summary().map(|summary| summary.kind) {
            Some(RaftKind::Append) => Bytes::from_static(APPEND),
            Some(_) => Bytes::from_static(CONSENSUS),
            None => message.probe_payload().cloned().unwrap_or_default(),
        };
        self.received.lock().unwrap().messages.push(payload);
    }

    fn unreachable(&self, peer: NodeId) {
        self.received.lock().unwrap().unreachable.push(peer);
    }

    fn gone(&self, peer: NodeId) {
        self.received.lock().unwrap().gone.push(peer);
    }

    async fn receive_stream(&self, _: Message, mut body: ByteReader) -> Result<(), StreamRejected> {
        let mut bytes = Vec::new();
        let read = body.read_to_end(&mut bytes).await;
        read.map_err(|error| StreamRejected::Failed(error.to_string()))?;
        self.received.lock().unwrap().streams.push(bytes);
        Ok(())
    }

    fn accepts(&self, cluster: ClusterId, _: NodeId) -> Admission {
        let own = self.local().cluster;
        match cluster == own || cluster.is_nil() || own.is_nil() {
            true => Admission::Accepted,
            false => Admission::Rejected,
        }
    }

    /// Server 1 has the name `n1`, and so on. An uninitialized server does not know this.
    fn is_name_of(&self, node: NodeId, name: &str) -> bool {
        self.local().cluster.is_nil()
            || (1..9).any(|n| node == NodeId::from(n) && name == format!("n{n}"))
    }

    fn removed(&self, by: NodeId, removed: Removed) {
        self.received.lock().unwrap().removals.push((by, removed));
    }

    fn out_of_descriptors(&self) {}
}

pub(crate) fn cluster(n: u64) -> ClusterId {
    ClusterId::from_random(n, n)
}

pub(crate) fn probe(from: u64, to: u64, payload: &'static [u8]) -> Message {
    Message::probe(cluster(1), GroupId(0), from.into(), to.into(), Bytes::from_static(payload))
}

/// Returns a heartbeat response, which the inbox records as [`CONSENSUS`].
pub(crate) fn heartbeat_response(from: u64, to: u64) -> Message {
    consensus_message(from, to, RaftKind::HeartbeatResponse)
}

/// Returns an append without entries, which the inbox records as [`APPEND`].
pub(crate) fn append(from: u64, to: u64) -> Message {
    consensus_message(from, to, RaftKind::Append)
}

fn consensus_message(from: u64, to: u64, kind: RaftKind) -> Message {
    let probe = probe(from, to, b"").encode().into_bytes();
    // A probe ends with its kind and the length of its payload. Here the kind and the fields of a
    // consensus message follow instead, all zero.
    let header = &probe[..probe.len() - 5];
    let message = [header, &[0, kind as u8, 0], &[0; 7 * 8 + 2 * 4]].concat();
    Message::decode(message.into()).unwrap()
}

pub(crate) fn peer(n: u64, address: &str) -> Peer {
    Peer { id: Some(n.into()), address: address.to_owned() }
}

pub(crate) async fn bind(process: &Arc<SimProcess>, config: TcpConfig) -> Arc<TcpTransport> {
    let address = format!("host-{}:1", process.id());
    TcpTransport::bind(process.clone(), process.clone(), &address, config).await.unwrap()
}

pub(crate) async fn pause(runtime: &dyn Runtime, ms: u64) {
    runtime.timer(runtime.now() + Duration::from_millis(ms)).await;
}

/// Returns two servers, 1 and 2, at host-1:1 and host-2:1.
pub(crate) async fn two(sim: &Sim) -> [(Arc<TcpTransport>, Arc<FakeInbox>); 2] {
    let mut both = Vec::new();
    for n in [1, 2] {
        let transport = bind(&sim.process(n), TcpConfig::default()).await;
        let inbox = FakeInbox::new(n);
        transport.attach(inbox.clone());
        both.push((transport, inbox));
    }
    both.try_into().unwrap_or_else(|_| unreachable!())
}

/// Gives server 2 an IPv6 address that receives no packets, and an IPv4 address. A lookup takes 3.5
/// seconds.
pub(crate) fn lose_ipv6(sim: &Sim) {
    sim.set_addresses("host-2", &["[2001:db8::2]", "10.0.0.2"]);
    sim.lose_packets_to("[2001:db8::2]", true);
    sim.set_lookup_time(Duration::from_millis(3_500));
}

pub(crate) fn in_sim<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Sim) -> F) {
    logs::install();
    let sim = Sim::new(11);
    sim.run_until(10 * MINUTE, test(sim.clone())).unwrap();
}

pub(crate) fn body(bytes: Vec<u8>) -> ByteReader {
    Box::pin(Cursor::new(bytes))
}
