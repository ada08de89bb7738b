//! Replication to servers whose disks are nearly full.

use super::Core;
use crate::common::id::RaftId;
use crate::state::batch::Batch;
use crate::storage::{Entry, EntryKind};
use crate::transport::RaftMessage;

impl Core {
    /// Removes the entries from an append for which `max_bytes` are not enough. The rest is a valid
    /// append, so this server still follows its leader. Returns the size of the first one removed.
    ///
    /// Entries up to the position `needed` stay, and so do the short entries of the cluster itself:
    /// without them, a new leader could not serve reads.
    pub(crate) fn shorten_append(
        &self,
        append: &mut RaftMessage,
        mut max_bytes: u64,
        needed: u64,
    ) -> Option<u64> {
        let (log, needed) = (self.engine.log(), self.positions.entry(needed).0);
        if append.term < self.term() || append.log_id.index > log.last() {
            // The engine stores nothing of it.
            return None;
        }
        let is_new = |entry: &Entry| {
            let at = entry.log_id;
            at.index > log.base().index && log.term_of(at.index) != Some(at.term)
        };
        let first = append.entries.iter().position(is_new)?;
        for (at, entry) in append.entries.iter().enumerate().skip(first) {
            let bytes = disk_bytes(&entry.data);
            if bytes > max_bytes && entry.log_id.index > needed && has_application_data(entry) {
                append.entries.truncate(at);
                return Some(bytes);
            }
            max_bytes = max_bytes.saturating_sub(bytes);
        }
        None
    }

    /// Returns the size of all entries after the newest snapshot, whether they are applied or not.
    pub(crate) fn bytes_after_snapshot(&self) -> u64 {
        let log = self.engine.log();
        log.bytes_after(log.snapshot_index().clamp(log.base().index, log.last()))
    }

    /// Like [`unwritten_bytes`](Self::unwritten_bytes), but more exact.
    pub(crate) fn pending_disk_bytes(&self) -> u64 {
        self.engine.log().bytes_after(self.engine.status().stored)
    }

    pub(crate) fn uncommitted_bytes(&self) -> u64 {
        self.engine.log().bytes_after(self.engine.status().committed)
    }

    /// Returns the size of the entries that a follower lacks, if the log has all of them.
    pub(crate) fn missing_bytes(&self, peer: RaftId) -> Option<u64> {
        let (log, matched) = (self.engine.log(), self.engine.progress(peer)?.matched);
        (log.base().index..log.last()).contains(&matched).then(|| log.bytes_after(matched))
    }

    /// Lets the next heartbeat response of a follower cause an append, without the pause that its
    /// refusals have caused.
    pub(crate) fn resume_appends(&mut self, peer: RaftId) {
        self.engine.resume_probes(peer);
    }
}

/// Returns about the space that a command or an entry needs in the log.
pub(crate) fn disk_bytes(data: &[u8]) -> u64 {
    data.len() as u64 + OVERHEAD_BYTES
}

fn has_application_data(entry: &Entry) -> bool {
    match entry.kind {
        EntryKind::Change | EntryKind::Empty => false,
        // Long internal entries are the parts of a backup.
        EntryKind::System => Batch::has_type(&entry.data) || entry.data.len() > MAX_INTERNAL_BYTES,
        _ => true,
    }
}

const OVERHEAD_BYTES: u64 = 32;
const MAX_INTERNAL_BYTES: usize = 64;
