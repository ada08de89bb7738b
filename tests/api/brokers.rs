//! Servers that exchange their messages through a broker, in virtual time.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::Sim;
use kontiki::{Config, Node};
use kontiki_transport_messages::{Carrier, Messages, TcpConfig};

use crate::harness::{Journal, address};

fn in_sim<F: Future<Output = ()> + Send + 'static>(test: fn(Sim) -> F) {
    let sim = Sim::new(5);
    sim.run_until(Duration::from_secs(600), test(sim.clone())).unwrap();
}

/// The topics of a broker.
pub(crate) type Topics = Arc<Mutex<BTreeMap<String, mpsc::UnboundedSender<Bytes>>>>;

/// Carries the messages of one server. The broker fails once.
pub(crate) struct Broker {
    topics: Topics,
    received: futures::lock::Mutex<mpsc::UnboundedReceiver<Bytes>>,
    has_failed: AtomicBool,
    /// The error for a topic without a server, if the broker reports one.
    unknown_topic: Option<io::ErrorKind>,
}

impl Broker {
    /// Subscribes to the topic of server `n`.
    pub(crate) fn new(topics: &Topics, n: u64, unknown_topic: Option<io::ErrorKind>) -> Self {
        let (sender, received) = mpsc::unbounded();
        topics.lock().unwrap().insert(address(n), sender);
        let topics = Arc::clone(topics);
        let has_failed = AtomicBool::new(false);
        Self { topics, received: received.into(), has_failed, unknown_topic }
    }
}

#[async_trait]
impl Carrier for Broker {
    async fn send(&self, address: &str, message: Bytes) -> io::Result<()> {
        let topic = self.topics.lock().unwrap().get(address).cloned();
        if let (None, Some(kind)) = (&topic, self.unknown_topic) {
            return Err(kind.into());
        }
        // As with most brokers, messages to an unknown topic are lost.
        topic.into_iter().for_each(|topic| drop(topic.unbounded_send(message.clone())));
        Ok(())
    }

    async fn receive(&self) -> io::Result<Bytes> {
        if !self.has_failed.swap(true, Ordering::SeqCst) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let received = self.received.lock().await.next().await;
        received.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

/// Starts one of three servers, which form a cluster.
async fn start(sim: &Sim, n: u64, topics: &Topics, config: TcpConfig) -> Node<Journal> {
    start_reporting(sim, n, topics, config, None).await
}

/// Like [`start`], with a broker whose `send` to an unknown topic can fail.
async fn start_reporting(
    sim: &Sim,
    n: u64,
    topics: &Topics,
    config: TcpConfig,
    unknown_topic: Option<io::ErrorKind>,
) -> Node<Journal> {
    let broker = Broker::new(topics, n, unknown_topic);
    let messages = Messages::new(broker, address(n)).config(config);
    let builder =
        Node::builder(sim.process(n), Journal::default()).data_dir("data").transport(messages);
    builder.cluster((1..=3).map(address)).start().await.unwrap()
}

#[test]
fn servers_receive_messages_after_an_error_of_the_broker() {
    in_sim(|sim| async move {
        let topics = Topics::default();
        let mut nodes = Vec::new();
        for n in 1..=3 {
            nodes.push(start(&sim, n, &topics, TcpConfig::default()).await);
        }
        nodes[0].ready(Duration::from_secs(60)).await.unwrap();
    });
}

/// A killed process cannot close its connections.
#[test]
fn restarted_server_can_always_connect() {
    in_sim(|sim| async move {
        let config = TcpConfig { max_connections: 8, ..TcpConfig::default() };
        let topics = Topics::default();
        let mut nodes = Vec::new();
        for n in 1..=3 {
            nodes.push(start(&sim, n, &topics, config.clone()).await);
        }
        for _ in 0..12 {
            nodes[2].ready(Duration::from_secs(200)).await.unwrap();
            sim.kill(3);
            nodes[2] = start(&sim, 3, &topics, config.clone()).await;
        }
        nodes[2].ready(Duration::from_secs(200)).await.unwrap();
    });
}

#[test]
fn only_a_refusal_of_the_carrier_causes_a_fast_failover() {
    let election_timeout = Config::default().election_timeout;

    let outage = failover_time(Some(io::ErrorKind::ConnectionRefused));
    assert!(outage < election_timeout / 10, "{outage:?}");

    for error in [None, Some(io::ErrorKind::NotFound)] {
        let outage = failover_time(error);
        assert!(outage > election_timeout / 2, "{error:?}: {outage:?}");
    }
}

/// Kills the leader, and returns the virtual time that a read on a follower then takes.
fn failover_time(unknown_topic: Option<io::ErrorKind>) -> Duration {
    let simulation = Sim::new(5);
    let sim = simulation.clone();
    let test = async move {
        let topics = Topics::default();
        let mut nodes = BTreeMap::new();
        for n in 1..=3 {
            let node = start_reporting(&sim, n, &topics, TcpConfig::default(), unknown_topic).await;
            nodes.insert(n, node);
        }
        let clock = sim.process(0);
        clock.timer(clock.now() + Duration::from_secs(5)).await;
        let (&leader, _) = nodes.iter().find(|(_, node)| node.status().can_serve).unwrap();

        sim.kill(leader);
        topics.lock().unwrap().remove(&address(leader));
        nodes.remove(&leader);

        let killed_at = clock.now();
        nodes.values().next().unwrap().read(|_| ()).await.unwrap();
        clock.now() - killed_at
    };
    simulation.run_until(Duration::from_secs(600), test).unwrap()
}
