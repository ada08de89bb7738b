//! Tests of the in-process network and its faults, in virtual time.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, Cursor};
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::transport::{
    Admission, Inbox, Local, Message, Peer, StreamRejected, Transport, TransportError,
};
use kontiki::{ClusterId, GroupId, NodeId, Removed};
use kontiki_transport_memory::{Faults, MemoryTransport, Network};

struct FakeInbox {
    local: Local,
    messages: Mutex<Vec<u8>>,
    streams: Mutex<Vec<Vec<u8>>>,
}

#[async_trait]
impl Inbox for FakeInbox {
    fn local(&self) -> Local {
        self.local.clone()
    }

    fn deliver(&self, message: Message) {
        self.messages.lock().unwrap().push(message.probe_payload().unwrap()[0]);
    }

    fn unreachable(&self, _: NodeId) {}

    async fn receive_stream(&self, _: Message, mut body: ByteReader) -> Result<(), StreamRejected> {
        let mut bytes = Vec::new();
        body.read_to_end(&mut bytes).await.unwrap();
        if bytes.is_empty() {
            return Err(StreamRejected::NotNeeded);
        }
        self.streams.lock().unwrap().push(bytes);
        Ok(())
    }

    fn accepts(&self, _: ClusterId, _: NodeId) -> Admission {
        Admission::Accepted
    }

    fn removed(&self, _: NodeId, _: Removed) {}

    fn gone(&self, _: NodeId) {}

    fn out_of_descriptors(&self) {}

    fn is_name_of(&self, _: NodeId, _: &str) -> bool {
        true
    }
}

struct Fixture {
    sim: Sim,
    network: Network,
    one: Arc<MemoryTransport>,
    two: Arc<MemoryTransport>,
    inbox: Arc<FakeInbox>,
}

/// Runs a test with the servers 1 and 2. The test sends messages from 1 to 2.
fn with_two<F: Future<Output = ()> + Send + 'static>(
    test: impl FnOnce(Fixture) -> F + Send + 'static,
) {
    let sim = Sim::new(4);
    let network = Network::new(sim.process(0));
    let inbox = |n: u64| {
        let local = Local { cluster: ClusterId::NIL, group: GroupId(0), node: n.into() };
        Arc::new(FakeInbox { local, messages: Mutex::default(), streams: Mutex::default() })
    };
    let (one, two) = (network.endpoint("one"), network.endpoint("two"));
    one.attach(inbox(1));
    let received = inbox(2);
    two.attach(received.clone());
    let fixture = Fixture { sim: sim.clone(), network, one, two, inbox: received };
    sim.run_until(Duration::from_secs(60), test(fixture)).unwrap();
}

fn probe(number: u8) -> Message {
    let payload = Bytes::copy_from_slice(&[number]);
    Message::probe(ClusterId::NIL, GroupId(0), 1.into(), 2.into(), payload)
}

fn peer(n: u64, address: &str) -> Peer {
    Peer { id: Some(n.into()), address: address.to_owned() }
}

impl Fixture {
    fn send(&self, number: u8) -> Result<(), TransportError> {
        self.one.send(&peer(2, "two"), probe(number))
    }

    async fn stream(&self, bytes: &[u8]) -> Result<(), TransportError> {
        let body = Box::pin(Cursor::new(bytes.to_vec()));
        self.one.send_stream(&peer(2, "two"), probe(0), body).await
    }

    fn received(&self) -> Vec<u8> {
        self.inbox.messages.lock().unwrap().clone()
    }

    async fn pause(&self, ms: u64) {
        let process = self.sim.process(0);
        process.timer(process.now() + Duration::from_millis(ms)).await;
    }
}

#[test]
fn default_network_delivers_immediately_in_order() {
    with_two(|fixture| async move {
        (1..=3).for_each(|n| fixture.send(n).unwrap());
        assert_eq!(fixture.received(), [1, 2, 3]);
        fixture.stream(b"snapshot").await.unwrap();
        assert_eq!(*fixture.inbox.streams.lock().unwrap(), [b"snapshot"]);
        let rejected = fixture.stream(b"").await;
        assert!(matches!(rejected, Err(TransportError::Rejected(StreamRejected::NotNeeded))));
    });
}

#[test]
fn messages_reach_only_the_named_server() {
    with_two(|fixture| async move {
        let unreachable = |sent| matches!(sent, Err(TransportError::Unreachable { .. }));
        assert!(unreachable(fixture.one.send(&peer(2, "three"), probe(1))));
        assert!(unreachable(fixture.one.send(&peer(3, "two"), probe(1))));
        let any_server = Peer { id: None, address: "two".to_owned() };
        fixture.one.send(&any_server, probe(2)).unwrap();
        fixture.two.detach(GroupId(0)).await;
        assert!(unreachable(fixture.send(3)));
        assert_eq!(fixture.received(), [2]);
        assert_eq!(fixture.network.counters().undeliverable, 3);
    });
}

#[test]
fn partition_blocks_all_traffic_until_it_is_healed() {
    with_two(|fixture| async move {
        for cut in [
            |network: &Network| network.partition("one", "two"),
            |network: &Network| network.partition("two", "one"),
            |network: &Network| network.isolate("one"),
            |network: &Network| network.isolate("two"),
        ] {
            cut(&fixture.network);
            assert!(fixture.send(1).is_err() && fixture.stream(b"x").await.is_err());
            fixture.network.heal();
        }
        fixture.network.partition("one", "three");
        fixture.send(2).unwrap();
        assert_eq!(fixture.received(), [2]);
    });
}

#[test]
fn loss_and_duplication_follow_their_probabilities() {
    with_two(|fixture| async move {
        fixture.network.set_faults(Faults { loss: 0.25, ..Faults::default() });
        (0..200).for_each(|n| fixture.send(n).unwrap());
        let (arrived, lost) = (fixture.received().len(), fixture.network.counters().lost);
        assert!((120..180).contains(&arrived), "{arrived}");
        assert_eq!(arrived as u64 + lost, 200);
        fixture.network.set_faults(Faults { loss: 1.0, ..Faults::default() });
        fixture.send(1).unwrap();
        assert!(fixture.stream(b"x").await.is_err());
        assert_eq!(fixture.received().len(), arrived);
        fixture.network.set_faults(Faults { duplication: 0.5, ..Faults::default() });
        (0..200).for_each(|n| fixture.send(n).unwrap());
        fixture.pause(1).await;
        let twice = fixture.received().len() - arrived - 200;
        assert!((60..140).contains(&twice), "{twice}");
    });
}

#[test]
fn delayed_messages_can_overtake_each_other() {
    with_two(|fixture| async move {
        let delay = Duration::from_millis(10)..Duration::from_millis(20);
        fixture.network.set_faults(Faults { delay, ..Faults::default() });
        (0..50).for_each(|n| fixture.send(n).unwrap());
        // Pending messages are delivered even if their sender is detached.
        fixture.one.detach(GroupId(0)).await;
        fixture.pause(9).await;
        assert!(fixture.received().is_empty());
        fixture.pause(12).await;
        let mut received = fixture.received();
        assert!(!received.is_sorted(), "some messages overtake others");
        received.sort_unstable();
        assert!(received.iter().copied().eq(0..50));
    });
}

#[test]
fn nothing_is_delivered_after_detach() {
    with_two(|fixture| async move {
        let delay = Duration::from_millis(10)..Duration::from_millis(20);
        fixture.network.set_faults(Faults { delay, duplication: 1.0, ..Faults::default() });
        (0..50).for_each(|n| fixture.send(n).unwrap());
        fixture.pause(15).await;
        fixture.two.detach(GroupId(0)).await;
        let before = fixture.received().len();
        assert!((1..100).contains(&before));
        assert_eq!(Arc::strong_count(&fixture.inbox), 1, "the network has dropped the inbox");
        fixture.pause(100).await;
        assert_eq!(fixture.received().len(), before);
    });
}

#[test]
fn dropping_the_network_ends_its_task() {
    let sim = Sim::new(4);
    let process = sim.process(0);
    let references = Arc::strong_count(&process);
    let network = Network::new(process.clone());
    drop(network);
    sim.run_for(Duration::from_secs(1));
    assert_eq!(Arc::strong_count(&process), references);
}
