//! Messages of a broker in the simulator, and datagrams on real sockets.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use kontiki::transport::Bind as _;
use kontiki_transport_messages::{Carrier, Messages};

use super::*;

/// The topics of a broker.
type Topics = Arc<Mutex<BTreeMap<String, mpsc::UnboundedSender<Bytes>>>>;

struct Topic {
    topics: Topics,
    received: futures::lock::Mutex<mpsc::UnboundedReceiver<Bytes>>,
}

#[async_trait]
impl Carrier for Topic {
    async fn send(&self, address: &str, message: Bytes) -> io::Result<()> {
        let topic = self.topics.lock().unwrap().get(address).cloned();
        // As with most brokers, messages to an unknown topic are lost.
        topic.into_iter().for_each(|topic| drop(topic.unbounded_send(message.clone())));
        Ok(())
    }

    async fn receive(&self) -> io::Result<Bytes> {
        let received = self.received.lock().await.next().await;
        received.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

struct InSim {
    sim: Sim,
    topics: Topics,
    count: AtomicU64,
}

impl Fixture for InSim {
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        run_in(&self.sim, case)
    }
}

#[async_trait]
impl TransportFixture for InSim {
    fn runtime(&self) -> Arc<dyn Runtime> {
        self.sim.process(0)
    }

    async fn server(&self) -> Server {
        let number = self.count.fetch_add(1, Ordering::SeqCst);
        let (address, process) = (format!("topic-{number}"), self.sim.process(number));
        let (sender, received) = mpsc::unbounded();
        self.topics.lock().unwrap().insert(address.clone(), sender);
        let topic = Topic { topics: Arc::clone(&self.topics), received: received.into() };
        let settings = Box::new(Messages::new(topic, address));
        let bound = settings.bind(process.clone(), process).await.unwrap();
        Server { transport: bound.transport, address: bound.address }
    }

    fn unreachable_address(&self) -> String {
        "nowhere".to_owned()
    }
}

mod of_a_broker {
    use super::*;

    fn fixture() -> InSim {
        InSim { sim: Sim::new(1), topics: Topics::default(), count: AtomicU64::new(1) }
    }

    kontiki_conformance::transport_tests!(fixture());
}

struct Datagrams(::smol::net::UdpSocket);

#[async_trait]
impl Carrier for Datagrams {
    async fn send(&self, address: &str, message: Bytes) -> io::Result<()> {
        self.0.send_to(&message, address).await.map(drop)
    }

    async fn receive(&self) -> io::Result<Bytes> {
        let mut message = vec![0; 65_535];
        let (len, _) = self.0.recv_from(&mut message).await?;
        message.truncate(len);
        Ok(message.into())
    }
}

fn on_udp() -> Real {
    fn bind(real: &Real) -> BoxFuture<'_, Server> {
        Box::pin(async {
            let socket = ::smol::net::UdpSocket::bind(ANY).await.unwrap();
            let address = socket.local_addr().unwrap().to_string();
            let settings = Messages::new(Datagrams(socket), address).window_bytes(32 << 10);
            let (settings, net) = (settings.config(short_timeouts()), real.runtime.clone());
            let bound = Box::new(settings).bind(real.runtime(), Arc::new(net)).await.unwrap();
            Server { transport: bound.transport, address: bound.address }
        })
    }
    Real { bind, uses_net: false, ..Real::on(Smol::new()) }
}

#[cfg(feature = "slow-tests")]
mod in_datagrams {
    use super::*;
    kontiki_conformance::transport_tests!(on_udp());
}
