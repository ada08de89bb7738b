//! Attacks that try to use up memory, connections or time.

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::BoxStream;
use kontiki::{JoinError, Node};
use kontiki_transport_tcp::Tcp;

use crate::cluster::{Cluster, Journal, with_and_without_tls};
use crate::wire::{hello, huge_frame, propose, request};

pub(crate) async fn send(stream: &mut BoxStream, bytes: &[u8]) {
    // The server may have closed the connection.
    let _ = stream.write_all(bytes).await;
    let _ = stream.flush().await;
}

/// Waits until the server closes the connection.
pub(crate) async fn closed(mut stream: BoxStream) {
    // A reset also closes it.
    let _ = stream.read_to_end(&mut Vec::new()).await;
}

#[test]
fn length_of_4_gib_is_rejected() {
    with_and_without_tls(async |cluster: &Cluster| {
        let first = [b"kontiki\n", &huge_frame(1)[..]].concat();
        let in_handshake = async {
            let mut stream = cluster.connect("n2").await;
            send(&mut stream, &first).await;
            closed(stream).await;
        };
        cluster.attack("bad_handshakes", "invalid handshake", in_handshake).await;

        let id = cluster.leader().raft().status().cluster;
        let in_message = async {
            let mut stream = cluster.connect("n2").await;
            send(&mut stream, &[hello(id, 2), huge_frame(3)].concat()).await;
            closed(stream).await;
        };
        cluster.attack("bad_frames", "the limit is", in_message).await;
    });
}

#[test]
fn slow_handshakes_time_out() {
    with_and_without_tls(async |cluster: &Cluster| {
        let bytes = hello(cluster.leader().raft().status().cluster, 2);
        let slow = async {
            let connections = (0..30).map(|_| async {
                let mut stream = cluster.connect("n2").await;
                for byte in &bytes {
                    if stream.write_all(&[*byte]).await.and(stream.flush().await).is_err() {
                        break;
                    }
                    cluster.pause(100).await;
                }
            });
            futures::future::join_all(connections).await;
        };
        cluster.attack("bad_handshakes", "no handshake before the timeout", slow).await;
    });
}

/// Without TLS, recorded data is valid again, but has no effect a second time.
#[test]
fn replayed_request_has_no_effect() {
    with_and_without_tls(async |cluster: &Cluster| {
        let status = cluster.leader().raft().status();
        let line = request(status.cluster, [2, 2], 1, status.term, &propose("replayed"));
        let recorded = [hello(status.cluster, 2), line].concat();
        let count = async || {
            let journal = |journal: &Journal| journal.0.iter().filter(|l| *l == "replayed").count();
            cluster.leader().read(journal).await.unwrap()
        };
        for _ in 0..20 {
            let mut stream = cluster.connect("n2").await;
            send(&mut stream, &recorded).await;
            while count().await == 0 {}
        }
        assert_eq!(count().await, 1);
    });
}

/// The joining server does not know the secret, and loses its data at each restart.
#[test]
fn server_that_joins_in_a_loop_is_rejected() {
    with_and_without_tls(async |cluster: &Cluster| {
        let raft = cluster.leader().raft();
        let (term, members) = (raft.status().term, raft.status().membership);
        for round in 1..=10 {
            let tcp = Tcp::listen("127.0.0.1:0");
            let tls = cluster.certificate("n9", 2099);
            let joining = Node::builder(cluster.runtime.clone(), Journal::default())
                .in_memory()
                .transport(if cluster.is_secure() { tcp.tls(tls) } else { tcp })
                .start()
                .await
                .unwrap();
            let joined = joining.raft().join([raft.address()]).await;
            assert!(matches!(joined, Err(JoinError::WrongSecret)), "{joined:?}");
            cluster.leader().propose(&"written".to_owned()).await.unwrap();
            assert!(raft.status().counters.rejected_joins >= round);
        }
        assert_eq!((raft.status().term, raft.status().membership), (term, members));
    });
}
