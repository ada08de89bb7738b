//! Replication to servers whose disks are nearly full.

use super::Core;
use crate::common::id::{LogId, RaftId};
use crate::state::batch::Batch;
use crate::storage::{Entry, EntryKind};
use crate::transport::RaftMessage;

impl Core {
    /// Cuts off the entries of a received append that do not fit into `max_bytes` of disk space.
    /// The rest is a valid append, so this server still follows its leader. Returns the size of the
    /// first removed entry, or `None` if the append is unchanged.
    ///
    /// The cut is never at a command up to the position `keep_up_to`, which the leader needs this
    /// server to store. Nor is it at an entry without application data, such as the empty entry
    /// that a new leader must commit before it can serve reads.
    pub(crate) fn shorten_append(
        &self,
        append: &mut RaftMessage,
        max_bytes: u64,
        keep_up_to: u64,
    ) -> Option<u64> {
        let first_new = self.first_entry_to_store(append)?;

        let last_needed_index = self.positions.entry(keep_up_to).0;
        let mut remaining_bytes = max_bytes;
        for (offset, entry) in append.entries.iter().enumerate().skip(first_new) {
            let bytes = disk_bytes(&entry.data);
            let is_needed = entry.log_id.index <= last_needed_index;
            let fits = bytes <= remaining_bytes;
            if !fits && !is_needed && has_application_data(entry) {
                append.entries.truncate(offset);
                return Some(bytes);
            }
            remaining_bytes = remaining_bytes.saturating_sub(bytes);
        }
        None
    }

    /// Returns the offset of the first entry of an append that needs disk space, if there is one.
    fn first_entry_to_store(&self, append: &RaftMessage) -> Option<usize> {
        // The engine stores nothing of an append that is from an old term, or would leave a gap.
        let log = self.engine.log();
        if append.term < self.term() || append.log_id.index > log.last() {
            return None;
        }

        // Entries that the log already has, or has compacted, take no further space.
        let is_new = |entry: &Entry| {
            let LogId { term, index } = entry.log_id;
            index > log.base().index && log.term_of(index) != Some(term)
        };
        append.entries.iter().position(is_new)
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

    pub(crate) fn unapplied_bytes(&self) -> u64 {
        let log = self.engine.log();
        log.bytes_after(self.applied.index.clamp(log.base().index, log.last()))
    }

    /// Returns the size of the entries that a follower lacks, if the log has all of them.
    pub(crate) fn missing_bytes(&self, peer: RaftId) -> Option<u64> {
        let log = self.engine.log();
        let matched = self.engine.progress(peer)?.matched;
        if matched < log.base().index || matched >= log.last() {
            return None;
        }
        Some(log.bytes_after(matched))
    }

    /// Like [`missing_bytes`](Self::missing_bytes), for the entries up to `position`.
    pub(crate) fn missing_bytes_up_to(&self, peer: RaftId, position: u64) -> Option<u64> {
        let log = self.engine.log();
        let matched = self.engine.progress(peer)?.matched;
        let last = self.positions.entry(position).0;
        (log.base().index..last).contains(&matched).then(|| log.sizes.between(matched, last))
    }

    /// Stops the appends to a follower, because this leader sends it the state at `position`
    /// instead. They continue after [`handle_snapshot_sent`](Self::handle_snapshot_sent).
    pub(crate) fn pause_for_snapshot(&mut self, peer: RaftId, position: u64) {
        self.engine.pause_for_snapshot(peer, self.positions.entry(position).0);
        self.keep_log_for(peer, position);
    }

    /// Returns whether a responding follower needs compacted entries, and receives no snapshot.
    pub(crate) fn awaits_snapshot(&self, peer: RaftId) -> bool {
        self.is_leader() && self.responds(peer) && self.engine.awaits_snapshot(peer)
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

/// About what the log stores for each entry besides its data.
const OVERHEAD_BYTES: u64 = 32;
/// A longer internal entry counts as data of the application.
const MAX_INTERNAL_BYTES: usize = 64;
