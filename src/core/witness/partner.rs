//! Judges whether the other server of a pair is healthy. In a joint configuration, there may be
//! two.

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
    /// The last tick at which the other server was unhealthy.
    failed_at: Option<Tick>,
    /// The election timeouts for which the other server must be healthy after a failure, before it
    /// counts as keeping up. The number grows if the link flaps.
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
        Self {
            term,
            election_ticks,
            own_term_index: last,
            now: Tick::START,
            servers: BTreeMap::new(),
            recent_last_indexes: VecDeque::from([last]),
            failed_at: None,
            probation: MIN_PROBATION_TIMEOUTS,
        }
    }

    pub(crate) fn tick(&mut self, leader_last_index: u64) {
        self.now += 1;
        self.recent_last_indexes.push_back(leader_last_index);
        if self.recent_last_indexes.len() as u64 > self.max_lag_ticks() {
            self.recent_last_indexes.pop_front();
        }
    }

    /// Records a response in this term.
    pub(crate) fn handle_response(&mut self, from: RaftId, commit: u64) {
        if let Some(server) = self.servers.get_mut(&from) {
            server.heard_at = self.now;
            server.commit = server.commit.max(commit);
        }
    }

    /// Records the other voters, each with the last entry that it has acknowledged.
    pub(crate) fn observe(
        &mut self,
        voters: impl Iterator<Item = (RaftId, u64)> + Clone,
        leader_last_index: u64,
    ) {
        let now = self.now;
        self.servers.retain(|id, _| voters.clone().any(|(voter, _)| voter == *id));

        for (id, matched) in voters {
            let new_server = Server { matched, commit: 0, heard_at: now, advanced_at: now };
            let server = self.servers.entry(id).or_insert(new_server);
            if matched > server.matched || matched == leader_last_index {
                server.matched = matched;
                server.advanced_at = now;
            }
        }

        if !self.works() {
            self.probation = self.probation_after_failure();
            self.failed_at = Some(now);
        }
    }

    /// Fills in what the leader knows about the other server. `membership_index` is the log index
    /// of the current membership.
    pub(crate) fn fill_view(&self, view: &mut View, membership_index: u64) {
        view.own_term_index = self.own_term_index;
        view.other_matched =
            self.servers.values().map(|server| server.matched).min().unwrap_or_default();
        view.other_works = self.works();
        view.other_knows_members =
            self.servers.values().all(|server| server.commit >= membership_index);

        // This permits as much lag as `works` does. With less, a pair on a slow link would never
        // resync, because nothing slows the leader down while the witness acknowledges entries.
        let lacks_few =
            self.recent_last_indexes.front().is_some_and(|index| view.other_matched >= *index);
        view.other_is_current = view.other_works && lacks_few;

        let probation_ticks = self.probation * self.election_ticks;
        let is_steady =
            self.failed_at.is_none_or(|failed_at| self.now - failed_at > probation_ticks);
        view.other_keeps_up = is_steady && view.other_is_current && view.other_knows_members;
    }

    /// Returns whether each other voter has recently responded and made progress. Responses alone
    /// are not enough: a server whose disk hangs, or that is far behind, would stall all commits.
    fn works(&self) -> bool {
        let is_new_leader = self.is_recent(Tick::START);
        self.servers.values().all(|server| {
            let is_active = self.is_recent(server.heard_at) && self.is_recent(server.advanced_at);
            let has_reached_term = server.matched >= self.own_term_index;
            is_active && (has_reached_term || is_new_leader)
        })
    }

    /// Returns the probation, in election timeouts, if the other server fails now.
    fn probation_after_failure(&self) -> u64 {
        let Some(failed_at) = self.failed_at else { return MIN_PROBATION_TIMEOUTS };

        let healthy_timeouts = (self.now - failed_at) / self.election_ticks;
        if healthy_timeouts < self.probation {
            // The server has not recovered from its last failure yet.
            self.probation
        } else if healthy_timeouts < FLAP_WINDOW_TIMEOUTS {
            (2 * self.probation).min(MAX_PROBATION_TIMEOUTS)
        } else {
            MIN_PROBATION_TIMEOUTS
        }
    }

    fn is_recent(&self, tick: Tick) -> bool {
        self.now - tick < self.max_lag_ticks()
    }

    /// Returns the ticks for which the other server may be silent or behind. They are less than an
    /// election timeout, after which a leader without a quorum steps down.
    fn max_lag_ticks(&self) -> u64 {
        (self.election_ticks * 7 / 10).max(2)
    }
}

/// A link flaps if it fails again within this number of election timeouts.
const FLAP_WINDOW_TIMEOUTS: u64 = 30;
const MIN_PROBATION_TIMEOUTS: u64 = 1;
const MAX_PROBATION_TIMEOUTS: u64 = 8;
