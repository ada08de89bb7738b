//! The received part of a snapshot whose transfer was interrupted.

use std::fmt;
use std::sync::Mutex;

use sha2::Sha256;

use crate::common::id::NodeId;
use crate::common::lock::lock;
use crate::storage::{SnapshotMeta, SnapshotSink};

/// The received part of the last snapshot whose transfer was interrupted.
#[derive(Default)]
pub(crate) struct InterruptedSnapshot(Mutex<Option<ReceivedSnapshot>>);

impl fmt::Debug for InterruptedSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InterruptedSnapshot")
    }
}

impl InterruptedSnapshot {
    pub(super) fn take(&self) -> Option<ReceivedSnapshot> {
        lock(&self.0).take()
    }

    pub(super) fn put(&self, part: ReceivedSnapshot) {
        *lock(&self.0) = Some(part);
    }

    /// Discards the part unless it is newer than the entry at `commit`.
    pub(crate) fn discard_up_to(&self, commit: u64) {
        lock(&self.0).take_if(|part| part.meta.log_id.index <= commit);
    }
}

/// A snapshot that is being received.
pub(super) struct ReceivedSnapshot {
    pub(super) meta: SnapshotMeta,
    pub(super) sink: Box<dyn SnapshotSink>,
    pub(super) bytes: u64,
    /// The hash of these bytes. Another server may have encoded the same state differently.
    pub(super) hash: Sha256,
    /// The server that was last informed of this part, and how often in a row.
    pub(super) offered: Option<(NodeId, u32)>,
}

impl ReceivedSnapshot {
    /// Returns whether `sender` has compared this part and continues after it.
    pub(super) fn is_offered_to(&self, sender: NodeId, from: u64) -> bool {
        let is_informed = self.offered.is_some_and(|(informed, _)| informed == sender);
        is_informed && from > 0 && from == self.bytes
    }

    pub(super) fn offers(&self) -> u32 {
        self.offered.map_or(0, |(_, count)| count)
    }
}
