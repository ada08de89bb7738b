//! Which peers a leader can reach.

use std::collections::BTreeMap;

/// Remembers when each peer last sent a message.
///
/// The engine has a similar flag for each peer, but clears all of them after each election timeout.
/// A change or a transfer at that moment would assume that all peers have failed.
#[derive(Debug, Default)]
pub(crate) struct Contacts {
    own_id: u64,
    election_ticks: u64,
    pub(super) ticks: u64,
    /// The last tick at which this server did not lead.
    last_not_leading: u64,
    last_heard: BTreeMap<u64, u64>,
}

impl Contacts {
    pub(super) fn new(own_id: u64, election_ticks: u64) -> Self {
        Self { own_id, election_ticks, ..Self::default() }
    }

    /// Records a message of a member.
    pub(super) fn record(&mut self, member: u64) {
        self.last_heard.insert(member, self.ticks);
    }

    pub(super) fn tick(&mut self, is_leader: bool, is_member: impl Fn(u64) -> bool) {
        self.ticks += 1;
        self.last_heard.retain(|peer, _| is_member(*peer));
        if !is_leader {
            self.last_not_leading = self.ticks;
        }
    }

    pub(super) fn is_reachable(&self, member: u64) -> bool {
        let is_recent = |at: &u64| self.ticks - at < self.election_ticks;
        member == self.own_id || self.last_heard.get(&member).is_some_and(is_recent)
    }

    pub(super) fn silent_ticks(&self, member: u64) -> u64 {
        let last_heard = self.last_heard.get(&member).copied().unwrap_or_default();
        if member == self.own_id { 0 } else { self.ticks - last_heard }
    }

    pub(super) fn is_new_leader(&self) -> bool {
        self.ticks - self.last_not_leading < self.election_ticks
    }
}
