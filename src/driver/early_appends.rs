//! Lets a follower wait briefly for an append that a later one has overtaken.
//!
//! The engine rejects an append that would leave a gap in the log. The leader then repeats all
//! unacknowledged entries, so a link that often reorders messages would carry each command several
//! times. A follower therefore keeps such appends until the gap is filled. To the engine, this is
//! only a delay of the network, so it cannot affect safety.
//!
//! The missing append may also be lost. The wait needs no timer for that case: a leader sends
//! another append after each heartbeat, and the engine rejects the first one that arrives after the
//! wait has ended.

use std::collections::BTreeMap;
use std::time::Instant;

use super::context::NodeContext;
use crate::common::id::LogId;
use crate::transport::RaftMessage;

/// The appends that wait for earlier entries.
#[derive(Default)]
pub(super) struct EarlyAppends {
    /// The key is the index of the entry before those of the append.
    waiting: BTreeMap<u64, RaftMessage>,
    gap: Option<Gap>,
}

/// The place at which entries are missing.
#[derive(Clone, Copy)]
struct Gap {
    /// The last entry of the log.
    after: LogId,
    wait_until: Instant,
}

impl EarlyAppends {
    /// Keeps an append of the leader if it has probably overtaken another one. Otherwise, returns
    /// it, so that the engine processes it now.
    pub(super) fn keep_if_early(
        &mut self,
        node: &NodeContext,
        append: RaftMessage,
    ) -> Option<RaftMessage> {
        // Until the log has an entry of its term, a leader searches for the end of that log, and
        // needs the rejections for this.
        let last = node.core.last_entry();
        let is_early = append.term == last.term && append.log_id.index > last.index;
        if !is_early {
            return Some(append);
        }

        // Each new gap gets its own wait, because the link is evidently still delivering.
        let new_gap = Gap { after: last, wait_until: node.now + node.env.config.tick };
        let gap = self.gap.filter(|gap| gap.after == last).unwrap_or(new_gap);
        self.gap = Some(gap);

        if node.now >= gap.wait_until || !self.has_room_for(&append) {
            // After the rejection, the leader sends these entries again.
            self.waiting.clear();
            return Some(append);
        }

        self.insert(append);
        None
    }

    /// Returns the next append that the log can take now.
    pub(super) fn take_fitting(&mut self, node: &NodeContext) -> Option<RaftMessage> {
        let first = self.waiting.first_entry()?;
        let is_current = first.get().term == node.core.term();
        let fits = *first.key() <= node.core.last_entry().index;
        (is_current && fits).then(|| first.remove())
    }

    /// Ends the wait for the next entry, because it has arrived and found no disk space. Only the
    /// rejection of the next append makes the leader send it again.
    pub(super) fn stop_waiting(&mut self, node: &NodeContext) {
        self.waiting.clear();
        self.gap = Some(Gap { after: node.core.last_entry(), wait_until: node.now });
    }

    /// Drops all appends, because their leader or their entries are no longer current.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    fn has_room_for(&self, append: &RaftMessage) -> bool {
        let entries = self.waiting.values().chain([append]).flat_map(|append| &append.entries);
        let bytes: usize = entries.map(|entry| size_of_val(entry) + entry.data.len()).sum();
        self.waiting.len() < MAX_APPENDS && bytes <= MAX_BYTES
    }

    /// Adds an append. Of two that begin at the same entry, the longer one stays, with the higher
    /// commit index. The shorter one usually has no entries, and only announces that index.
    fn insert(&mut self, mut append: RaftMessage) {
        let previous = append.log_id.index;
        if let Some(other) = self.waiting.remove(&previous)
            && other.term == append.term
        {
            let commit = append.commit.max(other.commit);
            if other.entries.len() > append.entries.len() {
                append = other;
            }
            append.commit = commit;
        }
        self.waiting.insert(previous, append);
    }
}

/// The limits for the waiting appends.
const MAX_APPENDS: usize = 64;
const MAX_BYTES: usize = 1 << 20;
