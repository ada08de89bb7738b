//! The bytes of each version of the protocol. Later releases must still read and write them.

use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _, Cursor};
use kontiki::runtime::Net as _;
use kontiki::transport::Transport as _;
use kontiki::transport::frame::frame;
use kontiki_transport_tcp::TcpConfig;

use crate::{FakeInbox, bind, in_sim, pause, peer, probe, two};

/// Returns the bytes with this name. From version 2 on, `messages` has a list of two.
fn fixture(version: usize, name: &str) -> Vec<u8> {
    let all = [
        include_str!("../fixtures/version-1.txt"),
        include_str!("../fixtures/version-2.txt"),
        include_str!("../fixtures/version-3.txt"),
    ];
    let all = all[version - 1];
    let found = all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let digits = found.unwrap().as_bytes().chunks(2);
    digits.map(|two| u8::from_str_radix(str::from_utf8(two).unwrap(), 16).unwrap()).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn sent_bytes_do_not_change() {
    for version in 1..=3_usize {
        in_sim(|sim| async move {
            let one = bind(&sim.process(1), TcpConfig::default()).await;
            one.attach(FakeInbox::new(1));
            let mut listener = sim.process(2).listen("host-2:1").await.unwrap();
            for (name, response) in EXCHANGES {
                let to = peer(2, "host-2:1");
                let sending = async {
                    if name == "stream" {
                        let body = Box::pin(Cursor::new(b"snapshot"));
                        one.send_stream(&to, probe(1, 2, b"x"), body).await.unwrap();
                    } else {
                        (0..version.min(2)).for_each(|_| one.send(&to, probe(1, 2, b"x")).unwrap());
                    }
                };
                let receiving = async {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    // The handshake offers the newest version, and the response selects one.
                    let (newest, selected) = (fixture(3, name), fixture(version, name));
                    let expected = [&newest[..HELLO_BYTES], &selected[HELLO_BYTES..]].concat();
                    stream.write_all(&fixture(version, response)).await.unwrap();
                    let mut sent = vec![0; expected.len()];
                    stream.read_exact(&mut sent).await.unwrap();
                    assert_eq!(hex(&sent), hex(&expected), "{name} of version {version}");
                };
                futures::future::join(sending, receiving).await;
            }
        });
    }
}

#[test]
fn peer_of_the_first_version_receives_no_list() {
    in_sim(|sim| async move {
        let one = bind(&sim.process(1), TcpConfig::default()).await;
        one.attach(FakeInbox::new(1));
        let mut listener = sim.process(2).listen("host-2:1").await.unwrap();
        (0..2).for_each(|_| one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap());
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(&frame(2, &[0, 1])).await.unwrap();
        let expected = frame(3, &probe(1, 2, b"x").encode().into_bytes()).repeat(2);
        let mut sent = vec![0; HELLO_BYTES + expected.len()];
        stream.read_exact(&mut sent).await.unwrap();
        assert_eq!(hex(&sent[HELLO_BYTES..]), hex(&expected));
    });
}

#[test]
fn received_bytes_are_understood() {
    for version in 1..=3_usize {
        in_sim(|sim| async move {
            let [_, (_two, in_two)] = two(&sim).await;
            for (name, response) in EXCHANGES {
                let mut stream = sim.process(1).dial("host-2:1").await.unwrap();
                stream.write_all(&fixture(version, name)).await.unwrap();
                let mut received = vec![0; fixture(version, response).len()];
                stream.read_exact(&mut received).await.unwrap();
                assert_eq!(hex(&received), hex(&fixture(version, response)), "{name}");
            }
            pause(&*sim.process(0), 20).await;
            let received = in_two.received.lock().unwrap();
            assert_eq!(received.messages, vec![Bytes::from_static(b"x"); version.min(2)]);
            assert_eq!(received.streams, [b"snapshot"]);
        });
    }
}

#[test]
fn progress_is_reported_only_from_version_3_on() {
    for (version, progress) in [(2, Vec::new()), (3, fixture(3, "progress"))] {
        in_sim(|sim| async move {
            let _servers = two(&sim).await;
            let mut stream = sim.process(1).dial("host-2:1").await.unwrap();
            let bytes = fixture(version, "messages");
            stream.write_all(&bytes[..HELLO_BYTES + 20]).await.unwrap();
            pause(&*sim.process(0), 2_000).await;
            stream.write_all(&bytes[HELLO_BYTES + 20..]).await.unwrap();
            let expected = [&frame(2, &[0, version as u8])[..], &progress, &frame(8, &[])].concat();
            let mut received = vec![0; expected.len()];
            stream.read_exact(&mut received).await.unwrap();
            assert_eq!(hex(&received), hex(&expected));
        });
    }
}

/// The names of the bytes that a server sends, and of the response.
const EXCHANGES: [(&str, &str); 2] = [("messages", "accepted"), ("stream", "stream accepted")];
/// The length of the magic number and the first frame.
const HELLO_BYTES: usize = 79;
