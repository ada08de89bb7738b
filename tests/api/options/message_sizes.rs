//! The limits of the transport for message brokers.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use kontiki::Node;
use kontiki::transport::Bind as _;
use kontiki_transport_messages::{Carrier, Messages};
use smol::channel::{Receiver, Sender, unbounded};

use super::transports::{ADVERTISED, check, config};
use crate::harness::{Journal, address};
use crate::machines::{run, start};

#[derive(Default)]
struct Broker {
    topics: Mutex<BTreeMap<String, Sender<Bytes>>>,
    largest_message: AtomicUsize,
}

struct Client {
    broker: Arc<Broker>,
    received: Receiver<Bytes>,
}

#[async_trait]
impl Carrier for Client {
    async fn send(&self, address: &str, message: Bytes) -> io::Result<()> {
        self.broker.largest_message.fetch_max(message.len(), Ordering::Relaxed);
        match self.broker.topics.lock().unwrap().get(address) {
            Some(topic) => topic.try_send(message).map_err(io::Error::other),
            None => Ok(()),
        }
    }

    async fn receive(&self) -> io::Result<Bytes> {
        self.received.recv().await.map_err(io::Error::other)
    }
}

fn transport(broker: &Arc<Broker>, address: &str) -> Messages {
    let (sender, received) = unbounded();
    broker.topics.lock().unwrap().insert(address.to_owned(), sender);
    Messages::new(Client { broker: Arc::clone(broker), received }, address)
}

/// Lets two servers replicate a large command, and returns the size of their largest message.
fn largest_message(configure: fn(Messages) -> Messages) -> usize {
    let broker = Arc::new(Broker::default());
    let transports = [1, 2].map(|n| (n, configure(transport(&broker, &address(n)))));

    run(|machines| async move {
        let nodes = transports.map(|(n, transport)| {
            let builder = Node::builder(machines.sim.process(n), Journal::default());
            start(builder.in_memory().transport(transport).cluster([1, 2].map(address)))
        });
        let nodes = join_all(nodes).await;
        nodes[0].propose(&"x".repeat(50_000)).await.unwrap();
    });
    broker.largest_message.load(Ordering::Relaxed)
}

#[test]
fn large_command_is_split_at_the_message_limit_and_at_the_window() {
    assert!(largest_message(|messages| messages) > 5_000);
    assert!(largest_message(|messages| messages.max_message_bytes(2_000)) <= 2_000);
    // The window does not count the header of a message.
    assert!(largest_message(|messages| messages.window_bytes(4_096)) < 5_000);
}

#[test]
fn transport_uses_its_config() {
    run(|machines| async move {
        let messages = transport(&Arc::default(), ADVERTISED).config(config());
        let process = machines.sim.process(1);
        check(&Box::new(messages).bind(process.clone(), process).await.unwrap());
    });
}
