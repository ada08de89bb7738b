//! Judges whether the other server of a pair works. In a joint configuration, there may be two.

use std::collections::{BTreeMap, VecDeque};

use super::view::View;
use crate::common::id::RaftId;
use crate::common::tick::Tick;

/// What a leader has observed of the other voters with data, in its term.
#[derive(Debug)]
pub(crate) struct Partner {
    pub(crate) term: u64,
    election_ticks: u64,
    /// The leader's last index when it began to observe. That entry is of its own term.
    own_term_index: u64,
    /// A clock of its own, which starts when the leader begins to observe.
    now: Tick,
    servers: BTreeMap<RaftId, Server>,
    /// The last entry of the leader at each tick within the last
    /// [`max_lag_ticks`](Self::max_lag_ticks), oldest first.
    recent_last_indexes: VecDeque<u64>,
    /// The last tick at which the other server did not work.
    failed_at: Option<Tick>,
    /// The election timeouts for which the other server must work after a failure, before it counts
    /// as keeping up. The number grows if the link flaps.
    probation: u64,
}

#[derive(Debug)]
struct Server {
    matched: u64,
    /// The highest commit index in its responses. The server has durably stored the commit of each
    /// membership change up to that index.
    commit: u64,
    heard_at: Tick,
    /// The last tick at which the server acknowledged a new entry, or had all entries.
    advanced_at: Tick,
}

impl Partner {
    /// Begins to observe. `last` is the index of the last entry of the leader.
    pub(crate) fn new(term: u64, last: u64, election_ticks: u64) -> Self {
        let (servers, failed_at) = (BTreeMap::new(), None);
        let (own_term_index, recent_last_indexes) = (last, VecDeque::from([last]));
        Self {
            term,
            election_ticks,
            own_term_index,
            now: Tick::START,
            servers,
            recent_last_indexes,
            failed_at,
            probation: 1,
        }
    }

    pub(crate) fn tick(&mut self, last: u64) {
        self.now += 1;
        self.recent_last_indexes.push_back(last);
        if self.recent_last_indexes.len() as u64 > self.max_lag_ticks() {
            self.recent_last_indexes.pop_front();
        }
    }

    /// Records a response in this term.
    pub(crate) fn handle_response(&mut self, from: RaftId, commit: u64) {
        if let Some(server) = self.servers.get_mut(&from) {
            (server.heard_at, server.commit) = (self.now, server.commit.max(commit));
        }
    }

    /// Records the other voters, each with the last entry that it has acknowledged.
    pub(crate) fn observe(
        &mut self,
        voters: impl Iterator<Item = (RaftId, u64)> + Clone,
        last: u64,
    ) {
        let now = self.now;
        self.servers.retain(|id, _| voters.clone().any(|(voter, _)| voter == *id));
        for (id, matched) in voters {
            let new = Server { matched, commit: 0, heard_at: now, advanced_at: now };
            let server = self.servers.entry(id).or_insert(new);
            if matched > server.matched || matched == last {
                (server.matched, server.advanced_at) = (matched, now);
            }
        }
        if !self.works() {
            self.probation = match self.failed_at.map(|at| (now - at) / self.election_ticks) {
                Some(worked) if worked < self.probation => self.probation,
                Some(worked) if worked < FLAP_WINDOW_TIMEOUTS => {
                    (2 * self.probation).min(MAX_PROBATION_TIMEOUTS)
                }
                _ => 1,
            };
            self.failed_at = Some(now);
        }
    }

    /// Fills in what the leader knows about the other server. `membership_index` is the log index
    /// of the current membership.
    pub(crate) fn fill_view(&self, view: &mut View, membership_index: u64) {
        let probation = self.probation * self.election_ticks;
        let is_steady = self.failed_at.is_none_or(|at| self.now - at > probation);
        view.own_term_index = self.own_term_index;
        view.other_matched = self.servers.values().map(|one| one.matched).min().unwrap_or_default();
        view.other_works = self.works();
        view.other_knows_members = self.servers.values().all(|one| one.commit >= membership_index);
        // This permits as much lag as `works` does. With less, a pair on a slow link would never
        // resync, because nothing slows the leader down while the witness acknowledges entries.
        let lacks_few =
            self.recent_last_indexes.front().is_some_and(|index| view.other_matched >= *index);
        view.other_is_current = view.other_works && lacks_few;
        view.other_keeps_up = is_steady && view.other_is_current && view.other_knows_members;
    }

    /// Returns whether each other voter has recently responded and made progress. Responses alone
    /// are not enough: a server whose disk hangs, or that is far behind, would stall all commits.
    fn works(&self) -> bool {
        let is_recent = |tick| self.now - tick < self.max_lag_ticks();
        self.servers.values().all(|one| {
            is_recent(one.heard_at.min(one.advanced_at))
                && (one.matched >= self.own_term_index || is_recent(Tick::START))
        })
    }

    /// Returns the ticks for which the other server may be silent or behind. They are less than an
    /// election timeout, after which a leader without a quorum steps down.
    fn max_lag_ticks(&self) -> u64 {
        (self.election_ticks * 7 / 10).max(2)
    }
}

/// A link flaps if it fails again within this number of election timeouts.
const FLAP_WINDOW_TIMEOUTS: u64 = 30;
const MAX_PROBATION_TIMEOUTS: u64 = 8;
