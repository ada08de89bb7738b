//! Tests for [`Transport`]: messages, streams, and the connections below.

use std::collections::BTreeSet;
use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{Either, select};
use kontiki::runtime::{Net, Runtime, Timer};
use kontiki::transport::{Local, Message, Peer, Transport, TransportError};
use kontiki::{ClusterId, GroupId, NodeId};

use super::net::detect_missing_close;
use super::{CaseResult, Fixture, Violation, pattern, with_timeout};

mod connections;
mod detach;
mod messages;
mod proxy;
mod recorder;
mod streams;

use self::recorder::Recorder;

/// Creates the transports under test.
///
/// Each fixture represents one network, without servers at first. The tests wait for the timeouts
/// of the transport. Short timeouts make them fast, but expire by accident on a busy machine,
/// unless the transport runs in the simulator or on a [`TestRuntime`](crate::TestRuntime).
/// There, half a second suits `handshake_timeout` and `stall_timeout`, and five seconds suit
/// `snapshot_ack_timeout`.
#[async_trait]
pub trait TransportFixture: Fixture {
    /// Returns a runtime for the tasks and timeouts of the tests.
    fn runtime(&self) -> Arc<dyn Runtime>;

    /// Adds a server to the network.
    async fn server(&self) -> Server;

    /// Returns an address without a server.
    fn unreachable_address(&self) -> String;

    /// Returns the sockets of the transports, if they use only [`Net`]. The tests then also open
    /// connections of their own, and inject corruption, stalls and disconnects. Defaults to `None`.
    fn net(&self) -> Option<Arc<dyn Net>> {
        None
    }

    /// Returns an address for the tests to listen on. The system must select a free port each time.
    fn listen_address(&self) -> String {
        "127.0.0.1:0".to_owned()
    }
}

/// A server on the network of a fixture.
#[expect(clippy::exhaustive_structs, reason = "fixtures build it by literal")]
pub struct Server {
    /// The transport, without any group attached.
    pub transport: Arc<dyn Transport>,
    /// The address at which other servers reach it.
    pub address: String,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("address", &self.address).finish_non_exhaustive()
    }
}

suite! {
    ($)
    /// Creates a test for each requirement of [`Transport`](kontiki::transport::Transport). Takes
    /// an expression that returns a [`TransportFixture`](crate::TransportFixture).
    transport_tests, transport, TransportFixture;

    messages {
        /// A message arrives unchanged, in both directions.
        message_arrives_unchanged,
        /// The largest message of the default configuration arrives.
        largest_message_arrives,
        /// Messages of a size that `check` accepts arrive, and larger messages are rejected.
        check_announces_the_size_limit,
        /// A message that is too large is rejected with its size and the limit. Later messages
        /// arrive.
        oversized_message_is_rejected,
        /// A message arrives at most once.
        message_arrives_at_most_once,
        /// Groups share a transport but never receive messages of each other.
        groups_are_isolated,
        /// A message to a group that is not attached is dropped.
        message_to_unknown_group_is_dropped,
        /// Messages from a server of another cluster are dropped.
        other_clusters_are_rejected,
        /// A server without a cluster can connect, and stays connected when it joins.
        uninitialized_server_is_accepted,
        /// A server that was removed from the cluster is notified, even if it was already
        /// connected, and its messages still arrive.
        removed_server_is_notified,
        /// A peer that is addressed without a node id cannot report a removal, because it may be an
        /// unknown host.
        unidentified_peer_cannot_report_removal,
        /// If another server than the addressed one responds, nothing is delivered and the sender
        /// is notified.
        wrong_server_receives_nothing,
        /// A message without a node id is delivered to the server at the address.
        message_without_node_id_is_delivered,
        /// The sender is notified if a server is unreachable.
        unreachable_server_is_reported,
        /// Messages can be sent to a server again after `disconnect`.
        sending_resumes_after_disconnect,
    }
    streams {
        /// A stream arrives complete and in order, with its head, and its sender is notified.
        stream_arrives_complete_and_in_order,
        /// The sender learns why a stream was rejected, regardless of how much was read.
        sender_learns_the_result,
        /// The transport reads only a limited amount ahead of the receiver and does not buffer a
        /// complete stream.
        stream_is_not_buffered_in_memory,
        /// Concurrent streams are not mixed up.
        streams_are_isolated,
        /// Messages arrive while a stream makes no progress.
        messages_overtake_a_stalled_stream,
        /// If the source of a stream fails, both ends return an error. The receiver never accepts a
        /// truncated stream.
        stream_fails_if_its_source_fails,
        /// A stream whose sender is dropped is not accepted.
        cancelled_stream_is_not_accepted,
        /// A stream to an unreachable or wrong server, or from another cluster, fails and delivers
        /// nothing.
        misdirected_stream_is_rejected,
    }
    detach {
        /// After `detach` returns, the transport delivers nothing and does not hold the inbox.
        detach_releases_the_inbox,
        /// `detach` does not affect other groups.
        detach_does_not_affect_other_groups,
        /// `detach` ends stalled streams in both directions.
        detach_ends_streams,
        /// A group can be attached again after `detach`.
        group_can_be_attached_again,
    };

    /// Creates the tests of [`transport_tests!`](crate::transport_tests) for a transport without
    /// a `Net`, such as one over a `Carrier`. The cases that need connections are ignored.
    carrier_tests, ignores "the transport opens no connections through a `Net`";

    connections {
        /// Invalid bytes on a connection deliver nothing and do not affect other connections.
        invalid_bytes_deliver_nothing,
        /// A message is dropped if its sender is not the server that opened the connection.
        forged_message_sender_is_rejected,
        /// A stream is rejected if its sender is not the server that opened the connection.
        forged_stream_sender_is_rejected,
        /// A connection without any data is closed.
        silent_connection_is_closed,
        /// A message or stream with a flipped bit is never delivered.
        corrupted_data_is_never_delivered,
        /// A corrupted result of a stream is never treated as success.
        corrupted_result_is_not_success,
        /// A broken connection is reported once and replaced.
        broken_connection_is_reported_and_replaced,
        /// If the connection of a stream breaks, both ends return an error. The receiver never
        /// accepts a truncated stream.
        interrupted_stream_is_an_error,
        /// A peer that is addressed without a node id does not learn the cluster id, because it may
        /// be an unknown host.
        unidentified_peer_learns_no_cluster_id,
        /// A server that accepts connections but never responds is reported as unreachable.
        unresponsive_server_is_reported,
        /// A connection that makes no progress is closed and reported.
        stalled_connection_is_closed,
        /// A slow server delays neither `send` nor messages to other servers. Messages beyond its
        /// queue fail with `Full`.
        slow_server_does_not_block_others,
    }
}

async fn execute(
    fixture: Arc<dyn TransportFixture>,
    case: impl Future<Output = CaseResult> + Send,
) -> CaseResult {
    with_timeout(&*fixture.runtime(), TRANSPORT_CASE_TIMEOUT, "the end of the case", case).await?
}

/// Runs a step that may wait for the end of a stream after `poll_close`. If the step takes long,
/// also tests the sockets of the fixture, and fails early if their `poll_close` does not close.
async fn needing_close<T>(
    fixture: &Arc<dyn TransportFixture>,
    step: impl Future<Output = Result<T, Violation>>,
) -> Result<T, Violation> {
    let Some(net) = fixture.net() else { return step.await };
    let runtime = fixture.runtime();
    let missing_close = async {
        runtime.timer(runtime.now() + CLOSE_CHECK_DELAY).await;
        detect_missing_close(&*runtime, &*net, || fixture.listen_address()).await
    };

    match select(pin!(step), pin!(missing_close)).await {
        Either::Left((result, _)) => result,
        Either::Right((violation, _)) => Err(violation),
    }
}

/// A server with one group attached.
struct TestServer {
    runtime: Arc<dyn Runtime>,
    transport: Arc<dyn Transport>,
    address: String,
    inbox: Arc<Recorder>,
    local: Local,
}

impl TestServer {
    /// Adds server `n` of the default cluster and group.
    async fn new(fixture: &Arc<dyn TransportFixture>, n: u64) -> Self {
        Self::with_identity(fixture, local(n)).await
    }

    async fn with_identity(fixture: &Arc<dyn TransportFixture>, local: Local) -> Self {
        let Server { transport, address } = fixture.server().await;
        Self::attach(fixture.runtime(), transport, address, local)
    }

    fn attach(
        runtime: Arc<dyn Runtime>,
        transport: Arc<dyn Transport>,
        address: String,
        local: Local,
    ) -> Self {
        let inbox = Recorder::new(local.clone());
        transport.attach(Arc::clone(&inbox) as _);
        Self { runtime, transport, address, inbox, local }
    }

    /// Returns the same server with another group attached.
    fn in_group(&self, group: GroupId) -> Self {
        let local = Local { group, ..self.local.clone() };
        Self::attach(
            Arc::clone(&self.runtime),
            Arc::clone(&self.transport),
            self.address.clone(),
            local,
        )
    }

    fn peer(&self) -> Peer {
        Peer { id: Some(self.local.node), address: self.address.clone() }
    }

    /// Returns the server as a peer with another address, such as that of a proxy.
    fn peer_via(&self, address: &str) -> Peer {
        Peer { id: Some(self.local.node), address: address.to_owned() }
    }

    fn message(&self, to: NodeId, payload: impl Into<Bytes>) -> Message {
        let Local { cluster, group, node } = self.local;
        Message::probe(cluster, group, node, to, payload.into())
    }

    /// Returns a payload for a message of the given size.
    fn payload_of(&self, message_bytes: u64) -> Bytes {
        let overhead = self.message(any_node(), Bytes::new()).encode().len();
        let len = usize::try_from(message_bytes).unwrap_or(usize::MAX).saturating_sub(overhead);
        pattern(message_bytes, len).into()
    }

    fn send(&self, to: &Peer, payload: impl Into<Bytes>) -> Result<(), TransportError> {
        let node = to.id.unwrap_or_else(any_node);
        self.transport.send(to, self.message(node, payload))
    }

    /// Sends a message until it arrives, because a network may lose messages.
    async fn send_until_received(
        &self,
        to: &Peer,
        inbox: &Recorder,
        payload: impl Into<Bytes>,
    ) -> Result<(), Violation> {
        let payload = payload.into();
        let mut has_arrived =
            |received: &recorder::Received| received.payloads().any(|found| *found == payload);
        let what = format!("arrival of a message of {} bytes", payload.len());

        with_timeout(&*self.runtime, STEP_TIMEOUT, &what, async {
            // Wait 1 ms more for each 64 KiB: copies of a large message only delay the first one.
            let mut pause = MIN_PAUSE + Duration::from_millis(payload.len() as u64 >> 16);
            loop {
                // A rejected message is sent again.
                let _ = self.send(to, payload.clone());

                let timer = self.sleep(pause);
                if let Either::Left(_) = select(pin!(inbox.until(&mut has_arrived)), timer).await {
                    // Callers may check next that an earlier message was not delivered. Give such a
                    // message time to arrive, so that the check can notice it.
                    return self.sleep(MIN_PAUSE).await;
                }
                pause = (pause * 5 / 4).min(Duration::from_secs(1));
            }
        })
        .await
    }

    /// Repeats an action until it returns `true`, with pauses of up to 10 milliseconds.
    async fn repeat_until(
        &self,
        what: &str,
        mut act: impl FnMut() -> bool,
    ) -> Result<(), Violation> {
        with_timeout(&*self.runtime, STEP_TIMEOUT, what, async {
            let mut pause = MIN_PAUSE;
            while !act() {
                self.sleep(pause).await;
                pause = (pause * 5 / 4).min(Duration::from_millis(10));
            }
        })
        .await
    }

    fn sleep(&self, time: Duration) -> Pin<Box<dyn Timer>> {
        self.runtime.timer(self.runtime.now() + time)
    }

    /// Waits until the content of an inbox meets a condition.
    async fn until(
        &self,
        inbox: &Recorder,
        what: &str,
        mut holds: impl FnMut(&recorder::Received) -> bool,
    ) -> Result<(), Violation> {
        with_timeout(&*self.runtime, STEP_TIMEOUT, what, inbox.until(&mut holds)).await
    }

    /// Sends messages to a peer until the transport reports it as unreachable.
    async fn send_until_unreachable(&self, to: &Peer, what: &str) -> Result<(), Violation> {
        let id = to.id.unwrap_or_else(any_node);
        self.repeat_until(&format!("report that {what}"), || {
            let sent = self.send(to, "test message");
            let reported = self.inbox.with(|received| received.unreachable.contains(&id));
            reported || matches!(sent, Err(TransportError::Unreachable { .. }))
        })
        .await
    }
}

fn local(n: u64) -> Local {
    Local { cluster: cluster(1), group: GroupId(0), node: n.into() }
}

fn cluster(n: u64) -> ClusterId {
    ClusterId::from_random(n, n)
}

/// The node id in messages to a peer without a known id.
fn any_node() -> NodeId {
    NodeId::from(77)
}

/// Fails if a message was delivered twice or was never sent.
fn check_delivered(received: &recorder::Received, sent: &BTreeSet<Bytes>) -> Result<(), Violation> {
    let mut seen = BTreeSet::new();
    for payload in received.payloads() {
        ensure!(sent.contains(payload), "a message was delivered that was never sent");
        ensure!(seen.insert(payload.clone()), "a message was delivered twice");
    }
    Ok(())
}

/// The time after which [`needing_close`] tests the sockets.
const CLOSE_CHECK_DELAY: Duration = Duration::from_secs(1);
/// The first pause between two attempts.
const MIN_PAUSE: Duration = Duration::from_millis(2);
/// Timeout of one step of a case.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of a whole case.
const TRANSPORT_CASE_TIMEOUT: Duration = Duration::from_secs(1_800);
