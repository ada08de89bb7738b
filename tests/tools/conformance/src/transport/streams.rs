//! Tests of streams on a working network.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{Either, join, select};
use kontiki::GroupId;
use kontiki::transport::{Local, Peer, ReceivedPart, StreamRejected, TransportError};

use super::recorder::{End, Source, StreamPolicy};
use super::{STEP_TIMEOUT, TestServer, TransportFixture, cluster, local, with_timeout};
use crate::{CaseResult, PASSED, Required as _, Violation};

type Fixture = Arc<dyn TransportFixture>;

/// Sends a stream and waits for its result.
pub(super) async fn send(
    from: &TestServer,
    to: &Peer,
    source: &Arc<Source>,
) -> Result<Result<(), TransportError>, Violation> {
    let node = to.id.unwrap_or_else(super::any_node);
    let head = from.message(node, "the head");
    let sending = from.transport.send_stream(to, head, source.reader());
    with_timeout(&*from.runtime, STEP_TIMEOUT, "result of a stream", sending).await
}

pub(super) async fn stream_arrives_complete_and_in_order(fixture: Fixture) -> CaseResult {
    let server_1 = TestServer::new(&fixture, 1).await;
    let server_2 = TestServer::new(&fixture, 2).await;

    for (seed, len) in (1..).zip([0, 1, 65_535, 65_536, 65_537, 300_001, 5 << 20]) {
        for (from, to) in [(&server_1, &server_2), (&server_2, &server_1)] {
            let source = Source::new(seed, len, End::Normal);
            let sent = send(from, &to.peer(), &source).await?;
            sent.required(&format!("a stream of {len} bytes"))?;

            let accepted = to.inbox.with(|received| received.streams.last().cloned());
            let (head, bytes) = accepted.required("a stream succeeded but did not arrive")?;
            ensure!(head == "the head", "the head of a stream arrived changed");
            ensure!(bytes.len() == len, "{len} bytes were sent, {} arrived", bytes.len());
            ensure!(bytes == source.bytes(), "a stream of {len} bytes arrived changed");
        }
    }
    PASSED
}

/// Checks that the sender of a rejected stream learns the reason, however much the receiver has
/// read.
pub(super) async fn sender_learns_the_result(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let failure = "no space left on device".to_owned();
    let reasons = [
        StreamRejected::Busy,
        StreamRejected::NotNeeded,
        StreamRejected::Partial(ReceivedPart { bytes: 300, digest: [7; 32] }),
        StreamRejected::Stopped,
        StreamRejected::Failed(failure),
    ];

    for reason in reasons {
        // Large streams are slow on some carriers, so only the longest result interrupts them.
        let large_streams = match reason {
            StreamRejected::Failed(_) => &[(0, 1 << 20), (100_000, 8 << 20)][..],
            _ => &[],
        };
        for &(reject_after, len) in [(0, 0)].iter().chain(large_streams) {
            receiver.inbox.set_stream_policy(StreamPolicy::Reject(reject_after, reason.clone()));
            let seed = 1;
            let source = Source::new(seed, len, End::Normal);
            let wrong_outcome = match send(&sender, &receiver.peer(), &source).await? {
                // This is the only correct result.
                Err(TransportError::Rejected(reported)) if reported == reason => continue,
                Err(error) => error.to_string(),
                Ok(()) => "success".to_owned(),
            };
            return Err(Violation::new(format!(
                "the receiver rejected a stream after {reject_after} of {len} bytes ({reason}), \
                 the sender got: {wrong_outcome}"
            )));
        }
    }

    receiver.inbox.set_stream_policy(StreamPolicy::Accept);
    let seed = 2;
    let sent = send(&sender, &receiver.peer(), &Source::new(seed, 10, End::Normal)).await?;
    sent.required("a stream after rejected ones")?;
    PASSED
}

pub(super) async fn stream_is_not_buffered_in_memory(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let source = Source::new(3, 24 << 20, End::Normal);
    receiver.inbox.set_stream_policy(StreamPolicy::LimitReadAhead(Arc::clone(&source), 16 << 20));
    let sent = send(&sender, &receiver.peer(), &source).await?;
    sent.required("a stream of 24 MiB with a slow receiver")?;
    PASSED
}

/// Checks that concurrent streams are not mixed up, within a group or between groups.
pub(super) async fn streams_are_isolated(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;
    let other_sender = sender.in_group(GroupId(7));
    let other_receiver = receiver.in_group(GroupId(7));

    // Send two streams in one group and a third in another group, all at the same time.
    let sources = [1, 2, 3].map(|seed| Source::new(seed, 3 << 20, End::Normal));
    let peer = receiver.peer();
    let other_peer = other_receiver.peer();
    let of_one_group = join(send(&sender, &peer, &sources[0]), send(&sender, &peer, &sources[1]));
    let all_streams = join(of_one_group, send(&other_sender, &other_peer, &sources[2]));
    let ((first, second), third) = all_streams.await;
    // The outer error is a timeout of the test. The inner result is from the transport.
    third?.required("a stream of one group during streams of another")?;
    for sent in [first?, second?] {
        // A receiver may reject a second stream as `Busy`.
        if !matches!(sent, Err(TransportError::Rejected(StreamRejected::Busy))) {
            sent.required("one of two concurrent streams")?;
        }
    }

    // Each group must have received only its own streams, unchanged.
    let accepted = receiver.inbox.with(|received| received.streams.clone());
    ensure!(!accepted.is_empty(), "none of two concurrent streams was accepted");
    for (_head, bytes) in accepted {
        let is_intact = sources[..2].iter().any(|source| source.bytes() == bytes);
        ensure!(is_intact, "one of two concurrent streams has different data");
    }

    let accepted = other_receiver.inbox.with(|received| received.streams.clone());
    let is_intact = matches!(&accepted[..], [(_head, bytes)] if *bytes == sources[2].bytes());
    ensure!(is_intact, "a stream has data of another group");
    PASSED
}

/// Checks that a stream which its receiver does not read blocks no messages in either direction.
pub(super) async fn messages_overtake_a_stalled_stream(fixture: Fixture) -> CaseResult {
    let server_1 = TestServer::new(&fixture, 1).await;
    let server_2 = TestServer::new(&fixture, 2).await;

    server_2.inbox.set_stream_policy(StreamPolicy::Wait);
    let seed = 1;
    let source = Source::new(seed, 8 << 20, End::Normal);
    let to = server_2.peer();
    let sending = Box::pin(send(&server_1, &to, &source));

    // Exchange messages while the receiver does not read the stream.
    let exchanging = Box::pin(async {
        server_1
            .until(&server_2.inbox, "start of a stream", |received| received.open_streams == 1)
            .await?;
        for payload in ["one", "two", "three"] {
            server_1.send_until_received(&to, &server_2.inbox, payload).await?;
            server_2.send_until_received(&server_1.peer(), &server_1.inbox, payload).await?;
        }
        Ok::<_, Violation>(())
    });
    let (exchanged, sending) = match select(exchanging, sending).await {
        Either::Left((exchanged, still_sending)) => (exchanged, still_sending),
        Either::Right(_) => {
            return Err(Violation::new("a stream completed before its receiver accepted it"));
        }
    };
    exchanged?;

    server_2.inbox.set_stream_policy(StreamPolicy::Accept);
    // The outer error is a timeout of the test. The inner result is from the transport.
    sending.await?.required("a stream after a stall")?;
    PASSED
}

pub(super) async fn stream_fails_if_its_source_fails(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    for len in [0, 100, 65_536, 300_000] {
        let source = Source::new(1, len, End::Error);
        let sent = send(&sender, &receiver.peer(), &source).await?;
        ensure!(sent.is_err(), "a stream succeeded although its source failed after {len} bytes");

        sender
            .until(&receiver.inbox, "end of a failed stream", |received| received.open_streams == 0)
            .await?;
        let accepted = receiver.inbox.with(|received| received.streams.len());
        ensure!(
            accepted == 0,
            "a stream was accepted although its source failed after {len} bytes"
        );
    }

    let sent = send(&sender, &receiver.peer(), &Source::new(2, 10, End::Normal)).await?;
    sent.required("a stream after failed ones")?;
    PASSED
}

/// Checks that the receiver does not take a cancelled stream for a complete one. The source yields
/// `len` bytes and then stays pending, and the sender drops its future at that point.
pub(super) async fn cancelled_stream_is_not_accepted(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    for len in [0, 65_536, 1 << 20] {
        let started_before = receiver.inbox.with(|received| received.started_streams);
        let seed = 1;
        let source = Source::new(seed, len, End::Never);
        let head = sender.message(receiver.local.node, "the head");
        let to = receiver.peer();
        let sending = sender.transport.send_stream(&to, head, source.reader());

        let source_drained = Box::pin(async {
            sender
                .until(&receiver.inbox, "start of a stream", |received| {
                    received.started_streams > started_before
                })
                .await?;
            sender.repeat_until("end of the source", || source.bytes_read() == len).await
        });
        match select(sending, source_drained).await {
            Either::Left(_) => {
                return Err(Violation::new("a stream completed before its source"));
            }
            // `_` is the unfinished `sending`. Dropping it cancels the stream.
            Either::Right((drained, _)) => drained?,
        }

        sender
            .until(&receiver.inbox, "end of a cancelled stream", |received| {
                received.open_streams == 0
            })
            .await?;
        let accepted = receiver.inbox.with(|received| received.streams.len());
        ensure!(accepted == 0, "a stream was accepted although it was cancelled after {len} bytes");
    }
    PASSED
}

pub(super) async fn misdirected_stream_is_rejected(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;
    let other_cluster =
        TestServer::with_identity(&fixture, Local { cluster: cluster(9), ..local(3) }).await;
    let other_group = sender.in_group(GroupId(7));
    let unreachable = Peer { id: Some(9.into()), address: fixture.unreachable_address() };
    let wrong_id = Peer { id: Some(9.into()), ..receiver.peer() };

    for (from, to, what) in [
        (&sender, unreachable, "to an unreachable server"),
        (&sender, wrong_id, "to a server with a different id"),
        (&other_cluster, receiver.peer(), "from another cluster"),
        (&other_group, receiver.peer(), "to an unknown group"),
    ] {
        let sent = send(from, &to, &Source::new(1, 10, End::Normal)).await?;
        ensure!(sent.is_err(), "a stream {what} succeeded");
        let started = receiver.inbox.with(|received| received.started_streams);
        ensure!(started == 0, "a stream {what} was delivered");
    }

    // Check that the same stream works with the correct receiver.
    let sent = send(&sender, &receiver.peer(), &Source::new(1, 10, End::Normal)).boxed().await?;
    sent.required("a stream to the correct server")?;
    PASSED
}
