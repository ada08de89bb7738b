//! The snapshots that this server receives in the tasks of the transport.

use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use sha2::Sha256;

use crate::common::id::NodeId;
use crate::common::lock::lock;
use crate::storage::{SnapshotMeta, SnapshotSink};

#[derive(Default)]
pub(crate) struct SnapshotReception {
    /// Locked while a snapshot is received, installed and restored.
    pub(in crate::driver) permit: Arc<futures::lock::Mutex<()>>,
    /// The size of all parts of snapshots that this server has received.
    pub(in crate::driver) bytes: AtomicU64,
    /// The size of the last snapshot that did not fit on the disk, until the next tick takes it.
    pub(in crate::driver) refused_bytes: AtomicU64,
    /// The received part of the last snapshot whose transfer was interrupted.
    interrupted: Mutex<Option<ReceivedSnapshot>>,
}

impl fmt::Debug for SnapshotReception {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SnapshotReception")
    }
}

impl SnapshotReception {
    pub(in crate::driver) fn take(&self) -> Option<ReceivedSnapshot> {
        lock(&self.interrupted).take()
    }

    pub(in crate::driver) fn put(&self, part: ReceivedSnapshot) {
        *lock(&self.interrupted) = Some(part);
    }

    /// Discards the part unless it is newer than the entry at `commit`.
    pub(crate) fn discard_up_to(&self, commit: u64) {
        lock(&self.interrupted).take_if(|part| part.meta.log_id.index <= commit);
    }
}

/// A snapshot that is being received.
pub(in crate::driver) struct ReceivedSnapshot {
    pub(in crate::driver) meta: SnapshotMeta,
    pub(in crate::driver) sink: Box<dyn SnapshotSink>,
    pub(in crate::driver) bytes: u64,
    /// The hash of these bytes. Another server may have encoded the same state differently.
    pub(in crate::driver) hash: Sha256,
    /// The server that was last informed of this part, and how often in a row.
    pub(in crate::driver) offered: Option<(NodeId, u32)>,
}

impl ReceivedSnapshot {
    /// Returns whether `sender` has compared this part and continues after it.
    pub(in crate::driver) fn is_offered_to(&self, sender: NodeId, from: u64) -> bool {
        let is_informed = self.offered.is_some_and(|(informed, _)| informed == sender);
        is_informed && from > 0 && from == self.bytes
    }

    pub(in crate::driver) fn offers(&self) -> u32 {
        self.offered.map_or(0, |(_, count)| count)
    }
}
