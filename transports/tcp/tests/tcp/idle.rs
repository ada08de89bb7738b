//! Unused connections are closed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki::transport::Transport as _;
use kontiki_transport_tcp::TcpConfig;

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
