//! Peers that have not named the cluster: unknown hosts and joining servers.

use futures::io::AsyncWriteExt as _;
use kontiki::runtime::Net as _;
use kontiki::transport::Transport as _;
use kontiki::transport::frame::frame;
use kontiki::{ClusterId, GroupId};
use kontiki_transport_tcp::TcpConfig;

use crate::rejected::{Hello, MESSAGES, connect_without_transport, dial, read_to_end};
use crate::{FakeInbox, bind, cluster, in_sim, pause, peer, probe, two};

const UNIDENTIFIED: Hello = Hello { cluster: Some(ClusterId::NIL), ..MESSAGES };

/// Opens 300 silent connections to server 2, half of them after a handshake, and checks that a
/// member can still connect.
fn check_flood_does_not_block_members(process: fn(u64) -> u64) {
    in_sim(move |sim| async move {
        let (two, in_two) = (bind(&sim.process(2), TcpConfig::default()).await, FakeInbox::new(2));
        two.attach(in_two.clone());
        let mut silent = Vec::new();
        for n in 0..300 {
            let mut stream = sim.process(process(n)).dial("host-2:1").await.unwrap();
            if n % 2 == 0 {
                stream.write_all(&UNIDENTIFIED.bytes()).await.unwrap();
            }
            silent.push(stream);
        }
        assert!(sim.descriptors(2) <= 65, "{}", sim.descriptors(2));

        let one = bind(&sim.process(1), TcpConfig::default()).await;
        one.attach(FakeInbox::new(1));
        one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        pause(&*sim.process(0), 50).await;
        assert_eq!(in_two.messages(), 1, "a member connects immediately");

        pause(&*sim.process(0), 5_000).await;
        assert_eq!(sim.descriptors(2), 1, "silent connections are closed");
        assert!(two.stats().counters.evicted >= 236, "{:?}", two.stats().counters);
    });
}

#[test]
fn flood_from_one_address_does_not_block_members() {
    check_flood_does_not_block_members(|_| 3);
}

#[test]
fn flood_from_many_addresses_does_not_block_members() {
    check_flood_does_not_block_members(|n| 10 + n);
}

#[test]
fn eviction_prefers_the_address_with_most_connections() {
    in_sim(|sim| async move {
        let mut config = TcpConfig::default();
        config.max_unidentified_connections = 10;
        let two = bind(&sim.process(2), config).await;
        two.attach(FakeInbox::new(2));
        let mut slow = sim.process(4).dial("host-2:1").await.unwrap();
        let mut flood = Vec::new();
        for _ in 0..100 {
            flood.push(sim.process(3).dial("host-2:1").await.unwrap());
        }
        pause(&*sim.process(0), 100).await;
        assert_eq!(two.stats().counters.evicted, 91);
        let (_, seconds) = read_to_end(&sim, &mut slow).await;
        assert!(seconds >= 2, "the oldest connection stays open, because its address has only one");
    });
}

#[test]
fn one_address_leaves_room_for_others() {
    in_sim(|sim| async move {
        let two = bind(&sim.process(2), TcpConfig::default()).await;
        two.attach(FakeInbox::new(2));
        let mut silent = Vec::new();
        for _ in 0..40 {
            silent.push(sim.process(3).dial("host-2:1").await.unwrap());
        }
        for n in 10..42 {
            silent.push(sim.process(n).dial("host-2:1").await.unwrap());
        }
        pause(&*sim.process(0), 100).await;
        assert_eq!(two.stats().counters.evicted, 8, "only connections of the first address");
    });
}

#[test]
fn unidentified_peer_is_disconnected_after_timeout() {
    in_sim(|sim| async move {
        let [_, (two, in_two)] = two(&sim).await;
        let message = frame(3, &probe(1, 2, b"x").encode().into_bytes());
        let mut silent = connect_without_transport(&sim, &UNIDENTIFIED, &[]).await;
        // The connection began before the measurement.
        assert_eq!(read_to_end(&sim, &mut silent).await, (vec![], 2));
        // A joining server repeats its request after a pause.
        let mut pausing = connect_without_transport(&sim, &UNIDENTIFIED, &message).await;
        assert_eq!(read_to_end(&sim, &mut pausing).await, (vec![], 9));
        let mut sending = connect_without_transport(&sim, &UNIDENTIFIED, &message).await;
        for _ in 0..15 {
            // This fails after the connection was closed.
            let _ = sending.write_all(&message).await;
            pause(&*sim.process(0), 1_000).await;
        }
        assert!((11..=13).contains(&in_two.messages()), "{}", in_two.messages());
        // The server has reported its progress while the messages arrived.
        let reports = frame(10, &[]).repeat(4);
        assert_eq!(read_to_end(&sim, &mut sending).await, (reports, 0));
        assert_eq!(two.stats().counters.expired, 3);
    });
}

/// Otherwise many unknown hosts together could exhaust the memory.
#[test]
fn unidentified_peer_can_only_send_short_messages() {
    in_sim(|sim| async move {
        let [_, (two, in_two)] = two(&sim).await;
        let long = frame(3, &probe(1, 2, &[7; 200_000]).encode().into_bytes());
        for (hello, bad_frames) in [(&MESSAGES, 0), (&UNIDENTIFIED, 1)] {
            let _stream = connect_without_transport(&sim, hello, &long).await;
            pause(&*sim.process(0), 100).await;
            assert_eq!((in_two.messages(), two.stats().counters.bad_frames), (1, bad_frames));
        }
    });
}

/// The leader connects to a joining server before that server belongs to the cluster.
#[test]
fn connection_stays_open_after_receiver_joins() {
    in_sim(|sim| async move {
        let (two, in_two) =
            (bind(&sim.process(2), TcpConfig::default()).await, FakeInbox::of(ClusterId::NIL, 2));
        two.attach(in_two.clone());
        let message = frame(3, &probe(1, 2, b"x").encode().into_bytes());
        let mut stream = connect_without_transport(&sim, &MESSAGES, &message).await;
        pause(&*sim.process(0), 1_000).await;
        in_two.join(cluster(1));
        for sent in 2..=3 {
            stream.write_all(&message).await.unwrap();
            pause(&*sim.process(0), 30_000).await;
            assert_eq!(in_two.messages(), sent);
        }
        two.detach(GroupId(0)).await;
    });
}

/// Each group has its own connection, and several servers can share an address.
#[test]
fn limit_for_each_address_does_not_count_members() {
    in_sim(|sim| async move {
        let mut config = TcpConfig::default();
        config.max_unidentified_per_address = 2;
        let two = bind(&sim.process(2), config).await;
        two.attach(FakeInbox::new(2));
        let (mut members, mut silent) = (Vec::new(), Vec::new());
        for _ in 0..5 {
            members.push(connect_without_transport(&sim, &MESSAGES, b"").await);
            silent.push(dial(&sim, b"").await);
        }
        pause(&*sim.process(0), 100).await;
        assert_eq!(
            (two.stats().counters.rejected_connections, two.stats().counters.evicted),
            (0, 3)
        );
        assert_eq!(sim.descriptors(2), 7);

        let _other_address = sim.process(3).dial("host-2:1").await.unwrap();
        pause(&*sim.process(0), 100).await;
        assert_eq!(two.stats().counters.evicted, 3, "another address has its own limit");
    });
}
