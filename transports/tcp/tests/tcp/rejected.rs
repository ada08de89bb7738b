//! Connections, messages and streams that are rejected, counted and logged.

use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{BoxStream, Net as _};
use kontiki::transport::frame::{FRAME_HEAD_LEN, frame};
use kontiki::transport::{ConnectionCounters, Message, RejectionStats, Transport as _};
use kontiki::{ClusterId, GroupId, NodeId};
use kontiki_transport_tcp::TcpConfig;

use crate::logs::logged;
use crate::{FakeInbox, bind, cluster, in_sim, pause, peer, probe, two};

/// The handshake of a connecting server.
#[derive(Clone)]
pub(crate) struct Hello {
    pub(crate) version: u8,
    pub(crate) purpose: u8,
    /// The cluster id. Defaults to the cluster of all servers in these tests.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) group: u64,
    pub(crate) from: u64,
    pub(crate) wanted: u64,
}

pub(crate) const MESSAGES: Hello = Hello::new(0);
const STREAM: Hello = Hello::new(1);

impl Hello {
    /// Returns the handshake of server 1 with server 2.
    const fn new(purpose: u8) -> Self {
        Self { version: 3, purpose, cluster: None, group: 0, from: 1, wanted: 2 }
    }

    fn payload(&self) -> Vec<u8> {
        let cluster = self.cluster.unwrap_or_else(|| cluster(1));
        let id = |n: u64| if n == 0 { [0; 16] } else { NodeId::from(n).to_bytes() };
        let mut bytes = vec![self.version, self.purpose];
        bytes.extend(cluster.to_bytes());
        bytes.extend(self.group.to_le_bytes());
        bytes.extend(id(self.from));
        bytes.extend(id(self.wanted));
        bytes
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        with_magic(&frame(1, &self.payload()))
    }
}

fn with_magic(frame: &[u8]) -> Vec<u8> {
    [b"kontiki\n", frame].concat()
}

pub(crate) async fn dial(sim: &Sim, bytes: &[u8]) -> BoxStream {
    let mut stream = sim.process(1).dial("host-2:1").await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream
}

/// Connects without a transport, completes the handshake, and sends `bytes`.
pub(crate) async fn connect_without_transport(sim: &Sim, hello: &Hello, bytes: &[u8]) -> BoxStream {
    let mut stream = dial(sim, &hello.bytes()).await;
    let mut response = [0; FRAME_HEAD_LEN + 2];
    stream.read_exact(&mut response).await.unwrap();
    assert_eq!(response[FRAME_HEAD_LEN], 0, "the handshake is accepted");
    // This fails if the server closes the connection early.
    let _ = stream.write_all(bytes).await;
    stream
}

/// Reads until the connection is closed. Returns the data and the duration in seconds.
pub(crate) async fn read_to_end(sim: &Sim, stream: &mut BoxStream) -> (Vec<u8>, u64) {
    let (began, mut bytes) = (sim.elapsed(), Vec::new());
    // A reset also closes the connection.
    let _ = stream.read_to_end(&mut bytes).await;
    (bytes, (sim.elapsed() - began).as_secs())
}

fn counted(change: impl FnOnce(&mut ConnectionCounters)) -> ConnectionCounters {
    let mut stats = ConnectionCounters::default();
    change(&mut stats);
    stats
}

#[test]
fn invalid_handshakes_are_rejected() {
    let hello = MESSAGES.payload();
    let mut damaged = frame(1, &hello).to_vec();
    *damaged.last_mut().unwrap() ^= 1;
    let mut long = hello.clone();
    long.push(0);
    let rows: [(&str, Vec<u8>); 9] = [
        ("another protocol", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
        ("a similar protocol", [b"kontiki\0", &frame(1, &hello)[..]].concat()),
        ("a damaged frame", with_magic(&damaged)),
        ("a damaged length", with_magic(&[0xff; FRAME_HEAD_LEN])),
        ("a frame of 257 bytes", with_magic(&frame(1, &[1; 257]))),
        ("too short", with_magic(&frame(1, &hello[..hello.len() - 1]))),
        ("too long", with_magic(&frame(1, &long))),
        ("another purpose", Hello { purpose: 2, ..MESSAGES }.bytes()),
        ("no sender", Hello { from: 0, ..MESSAGES }.bytes()),
    ];
    for (case, bytes) in rows {
        let logs = logged(|| {
            in_sim(|sim| async move {
                let [_, (two, in_two)] = two(&sim).await;
                let mut stream = dial(&sim, &bytes).await;
                let (response, seconds) = read_to_end(&sim, &mut stream).await;
                assert!(response.is_empty() && seconds == 0, "{case}");
                assert_eq!(
                    two.stats().counters,
                    counted(|stats| stats.bad_handshakes = 1),
                    "{case}"
                );
                assert_eq!(in_two.messages(), 0);
            });
        });
        assert!(logs.contains("invalid handshake"), "{case}: {logs}");
    }
}

/// The reason, its code in the response, and the counter that changes.
type Rejection = (&'static str, u8, fn(&mut ConnectionCounters));

const WRONG_CLUSTER: Rejection = ("WrongCluster", 1, |stats| stats.wrong_cluster = 1);
const WRONG_NODE: Rejection = ("WrongNode", 2, |stats| stats.wrong_node = 1);

/// P12.
#[test]
fn handshake_mismatches_are_rejected_with_a_reason() {
    let rows: [(Rejection, Hello); 6] = [
        (WRONG_CLUSTER, Hello { cluster: Some(cluster(9)), ..MESSAGES }),
        (WRONG_CLUSTER, Hello { cluster: Some(cluster(9)), ..STREAM }),
        (WRONG_NODE, Hello { wanted: 5, ..MESSAGES }),
        (WRONG_NODE, Hello { from: 2, ..MESSAGES }),
        (("WrongGroup", 3, |stats| stats.wrong_group = 1), Hello { group: 7, ..MESSAGES }),
        (("WrongVersion", 4, |stats| stats.wrong_version = 1), Hello { version: 0, ..MESSAGES }),
    ];
    for ((reason, code, count), hello) in rows {
        let logs = logged(|| {
            in_sim(|sim| async move {
                let [_, (two, in_two)] = two(&sim).await;
                // A message that is sent before the response must not be delivered.
                let message = frame(3, &probe(1, 2, b"x").encode().into_bytes());
                let mut stream = dial(&sim, &[&hello.bytes()[..], &message].concat()).await;
                let (response, seconds) = read_to_end(&sim, &mut stream).await;
                let expected = (Some(&code), FRAME_HEAD_LEN + 1, 0);
                assert_eq!((response.last(), response.len(), seconds), expected, "{reason}");
                assert_eq!(two.stats().counters, counted(count), "{reason}");
                assert_eq!(in_two.messages(), 0);
            });
        });
        assert!(logs.contains("rejected a connection") && logs.contains(reason), "{logs}");
    }
}

/// The advice in the log of a server that meets a peer with an unsupported protocol version.
pub(crate) const UPGRADE_ADVICE: &str =
    "upgrade that server to 0.1.5 first, or stop all servers and upgrade them together";

#[test]
fn connection_from_an_old_peer_is_rejected_with_advice() {
    for version in [1, 2] {
        let logs = logged(|| {
            in_sim(|sim| async move {
                let [_, (two, in_two)] = two(&sim).await;
                let hello = Hello { version, ..MESSAGES }.bytes();
                let message = frame(3, &probe(1, 2, b"x").encode().into_bytes());

                let mut stream = dial(&sim, &[&hello[..], &message].concat()).await;
                let (response, _) = read_to_end(&sim, &mut stream).await;

                assert_eq!(response, frame(2, &[4]), "there is no common version");
                assert_eq!(two.stats().counters, counted(|stats| stats.wrong_version = 1));
                assert_eq!(in_two.messages(), 0);
            });
        });
        assert!(logs.contains(UPGRADE_ADVICE), "{logs}");
    }
}

/// The response selects the version that both servers support.
#[test]
fn newer_version_is_accepted() {
    in_sim(|sim| async move {
        let [_, (_two, in_two)] = two(&sim).await;
        let newer = [&Hello { version: 9, ..MESSAGES }.payload()[..], b"a new field"].concat();
        let message = frame(3, &probe(1, 2, b"x").encode().into_bytes());
        let mut stream = dial(&sim, &with_magic(&frame(1, &newer))).await;
        stream.write_all(&message).await.unwrap();
        let mut response = [0; FRAME_HEAD_LEN + 2];
        stream.read_exact(&mut response).await.unwrap();
        assert_eq!(response[FRAME_HEAD_LEN..], [0, 3]);
        pause(&*sim.process(0), 20).await;
        assert_eq!(in_two.messages(), 1);
    });
}

/// A host that tries again and again must not fill the log.
#[test]
fn repeated_rejections_are_logged_every_ten_seconds() {
    let logs = logged(|| {
        in_sim(|sim| async move {
            let [_, (two, _)] = two(&sim).await;
            for _ in 0..15 {
                let mut stream = dial(&sim, &Hello { wanted: 5, ..MESSAGES }.bytes()).await;
                read_to_end(&sim, &mut stream).await;
                pause(&*sim.process(0), 1_000).await;
            }
            let stats = two.stats();
            assert_eq!(stats.counters, counted(|stats| stats.wrong_node = 15));
            let from_host =
                RejectionStats { host: "process-1".into(), reason: "wrong_node", count: 15 };
            assert_eq!(stats.rejections, [from_host]);
        });
    });
    assert_eq!(logs.matches("rejected a connection").count(), 2, "{logs}");
}

/// P12.
#[test]
fn rejected_sender_logs_the_rejection() {
    let logs = logged(|| {
        in_sim(|sim| async move {
            let [_, (two, in_two)] = two(&sim).await;
            let other = bind(&sim.process(3), TcpConfig::default()).await;
            let inbox = FakeInbox::of(cluster(9), 3);
            other.attach(inbox.clone());
            other.send(&peer(2, "host-2:1"), probe(3, 2, b"x")).unwrap();
            pause(&*sim.process(0), 20).await;
            assert_eq!(two.stats().counters.wrong_cluster, 1);
            assert_eq!((in_two.messages(), inbox.unreachable()), (0, 1));
        });
    });
    assert!(logs.contains("the peer rejected the handshake"), "{logs}");
}

/// P43.
#[test]
fn invalid_frames_close_the_connection() {
    let good = frame(3, &probe(1, 2, b"x").encode().into_bytes());
    let mut damaged = good.to_vec();
    *damaged.last_mut().unwrap() ^= 1;
    let other_group = Message::probe(cluster(1), GroupId(7), 1.into(), 2.into(), Bytes::new());
    let bad = counted(|stats| stats.bad_frames = 1);
    let forged = counted(|stats| stats.forged_messages = 1);
    let rows: [(&str, Vec<u8>, ConnectionCounters); 7] = [
        ("fails its checksum", damaged, bad),
        ("fails its checksum", [0xff; FRAME_HEAD_LEN].to_vec(), bad),
        ("the limit is 2000", frame(3, &[0; 2_001]).to_vec(), bad),
        ("invalid frame", frame(3, b"nonsense").to_vec(), bad),
        ("unexpected frame", frame(4, b"chunk").to_vec(), bad),
        ("from another", frame(3, &probe(7, 2, b"x").encode().into_bytes()).to_vec(), forged),
        ("from another", frame(3, &other_group.encode().into_bytes()).to_vec(), forged),
    ];
    for (reason, bytes, expected) in rows {
        let good = good.clone();
        let logs = logged(|| {
            in_sim(|sim| async move {
                let mut config = TcpConfig::default();
                config.max_message_bytes = 2_000;
                let (two, in_two) = (bind(&sim.process(2), config).await, FakeInbox::new(2));
                two.attach(in_two.clone());
                let bytes = [&good[..], &bytes, &good].concat();
                let mut stream = connect_without_transport(&sim, &MESSAGES, &bytes).await;
                assert_eq!(read_to_end(&sim, &mut stream).await, (vec![], 0), "{reason}");
                assert_eq!(two.stats().counters, expected, "{reason}");
                assert_eq!(in_two.messages(), 1, "the earlier message is delivered: {reason}");
            });
        });
        assert!(logs.contains(reason) && logs.contains("closed a connection"), "{reason}: {logs}");
    }
}

/// The limit on messages applies to each one, not to their list.
#[test]
fn invalid_lists_close_the_connection() {
    let listed = |message: Message| {
        let bytes = message.encode().into_bytes();
        [&u16::try_from(bytes.len()).unwrap().to_le_bytes(), &bytes[..]].concat()
    };
    let good = listed(probe(1, 2, &[7; 1_500]));
    let rows: [(&str, &[u8], usize); 5] = [
        ("a list ends within a message", &[9], 2),
        ("a list ends within a message", &good[..100], 2),
        ("the limit is 2000", &listed(probe(1, 2, &[7; 2_000])), 2),
        ("from another", &listed(probe(7, 2, b"x")), 2),
        ("the limit is 65536", &good.repeat(42), 0),
    ];
    for (reason, last, delivered) in rows {
        let bytes = frame(9, &[&good.repeat(2), last].concat());
        let logs = logged(|| {
            in_sim(|sim| async move {
                let mut config = TcpConfig::default();
                config.max_message_bytes = 2_000;
                let (two, in_two) = (bind(&sim.process(2), config).await, FakeInbox::new(2));
                two.attach(in_two.clone());
                let mut stream = connect_without_transport(&sim, &MESSAGES, &bytes).await;
                assert_eq!(read_to_end(&sim, &mut stream).await, (vec![], 0), "{reason}");
                assert_eq!(in_two.messages(), delivered, "{reason}");
            });
        });
        assert!(logs.contains(reason) && logs.contains("closed a connection"), "{reason}: {logs}");
    }
}

#[test]
fn incomplete_handshake_times_out() {
    let hello = MESSAGES.bytes();
    for partial in [0, 5, 8, 20, hello.len() - 1] {
        let partial = hello[..partial].to_vec();
        let logs = logged(|| {
            in_sim(|sim| async move {
                let [_, (two, _)] = two(&sim).await;
                let mut silent = dial(&sim, &partial).await;
                let (response, seconds) = read_to_end(&sim, &mut silent).await;
                assert!(response.is_empty() && (2..5).contains(&seconds), "{seconds}");
                assert_eq!(two.stats().counters, counted(|stats| stats.bad_handshakes = 1));
            });
        });
        assert!(logs.contains("no handshake before the timeout"), "{logs}");
    }
}

#[test]
fn only_incomplete_messages_time_out() {
    let good = frame(3, &probe(1, 2, b"x").encode().into_bytes());
    let logs = logged(|| {
        in_sim(|sim| async move {
            let [_, (two, in_two)] = two(&sim).await;
            let mut stream = connect_without_transport(&sim, &MESSAGES, &good).await;
            pause(&*sim.process(0), 120_000).await;
            stream.write_all(&good).await.unwrap();
            stream.write_all(&good[..good.len() - 1]).await.unwrap();
            let (_, seconds) = read_to_end(&sim, &mut stream).await;
            assert!((9..12).contains(&seconds), "{seconds}");
            assert_eq!(in_two.messages(), 2);
            assert_eq!(two.stats().counters, counted(|stats| stats.stalled = 1));
        });
    });
    assert!(logs.contains("no progress"), "{logs}");
}

#[test]
fn slow_message_with_progress_is_received() {
    in_sim(|sim| async move {
        let [_, (two, in_two)] = two(&sim).await;
        let long = frame(3, &probe(1, 2, &[7; 50_000]).encode().into_bytes());
        let mut stream = connect_without_transport(&sim, &MESSAGES, b"").await;
        for piece in long.chunks(5_000) {
            stream.write_all(piece).await.unwrap();
            pause(&*sim.process(0), 8_000).await;
        }
        assert_eq!((in_two.messages(), two.stats().counters), (1, ConnectionCounters::default()));
    });
}

#[test]
fn connections_over_the_limit_are_rejected() {
    let logs = logged(|| {
        in_sim(|sim| async move {
            let mut config = TcpConfig::default();
            config.max_connections = 1;
            let two = bind(&sim.process(2), config).await;
            two.attach(FakeInbox::new(2));
            let first = connect_without_transport(&sim, &MESSAGES, b"").await;
            let mut second = dial(&sim, b"").await;
            assert_eq!(read_to_end(&sim, &mut second).await, (vec![], 0));
            assert_eq!(two.stats().counters, counted(|stats| stats.rejected_connections = 1));
            drop(first);
            pause(&*sim.process(0), 10).await;
            connect_without_transport(&sim, &MESSAGES, b"").await;
        });
    });
    assert!(logs.contains("too many connections"), "{logs}");
}

/// P14.
#[test]
fn invalid_streams_fail() {
    let head = frame(3, &probe(1, 2, b"head").encode().into_bytes());
    let chunk = frame(4, b"chunk");
    let mut damaged = chunk.to_vec();
    *damaged.last_mut().unwrap() ^= 1;
    let bad = counted(|stats| stats.bad_frames = 1);
    let rows: [(&str, Vec<u8>, u64, ConnectionCounters); 6] = [
        ("fails its checksum", damaged, 0, bad),
        ("the limit is 65536", frame(4, &[0; 65_537]).to_vec(), 0, bad),
        ("unexpected frame", head.to_vec(), 0, bad),
        ("unexpected frame", frame(9, b"").to_vec(), 0, bad),
        ("no progress", vec![], 10, counted(|stats| stats.stalled = 1)),
        ("no progress", chunk[..11].to_vec(), 10, counted(|s| s.stalled = 1)),
    ];
    for (reason, bytes, seconds, expected) in rows {
        let bytes = [&head[..], &chunk, &bytes].concat();
        let logs = logged(|| {
            in_sim(|sim| async move {
                let [_, (two, in_two)] = two(&sim).await;
                let mut stream = connect_without_transport(&sim, &STREAM, &bytes).await;
                let (result, duration) = read_to_end(&sim, &mut stream).await;
                assert_eq!((result[8], result[FRAME_HEAD_LEN]), FAILED, "{reason}");
                assert!(duration.abs_diff(seconds) <= 1, "{reason} after {duration} s");
                assert!(in_two.received.lock().unwrap().streams.is_empty(), "{reason}");
                assert_eq!(two.stats().counters, expected, "{reason}");
            });
        });
        assert!(logs.contains(reason), "{reason}: {logs}");
    }
}

#[test]
fn stream_without_an_end_frame_fails() {
    in_sim(|sim| async move {
        let [_, (_two, in_two)] = two(&sim).await;
        let head = frame(3, &probe(1, 2, b"head").encode().into_bytes());
        let partial = [&head[..], &frame(4, b"chunk")].concat();
        let mut stream = connect_without_transport(&sim, &STREAM, &partial).await;
        stream.close().await.unwrap();
        let (result, duration) = read_to_end(&sim, &mut stream).await;
        assert_eq!((result[8], result[FRAME_HEAD_LEN]), FAILED);
        assert_eq!(duration, 0);
        assert!(in_two.received.lock().unwrap().streams.is_empty());
    });
}

#[test]
fn stream_without_a_complete_head_times_out() {
    let head = frame(3, &probe(1, 2, b"head").encode().into_bytes());
    for partial in [0, 4, head.len() - 1] {
        let partial = head[..partial].to_vec();
        let logs = logged(|| {
            in_sim(|sim| async move {
                let [_, (two, _)] = two(&sim).await;
                let mut stream = connect_without_transport(&sim, &STREAM, &partial).await;
                let (result, duration) = read_to_end(&sim, &mut stream).await;
                assert!(result.is_empty() && (9..12).contains(&duration), "{duration}");
                assert_eq!(two.stats().counters, counted(|stats| stats.stalled = 1));
            });
        });
        assert!(logs.contains("no progress"), "{logs}");
    }
}

/// The frame kind and the first byte of the result of a failed stream.
const FAILED: (u8, u8) = (6, 4);
