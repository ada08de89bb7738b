//! Unused connections are closed.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use kontiki::runtime::{BoxFuture, Runtime, Timer};
use kontiki::transport::Transport as _;
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

use crate::{FakeInbox, bind, heartbeat_response, in_sim, pause, peer, probe};

#[test]
fn connections_to_stopped_peers_are_closed() {
    in_sim(|sim| async move {
        let one = bind(&sim.process(1), TcpConfig::default()).await;
        let inbox = FakeInbox::new(1);
        one.attach(inbox.clone());
        let tasks = Arc::strong_count(&inbox);
        let mut peers = Vec::new();
        for n in 2..52 {
            let transport = bind(&sim.process(n), TcpConfig::default()).await;
            transport.attach(FakeInbox::new(n));
            peers.push(transport);
            one.send(&peer(n, &format!("host-{n}:1")), probe(1, n, b"rejected")).unwrap();
        }
        pause(&*sim.process(0), 1_000).await;
        assert_eq!(sim.descriptors(1), 50);

        drop(peers);
        pause(&*sim.process(0), 1_000).await;
        assert_eq!(sim.descriptors(1), 0, "descriptors are released immediately");
        assert_eq!(inbox.unreachable(), 50);
        pause(&*sim.process(0), 60_000).await;
        assert_eq!(Arc::strong_count(&inbox), tasks, "queues are removed after a minute");
    });
}

#[test]
fn idle_connection_is_closed_and_opened_again() {
    in_sim(|sim| async move {
        let one = bind(&sim.process(1), TcpConfig::default()).await;
        let two = bind(&sim.process(2), TcpConfig::default()).await;
        let (in_one, in_two) = (FakeInbox::new(1), FakeInbox::new(2));
        one.attach(in_one.clone());
        two.attach(in_two.clone());
        let tasks = Arc::strong_count(&in_one);
        for sent in 1..=3 {
            one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
            pause(&*sim.process(0), 50_000).await;
            assert_eq!((sim.descriptors(1), in_two.messages()), (1, 2 * sent - 1));
            one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
            pause(&*sim.process(0), 59_000).await;
            assert_eq!((sim.descriptors(1), in_two.messages()), (1, 2 * sent));
            pause(&*sim.process(0), 2_000).await;
            assert_eq!((sim.descriptors(1), Arc::strong_count(&in_one)), (0, tasks));
        }
        assert_eq!(in_one.unreachable(), 0, "nothing was lost");
    });
}

#[test]
fn members_keep_their_connections_beyond_the_limit() {
    in_sim(|sim| async move {
        let mut config = TcpConfig::default();
        config.max_outgoing_connections = 2;
        let mut servers = Vec::new();
        for n in 1..=5 {
            let transport = bind(&sim.process(n), config.clone()).await;
            transport.attach(FakeInbox::new(n));
            servers.push(transport);
        }

        for _ in 0..10 {
            for n in 2..=5 {
                servers[0]
                    .send(&peer(n, &format!("host-{n}:1")), heartbeat_response(1, n))
                    .unwrap();
                pause(&*sim.process(0), 50).await;
            }
        }
        assert_eq!(servers[0].stats().counters.connected, 4);
    });
}

#[test]
fn messages_to_wrong_addresses_open_few_connections() {
    in_sim(|sim| async move {
        let mut config = TcpConfig::default();
        config.max_outgoing_connections = 10;
        let one = bind(&sim.process(1), config).await;
        let two = bind(&sim.process(2), TcpConfig::default()).await;
        let (in_one, in_two) = (FakeInbox::new(1), FakeInbox::new(2));
        one.attach(in_one.clone());
        two.attach(in_two.clone());
        let tasks = Arc::strong_count(&in_one);
        one.send(&peer(2, "host-2:1"), heartbeat_response(1, 2)).unwrap();
        for n in 3..1_003 {
            one.send(&peer(n, &format!("wrong-{n}:1")), probe(1, n, b"rejected")).unwrap();
            if n % 100 == 0 {
                pause(&*sim.process(0), 10).await;
                assert!(Arc::strong_count(&in_one) <= tasks + 10);
            }
        }
        one.send(&peer(2, "host-2:1"), heartbeat_response(1, 2)).unwrap();
        pause(&*sim.process(0), 1_000).await;
        assert_eq!(
            (in_two.messages(), one.stats().counters.connected),
            (2, 1),
            "the connection to the member stays open"
        );
        let reported: BTreeSet<_> =
            in_one.received.lock().unwrap().unreachable.iter().copied().collect();
        assert_eq!(reported.len(), 1_000, "each lost message is reported");
    });
}

#[test]
fn connections_may_stay_open_forever() {
    in_sim(|sim| async move {
        let config = TcpConfig { idle_timeout: Duration::MAX, ..TcpConfig::default() };
        let one = bind(&sim.process(1), config).await;
        one.attach(FakeInbox::new(1));
        let (two, in_two) = (bind(&sim.process(2), TcpConfig::default()).await, FakeInbox::new(2));
        two.attach(in_two.clone());
        one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        pause(&*sim.process(0), 100).await;
        assert_eq!(in_two.messages(), 1);
    });
}

#[test]
fn message_that_arrives_at_the_idle_timeout_is_sent() {
    in_sim(|sim| async move {
        let runtime = Arc::new(RacingRuntime { inner: sim.process(1), sender: OnceLock::new() });
        let config =
            TcpConfig { idle_timeout: Duration::ZERO, trust_network: true, ..TcpConfig::default() };
        let one = TcpTransport::bind(runtime.clone(), sim.process(1), "host-1:1", config);
        let one = one.await.unwrap();
        one.attach(FakeInbox::new(1));
        runtime.sender.set(Arc::downgrade(&one)).unwrap();
        let two = bind(&sim.process(2), TcpConfig::default()).await;
        two.attach(FakeInbox::new(2));

        one.send(&peer(2, "host-2:1"), probe(1, 2, b"first")).unwrap();
        pause(&*sim.process(0), 100).await;

        assert_eq!(one.stats().sent.messages, 2);
    });
}

/// A runtime whose idle timer acts like another thread: it sends a message just after the dialer
/// has found its queue empty.
#[derive(Debug)]
struct RacingRuntime {
    inner: Arc<dyn Runtime>,
    sender: OnceLock<Weak<TcpTransport>>,
}

impl Runtime for RacingRuntime {
    fn spawn(&self, task: BoxFuture<'static>) {
        self.inner.spawn(task);
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        match self.sender.get() {
            Some(sender) if deadline == self.now() => {
                Box::pin(RacingTimer { sender: sender.clone(), polls: 0 })
            }
            _ => self.inner.timer(deadline),
        }
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        self.inner.spawn_blocking(work)
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

struct RacingTimer {
    sender: Weak<TcpTransport>,
    polls: u32,
}

impl Future for RacingTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        self.polls += 1;
        assert!(self.polls < 100, "the dialer spins");
        if self.polls == 1 {
            let sender = self.sender.upgrade().unwrap();
            sender.send(&peer(2, "host-2:1"), probe(1, 2, b"second")).unwrap();
        }
        Poll::Ready(())
    }
}

impl Timer for RacingTimer {
    fn reset(self: Pin<&mut Self>, _: Instant) {}
}
