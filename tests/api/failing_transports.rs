//! An application's transport panics, keeps failing, or refuses large messages.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{BoxStream, Listener, Net};
use kontiki::{DiskSpace, Health, Node, Status};
use kontiki_transport_messages::{Carrier, Messages};
use kontiki_transport_tcp::Tcp;

use crate::brokers::{Broker, Topics};
use crate::harness::{Journal, address};
use crate::machines::{LIMIT, Machines, SECOND, leader, other_than, run, start};

#[derive(Debug, Default)]
struct Faults {
    /// The calls that panic next.
    panics: Mutex<Vec<&'static str>>,
    is_deaf: AtomicBool,
    /// 0 is no limit.
    max_message_bytes: AtomicUsize,
}

impl Faults {
    fn plan_panic(&self, call: &'static str) {
        self.panics.lock().unwrap().push(call);
    }

    fn begin(&self, call: &'static str) {
        let planned = self.panics.lock().unwrap().pop_if(|planned| *planned == call);
        assert_eq!(planned, None, "planted");
    }

    fn assert_all_panicked(&self) {
        assert!(self.panics.lock().unwrap().is_empty());
    }
}

#[derive(Debug)]
struct Faulty<T>(T, Arc<Faults>);

#[async_trait]
impl Carrier for Faulty<Broker> {
    async fn send(&self, address: &str, message: Bytes) -> io::Result<()> {
        self.1.begin("send");
        let max_bytes = self.1.max_message_bytes.load(Ordering::Relaxed);
        if max_bytes > 0 && message.len() > max_bytes {
            return Err(io::Error::other("payload too large"));
        }
        self.0.send(address, message).await
    }

    async fn receive(&self) -> io::Result<Bytes> {
        self.1.begin("receive");
        if self.1.is_deaf.load(Ordering::Relaxed) {
            return Err(io::Error::other("the subscription has expired"));
        }
        self.0.receive().await
    }
}

#[async_trait]
impl Net for Faulty<Arc<SimProcess>> {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        self.1.begin("dial");
        self.0.dial(address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Faulty(self.0.listen(address).await?, Arc::clone(&self.1))))
    }
}

#[async_trait]
impl Listener for Faulty<Box<dyn Listener>> {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        self.1.begin("accept");
        self.0.accept().await
    }

    fn local_address(&self) -> io::Result<String> {
        self.0.local_address()
    }
}

/// Starts three servers with a broker, and returns them with the faults of each.
async fn with_broker(machines: &Machines) -> (Vec<Node<Journal>>, [Arc<Faults>; 3]) {
    let (topics, faults) = (Topics::default(), <[Arc<Faults>; 3]>::default());
    let nodes = (1..).zip(&faults).map(|(n, faults)| {
        let carrier = Faulty(Broker::new(&topics, n, None), Arc::clone(faults));
        start(machines.member(n, Journal::default()).transport(Messages::new(carrier, address(n))))
    });
    (join_all(nodes).await, faults)
}

async fn assert_all_serve(nodes: &[Node<Journal>]) {
    for node in nodes {
        node.ready(LIMIT).await.unwrap();
        node.propose(&"x".to_owned()).await.unwrap();
    }
}

#[test]
fn panic_of_a_carrier_costs_only_a_connection() {
    for call in ["send", "receive"] {
        run(|machines| async move {
            let (nodes, faults) = with_broker(&machines).await;
            for faults in &faults {
                faults.plan_panic(call);
                machines.pause(10 * SECOND).await;
                faults.assert_all_panicked();
                assert_all_serve(&nodes).await;
            }
        });
    }
}

#[test]
fn panic_of_the_sockets_costs_only_a_connection() {
    for call in ["accept", "dial"] {
        run(|machines| async move {
            let faults = <[Arc<Faults>; 3]>::default();
            let port = |n| format!("{}:1", address(n));
            let nodes = (1..).zip(&faults).map(|(n, faults)| {
                faults.plan_panic(call);
                let sockets = Faulty(machines.sim.process(n), Arc::clone(faults));
                let builder = machines.builder(n, Journal::default()).cluster((1..=3).map(port));
                start(builder.transport(Tcp::listen(port(n)).over(sockets)))
            });

            assert_all_serve(&join_all(nodes).await).await;
            faults.iter().for_each(|faults| faults.assert_all_panicked());
        });
    }
}

#[test]
fn lasting_error_is_in_the_status_until_it_ends() {
    run(|machines| async move {
        let (nodes, faults) = with_broker(&machines).await;
        faults[0].is_deaf.store(true, Ordering::Relaxed);
        machines.pause(10 * SECOND).await;
        let error = nodes[0].status().transport_error.unwrap();
        assert!(error.contains("receiving: the subscription has expired"), "{error}");

        faults[0].is_deaf.store(false, Ordering::Relaxed);
        machines.pause(60 * SECOND).await;
        assert_all_serve(&nodes).await;
        assert_eq!(nodes[0].status().transport_error, None);
    });
}

fn limit_messages(faults: &[Arc<Faults>], max_bytes: usize) {
    for faults in faults {
        faults.max_message_bytes.store(max_bytes, Ordering::Relaxed);
    }
}

#[test]
fn command_above_the_limit_of_a_broker_arrives_in_pieces() {
    run(|machines| async move {
        let (nodes, faults) = with_broker(&machines).await;
        limit_messages(&faults, 8 << 10);
        let large = "x".repeat(20_000);
        let _ = nodes[leader(&nodes) as usize - 1].propose(&large).await;

        machines.pause(20 * SECOND).await;
        assert_all_serve(&nodes).await;
        assert_eq!(nodes[0].read(|journal| journal.0[0].clone()).await, Ok(large));
    });
}

#[test]
fn full_disk_of_a_minority_hides_no_stall() {
    run(|machines| async move {
        let (nodes, faults) = with_broker(&machines).await;
        let first = leader(&nodes);
        let (leader, full) = (&nodes[first as usize - 1], other_than(&nodes, first));
        machines.sim.set_free_disk_bytes(first % 3 + 1, Some(0));
        while full.status().disk_space != DiskSpace::Full {
            leader.propose(&"x".repeat(500_000)).await.unwrap();
            machines.pause(SECOND).await;
        }

        limit_messages(&faults, 500);
        leader.propose(&"x".repeat(20_000)).await.unwrap_err();
        let is_stalled = |status: &Status| matches!(status.health(), Health::CommitsStalled { .. });
        leader.raft().wait_until(20 * SECOND, is_stalled).await.unwrap();
    });
}

#[test]
fn no_server_is_ready_while_even_small_pieces_are_refused() {
    run(|machines| async move {
        let (nodes, faults) = with_broker(&machines).await;
        limit_messages(&faults, 500);
        nodes[leader(&nodes) as usize - 1].propose(&"x".repeat(20_000)).await.unwrap_err();

        let names_cause = |status: &Status| match status.health() {
            Health::CommitsStalled { cause } => cause.contains("payload too large"),
            _ => false,
        };
        for node in &nodes {
            node.raft().wait_until(20 * SECOND, names_cause).await.unwrap();
        }

        limit_messages(&faults, 0);
        assert_all_serve(&nodes).await;
    });
}
