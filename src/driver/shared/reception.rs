//! The snapshots that this server receives in the tasks of the transport.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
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
    /// The space that the last refused snapshot would have needed, until the next tick takes it.
    pub(in crate::driver) refused_bytes: AtomicU64,
    /// The received part of the last snapshot whose transfer was interrupted.
    interrupted: Mutex<Option<ReceivedSnapshot>>,
    /// The last measurement of the database's volume, if the application reports it.
    database_volume: Mutex<Option<DatabaseVolume>>,
}

#[derive(Clone, Copy)]
struct DatabaseVolume {
    available_bytes: u64,
    /// The value of [`SnapshotReception::bytes`] at the time of the measurement.
    received_bytes: u64,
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

    /// Records the available space on the volume of the database.
    pub(crate) fn set_database_volume(&self, available_bytes: u64) {
        let received_bytes = self.bytes.load(Ordering::Relaxed);
        *lock(&self.database_volume) = Some(DatabaseVolume { available_bytes, received_bytes });
    }

    /// Returns whether the database has space to load the whole snapshot of which this is a part.
    ///
    /// The snapshot may be on the same volume, so the bytes that have arrived since the last
    /// measurement count as used.
    pub(in crate::driver) fn fits_database(&self, part: &ReceivedSnapshot) -> bool {
        let Some(volume) = *lock(&self.database_volume) else { return true };

        let received_since = self.bytes.load(Ordering::Relaxed) - volume.received_bytes;
        let unmeasured_bytes = received_since.min(part.bytes);
        volume.available_bytes.saturating_sub(unmeasured_bytes) >= part.meta.size_bytes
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
