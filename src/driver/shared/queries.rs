//! Queries between the [companions](crate::Companion) of the members. They are probes, so they
//! also pass while a state machine waits inside `apply`.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use futures::channel::oneshot;

use crate::common::id::NodeId;
use crate::common::lock::lock;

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
    pub(in crate::driver) fn add_response(&self, number: u64, from: NodeId, content: Bytes) {
        if let Some(responses) = lock(&self.0).get_mut(&number) {
            responses.received.insert(from, content);
            if responses.received.len() >= responses.expected {
                // Dropping the sender wakes the caller.
                responses.incomplete = None;
            }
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
    pub(crate) fn new(queries: &'a PendingQueries, number: u64, expected: usize) -> Self {
        let (sender, completion) = oneshot::channel();
        let incomplete = (expected > 0).then_some(sender);
        let responses = Responses { received: BTreeMap::new(), expected, incomplete };
        lock(&queries.0).insert(number, responses);
        Self { queries, number, completion }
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
