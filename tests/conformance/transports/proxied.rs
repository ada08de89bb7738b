//! Transports over streams behind a proxy, which acknowledges data that it cannot deliver yet.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt as _;
use futures::channel::mpsc;
use futures::future::join3;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use kontiki::runtime::{BoxStream, ByteReader, Runtime};
use kontiki::transport::{Admission, Inbox, Local, Message, Peer, StreamRejected};
use kontiki::{ClusterId, GroupId, NodeId, Removed};
use kontiki_conformance::TransportFixture;

/// Checks in virtual time that a slow connection stays, and that a dead one is replaced.
pub(crate) fn check(fixture: impl TransportFixture) {
    let fixture = Arc::new(fixture);
    let runner = Arc::clone(&fixture);
    let case = async move {
        let (one, two, runtime) =
            (fixture.server().await, fixture.server().await, fixture.runtime());
        let inboxes = [1, 2].map(|id| Arc::new(Counter { id, ..Counter::default() }));
        one.transport.attach(inboxes[0].clone());
        two.transport.attach(inboxes[1].clone());
        let proxy = Arc::new(Proxy::default());
        let peer = Peer { id: Some(2.into()), address: proxy.start(&*fixture, two.address).await };
        let send = async |count: usize, bytes: usize| {
            for _ in 0..count {
                let payload = vec![0; bytes].into();
                let message = Message::probe(cluster(), GroupId(0), 1.into(), 2.into(), payload);
                one.transport.send(&peer, message).unwrap();
                runtime.timer(runtime.now() + Duration::from_millis(100)).await;
            }
        };
        // The long message takes 20 seconds.
        send(1, 2_000_000).await;
        send(300, 1).await;
        assert_eq!(
            (inboxes[0].failures.load(Relaxed), inboxes[1].messages.load(Relaxed)),
            (0, 301)
        );

        proxy.dead.store(proxy.connections.load(Relaxed), Relaxed);
        send(50, 1).await;
        assert_eq!(inboxes[0].failures.load(Relaxed), 1);
        assert!(inboxes[1].messages.load(Relaxed) > 301);
    };
    runner.run(Box::pin(case)).unwrap();
}

/// Buffers without a limit, and forwards 100 kB per second.
#[derive(Default)]
struct Proxy {
    connections: AtomicUsize,
    /// The connections with lower numbers forward nothing.
    dead: AtomicUsize,
}

impl Proxy {
    async fn start(self: &Arc<Self>, fixture: &impl TransportFixture, upstream: String) -> String {
        let (net, runtime, proxy) = (fixture.net().unwrap(), fixture.runtime(), self.clone());
        let mut listener = net.listen(&fixture.listen_address()).await.unwrap();
        let address = listener.local_address().unwrap();
        fixture.runtime().spawn(Box::pin(async move {
            while let Ok((near, _)) = listener.accept().await {
                let far = net.dial(&upstream).await.unwrap();
                runtime.spawn(Box::pin(proxy.clone().forward(runtime.clone(), near, far)));
            }
        }));
        address
    }

    async fn forward(self: Arc<Self>, runtime: Arc<dyn Runtime>, near: BoxStream, far: BoxStream) {
        let number = self.connections.fetch_add(1, Relaxed);
        let ((mut from_near, mut to_near), (from_far, mut to_far)) = (near.split(), far.split());
        let (buffer, mut buffered) = mpsc::unbounded::<Vec<u8>>();
        let read = async {
            let mut bytes = [0; 4_096];
            while let Ok(len @ 1..) = from_near.read(&mut bytes).await {
                buffer.unbounded_send(bytes[..len].to_vec()).unwrap();
            }
        };
        let write = async {
            while let Some(bytes) = buffered.next().await {
                runtime.timer(runtime.now() + Duration::from_micros(10 * bytes.len() as u64)).await;
                if number >= self.dead.load(Relaxed) {
                    let _ = to_far.write_all(&bytes).await;
                }
            }
        };
        let _ = join3(read, write, copy(from_far, &mut to_near)).await;
    }
}

#[derive(Default)]
struct Counter {
    id: u64,
    messages: AtomicUsize,
    failures: AtomicUsize,
}

#[async_trait]
impl Inbox for Counter {
    fn local(&self) -> Local {
        Local { cluster: cluster(), group: GroupId(0), node: self.id.into() }
    }

    fn deliver(&self, _: Message) {
        self.messages.fetch_add(1, Relaxed);
    }

    fn unreachable(&self, _: NodeId) {
        self.failures.fetch_add(1, Relaxed);
    }

    async fn receive_stream(&self, _: Message, _: ByteReader) -> Result<(), StreamRejected> {
        Err(StreamRejected::NotNeeded)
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

fn cluster() -> ClusterId {
    ClusterId::from_random(1, 1)
}
