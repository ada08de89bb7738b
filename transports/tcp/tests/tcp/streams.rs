use futures::future::join;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::Net as _;
use kontiki::transport::Transport as _;
use kontiki::transport::frame::frame;
use kontiki_transport_tcp::TcpConfig;

use crate::{FakeInbox, bind, body, in_sim, pause, peer, probe, two};

struct FailingReader;

impl futures::io::AsyncRead for FailingReader {
    fn poll_read(
        self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
        _: &mut [u8],
    ) -> std::task::Poll<std::io::Result<usize>> {
        std::task::Poll::Ready(Err(std::io::Error::other("injected")))
    }
}

#[test]
fn stream_with_a_failing_body_is_not_delivered() {
    in_sim(|sim| async move {
        let [(one, _), (_two, in_two)] = two(&sim).await;
        let to = peer(2, "host-2:1");
        let partial = body(vec![7; 100_000]).chain(FailingReader);
        let began = sim.elapsed();
        let sent = one.send_stream(&to, probe(1, 2, b"head"), Box::pin(partial)).await;
        assert!(sent.is_err());
        assert!((sim.elapsed() - began).as_secs() < 2, "the receiver sees the failure immediately");
        assert!(in_two.received.lock().unwrap().streams.is_empty());
    });
}

/// The disk of the receiver may need longer for a snapshot than the network.
#[test]
fn receiver_has_time_to_store_a_stream() {
    in_sim(|sim| async move {
        let one = bind(&sim.process(1), TcpConfig::default()).await;
        one.attach(FakeInbox::new(1));
        let mut listener = sim.process(2).listen("host-2:1").await.unwrap();
        let to = peer(2, "host-2:1");
        let sending = one.send_stream(&to, probe(1, 2, b"head"), body(vec![7; 1_000]));
        let storing = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(&frame(2, &[0, 3])).await.unwrap();
            pause(&*sim.process(0), 50_000).await;
            // This fails if the sender has given up.
            let _ = stream.write_all(&frame(6, &[0])).await;
            stream
        };
        let (sent, _open) = join(sending, storing).await;
        sent.unwrap();
    });
}
