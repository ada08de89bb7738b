//! Tracks the upload of a backup in the state machine's task. It sees each part when that is
//! applied, but keeps none: `backup.rs` reads them from the log again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::state::machine::Snapshot;

#[derive(Default)]
pub(crate) struct Uploads {
    /// The state that is being uploaded through the log.
    current: Option<Upload>,
    pub(super) accepted: AcceptedUpload,
    /// Whether the current job has applied the last entry of an upload.
    has_ended: bool,
}

impl Uploads {
    /// Begins an upload, and cancels any other one.
    pub(crate) fn begin(&mut self, id: u64, first: EntryIndex, begun_at: LogId, sessions: Bytes) {
        self.current = Some(Upload {
            id,
            first,
            begun_at,
            old_states: Arc::default(),
            sessions,
            is_checked: false,
            alive: Arc::default(),
        });
    }

    /// Cancels the current upload, if there is one, and returns its first entry. A check that still
    /// reads its parts fails.
    pub(crate) fn cancel(&mut self) -> Option<EntryIndex> {
        self.current.take().map(|upload| upload.first)
    }

    /// Records the last entry of the upload `id`. Returns the upload, unless it was interrupted.
    pub(crate) fn finish(&mut self, id: u64) -> Option<Upload> {
        self.has_ended = true;
        self.current.take_if(|upload| upload.id == id)
    }

    /// Returns whether [`finish`](Self::finish) was called since the last call of this method.
    pub(crate) fn take_ended(&mut self) -> bool {
        std::mem::take(&mut self.has_ended)
    }

    /// Records that the state machine begins to check the current upload.
    pub(crate) fn mark_checked(&mut self) {
        if let Some(upload) = &mut self.current {
            upload.is_checked = true;
        }
    }

    /// Records a part of the current upload.
    pub(crate) fn add_part(&mut self, data: &[u8]) {
        if let Some(upload) = &mut self.current
            && !data.is_empty()
        {
            // Another restore may have requested a check, which did not see this part.
            upload.is_checked = false;
        }
    }

    pub(crate) fn current(&self) -> Option<&Upload> {
        self.current.as_ref()
    }

    /// Returns the number and the first entry of the upload whose parts have been applied.
    pub(crate) fn progress(&self) -> Option<(u64, EntryIndex)> {
        self.current().map(|upload| (upload.id, upload.first))
    }

    pub(crate) fn is_active(&self) -> bool {
        self.current.is_some()
    }

    pub(crate) fn is_current(&self, id: u64) -> bool {
        self.current().is_some_and(|upload| upload.id == id)
    }

    pub(crate) fn is_checked(&self) -> bool {
        self.current().is_some_and(|upload| upload.is_checked)
    }
}

/// Identical captures of a database. Each attempt to export that state consumes one.
#[derive(Default)]
pub(crate) struct OldStates {
    pub(crate) captures: Vec<Box<dyn Snapshot>>,
    pub(crate) was_attempted: bool,
}

/// The upload whose parts the state machine's task has seen.
pub(crate) struct Upload {
    pub(crate) id: u64,
    /// The entry that has started it.
    pub(crate) first: EntryIndex,
    /// The position of that entry.
    pub(crate) begun_at: LogId,
    /// Captures of a database from before that entry, if the database has changed since, and no
    /// file has that state yet.
    pub(crate) old_states: Arc<Mutex<OldStates>>,
    /// The encoded sessions before this entry.
    pub(crate) sessions: Bytes,
    /// Whether the state machine has begun to check the state.
    is_checked: bool,
    /// Readers of the parts fail when this value is dropped.
    pub(crate) alive: Arc<()>,
}

/// The number of the last upload that has passed the check of the state machine. The task of the
/// check sets it.
#[derive(Clone, Default)]
pub(crate) struct AcceptedUpload(Arc<AtomicU64>);

impl AcceptedUpload {
    pub(crate) fn set(&self, id: Option<u64>) {
        // No upload has the number 0.
        self.0.store(id.unwrap_or(0), Ordering::Relaxed);
    }

    pub(crate) fn is(&self, id: u64) -> bool {
        self.0.load(Ordering::Relaxed) == id
    }
}
