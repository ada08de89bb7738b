//! Tests of detaching a group from a transport.

use std::sync::Arc;

use futures::future::{Either, join, select};
use kontiki::GroupId;

use super::recorder::{End, Source, StreamPolicy};
use super::streams::send;
use super::{STEP_TIMEOUT, TestServer, TransportFixture, with_timeout};
use crate::{CaseResult, PASSED, Violation};

type Fixture = Arc<dyn TransportFixture>;

async fn detach_and_check_release(server: &TestServer) -> Result<(), Violation> {
    let detaching = server.transport.detach(server.local.group);
    with_timeout(&*server.runtime, STEP_TIMEOUT, "completion of `detach`", detaching).await?;
    // Only the test may have a reference to the inbox.
    let holders = Arc::strong_count(&server.inbox);
    ensure!(holders == 1, "after `detach`, the transport still holds the inbox");
    Ok(())
}

/// Checks that after a Raft group is detached from the transport, the transport drops the inbox of
/// that group, and delivers nothing more to it.
pub(super) async fn detach_releases_the_inbox(fixture: Fixture) -> CaseResult {
    let server_1 = TestServer::new(&fixture, 1).await;
    let server_2 = TestServer::new(&fixture, 2).await;
    // A second group on the same transports stays attached, to carry a marker message later.
    let marker_receiver = server_2.in_group(GroupId(7));
    let marker_sender = server_1.in_group(GroupId(7));
    for (from, to) in [(&server_1, &server_2), (&server_2, &server_1)] {
        from.send_until_received(&to.peer(), &to.inbox, "before").await?;
    }

    // Detach the default group of server 2 while messages are in flight.
    for _ in 0..100 {
        let _ = server_1.send(&server_2.peer(), "in flight");
        let _ = server_2.send(&server_1.peer(), "in flight");
    }
    detach_and_check_release(&server_2).await?;

    // Send more messages. A marker in another group gives them time to arrive.
    let delivered_before = server_2.inbox.with(|received| received.messages.len());
    for _ in 0..20 {
        let _ = server_1.send(&server_2.peer(), "too late");
    }
    marker_sender
        .send_until_received(&marker_receiver.peer(), &marker_receiver.inbox, "marker")
        .await?;
    let late_messages = server_2.inbox.with(|received| received.messages.len()) - delivered_before;
    ensure!(late_messages == 0, "{late_messages} messages were delivered after `detach`");

    // Detaching again, or detaching an unknown group, has no effect.
    detach_and_check_release(&server_2).await?;
    let unknown_group = GroupId(99);
    server_2.transport.detach(unknown_group).await;
    PASSED
}

/// Checks that detaching one Raft group from a shared transport interrupts neither the streams nor
/// the messages of another group.
pub(super) async fn detach_does_not_affect_other_groups(fixture: Fixture) -> CaseResult {
    let server_1 = TestServer::new(&fixture, 1).await;
    let server_2 = TestServer::new(&fixture, 2).await;
    // The same two servers, as members of another group that stays attached.
    let staying_1 = server_1.in_group(GroupId(7));
    let staying_2 = server_2.in_group(GroupId(7));
    for (from, to) in [(&server_1, &server_2), (&staying_1, &staying_2), (&staying_2, &staying_1)] {
        from.send_until_received(&to.peer(), &to.inbox, "before").await?;
    }

    // Detach the default group on both servers, while a stream of the other group is open.
    staying_2.inbox.set_stream_policy(StreamPolicy::Wait);
    let seed = 1;
    let source = Source::new(seed, 1 << 20, End::Normal);
    let to = staying_2.peer();
    let sending = send(&staying_1, &to, &source);
    let detaching = async {
        let started = staying_1
            .until(&staying_2.inbox, "a stream", |received| received.open_streams == 1)
            .await;
        let (first_detached, second_detached) =
            join(detach_and_check_release(&server_1), detach_and_check_release(&server_2)).await;
        // Let the stream continue before returning any error, because `join` also waits for it.
        staying_2.inbox.set_stream_policy(StreamPolicy::Accept);
        started.and(first_detached).and(second_detached)
    };
    let (sent, detached) = join(sending, detaching).await;
    detached?;
    // The outer error is a timeout of the test. The inner result is from the transport.
    let has_succeeded = sent?.is_ok();
    ensure!(has_succeeded, "`detach` of one group ended a stream of another");

    // The other group must still exchange messages.
    for (from, to) in [(&staying_1, &staying_2), (&staying_2, &staying_1)] {
        from.send_until_received(&to.peer(), &to.inbox, "after").await?;
    }
    PASSED
}

/// Checks that a stalled stream fails if either side detaches its Raft group from the transport.
pub(super) async fn detach_ends_streams(fixture: Fixture) -> CaseResult {
    for detach_receiver in [true, false] {
        let sender = TestServer::new(&fixture, 1).await;
        let receiver = TestServer::new(&fixture, 2).await;

        // Start a stream that the receiver does not read, and wait until it is open.
        receiver.inbox.set_stream_policy(StreamPolicy::Wait);
        let seed = 1;
        let source = Source::new(seed, 8 << 20, End::Never);
        let to = receiver.peer();
        let side = if detach_receiver { "receiver" } else { "sender" };
        let sending = Box::pin(send(&sender, &to, &source));
        let stream_opened = Box::pin(async {
            sender
                .until(&receiver.inbox, "start of a stream", |received| received.open_streams == 1)
                .await
        });
        let sending = match select(stream_opened, sending).await {
            Either::Left((started, sending)) => {
                started?;
                sending
            }
            Either::Right(_) => {
                return Err(Violation::new("a stream completed before it was accepted"));
            }
        };

        // Detach one side, which must make the stream fail.
        let detach_one_side = async {
            let group = sender.local.group;
            if detach_receiver {
                detach_and_check_release(&receiver).await
            } else {
                // Do not check the release of the inbox: the pending stream still holds it.
                let detaching = sender.transport.detach(group);
                with_timeout(&*sender.runtime, STEP_TIMEOUT, "completion of `detach`", detaching)
                    .await
            }
        };
        let (sent, detached) = join(sending, detach_one_side).await;
        detached?;
        // The outer error is a timeout of the test. The inner result is from the transport.
        let has_failed = sent?.is_err();
        ensure!(has_failed, "a stream succeeded although its {side} was detached");

        // A receiver that continues to read gets an error.
        receiver.inbox.set_stream_policy(StreamPolicy::Accept);
        sender
            .until(&receiver.inbox, "end of a stream", |received| received.open_streams == 0)
            .await?;
        let accepted = receiver.inbox.with(|received| received.streams.len());
        ensure!(accepted == 0, "a stream was accepted although its {side} was detached");
    }
    PASSED
}

pub(super) async fn group_can_be_attached_again(fixture: Fixture) -> CaseResult {
    let server_1 = TestServer::new(&fixture, 1).await;
    let server_2 = TestServer::new(&fixture, 2).await;

    server_1.send_until_received(&server_2.peer(), &server_2.inbox, "first attachment").await?;
    for payload in ["second attachment", "third attachment"] {
        detach_and_check_release(&server_2).await?;
        let TestServer { runtime, transport, address, local, .. } = &server_2;
        let reattached = TestServer::attach(
            Arc::clone(runtime),
            Arc::clone(transport),
            address.clone(),
            local.clone(),
        );

        server_1.send_until_received(&reattached.peer(), &reattached.inbox, payload).await?;
        reattached.send_until_received(&server_1.peer(), &server_1.inbox, payload).await?;
        detach_and_check_release(&reattached).await?;

        let late = server_2
            .inbox
            .with(|received| received.payloads().any(|delivered| delivered == payload));
        ensure!(!late, "a message was delivered to the inbox of an earlier attachment");
    }
    PASSED
}
