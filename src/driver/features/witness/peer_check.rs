//! Tests the store of the witness on request, before one server of a pair is stopped.
//!
//! The server that is to stop sends a probe again and again, each with a higher number. The other
//! server confirms each one, starts a test unless one is running, and sends the result.
//!
//! A test only reads the record, and writes to the test object, so it cannot affect a vote or a
//! commit. It runs beside the operations of the proxy, so that it delays no failover.

use std::pin::pin;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::{Either, select};

use super::object::Store;
use super::operation::open;
use crate::common::id::NodeId;
use crate::core::witness::ObjectId;
use crate::driver::context::NodeContext;
use crate::driver::features::events::PeerTestState;
use crate::driver::responder::Responder;
use crate::runtime::BoxFuture;
use crate::transport::probe::TestMessage;

#[derive(Default)]
pub(crate) struct PeerTest {
    /// The number of the last request of this server.
    sent: u64,
    /// The newest result of the other server, with the number of the request that has caused it.
    result: Option<(u64, Result<(), String>)>,
    /// The test that this server runs for the other one. There is at most one.
    running: Option<BoxFuture<'static, TestMessage>>,
}

impl PeerTest {
    /// Reports how far the other server is with a test, and sends another request unless there is a
    /// result.
    ///
    /// The caller polls. Its first call passes `None`, and receives the number of its first
    /// request. Later calls pass that number as `since`.
    pub(crate) fn request(
        &mut self,
        node: &mut NodeContext,
        since: Option<u64>,
        responder: Responder<(u64, PeerTestState)>,
    ) {
        let since = since.unwrap_or(self.sent + 1);

        // The result for an earlier request may be from before the store has failed.
        let state = match &self.result {
            Some((number, result)) if *number >= since => PeerTestState::Done(result.clone()),
            _ => {
                self.sent += 1;
                node.send_to_voters(TestMessage::Request {
                    process: node.env.incarnation,
                    number: self.sent,
                });
                PeerTestState::Running
            }
        };
        responder.respond_locally((since, state));
    }

    /// Handles a request to test the witness's store, or a response to such a request.
    ///
    /// Before one of two servers stops, it asks the other one to prove that it can use the witness
    /// as a tiebreaker. It repeats the request with increasing numbers. The other server
    /// acknowledges each one (`Received`), and later sends a result (`Tested`).
    pub(crate) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: NodeId,
        message: TestMessage,
    ) {
        if !node.core.membership().is_voter(from) {
            return;
        }

        // `process` identifies one start of the requesting server.
        let own_process = node.env.incarnation;
        match message {
            TestMessage::Request { process, number } => {
                node.send_to_voters(TestMessage::Received { process, number });
                // Only one test runs at a time. A repeated request can start the next one.
                if self.running.is_none() {
                    self.running = Some(start_test(node, process, number));
                }
            }
            // Only the result counts.
            TestMessage::Received { .. } => {}
            TestMessage::Tested { process, number, result } if process == own_process => {
                // Keep the newest result: tuples are ordered by `number` first, and `None` is
                // lowest.
                let new_result = Some((number, result));
                if new_result > self.result {
                    self.result = new_result;
                }
            }
            // A late response to a request from before a restart. The numbers begin at 1 again.
            TestMessage::Tested { .. } => {}
        }
    }

    /// Continues the running test, and sends its result. Call this in each turn.
    pub(super) fn poll(&mut self, node: &mut NodeContext, cx: &mut Context<'_>) {
        let Some(test) = &mut self.running else { return };
        if let Poll::Ready(result) = test.poll_unpin(cx) {
            self.running = None;
            node.send_to_voters(result);
        }
    }
}

impl Store {
    /// Checks that the record is in sync in `term`, and that the store accepts writes.
    ///
    /// A solo record elects only its own server. A record of another term may be a copy, or a
    /// delayed write may make it solo. With a read-only store, no server can continue alone.
    pub(crate) async fn verify(&self, id: ObjectId, term: u64) -> Result<(), String> {
        let verify = async {
            // Reads first, so that the test writes nothing if a network share is not mounted.
            let (record, ..) = self.read(id).await.map_err(|error| error.reason().to_owned())?;
            if record.is_solo || record.term != term {
                return Err(
                    "its record does not confirm that both servers have all commands".into()
                );
            }
            self.test(id.cluster).await.map_err(|error| error.reason().to_owned())
        };

        let limit = VERIFY_TIMEOUTS * self.timeout;
        let timeout = self.runtime.timer(self.runtime.now() + limit);
        match select(pin!(verify), timeout).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => Err(format!("a test of its store takes more than {limit:?}")),
        }
    }
}

/// Returns a test of the store, which ends with the response to the request `number` of `process`.
fn start_test(node: &NodeContext, process: u64, number: u64) -> BoxFuture<'static, TestMessage> {
    let opened = node.core.membership().witness().and_then(|witness| open(node, witness));
    let term = node.core.term();

    Box::pin(async move {
        let result = match opened {
            Some((store, id)) => store.verify(id, term).await,
            None => Err("it has no setting for the witness".to_owned()),
        };
        let result = result.map_err(|problem| problem.chars().take(MAX_PROBLEM_CHARS).collect());
        TestMessage::Tested { process, number, result }
    })
}

const MAX_PROBLEM_CHARS: usize = 500;
/// The election timeouts after which a test counts as failed. It has five operations, and a
/// failover works as long as each one takes less than an election timeout.
const VERIFY_TIMEOUTS: u32 = 5;
