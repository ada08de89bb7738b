//! Checks the checkpoints (marks) of servers whose state is in a database.

use bytes::Buf as _;
use kontiki::storage::WriteBatch;
use kontiki::{LogId, NodeId};

use super::{Checker, Invariant, State};

/// A stored snapshot or checkpoint.
#[derive(Clone, Copy, Default)]
pub(super) struct SnapshotFile {
    log_id: LogId,
    /// The file is a checkpoint, and has not replaced another file at the same position.
    is_new_mark: bool,
}

impl Checker {
    /// Records a snapshot or a checkpoint that a server has stored. See `docs/formats.md`.
    pub(crate) fn stored_file(&self, id: NodeId, at: LogId, content: &[u8], knows_marks: bool) {
        let mut state = self.lock();
        let is_mark = content.starts_with(&[0xff; 8]);
        let newest = state.newest_files.entry(id).or_default();
        if at >= newest.log_id {
            // A checkpoint that replaces a corrupt file may be the only one.
            *newest = SnapshotFile { log_id: at, is_new_mark: is_mark && at > newest.log_id };
        }
        if !is_mark {
            return;
        }

        state.waits_for_marks = false;
        state.sometimes("a mark was written");
        let last_change =
            content.get(LAST_CHANGE_OFFSET..).and_then(|mut rest| rest.try_get_u64_le().ok());
        if last_change < Some(at.index) {
            state.sometimes("a mark followed entries without a command");
        }
        state.check(Invariant::KnownCommands, knows_marks, || {
            format!("server {id} has a mark at {at}, which its release cannot read")
        });
    }
}

impl State {
    /// Checks that the log begins before the newest checkpoint, which may become corrupt later.
    pub(super) fn check_log_precedes_checkpoint(&mut self, id: NodeId, batch: &WriteBatch) {
        let Some(base) = &batch.compact_to else { return };
        let Some(&SnapshotFile { log_id: mark, is_new_mark: true }) = self.newest_files.get(&id)
        else {
            return;
        };

        let begins_earlier = base.log_id.index < self.entry_index_of(mark.index);
        // "When the disk is full" and "Corruption" in the guide give up the older checkpoint.
        if !begins_earlier && (self.has_full_disks || self.damaged.contains(&id)) {
            return self.excuse(Invariant::IndexesInOrder, "a disk may be full or corrupt");
        }
        self.check(Invariant::IndexesInOrder, begins_earlier, || {
            format!("the log of server {id} begins at its newest mark {mark}")
        });
    }
}

/// The offset in a checkpoint of the last position at which the database has changed.
const LAST_CHANGE_OFFSET: usize = 17;
