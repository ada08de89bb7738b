//! Checks the marks of servers whose state is in a database.

use bytes::Buf as _;
use kontiki::storage::WriteBatch;
use kontiki::{LogId, NodeId};

use super::{Checker, Invariant, State};

impl Checker {
    /// Records a snapshot or a mark that a server has stored. See `docs/formats.md`.
    pub(crate) fn stored_file(&self, id: NodeId, at: LogId, content: &[u8], knows_marks: bool) {
        let mut state = self.lock();
        let is_mark = content.starts_with(&[0xff; 8]);
        let newest = state.newest_files.entry(id).or_default();
        if at >= newest.0 {
            // One that replaces a damaged file may be the only one.
            *newest = (at, is_mark && at > newest.0);
        }
        if !is_mark {
            return;
        }
        state.waits_for_marks = false;
        state.sometimes("a mark was written");
        if content.get(17..).and_then(|mut needs| needs.try_get_u64_le().ok()) < Some(at.index) {
            state.sometimes("a mark followed entries without a command");
        }
        state.check(Invariant::KnownCommands, knows_marks, || {
            format!("server {id} has a mark at {at}, which its release cannot read")
        });
    }
}

impl State {
    /// Checks that the log begins before the newest mark, which may be damaged later.
    pub(super) fn check_older_mark(&mut self, id: NodeId, batch: &WriteBatch) {
        // "When the disk is full" and "Corruption" in the guide give up the older mark.
        let is_exempt = self.has_full_disks || self.damaged.contains(&id);
        let Some(base) = batch.compact_to.as_ref().filter(|_| !is_exempt) else { return };
        let Some(&(mark, true)) = self.newest_files.get(&id) else { return };
        self.check(Invariant::IndexesInOrder, base.log_id.index < self.entry(mark.index), || {
            format!("the log of server {id} begins at its newest mark {mark}")
        });
    }
}
