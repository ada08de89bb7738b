//! Counts the bytes of the responses that a server keeps in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use kontiki::NodeId;

use crate::checker::{Checker, Invariant};
use crate::options::Options;

/// The responses of one state machine.
#[derive(Clone)]
pub(crate) struct Responses {
    /// The number of bytes that are added to each response.
    zeros: usize,
    /// The maximum number of bytes that a server may keep for late callers, and deliver to present
    /// ones.
    max_bytes: usize,
    kept_bytes: Arc<AtomicUsize>,
}

impl Responses {
    pub(crate) fn new(options: &Options) -> Self {
        let Options { response_bytes, waiting_bytes, .. } = *options;
        // A client takes the responses to all commands of a call together.
        let calls = options.clients as usize * options.unit_commands as usize;
        let max_bytes = waiting_bytes + calls * response_bytes + SLACK_BYTES;
        Self { zeros: response_bytes, max_bytes, kept_bytes: Arc::default() }
    }

    /// Counts the responses to a batch of commands. Each response counts until its last clone is
    /// dropped.
    pub(crate) fn count(&self, responses: Vec<Bytes>, id: NodeId, checker: &Checker) -> Vec<Bytes> {
        let before = self.kept_bytes.load(Ordering::Relaxed);
        checker.lock().check(Invariant::Bounded, before <= self.max_bytes, || {
            format!(
                "server {id} keeps {before} bytes of responses, the limit is {}",
                self.max_bytes
            )
        });

        let count = |response: Bytes| {
            let mut bytes = response.to_vec();
            bytes.resize(bytes.len() + self.zeros, 0);
            self.kept_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
            Bytes::from_owner(Response { bytes, kept_bytes: Arc::clone(&self.kept_bytes) })
        };
        responses.into_iter().map(count).collect()
    }
}

struct Response {
    bytes: Vec<u8>,
    kept_bytes: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for Response {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Response {
    fn drop(&mut self) {
        self.kept_bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// The allowance for single responses that are being delivered.
const SLACK_BYTES: usize = 100_000;
