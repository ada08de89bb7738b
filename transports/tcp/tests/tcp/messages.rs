use std::sync::Arc;
use std::time::Duration;

use kontiki::GroupId;
use kontiki::runtime::sim::Link;
use kontiki::transport::{PeerStats, Traffic, Transport as _, TransportError};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

use crate::{FakeInbox, bind, in_sim, pause, peer, probe, two};

#[test]
fn messages_arrive_in_both_directions_and_in_order() {
    in_sim(|sim| async move {
        let [(one, in_one), (two, in_two)] = two(&sim).await;
        for payload in [&b"a"[..], b"b", b"c"] {
            one.send(&peer(2, "host-2:1"), probe(1, 2, payload)).unwrap();
        }
        two.send(&peer(1, "host-1:1"), probe(2, 1, b"response")).unwrap();
        pause(&*sim.process(0), 100).await;
        assert_eq!(in_two.received.lock().unwrap().messages, [&b"a"[..], b"b", b"c"]);
        assert_eq!(in_one.received.lock().unwrap().messages, [&b"response"[..]]);
        assert_eq!((one.stats().counters.connected, one.stats().counters.bad_frames), (1, 0));
    });
}

#[test]
fn traffic_of_each_peer_is_measured() {
    in_sim(|sim| async move {
        let [(one, _), (two, in_two)] = two(&sim).await;
        let latency = Duration::from_millis(20)..Duration::from_millis(21);
        for (from, to) in [(1, 2), (2, 1)] {
            sim.set_link(from, to, Link { latency: latency.clone(), ..Link::default() });
        }
        let bytes = probe(1, 2, b"x").encode().len() as u64;
        let to = peer(2, "host-2:1");
        one.send(&to, probe(1, 2, b"x")).unwrap();
        let queued = &one.stats().peers[0];
        assert_eq!(
            (queued.queued, queued.sent),
            (Traffic { messages: 1, bytes }, Traffic::default())
        );
        pause(&*sim.process(0), 1_000).await;
        one.send(&to, probe(1, 2, b"x")).unwrap();
        pause(&*sim.process(0), 1_000).await;
        assert_eq!(in_two.messages(), 2);
        let both = Traffic { messages: 2, bytes: 2 * bytes };
        let stats = one.stats();
        assert_eq!((stats.sent, two.stats().received), (both, both));
        let [measured] = &stats.peers[..] else { panic!("{stats:?}") };
        let round_trip = measured.round_trip.unwrap().as_millis();
        assert!((40..45).contains(&round_trip), "{round_trip}");
        let expected = PeerStats {
            id: to.id,
            address: to.address,
            sent: both,
            connections: 1,
            round_trip: measured.round_trip,
            version: Some(3),
            ..PeerStats::default()
        };
        assert_eq!(*measured, expected);
    });
}

/// P43, P56.
#[test]
fn check_rejects_long_messages_and_bad_addresses() {
    in_sim(|sim| async move {
        let mut config = TcpConfig::default();
        config.max_message_bytes = 1_000;
        const QUEUE_BYTES: u64 = 50_000;
        config.max_queue_bytes = 50_000;
        let one = bind(&sim.process(1), config).await;
        for address in ["", "host-1:1", "10.0.0.1:4647", "[2001:db8::1]:4647"] {
            assert!(matches!(one.check(address, 1_000), Ok(QUEUE_BYTES)), "{address}");
        }
        let long = one.check("host-1:1", 1_001);
        assert!(matches!(long, Err(TransportError::TooLarge { bytes: 1_001, max_bytes: 1_000 })));
        for address in
            ["0.0.0.0:4647", "[::]:4647", "10.0.0.1:0", "host-1:0", "a:1,b:1", "http://a:1"]
        {
            let rejected = one.check(address, 1_000);
            assert!(matches!(rejected, Err(TransportError::BadAddress { .. })), "{address}");
        }
    });
}

#[test]
fn messages_that_do_not_fit_return_errors() {
    in_sim(|sim| async move {
        let mut config = TcpConfig::default();
        config.max_queued_messages = 4;
        config.max_message_bytes = 1_000;
        let one = bind(&sim.process(1), config).await;
        assert!(matches!(
            one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")),
            Err(TransportError::Detached)
        ));
        one.attach(FakeInbox::new(1));
        let to = peer(2, "host-2:1");
        let long = one.send(&to, probe(1, 2, &[0; 2_000]));
        assert!(matches!(long, Err(TransportError::TooLarge { .. })));
        let sent: Vec<bool> = (0..4).map(|_| one.send(&to, probe(1, 2, b"x")).is_ok()).collect();
        assert_eq!(sent, [true, true, false, false]);
        assert_eq!(one.stats().counters.overflowed, 2);
    });
}

/// P45.
#[test]
fn restarted_and_moved_peers_are_reconnected() {
    in_sim(|sim| async move {
        let [(one, in_one), (two, _)] = two(&sim).await;
        let harness = sim.process(0);
        one.send(&peer(2, "host-2:1"), probe(1, 2, b"a")).unwrap();
        pause(&*harness, 20).await;
        drop(two);
        sim.kill(2);
        for _ in 0..5 {
            let _ = one.send(&peer(2, "host-2:1"), probe(1, 2, b"lost"));
            pause(&*harness, 500).await;
        }
        assert!(in_one.unreachable() >= 2);
        let restarted = bind(&sim.process(2), TcpConfig::default()).await;
        let in_restarted = FakeInbox::new(2);
        restarted.attach(in_restarted.clone());
        for _ in 0..10 {
            let _ = one.send(&peer(2, "host-2:1"), probe(1, 2, b"b"));
            pause(&*harness, 500).await;
        }
        assert!(in_restarted.messages() > 0);
        let moved = sim.process(3);
        let moved = TcpTransport::bind(moved.clone(), moved, "new:1", TcpConfig::default()).await;
        let moved = moved.unwrap();
        let in_moved = FakeInbox::new(2);
        moved.attach(in_moved.clone());
        one.send(&peer(2, "new:1"), probe(1, 2, b"c")).unwrap();
        pause(&*harness, 100).await;
        assert_eq!(in_moved.messages(), 1);
    });
}

/// P45.
#[test]
fn messages_for_a_failed_connection_are_dropped() {
    in_sim(|sim| async move {
        let [(one, in_one), (_two, in_two)] = two(&sim).await;
        let (harness, to) = (sim.process(0), peer(2, "host-2:1"));
        sim.partition(1, 2);
        for payload in [&b"old"[..], b"older"] {
            one.send(&to, probe(1, 2, payload)).unwrap();
            pause(&*harness, 1_000).await;
        }
        assert_eq!(in_one.unreachable(), 0, "still dialing");
        pause(&*harness, 1_010).await;
        assert_eq!(in_one.unreachable(), 1);
        sim.heal();
        one.send(&to, probe(1, 2, b"new")).unwrap();
        pause(&*harness, 5_000).await;
        assert_eq!(in_two.received.lock().unwrap().messages, [&b"new"[..]]);
    });
}

/// A joining server may use the id of a member. It receives the response at its own address.
#[test]
fn joiner_with_id_of_member_does_not_disconnect_it() {
    in_sim(|sim| async move {
        let [(one, in_one), (_two, in_two)] = two(&sim).await;
        for _ in 0..10 {
            one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
            let _ = one.send(&peer(2, "joiner:1"), probe(1, 2, b"rejected"));
            pause(&*sim.process(0), 100).await;
        }
        assert_eq!((in_two.messages(), one.stats().counters.connected), (10, 1));
        drop(in_one);
    });
}

#[test]
fn disconnect_closes_the_connection_to_a_peer() {
    in_sim(|sim| async move {
        let [(one, in_one), (_two, in_two)] = two(&sim).await;
        let (harness, to) = (sim.process(0), peer(2, "host-2:1"));
        let tasks = Arc::strong_count(&in_one);
        one.send(&to, probe(1, 2, b"a")).unwrap();
        pause(&*harness, 20).await;
        assert_eq!(Arc::strong_count(&in_one), tasks + 1);
        one.disconnect(GroupId(0), 2.into());
        pause(&*harness, 20).await;
        assert_eq!(Arc::strong_count(&in_one), tasks);
        one.send(&to, probe(1, 2, b"b")).unwrap();
        pause(&*harness, 20).await;
        assert_eq!(in_two.messages(), 2, "the next message connects again");
    });
}
