//! Tests of messages on a working network.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kontiki::Config;
use kontiki::transport::{Local, Peer, TransportError};
use kontiki::{ClusterId, GroupId, Removed};

use super::{
    TestServer, TransportFixture, check_delivered, cluster, local, needing_close, pattern,
};
use crate::{CaseResult, PASSED, Required as _, Violation};

type Fixture = Arc<dyn TransportFixture>;

pub(super) async fn message_arrives_unchanged(fixture: Fixture) -> CaseResult {
    let server_1 = TestServer::new(&fixture, 1).await;
    let server_2 = TestServer::new(&fixture, 2).await;

    for (from, to) in [(&server_1, &server_2), (&server_2, &server_1)] {
        for len in [0, 1, 100, 4_096, 100_000] {
            let payload = Bytes::from(pattern(len as u64, len));
            from.send_until_received(&to.peer(), &to.inbox, payload.clone()).await?;
            let wanted = from.message(to.local.node, payload);
            let whole = to.inbox.with(|received| received.messages.contains(&wanted));
            ensure!(whole, "a message arrived with a different cluster, group, sender or receiver");
        }
    }
    PASSED
}

pub(super) async fn largest_message_arrives(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let message_bytes = Config::default().max_message_bytes();
    let checked = sender.transport.check(&sender.address, message_bytes);
    checked.required("`check` of the default configuration")?;
    let payload = sender.payload_of(message_bytes);
    sender.send_until_received(&receiver.peer(), &receiver.inbox, payload).await?;
    PASSED
}

/// Checks that messages arrive if `check` accepts their size, and that `send` rejects the others.
pub(super) async fn check_announces_the_size_limit(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let no_address = "";
    let lengths = match sender.transport.check(no_address, HUGE_MESSAGE_BYTES) {
        // Also test the exact limit, and one byte more.
        Err(TransportError::TooLarge { max_bytes, .. }) => {
            vec![max_bytes, max_bytes.saturating_add(1), HUGE_MESSAGE_BYTES]
        }
        // No limit is known. The loop below reports any other error.
        Ok(_) | Err(_) => vec![HUGE_MESSAGE_BYTES],
    };

    for len in lengths {
        let payload = sender.payload_of(len);
        match sender.transport.check(no_address, len) {
            Ok(_) => sender.send_until_received(&receiver.peer(), &receiver.inbox, payload).await?,
            Err(TransportError::TooLarge { bytes, max_bytes }) => {
                let is_plausible = bytes == len && max_bytes < len;
                ensure!(
                    is_plausible,
                    "`check` of {len} bytes reported {bytes} bytes and a limit of {max_bytes}"
                );

                let sent = sender.send(&receiver.peer(), payload);
                let is_rejected = matches!(sent, Err(TransportError::TooLarge { .. }));
                ensure!(is_rejected, "`check` rejects {len} bytes, but `send` accepts them");
            }
            Err(error) => {
                return Err(Violation::new(format!("`check` of {len} bytes failed: {error}")));
            }
        }
    }
    PASSED
}

pub(super) async fn oversized_message_is_rejected(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    sender.send_until_received(&receiver.peer(), &receiver.inbox, "before").await?;

    let len = HUGE_MESSAGE_BYTES;
    match sender.send(&receiver.peer(), sender.payload_of(len)) {
        // The transport has no limit.
        Ok(()) => {}
        Err(TransportError::TooLarge { bytes, max_bytes }) => {
            let is_plausible = bytes > max_bytes && bytes >= len;
            ensure!(
                is_plausible,
                "{len} bytes were rejected as {bytes} bytes with a limit of {max_bytes}"
            );
        }
        Err(error) => {
            return Err(Violation::new(format!("a message of {len} bytes was rejected: {error}")));
        }
    }

    sender.send_until_received(&receiver.peer(), &receiver.inbox, "after").await?;
    PASSED
}

pub(super) async fn message_arrives_at_most_once(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let mut sent = BTreeSet::new();
    for number in 0..500_u64 {
        let payload = Bytes::copy_from_slice(&number.to_le_bytes());
        if sender.send(&receiver.peer(), payload.clone()).is_ok() {
            sent.insert(payload);
        }
    }

    // Send more distinct messages until one of them arrives.
    let mut number = LATE;
    sender
        .repeat_until("arrival of a message after 500 others", || {
            number += 1;
            let payload = Bytes::copy_from_slice(&number.to_le_bytes());
            if sender.send(&receiver.peer(), payload.clone()).is_ok() {
                sent.insert(payload);
            }
            receiver.inbox.with(|received| received.payloads().any(is_late))
        })
        .await?;

    receiver.inbox.with(|received| check_delivered(received, &sent))?;
    PASSED
}

fn is_late(payload: &Bytes) -> bool {
    <[u8; 8]>::try_from(&payload[..]).is_ok_and(|bytes| u64::from_le_bytes(bytes) > LATE)
}

pub(super) async fn groups_are_isolated(fixture: Fixture) -> CaseResult {
    let server_1 = TestServer::new(&fixture, 1).await;
    let server_2 = TestServer::new(&fixture, 2).await;
    let other_group_1 = server_1.in_group(GroupId(7));
    let other_group_2 = server_2.in_group(GroupId(7));
    for (from, to, payload) in
        [(&server_1, &server_2, "group 0"), (&other_group_1, &other_group_2, "group 7")]
    {
        from.send_until_received(&to.peer(), &to.inbox, payload).await?;
        to.send_until_received(&from.peer(), &from.inbox, payload).await?;
    }

    let servers = [
        (&server_1, "group 0"),
        (&server_2, "group 0"),
        (&other_group_1, "group 7"),
        (&other_group_2, "group 7"),
    ];
    for (server, payload) in servers {
        let unexpected =
            server.inbox.with(|received| received.payloads().any(|delivered| delivered != payload));
        ensure!(!unexpected, "{payload} received a message of another group");
    }
    PASSED
}

pub(super) async fn message_to_unknown_group_is_dropped(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;
    let other_group = sender.in_group(GroupId(7));
    for _ in 0..3 {
        // The transport may reject or drop it.
        let _ = other_group.send(&receiver.peer(), "for group 7");
        sender.send_until_received(&receiver.peer(), &receiver.inbox, "for group 0").await?;
    }
    let unexpected = receiver
        .inbox
        .with(|received| received.payloads().any(|delivered| delivered != "for group 0"));
    ensure!(!unexpected, "a message to an unknown group was delivered to another group");
    PASSED
}

pub(super) async fn other_clusters_are_rejected(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;
    let other_cluster = Local { cluster: cluster(9), ..local(3) };
    let other_cluster = TestServer::with_identity(&fixture, other_cluster).await;

    for id in [receiver.peer().id, None] {
        let to = Peer { id, ..receiver.peer() };
        for _ in 0..3 {
            let _ = other_cluster.send(&to, "from another cluster");
            sender
                .send_until_received(&receiver.peer(), &receiver.inbox, "from the same cluster")
                .await?;
        }
    }

    let delivered = receiver
        .inbox
        .with(|received| received.payloads().any(|delivered| delivered == "from another cluster"));
    ensure!(!delivered, "a message from a server that the inbox rejects was delivered");
    PASSED
}

pub(super) async fn uninitialized_server_is_accepted(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let mut joining =
        TestServer::with_identity(&fixture, Local { cluster: ClusterId::NIL, ..local(2) }).await;

    let without_id = Peer { id: None, ..sender.peer() };
    joining.send_until_received(&without_id, &sender.inbox, "join request").await?;
    sender.send_until_received(&joining.peer(), &joining.inbox, "join response").await?;

    joining.inbox.join(cluster(1));
    joining.local.cluster = cluster(1);
    joining.send_until_received(&sender.peer(), &sender.inbox, "from the new member").await?;
    sender.send_until_received(&joining.peer(), &joining.inbox, "to the new member").await?;
    PASSED
}

/// Checks that server 1 learns of its removal from the cluster when it contacts server 2, which
/// knows of it. Messages must still arrive in both directions.
pub(super) async fn removed_server_is_notified(fixture: Fixture) -> CaseResult {
    let server_1 = TestServer::new(&fixture, 1).await;
    let server_2 = TestServer::new(&fixture, 2).await;

    server_1.send_until_received(&server_2.peer(), &server_2.inbox, "before").await?;
    server_2.send_until_received(&server_1.peer(), &server_1.inbox, "to a member").await?;

    // Server 2 learns of the removal and disconnects. Server 1 sends until it is notified.
    let removal_index = 7;
    let by_autopilot = true;
    let removed = Removed::new(removal_index, by_autopilot);
    // From now on, the inbox tells its transport that the cluster has removed server 1.
    server_2.inbox.remove(server_1.local.node, removed);
    server_2.transport.disconnect(server_2.local.group, server_1.local.node);
    let notification = server_1.repeat_until("notification of the removal", || {
        // Messages in flight are lost when the connection closes.
        let _ = server_1.send(&server_2.peer(), "test message");
        server_1.inbox.with(|received| !received.removed.is_empty())
    });
    // A transport over streams closes its write half, so that the peer repeats the handshake.
    needing_close(&fixture, notification).await?;

    // The transport only reports the removal, and must still deliver messages.
    server_1.send_until_received(&server_2.peer(), &server_2.inbox, "after").await?;
    server_2.send_until_received(&server_1.peer(), &server_1.inbox, "to a removed server").await?;

    let expected = (server_2.local.node, removed);
    let is_correct =
        server_1.inbox.with(|received| received.removed.iter().all(|notice| *notice == expected));
    ensure!(is_correct, "the notification has a wrong content or a wrong member");
    let is_member_notified = server_2.inbox.with(|received| !received.removed.is_empty());
    ensure!(!is_member_notified, "a member was notified that it was removed");
    PASSED
}

pub(super) async fn unidentified_peer_cannot_report_removal(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    receiver.inbox.remove(sender.local.node, Removed::new(7, false));
    let unidentified = Peer { id: None, ..receiver.peer() };
    sender.send_until_received(&unidentified, &receiver.inbox, "without a node id").await?;
    let reported = sender.inbox.with(|received| !received.removed.is_empty());
    ensure!(!reported, "a peer without a node id reported a removal");
    PASSED
}

pub(super) async fn wrong_server_receives_nothing(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let wanted = Peer { id: Some(9.into()), ..receiver.peer() };
    sender.send_until_unreachable(&wanted, "another server responds").await?;
    sender.send_until_received(&receiver.peer(), &receiver.inbox, "to this server").await?;
    let unexpected = receiver
        .inbox
        .with(|received| received.payloads().any(|delivered| delivered != "to this server"));
    ensure!(!unexpected, "a message was delivered to a server with a different id");
    PASSED
}

pub(super) async fn message_without_node_id_is_delivered(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let without_id = Peer { id: None, ..receiver.peer() };
    sender.send_until_received(&without_id, &receiver.inbox, "without a node id").await?;
    PASSED
}

pub(super) async fn unreachable_server_is_reported(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    let unreachable = Peer { id: Some(9.into()), address: fixture.unreachable_address() };
    sender.send_until_unreachable(&unreachable, "the server is unreachable").await?;
    sender.send_until_received(&receiver.peer(), &receiver.inbox, "to this server").await?;
    let wrong = sender.inbox.with(|received| received.unreachable.contains(&receiver.local.node));
    ensure!(!wrong, "a reachable server was reported as unreachable");
    PASSED
}

pub(super) async fn sending_resumes_after_disconnect(fixture: Fixture) -> CaseResult {
    let sender = TestServer::new(&fixture, 1).await;
    let receiver = TestServer::new(&fixture, 2).await;

    sender.send_until_received(&receiver.peer(), &receiver.inbox, "before").await?;
    for payload in ["after the first disconnect", "after the second disconnect"] {
        sender.transport.disconnect(sender.local.group, receiver.local.node);
        // Disconnecting unknown servers and groups has no effect.
        sender.transport.disconnect(sender.local.group, 9.into());
        sender.transport.disconnect(GroupId(9), receiver.local.node);
        sender.send_until_received(&receiver.peer(), &receiver.inbox, payload).await?;
    }
    PASSED
}

/// Larger than any reasonable limit, but not larger than a queue.
const HUGE_MESSAGE_BYTES: u64 = 40 << 20;
/// Messages that are sent after the others have higher numbers than this.
const LATE: u64 = 1_000;
