//! The bytes of the protocol. The next release must still read and write them.

use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _, Cursor};
use kontiki::runtime::Net as _;
use kontiki::transport::Transport as _;
use kontiki::transport::frame::frame;
use kontiki_transport_tcp::TcpConfig;

use crate::{FakeInbox, bind, in_sim, pause, peer, probe, two};

/// Returns the bytes with this name. `messages` has a list of two.
fn fixture(name: &str) -> Vec<u8> {
    let all = include_str!("../fixtures/version-3.txt");
    let found = all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let digits = found.unwrap().as_bytes().chunks(2);
    digits.map(|two| u8::from_str_radix(str::from_utf8(two).unwrap(), 16).unwrap()).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn sent_bytes_do_not_change() {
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
                    for _ in 0..2 {
                        one.send(&to, probe(1, 2, b"x")).unwrap();
                    }
                }
            };
            let receiving = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(&fixture(response)).await.unwrap();
                let expected = fixture(name);
                let mut sent = vec![0; expected.len()];
                stream.read_exact(&mut sent).await.unwrap();
                assert_eq!(hex(&sent), hex(&expected), "{name}");
            };
            futures::future::join(sending, receiving).await;
        }
    });
}

#[test]
fn received_bytes_are_understood() {
    in_sim(|sim| async move {
        let [_, (_two, in_two)] = two(&sim).await;
        for (name, response) in EXCHANGES {
            let mut stream = sim.process(1).dial("host-2:1").await.unwrap();
            stream.write_all(&fixture(name)).await.unwrap();
            let mut received = vec![0; fixture(response).len()];
            stream.read_exact(&mut received).await.unwrap();
            assert_eq!(hex(&received), hex(&fixture(response)), "{name}");
        }
        pause(&*sim.process(0), 20).await;
        let received = in_two.received.lock().unwrap();
        assert_eq!(received.messages, vec![Bytes::from_static(b"x"); 2]);
        assert_eq!(received.streams, [b"snapshot"]);
    });
}

#[test]
fn progress_is_reported_while_a_frame_arrives_slowly() {
    in_sim(|sim| async move {
        let _servers = two(&sim).await;
        let mut stream = sim.process(1).dial("host-2:1").await.unwrap();
        let bytes = fixture("messages");
        stream.write_all(&bytes[..HELLO_BYTES + 20]).await.unwrap();
        pause(&*sim.process(0), 2_000).await;
        stream.write_all(&bytes[HELLO_BYTES + 20..]).await.unwrap();
        let expected = [&frame(2, &[0, 3])[..], &fixture("progress"), &frame(8, &[])].concat();
        let mut received = vec![0; expected.len()];
        stream.read_exact(&mut received).await.unwrap();
        assert_eq!(hex(&received), hex(&expected));
    });
}

/// The names of the bytes that a server sends, and of the response.
const EXCHANGES: [(&str, &str); 2] = [("messages", "accepted"), ("stream", "stream accepted")];
/// The length of the magic number and the first frame.
const HELLO_BYTES: usize = 79;
