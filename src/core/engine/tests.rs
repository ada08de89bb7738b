//! What tests need from inside the engine.

pub(crate) use super::election::splitmix;
pub(crate) use super::inspect::Inspection;
use super::{Engine, convert};
use crate::common::id::{LogId, RaftId};
use crate::config::{Config, Ticks};
use crate::storage::Entry;
use crate::transport::RaftMessage;

/// The context of a request for votes after `TimeoutNow`.
pub(crate) const TRANSFER: &[u8] = raft::CAMPAIGN_TRANSFER;

/// Checks a configuration with the engine's own rules.
pub(crate) fn check_config(config: &Config, ticks: Ticks) -> Result<(), String> {
    convert::config(RaftId(1), 0, config, ticks).validate().map_err(|error| error.to_string())
}

/// Returns as many entries as the engine puts into one message.
pub(crate) fn one_message(entries: impl Iterator<Item = Entry>, max_bytes: u64) -> Vec<Entry> {
    let mut entries = entries.map(convert::entry_to_engine).collect();
    raft::util::limit_size(&mut entries, Some(max_bytes));
    entries.iter().map(convert::entry_from_engine).collect()
}

impl Engine {
    pub(crate) fn inspection(&self, from: u64, message: &mut RaftMessage) -> Inspection {
        self.inspect(RaftId(from), message)
    }

    pub(crate) fn vote(&self) -> u64 {
        self.raw.raft.vote
    }

    pub(crate) fn has_writes(&self) -> bool {
        self.is_writing()
    }

    /// Asserts that the configuration of raft-rs has the members of the membership.
    pub(crate) fn assert_same_members(&self, when: &str) {
        let (ours, theirs) = (self.history.current(), self.raw.raft.prs().conf().to_conf_state());
        assert!(convert::same_conf_state(ours, &theirs), "{when}: {ours:?}, {theirs:?}");
    }

    /// Asserts that no member would receive entries again that it has acknowledged.
    pub(crate) fn assert_next_after_matched(&self, seed: u64) {
        for (id, progress) in self.raw.raft.prs().iter() {
            assert!(progress.next_idx > progress.matched, "seed {seed}, {id}: {progress:?}");
        }
    }

    /// Forgets the change that this node has proposed.
    pub(crate) fn forget_change(&mut self) {
        self.changes.forget_pending();
    }

    /// Makes raft-rs panic: the applied index cannot exceed the commit index.
    pub(crate) fn panic_now(&mut self) {
        self.guarded(|engine| engine.raw.advance_apply_to(u64::MAX));
    }

    /// Makes the log panic at the next entry, after raft-rs has accepted it.
    pub(crate) fn panic_at_next_entry(&mut self) {
        let last = self.log().last_id();
        self.raw.mut_store().compact(LogId { index: last.index + 9, ..last });
    }
}
