//! Queries between the [companions](crate::Companion) of the members. They are probes, so they
//! also pass while a state machine waits inside `apply`, and older releases ignore them.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use bytes::Bytes;
use futures::channel::oneshot;

use super::shared::SharedNode;
use super::turn::Turn;
use crate::common::codec::{Encoder, Field, Rest, encode, read, variants};
use crate::common::id::NodeId;
use crate::common::lock::lock;
use crate::error::DecodeError;
use crate::transport::MessageBody;

/// The content of a probe. The random number connects a response to its query.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum QueryMessage {
    Query { number: u64, content: Bytes },
    Response { number: u64, content: Bytes },
}

variants! { QueryMessage, "probe" {
    [14, number, content as Rest] => Self::Query { number, content },
    [15, number, content as Rest] => Self::Response { number, content },
}}

impl QueryMessage {
    pub(super) fn decode(mut content: Bytes) -> Option<Self> {
        read(&mut content).ok()
    }

    /// Sends this message to all other members.
    pub(super) fn broadcast(&self, turn: &mut Turn) {
        turn.send_probes(&encode(self), |_| true);
    }

    pub(super) fn handle(self, turn: &mut Turn, from: NodeId) {
        if turn.core.membership().member(from).is_none() {
            return;
        }
        let (number, query) = match self {
            Self::Query { number, content } => (number, content),
            Self::Response { number, content } => {
                return turn.shared.queries.add_response(number, from, content);
            }
        };
        let Some(companion) = &turn.shared.companion else { return };
        // A panic of the application must not end the event loop.
        let response = catch_unwind(AssertUnwindSafe(|| companion.respond(&query))).ok().flatten();
        if let Some(content) = response.filter(|content| content.len() <= MAX_QUERY_BYTES)
            && let Some(peer) = turn.network.peers.find(turn.core.membership(), from.raft_id())
        {
            let response = encode(&Self::Response { number, content });
            turn.network.send(&peer, MessageBody::Probe(response));
        }
    }
}

/// The queries of this server that wait for responses, by their numbers. Each has a caller.
#[derive(Debug, Default)]
pub(crate) struct PendingQueries(Mutex<BTreeMap<u64, Responses>>);

#[derive(Debug)]
struct Responses {
    received: BTreeMap<NodeId, Bytes>,
    expected: usize,
    /// Wakes the caller when it is dropped.
    incomplete: Option<oneshot::Sender<()>>,
}

impl PendingQueries {
    fn add_response(&self, number: u64, from: NodeId, content: Bytes) {
        if let Some(responses) = lock(&self.0).get_mut(&number) {
            responses.received.insert(from, content);
            responses.incomplete.take_if(|_| responses.received.len() >= responses.expected);
        }
    }
}

/// A query that collects responses until it is dropped.
pub(crate) struct PendingQuery<'a> {
    queries: &'a PendingQueries,
    number: u64,
    /// Ends when the expected number of members has responded.
    pub(crate) completion: oneshot::Receiver<()>,
}

impl<'a> PendingQuery<'a> {
    pub(crate) fn new(shared: &'a SharedNode, number: u64, expected: usize) -> Self {
        let (sender, completion) = oneshot::channel();
        let incomplete = (expected > 0).then_some(sender);
        let responses = Responses { received: BTreeMap::new(), expected, incomplete };
        lock(&shared.queries.0).insert(number, responses);
        Self { queries: &shared.queries, number, completion }
    }

    pub(crate) fn take_responses(&self) -> BTreeMap<NodeId, Bytes> {
        let responses = lock(&self.queries.0).remove(&self.number);
        responses.map(|responses| responses.received).unwrap_or_default()
    }
}

impl Drop for PendingQuery<'_> {
    fn drop(&mut self) {
        self.take_responses();
    }
}

/// The maximum size of a query, and of a response. Every transport carries such a message.
pub(crate) const MAX_QUERY_BYTES: usize = 32 << 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::fixture;

    #[test]
    fn encoding_does_not_change() {
        let messages = [
            QueryMessage::Query { number: 9, content: "ab".into() },
            QueryMessage::Response { number: 9, content: Bytes::new() },
        ];
        let fixtures = "0e 0900000000000000 6162; 0f 0900000000000000;";
        fixture::check(fixtures, &messages, encode, QueryMessage::decode);
    }
}
