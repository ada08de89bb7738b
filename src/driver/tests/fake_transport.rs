//! A transport whose messages the test reads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;

use super::gate::{Gate, lock};
use crate::common::id::GroupId;
use crate::runtime::ByteReader;
use crate::transport::{Inbox, Message, Peer, Transport, TransportError};

/// Records sent messages.
#[derive(Default)]
pub(super) struct FakeTransport {
    pub(super) inbox: Mutex<Option<Arc<dyn Inbox>>>,
    pub(super) sent: Mutex<Vec<(Peer, Message)>>,
    /// Blocks `detach`.
    pub(super) detaching: Gate,
    /// Blocks streams, which fail afterwards.
    pub(super) streams: Gate,
    /// The number of streams that were started.
    pub(super) started_streams: AtomicUsize,
    /// The reported maximum message size.
    max_bytes: Option<u64>,
    /// The reported queue size for each peer.
    queue_bytes: Option<u64>,
}

impl FakeTransport {
    /// Returns a transport with this maximum message size.
    pub(super) fn with_max_bytes(max_bytes: u64) -> Self {
        Self { max_bytes: Some(max_bytes), ..Self::default() }
    }

    /// Returns a transport that queues this many bytes for each peer.
    pub(super) fn with_queue_bytes(queue_bytes: u64) -> Self {
        Self { queue_bytes: Some(queue_bytes), ..Self::default() }
    }
}

#[async_trait]
impl Transport for FakeTransport {
    fn check(&self, _: &str, bytes: u64) -> Result<u64, TransportError> {
        match self.max_bytes {
            Some(max_bytes) if bytes > max_bytes => {
                Err(TransportError::TooLarge { bytes, max_bytes })
            }
            _ => Ok(self.queue_bytes.unwrap_or(u64::MAX)),
        }
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        *lock(&self.inbox) = Some(inbox);
    }

    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        lock(&self.sent).push((peer.clone(), message));
        Ok(())
    }

    async fn send_stream(&self, _: &Peer, _: Message, _: ByteReader) -> Result<(), TransportError> {
        self.started_streams.fetch_add(1, Ordering::Relaxed);
        self.streams.wait().await;
        Err(TransportError::Unreachable { reason: "streams are not supported".into() })
    }

    async fn detach(&self, _: GroupId) {
        self.detaching.wait().await;
        self.streams.unblock();
        *lock(&self.inbox) = None;
    }
}
