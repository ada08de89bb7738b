//! Running streams.

use std::collections::BTreeMap;

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::{AbortHandle, Shared};

use crate::{GroupAddress, Network};

/// The running streams, by number.
#[derive(Default)]
pub(crate) struct Streams {
    running: BTreeMap<u64, Stream>,
    count: u64,
}

struct Stream {
    ends: [GroupAddress; 2],
    handle: AbortHandle,
    ended: Ended,
}

/// Completes when a stream has ended, because the sender is dropped.
pub(crate) type Ended = Shared<oneshot::Receiver<()>>;

impl Streams {
    /// Registers a stream. The stream counts as ended when the returned sender is dropped.
    pub(crate) fn begin(
        &mut self,
        ends: [GroupAddress; 2],
        handle: AbortHandle,
    ) -> (u64, oneshot::Sender<()>) {
        let (sender, receiver) = oneshot::channel();
        self.count += 1;
        self.running.insert(self.count, Stream { ends, handle, ended: receiver.shared() });
        (self.count, sender)
    }

    /// Aborts all streams that begin or end at an address. Returns futures that complete when they
    /// have ended.
    pub(crate) fn abort(&self, address: &GroupAddress) -> Vec<Ended> {
        let mut aborted = Vec::new();
        for stream in self.running.values() {
            if stream.ends.contains(address) {
                stream.handle.abort();
                aborted.push(stream.ended.clone());
            }
        }
        aborted
    }
}

/// A running stream. It is removed when the future of its sender is dropped.
pub(crate) struct RunningStream {
    pub(crate) network: Network,
    pub(crate) number: u64,
    pub(crate) _ended: oneshot::Sender<()>,
}

impl Drop for RunningStream {
    fn drop(&mut self) {
        self.network.lock().streams.running.remove(&self.number);
    }
}
