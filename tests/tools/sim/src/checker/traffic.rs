//! Detects excessive traffic: repeated snapshots to a follower that never catches up, and commands
//! that are resent too often to an overloaded leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki::NodeId;
use kontiki::transport::MessageSummary;

use super::{Checker, Invariant, State};
use crate::requests::Request;

#[derive(Default)]
pub(super) struct Traffic {
    snapshots: BTreeMap<NodeId, Snapshots>,
    rejections: BTreeMap<NodeId, Rejections>,
    /// The numbers of the requests with commands that each server has sent.
    proposals: BTreeMap<NodeId, BTreeSet<u64>>,
    /// Servers whose commands are rejected because the leader is overloaded.
    overloaded: BTreeMap<NodeId, Overloaded>,
}

/// The snapshots that a follower has received in a term since it last acknowledged a later entry.
#[derive(Default)]
struct Snapshots {
    term: u64,
    count: u32,
    /// Whether the leader has had no room for its log since the last one.
    leader_lacked_room: bool,
}

/// The appends that a follower has rejected in a term.
#[derive(Default)]
struct Rejections {
    term: u64,
    /// The index of the last rejected append, and that of the highest acknowledged entry.
    last: u64,
    matched: u64,
    /// The number of rejections that no acknowledgement has made up for.
    excess: u64,
}

/// A leader that has rejected commands and has accepted none since.
struct Overloaded {
    term: u64,
    since: Duration,
    /// The number of attempts to send commands since then, and the time of the last one. Commands
    /// that are sent together count once.
    attempts: u32,
    last_attempt: Duration,
}

impl Checker {
    /// Records a received snapshot. The follower must then be able to continue with the log. If the
    /// leader compacts its log too early, it sends snapshots in an endless loop.
    pub(crate) fn snapshot_arrived(&self, to: NodeId, term: u64) {
        let mut state = self.lock();
        if state.waits_for_marks {
            return state.excuse(Invariant::Progress, "snapshots repeat before the first mark");
        }

        let snapshots = state.traffic.snapshots.entry(to).or_default();
        if snapshots.term != term {
            *snapshots = Snapshots { term, ..Snapshots::default() };
        }
        if std::mem::take(&mut snapshots.leader_lacked_room) {
            return state.excuse(Invariant::Progress, "the leader had no room for its log");
        }
        snapshots.count += 1;

        let count = snapshots.count;
        state.check(Invariant::Progress, count <= MAX_SNAPSHOTS, || {
            format!("server {to} has received {count} snapshots in term {term}, but no entry")
        });
    }

    /// Records that a server stores no entries, whatever its leader keeps: see "When the disk is
    /// full" in the guide.
    pub(crate) fn disk_is_full(&self, id: NodeId) {
        self.sometimes("a server ran on a full disk");
        let mut state = self.lock();
        if state.traffic.snapshots.remove(&id).is_some() {
            state.excuse(Invariant::Progress, "a follower had no room for the entries");
        }
    }

    /// Excuses the next snapshot of the followers that have just received one from the leader of
    /// `term`, which has no room for their entries ("When the disk is full" in the guide).
    pub(crate) fn leader_lacks_room(&self, term: u64) {
        for snapshots in self.lock().traffic.snapshots.values_mut() {
            snapshots.leader_lacked_room |= snapshots.term == term;
        }
    }

    /// Records a proposal that server `from` forwards to the leader, and checks that the server
    /// backs off after the leader has rejected a proposal as overloaded.
    pub(crate) fn request_sent(&self, from: NodeId, request: Request) {
        let Request::Proposal(number) = request else { return };
        let mut state = self.lock();
        state.traffic.proposals.entry(from).or_default().insert(number);

        let now = state.sim.elapsed();
        let tick = state.tick;
        let newest_term = state.newest_term();
        let Some(overloaded) = state.traffic.overloaded.get_mut(&from) else { return };
        if overloaded.term != newest_term {
            // A new leader ends the back-off.
            state.traffic.overloaded.remove(&from);
            return;
        }

        // Commands that are sent within half a tick count as one attempt.
        if now < overloaded.last_attempt + tick / 2 {
            return;
        }

        // Permit a fixed number of attempts, and one more for each election timeout.
        overloaded.last_attempt = now;
        overloaded.attempts += 1;
        let attempts = overloaded.attempts;
        let overloaded_for = now - overloaded.since;
        let timeouts = overloaded_for.as_nanos() / state.election_timeout.as_nanos();
        let max_attempts = BASE_ATTEMPTS + u32::try_from(timeouts).unwrap_or(u32::MAX);
        state.check(Invariant::Bounded, attempts <= max_attempts, || {
            format!(
                "server {from} sent commands {attempts} times in {overloaded_for:?} to an \
                 overloaded leader"
            )
        });
    }

    /// Records whether the leader's response tells server `to` to back off.
    pub(crate) fn response_received(&self, to: NodeId, response: Request) {
        let mut state = self.lock();
        let now = state.sim.elapsed();
        let term = state.newest_term();
        match response {
            Request::NotOverloaded => {
                state.traffic.overloaded.remove(&to);
            }
            Request::Overloaded(number)
                if state.traffic.proposals.get(&to).is_some_and(|sent| sent.contains(&number)) =>
            {
                state.sometimes("a leader was overloaded");
                let new = Overloaded { term, since: now, attempts: 0, last_attempt: now };
                state.traffic.overloaded.entry(to).or_insert(new);
            }
            _ => {}
        }
    }
}

impl State {
    pub(super) fn newest_term(&self) -> u64 {
        self.leaders.last_key_value().map_or(0, |(&term, _)| term)
    }

    /// Records that a follower acknowledges an entry, which may be later than the last snapshot.
    pub(super) fn catches_up(&mut self, id: NodeId, index: u64) {
        let base = self.disks.get(&id).map_or(0, |disk| disk.base.index);
        if index > base {
            self.traffic.snapshots.remove(&id);
        }
    }

    /// Checks that a leader does not keep sending many appends that its follower rejects.
    pub(super) fn check_rejections(&mut self, id: NodeId, response: &MessageSummary) {
        let term = response.term;
        let index = response.log_id.index;
        let known = self.traffic.rejections.entry(id).or_default();
        if known.term != term {
            *known = Rejections { term, ..Rejections::default() };
        }
        if response.reject {
            // A probe is repeated with the same index.
            if known.last != index {
                known.last = index;
                known.excess += 1;
            }
        } else if index > known.matched {
            known.matched = index;
            known.excess = known.excess.saturating_sub(REJECTIONS_PER_STEP);
        }

        let excess = known.excess;
        self.check(Invariant::Bounded, excess <= MAX_REJECTIONS, || {
            format!("server {id} has rejected {excess} appends more than its progress explains")
        });
    }

    /// Removes the records of a server whose process has ended.
    pub(super) fn forget_traffic(&mut self, id: NodeId) {
        self.traffic.snapshots.remove(&id);
        self.traffic.rejections.remove(&id);
        self.traffic.overloaded.remove(&id);
        self.traffic.proposals.remove(&id);
    }
}

/// The maximum number of consecutive snapshots without a later entry. The second one is necessary
/// if the log was compacted before the first one was sent.
const MAX_SNAPSHOTS: u32 = 2;
/// The rejections that are normal for each acknowledgement on a link that reorders messages.
const REJECTIONS_PER_STEP: u64 = 8;
/// The maximum number of further rejections: four full windows of appends.
const MAX_REJECTIONS: u64 = 1_024;
/// The maximum number of attempts to send commands to an overloaded leader, in addition to one per
/// election timeout. The pauses double from one tick to one second.
const BASE_ATTEMPTS: u32 = 12;
