//! Tests of faulty and malicious connections below a transport.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kontiki::ClusterId;
use kontiki::runtime::{BoxStream, Net};
use kontiki::transport::{Local, Message, Peer, StreamRejected, TransportError};

use super::proxy::{Fault, Proxy};
use super::recorder::{End, Source, StreamPolicy};
use super::streams::send;
use super::{
    STEP_TIMEOUT, TestServer, TransportFixture, any_node, check_delivered, pattern, with_timeout,
};
use crate::{CaseResult, PASSED, Required as _, Violation, not_applicable};

type Fixture = Arc<dyn TransportFixture>;

/// Checks that the server closes connections with invalid bytes, and delivers nothing from them.
pub(super) async fn invalid_bytes_deliver_nothing(fixture: Fixture) -> CaseResult {
    let Some(net) = fixture.net() else { return not_applicable(NO_NET) };
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    sender.send_until_received(&receiver.peer(), &receiver.inbox, "before").await?;

    // Send an HTTP request, constant bytes, the start of a TLS handshake, nothing, and random
    // bytes, each on its own connection.
    let mut garbage = vec![
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
        vec![0; 10_000],
        vec![0xff; 10_000],
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec(),
        Vec::new(),
    ];
    let random_len = 500;
    garbage.extend((0..20).map(|seed| pattern(seed, random_len)));
    for bytes in garbage {
        let mut stream = dial(&*net, &receiver.address).await?;
        // The server may close the connection early.
        let _ = stream.write_all(&bytes).await;
        let _ = stream.close().await;
        wait_until_closed(&sender, stream, "end of a connection with invalid bytes").await?;
    }

    // The server must still work, and must have delivered only copies of the two real messages.
    sender.send_until_received(&receiver.peer(), &receiver.inbox, "after").await?;
    let has_delivered_garbage = receiver.inbox.with(|received| {
        received.started_streams > 0
            || received.payloads().any(|delivered| delivered != "before" && delivered != "after")
    });
    ensure!(!has_delivered_garbage, "invalid bytes were delivered");
    PASSED
}

pub(super) async fn forged_message_sender_is_rejected(fixture: Fixture) -> CaseResult {
    if fixture.net().is_none() {
        return not_applicable(NO_NET);
    }
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    for payload in ["first", "second", "third", "fourth"] {
        sender.send_until_received(&receiver.peer(), &receiver.inbox, payload).await?;
        // The sender or the receiver may reject it.
        let _ = sender.transport.send(&receiver.peer(), forged_message(&sender, &receiver));
    }

    sender.send_until_received(&receiver.peer(), &receiver.inbox, "last").await?;
    let is_forged = receiver.inbox.with(|received| {
        received.messages.iter().any(|message| message.from() != sender.local.node)
    });
    ensure!(!is_forged, "a message with a forged sender was delivered");
    PASSED
}

pub(super) async fn forged_stream_sender_is_rejected(fixture: Fixture) -> CaseResult {
    if fixture.net().is_none() {
        return not_applicable(NO_NET);
    }
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let source = Source::new(1, 10, End::Normal);
    let to = receiver.peer();
    let sending =
        sender.transport.send_stream(&to, forged_message(&sender, &receiver), source.reader());
    let what = "end of a stream with a forged sender";
    let sent = with_timeout(&*sender.runtime, STEP_TIMEOUT, what, sending).await?;

    let started = receiver.inbox.with(|received| received.started_streams);
    ensure!(started == 0, "a stream with a forged sender was delivered");
    ensure!(sent.is_err(), "a stream with a forged sender succeeded");

    send(&sender, &to, &source).await?.required("a stream with the correct sender")?;
    PASSED
}

fn forged_message(sender: &TestServer, receiver: &TestServer) -> Message {
    let Local { cluster, group, .. } = sender.local;
    Message::probe(cluster, group, 3.into(), receiver.local.node, "forged".into())
}

pub(super) async fn silent_connection_is_closed(fixture: Fixture) -> CaseResult {
    let Some(net) = fixture.net() else { return not_applicable(NO_NET) };
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(dial(&*net, &receiver.address).await?);
    }
    sender
        .send_until_received(&receiver.peer(), &receiver.inbox, "next to silent connections")
        .await?;
    for stream in silent {
        wait_until_closed(&sender, stream, "end of a silent connection").await?;
    }
    PASSED
}

pub(super) async fn corrupted_data_is_never_delivered(fixture: Fixture) -> CaseResult {
    let Some(net) = fixture.net() else { return not_applicable(NO_NET) };
    let positions: Vec<usize> = (0..300).step_by(7).chain((300..900).step_by(60)).collect();
    // Run several at once. A corrupted length makes the receiver wait for its timeout.
    let tries = stream::iter(positions).map(|position| check_flipped_bit(&fixture, &net, position));
    tries.buffer_unordered(16).try_collect::<()>().await?;
    PASSED
}

/// Checks that no corrupt data is delivered if a proxy flips a bit in byte `position` of each
/// connection.
async fn check_flipped_bit(
    fixture: &Fixture,
    net: &Arc<dyn Net>,
    position: usize,
) -> Result<(), Violation> {
    let sender = TestServer::new(fixture, 1).await;
    let receiver = TestServer::new(fixture, 2).await;
    let proxy = Proxy::new(fixture, Arc::clone(net), &receiver.address).await?;

    // Vary the flipped bit with the position.
    let bit = u8::try_from(position * 3 % 8).unwrap_or_default();
    proxy.set(Fault::Flip(position, bit));

    // Send messages and a stream through the corrupting proxy.
    let to = receiver.peer_via(&proxy.address);
    let mut sent = BTreeSet::new();
    for seed in 0..5 {
        let payload = Bytes::from(pattern(seed, 150));
        // Data after the flipped bit may be rejected or lost.
        let _ = sender.send(&to, payload.clone());
        sent.insert(payload);
    }
    sender.repeat_until("a new connection", || proxy.connections() > 0).await?;
    let seed = 1;
    let source = Source::new(seed, 700, End::Normal);
    // `send` gives the stream the head "the head". `?` fails only on a timeout of the test.
    let stream_result = send(&sender, &to, &source).await?;

    // Wait for a later message, so that the earlier ones have had time to arrive.
    proxy.set(Fault::None);
    sent.insert("marker".into());
    sender.send_until_received(&to, &receiver.inbox, "marker").await?;

    // Data may be lost, but whatever has arrived must be unchanged.
    receiver.inbox.with(|received| {
        let has_changed_message = received.payloads().any(|delivered| !sent.contains(delivered));
        ensure!(
            !has_changed_message,
            "a message arrived changed after bit {position}.{bit} was flipped"
        );
        let is_intact = received
            .streams
            .iter()
            .all(|(head, bytes)| head == "the head" && *bytes == source.bytes());
        ensure!(is_intact, "a stream was accepted with flipped bit {position}.{bit}");
        let is_result_truthful = stream_result.is_err() || !received.streams.is_empty();
        ensure!(
            is_result_truthful,
            "a stream succeeded but did not arrive after bit {position}.{bit} was flipped"
        );
        Ok(())
    })
}

pub(super) async fn corrupted_result_is_not_success(fixture: Fixture) -> CaseResult {
    let Some(net) = fixture.net() else { return not_applicable(NO_NET) };
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;
    let proxy = Proxy::new(&fixture, net, &receiver.address).await?;
    let source = Source::new(1, 10, End::Normal);
    receiver.inbox.set_stream_policy(StreamPolicy::Reject(0, StreamRejected::Busy));

    for position in 0..40 {
        for bit in [0, 1, 7] {
            proxy.set(Fault::FlipBack(position, bit));
            let sent = send(&sender, &receiver.peer_via(&proxy.address), &source).await?;
            ensure!(
                sent.is_err(),
                "a rejected stream succeeded after bit {position}.{bit} of the response was flipped"
            );
        }
    }
    PASSED
}

/// Checks that the transport reports a broken connection once, and opens a new one.
pub(super) async fn broken_connection_is_reported_and_replaced(fixture: Fixture) -> CaseResult {
    let Some(net) = fixture.net() else { return not_applicable(NO_NET) };
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;
    let proxy = Proxy::new(&fixture, net, &receiver.address).await?;

    // Number the messages, so that duplicates can be detected.
    let to = receiver.peer_via(&proxy.address);
    let mut sent = BTreeSet::new();
    let mut number = 0_u64;
    let mut send_another = || {
        number += 1;
        let payload = Bytes::from(number.to_string());
        if sender.send(&to, payload.clone()).is_ok() {
            sent.insert(payload);
        }
    };
    let count_reports = || sender.inbox.with(|received| received.unreachable.len());

    for position in [0, 1, 30, 100, 150, 200, 1_000, 5_000] {
        // Cut each new connection at this byte, until the transport reports it.
        proxy.set(Fault::Cut(position));
        proxy.close_all();
        let connections_before = proxy.connections();
        let reports_before = count_reports();
        sender
            .repeat_until(&format!("report of a connection that breaks at byte {position}"), || {
                send_another();
                // Wait for two reports: the first may be for the connection that `close_all` ended.
                proxy.connections() > connections_before && count_reports() >= reports_before + 2
            })
            .await?;

        // Without the fault, the transport must reconnect by itself.
        proxy.set(Fault::None);
        proxy.close_all();
        let messages_before = receiver.inbox.with(|received| received.messages.len());
        sender
            .repeat_until(&format!("a new connection after a break at byte {position}"), || {
                send_another();
                receiver.inbox.with(|received| received.messages.len() > messages_before)
            })
            .await?;
    }

    // Each message must arrive at most once, and each break must be reported at most once.
    receiver.inbox.with(|received| check_delivered(received, &sent))?;
    let reports = count_reports();
    let connections = proxy.connections();
    ensure!(reports <= connections, "{reports} breaks of {connections} connections were reported");

    // The receiver restarts at another address behind the proxy. The sender must reconnect.
    let moved = TestServer::with_identity(&fixture, receiver.local.clone()).await;
    proxy.set_upstream(&moved.address);
    proxy.close_all();
    sender.send_until_received(&to, &moved.inbox, "to the new address").await?;
    PASSED
}

/// Checks that a stream fails on both sides if a proxy cuts its connection, at various offsets.
pub(super) async fn interrupted_stream_is_an_error(fixture: Fixture) -> CaseResult {
    let Some(net) = fixture.net() else { return not_applicable(NO_NET) };
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;
    let proxy = Proxy::new(&fixture, net, &receiver.address).await?;
    let to = receiver.peer_via(&proxy.address);
    let seed = 1;
    let source = Source::new(seed, 400_000, End::Normal);

    for position in [0, 50, 100, 300, 70_000, 200_000, 399_000] {
        proxy.set(Fault::Cut(position));
        // The outer error is a timeout of the test. The inner result is from the transport.
        let stream_result = send(&sender, &to, &source).await?;
        ensure!(
            stream_result.is_err(),
            "a stream succeeded although its connection broke at byte {position}"
        );

        // Wait until the receiver has seen the end of the stream, too.
        sender
            .until(&receiver.inbox, "end of an interrupted stream", |received| {
                received.open_streams == 0
            })
            .await?;
        let accepted = receiver.inbox.with(|received| received.streams.len());
        ensure!(
            accepted == 0,
            "a stream was accepted although its connection broke at byte {position}"
        );
    }

    proxy.set(Fault::None);
    send(&sender, &to, &source).await?.required("a stream after interrupted ones")?;
    PASSED
}

pub(super) async fn unresponsive_server_is_reported(fixture: Fixture) -> CaseResult {
    let Some(net) = fixture.net() else { return not_applicable(NO_NET) };
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let listener = net.listen(&fixture.listen_address()).await.required("listening of the test")?;
    let address = listener.local_address().required("`local_address`")?;

    // The system accepts connections, but no server responds.
    let silent = Peer { id: Some(9.into()), address };
    sender.send_until_unreachable(&silent, "the server never responds").await?;
    let sent = send(&sender, &silent, &Source::new(1, 10, End::Normal)).await?;
    ensure!(sent.is_err(), "a stream to an unresponsive server succeeded");
    sender.send_until_received(&receiver.peer(), &receiver.inbox, "to a responsive server").await?;
    PASSED
}

/// Checks that the transport gives up a connection that stays open but carries no more data, both
/// for messages and for a stream.
pub(super) async fn stalled_connection_is_closed(fixture: Fixture) -> CaseResult {
    let Some(net) = fixture.net() else { return not_applicable(NO_NET) };
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;
    let proxy = Proxy::new(&fixture, net, &receiver.address).await?;
    let to = receiver.peer_via(&proxy.address);

    proxy.set(Fault::Stall(100_000));
    let payload = Bytes::from(pattern(1, 60_000));
    sender
        .repeat_until("report of a stalled connection", || {
            let _ = sender.send(&to, payload.clone());
            sender.inbox.with(|received| !received.unreachable.is_empty())
        })
        .await?;

    let stalled = send(&sender, &to, &Source::new(1, 4 << 20, End::Normal)).await?;
    ensure!(stalled.is_err(), "a stalled stream succeeded");
    sender
        .until(&receiver.inbox, "end of a stalled stream", |received| received.open_streams == 0)
        .await?;
    let accepted = receiver.inbox.with(|received| received.streams.len());
    ensure!(accepted == 0, "a stalled stream was accepted");

    proxy.set(Fault::None);
    sender.send_until_received(&to, &receiver.inbox, "on a new connection").await?;
    PASSED
}

pub(super) async fn slow_server_does_not_block_others(fixture: Fixture) -> CaseResult {
    let Some(net) = fixture.net() else { return not_applicable(NO_NET) };
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;
    let slow = TestServer::new(&fixture, 3).await;
    let proxy = Proxy::new(&fixture, net, &slow.address).await?;
    proxy.set(Fault::Stall(10_000));
    let to = slow.peer_via(&proxy.address);

    // Fill the queue for the slow server.
    let payload = Bytes::from(pattern(1, 60_000));
    let began = sender.runtime.now();
    let mut bytes = 0_usize;
    let error = loop {
        match sender.send(&to, payload.clone()) {
            Ok(()) => bytes += payload.len(),
            Err(error) => break error,
        }
        ensure!(bytes < 1 << 30, "1 GiB is queued for a slow server, and no message was rejected");
    };

    let took = sender.runtime.now() - began;
    ensure!(took < STEP_TIMEOUT / 2, "sending to a slow server took {took:?}");
    let full = matches!(error, TransportError::Full);
    ensure!(full, "a message beyond the queue limit was rejected with a wrong error: {error}");
    sender.send_until_received(&receiver.peer(), &receiver.inbox, "to a fast server").await?;
    PASSED
}

/// Checks that the transport does not reveal the cluster id to a peer that it knows only by its
/// address, which may be any host. The test acts as that peer, and inspects the raw bytes.
pub(super) async fn unidentified_peer_learns_no_cluster_id(fixture: Fixture) -> CaseResult {
    let Some(net) = fixture.net() else { return not_applicable(NO_NET) };
    let sender = TestServer::new(&fixture, 1).await;
    let mut listener =
        net.listen(&fixture.listen_address()).await.required("listening of the test")?;
    let address = listener.local_address().required("`local_address`")?;

    let Local { cluster, group, node } = sender.local;
    // The test message has no cluster id, so only the transport itself could reveal it.
    let message = Message::probe(ClusterId::NIL, group, node, any_node(), Bytes::new());
    let sent = sender.transport.send(&Peer { id: None, address }, message);
    sent.required("sending to a peer without a node id")?;

    let what = "a connection to a peer without a node id";
    let accepting = crate::net::accept(&mut *listener);
    let mut stream = with_timeout(&*sender.runtime, STEP_TIMEOUT, what, accepting).await??;
    let mut bytes = vec![0];
    let first = with_timeout(&*sender.runtime, STEP_TIMEOUT, what, stream.read(&mut bytes)).await;
    ensure!(matches!(first, Ok(Ok(1))), "no data was sent to a peer without a node id");

    // The test does not respond. Data received until the end or the timeout is sufficient.
    let _ =
        with_timeout(&*sender.runtime, MAX_READ_TIME, what, stream.read_to_end(&mut bytes)).await;
    let has_cluster_id = bytes.windows(16).any(|window| window == cluster.to_bytes());
    ensure!(!has_cluster_id, "the cluster id was sent to a peer without a node id");
    PASSED
}

/// Waits until the server closes a connection.
async fn wait_until_closed(
    server: &TestServer,
    mut stream: BoxStream,
    what: &str,
) -> Result<(), Violation> {
    let mut rest = Vec::new();
    let reading = stream.read_to_end(&mut rest);
    with_timeout(&*server.runtime, STEP_TIMEOUT, what, reading).await.map(drop)
}

async fn dial(net: &dyn Net, address: &str) -> Result<BoxStream, Violation> {
    net.dial(address).await.required("dialing of the test")
}

/// The maximum time for which the test reads from a server without responding.
const MAX_READ_TIME: Duration = Duration::from_secs(10);
const NO_NET: &str = "the transport does not use `Net`";
