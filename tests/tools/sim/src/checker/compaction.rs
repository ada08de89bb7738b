//! Checks that a server removes only entries that one of its own files replaces. A state that it
//! has only streamed to another server does not survive its next restart.

use kontiki::storage::WriteBatch;
use kontiki::{LogId, NodeId};

use super::{Checker, Invariant, State};

impl Checker {
    /// Records that a server has written a whole snapshot or checkpoint, and commits the file. The
    /// next start may find the file even if the commit does not return.
    pub(crate) fn file_commit_begun(&self, id: NodeId, at: LogId) {
        self.lock().file_positions.entry(id).or_default().push(at.index);
    }

    /// Records that the end of such a file did not fit on the disk.
    pub(crate) fn file_did_not_fit(&self, id: NodeId, at: LogId) {
        let mut state = self.lock();
        let positions = state.file_positions.entry(id).or_default();
        if let Some(offset) = positions.iter().rposition(|position| *position == at.index) {
            positions.remove(offset);
        }
    }
}

impl State {
    pub(super) fn check_compaction(&mut self, id: NodeId, batch: &WriteBatch) {
        let Some(base) = &batch.compact_to else { return };
        let newest = self.file_positions.get(&id).and_then(|positions| positions.iter().max());
        let saved = self.entry_index_of(newest.copied().unwrap_or(0));

        let base = base.log_id.index;
        self.check(Invariant::IndexesInOrder, base <= saved, || {
            format!("server {id} compacts its log to {base}, but its newest file ends at {saved}")
        });
    }
}
