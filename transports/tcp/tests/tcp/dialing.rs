//! Outgoing connections, including connections to faulty peers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{BoxStream, Net as _, Runtime as _};
use kontiki::transport::frame::{FRAME_HEAD_LEN, frame};
use kontiki::transport::{Peer, Transport as _, TransportError};
use kontiki::{ClusterId, Removed};
use kontiki_transport_tcp::TcpConfig;

use crate::logs::logged;
use crate::rejected::UPGRADE_ADVICE;
use crate::{FakeInbox, bind, body, cluster, in_sim, lose_ipv6, pause, peer, probe, two};

/// Starts a server at host-2:1 that reads a handshake and sends `response`. It keeps the connection
/// open if the response is empty or accepts the handshake. Returns the times of all connections.
fn bad_server(sim: &Sim, response: Vec<u8>) -> Arc<Mutex<Vec<Duration>>> {
    let connected_at = Arc::new(Mutex::new(Vec::new()));
    let (process, simulation, times) = (sim.process(2), sim.clone(), Arc::clone(&connected_at));
    sim.process(2).spawn(Box::pin(async move {
        let mut listener = process.listen("host-2:1").await.unwrap();
        let mut open: Vec<BoxStream> = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            times.lock().unwrap().push(simulation.elapsed());
            stream.read_exact(&mut [0; HELLO_LEN]).await.unwrap();
            stream.write_all(&response).await.unwrap();
            if response.is_empty() || response[FRAME_HEAD_LEN] == 0 {
                open.push(stream);
            }
        }
    }));
    connected_at
}

/// Sends messages from server 1 to server 2 for this time, as a node does.
async fn send_for(sim: &Sim, seconds: u64, payload: &'static [u8]) -> Arc<FakeInbox> {
    let one = bind(&sim.process(1), TcpConfig::default()).await;
    let inbox = FakeInbox::new(1);
    one.attach(inbox.clone());
    for _ in 0..10 * seconds {
        // Continue if the queue is full.
        let _ = one.send(&peer(2, "host-2:1"), probe(1, 2, payload));
        pause(&*sim.process(1), 100).await;
    }
    inbox
}

fn gaps(connected_at: &Mutex<Vec<Duration>>) -> Vec<Duration> {
    connected_at.lock().unwrap().windows(2).map(|two| two[1] - two[0]).collect()
}

#[test]
fn handshake_without_response_is_retried() {
    in_sim(|sim| async move {
        let connected_at = bad_server(&sim, Vec::new());
        let inbox = send_for(&sim, 60, b"x").await;
        let gaps = gaps(&connected_at);
        assert!(gaps.len() >= 9, "{gaps:?}");
        let limit = Duration::from_secs(3)..Duration::from_millis(5_200);
        assert!(gaps.iter().all(|gap| limit.contains(gap)), "{gaps:?}");
        assert!(inbox.unreachable() >= gaps.len());
    });
}

#[test]
fn rejected_handshakes_are_retried_with_backoff() {
    for response in [&b"HTTP/1.1 400 Bad Request\r\n\r\n"[..], &frame(2, &[1]), &frame(2, &[77])] {
        let response = response.to_vec();
        let logs = logged(|| {
            in_sim(|sim| async move {
                let connected_at = bad_server(&sim, response);
                send_for(&sim, 60, b"x").await;
                let gaps = gaps(&connected_at);
                assert!(gaps[0] < Duration::from_millis(200), "the first retry is quick: {gaps:?}");
                assert!((28..=66).contains(&gaps.len()), "{} times in a minute", gaps.len());
                let late = &gaps[8..];
                let limit = Duration::from_secs(1)..Duration::from_millis(2_300);
                assert!(late.iter().all(|gap| limit.contains(gap)), "{late:?}");
                // Jitter prevents many servers from reconnecting to a peer at the same time.
                let (shortest, longest) = (late.iter().min().unwrap(), late.iter().max().unwrap());
                assert!(*longest - *shortest > Duration::from_millis(200), "{late:?}");
            });
        });
        assert!(logs.contains("connection failed"), "{logs}");
    }
}

/// IPv6 packets are lost, and a lookup takes longer than a handshake may.
#[test]
fn lost_address_and_slow_lookup_only_delay_messages() {
    in_sim(|sim| async move {
        lose_ipv6(&sim);
        let [(one, _), (_two, inbox)] = two(&sim).await;
        one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        pause(&*sim.process(0), 3_700).await;
        assert_eq!(inbox.messages(), 0);
        pause(&*sim.process(0), 100).await;
        assert_eq!(inbox.messages(), 1);
    });
}

#[test]
fn error_names_the_address_and_the_step() {
    let logs = logged(|| {
        in_sim(|sim| async move {
            lose_ipv6(&sim);
            send_for(&sim, 10, b"x").await;
            pause(&*sim.process(0), 100).await;
            sim.set_lookup_time(Duration::from_secs(60));
            send_for(&sim, 40, b"x").await;
        });
    });
    let refused = "connecting to host-2:1 failed: 10.0.0.2:1: connection refused, ";
    assert!(logs.contains(refused), "{logs}");
    assert!(logs.contains("message=the lookup of host-2:1 failed: timed out"), "{logs}");
}

/// The peer has a later release, which no longer supports any version of this one.
#[test]
fn unsupported_version_is_not_used() {
    in_sim(|sim| async move {
        bad_server(&sim, frame(2, &[0, 4]).to_vec());
        let inbox = send_for(&sim, 1, b"x").await;
        assert!(inbox.unreachable() > 0);
    });
}

#[test]
fn connection_to_an_old_peer_is_closed_with_advice() {
    for version in [1, 2] {
        let logs = logged(|| {
            in_sim(|sim| async move {
                let mut listener = sim.process(2).listen("host-2:1").await.unwrap();
                let one = bind(&sim.process(1), TcpConfig::default()).await;
                let inbox = FakeInbox::new(1);
                one.attach(inbox.clone());
                one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();

                // The old peer accepts the handshake, and selects its own version.
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.read_exact(&mut [0; HELLO_LEN]).await.unwrap();
                stream.write_all(&frame(2, &[0, version])).await.unwrap();

                let received_bytes = stream.read(&mut [0]).await.unwrap();
                assert_eq!(received_bytes, 0, "the connection ends without a message");
                assert_eq!(inbox.unreachable(), 1);
            });
        });
        assert!(logs.contains(UPGRADE_ADVICE), "{logs}");
    }
}

/// P42.
#[test]
fn peer_that_stops_reading_is_reconnected() {
    in_sim(|sim| async move {
        let connected_at = bad_server(&sim, frame(2, &[0, 3]).to_vec());
        let inbox = send_for(&sim, 40, &[7; 5_000]).await;
        let gaps = gaps(&connected_at);
        assert!((2..=4).contains(&gaps.len()), "{gaps:?}");
        assert!(inbox.unreachable() >= 2);
    });
}

/// P42.
#[test]
fn queue_is_limited_in_messages_and_bytes() {
    in_sim(|sim| async move {
        let mut config = TcpConfig::default();
        config.max_queued_messages = 6;
        config.max_queue_bytes = 10_000;
        let one = bind(&sim.process(1), config).await;
        one.attach(FakeInbox::new(1));
        let send = |n: u64, payload: &'static [u8]| {
            let to = peer(n, &format!("host-{n}:1"));
            let sent = one.send(&to, probe(1, n, payload));
            assert!(matches!(sent, Ok(()) | Err(TransportError::Full)), "{sent:?}");
            sent.is_ok()
        };
        let few: Vec<bool> = (0..4).map(|_| send(2, b"x")).collect();
        assert_eq!(few, [true, true, true, false]);
        // Each peer has its own queue, and the limit in bytes applies too.
        let long: Vec<bool> = (0..3).map(|_| send(3, &[0; 2_000])).collect();
        assert_eq!(long, [true, true, false]);
        assert!(send(3, b"short"), "a shorter message still fits");
        assert_eq!(one.stats().counters.overflowed, 2);
    });
}

/// P14.
#[test]
fn slow_stream_does_not_delay_messages() {
    in_sim(|sim| async move {
        let (one, two) = (
            bind(&sim.process(1), TcpConfig::default()).await,
            bind(&sim.process(2), TcpConfig::default()).await,
        );
        let inbox = FakeInbox::new(2);
        one.attach(FakeInbox::new(1));
        two.attach(inbox.clone());
        let (process, sender) = (sim.process(1), one.clone());
        sim.process(1).spawn(Box::pin(async move {
            let waits = futures::stream::once(Box::pin(async move {
                pause(&*process, 5_000).await;
                Ok::<_, std::io::Error>(vec![7; 10])
            }));
            let slow = futures::TryStreamExt::into_async_read(waits);
            let whole = body(vec![1; 200_000]).chain(slow);
            let to = peer(2, "host-2:1");
            sender.send_stream(&to, probe(1, 2, b""), Box::pin(whole)).await.unwrap();
        }));
        pause(&*sim.process(1), 1_000).await;
        one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        pause(&*sim.process(1), 20).await;
        assert_eq!(inbox.messages(), 1, "during the stream");
        assert!(inbox.received.lock().unwrap().streams.is_empty());
        pause(&*sim.process(1), 6_000).await;
        assert_eq!(inbox.received.lock().unwrap().streams[0].len(), 200_010);
    });
}

/// A peer that is addressed without its id may be an unknown host.
#[test]
fn handshake_hides_cluster_id_from_unknown_hosts() {
    in_sim(|sim| async move {
        let one = bind(&sim.process(1), TcpConfig::default()).await;
        one.attach(FakeInbox::new(1));
        let mut listener = sim.process(2).listen("host-2:1").await.unwrap();
        for (id, expected) in [(None, ClusterId::NIL), (Some(2.into()), cluster(1))] {
            let peer = Peer { id, address: "host-2:1".to_owned() };
            one.send(&peer, probe(1, 2, b"x")).unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut hello = [0; HELLO_LEN];
            stream.read_exact(&mut hello).await.unwrap();
            assert_eq!(hello[CLUSTER_AT..][..16], expected.to_bytes());
        }
    });
}

/// An unknown host can make a member connect to it by sending a request to join.
#[test]
fn peer_without_an_id_cannot_report_a_removal() {
    in_sim(|sim| async move {
        let removed = [&[7, 3][..], &u64::MAX.to_le_bytes()].concat();
        bad_server(&sim, frame(2, &removed).to_vec());
        let one = bind(&sim.process(1), TcpConfig::default()).await;
        let inbox = FakeInbox::new(1);
        one.attach(inbox.clone());
        let removal = (2.into(), Removed::new(u64::MAX, true));
        for (id, reported) in [(None, vec![]), (Some(2.into()), vec![removal])] {
            let peer = Peer { id, address: "host-2:1".to_owned() };
            one.send(&peer, probe(1, 2, b"x")).unwrap();
            pause(&*sim.process(0), 1_000).await;
            assert_eq!(inbox.received.lock().unwrap().removals, reported);
        }
    });
}

/// The offset of the cluster id in a handshake. It follows eight bytes that name the protocol, the
/// frame header, the version and the purpose.
const CLUSTER_AT: usize = 8 + FRAME_HEAD_LEN + 2;
/// The length of a handshake. The cluster id is followed by the group and the ids of two servers.
const HELLO_LEN: usize = CLUSTER_AT + 16 + 8 + 16 + 16;

/// The pauses between failed attempts become longer, but a successful one ends the series.
#[test]
fn each_lost_connection_is_replaced_quickly() {
    in_sim(|sim| async move {
        let one = bind(&sim.process(1), TcpConfig::default()).await;
        one.attach(FakeInbox::new(1));
        let mut listener = sim.process(2).listen("host-2:1").await.unwrap();
        for round in 0..8 {
            let began = sim.elapsed();
            one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            let took = sim.elapsed() - began;
            assert!(took < Duration::from_millis(100), "round {round} took {took:?}");
            stream.write_all(&frame(2, &[0, 3])).await.unwrap();
            pause(&*sim.process(0), 10_000).await;
            drop(stream);
            // Messages that are sent before the transport notices the loss are dropped.
            pause(&*sim.process(0), 10).await;
        }
    });
}
