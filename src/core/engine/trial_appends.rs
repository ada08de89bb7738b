//! Limits what a leader sends to a follower that does not acknowledge entries.
//!
//! After each heartbeat response, the engine sends such a follower a *trial* append, because
//! earlier ones may be lost. raft-rs calls this state `Probe`. Read requests cause heartbeats too,
//! and a connection that recovers delivers many at once.

use std::collections::BTreeMap;

use crate::common::id::{LogId, RaftId};
use crate::common::tick::Tick;
use crate::config::Ticks;

/// The last trial sent to each follower. The pause before the next copy doubles, from a heartbeat
/// interval up to eight election timeouts. On a slow link, more copies would delay all later
/// messages by seconds.
pub(super) struct TrialAppends {
    /// All pauses are in ticks.
    min_pause: u64,
    max_pause: u64,
    now: Tick,
    sent: BTreeMap<RaftId, Trial>,
    /// When each follower may receive an append beyond the maximum in flight.
    next_extra: BTreeMap<RaftId, Tick>,
}

struct Trial {
    /// The entry before the first one sent.
    previous: LogId,
    resend_at: Tick,
    pause: u64,
}

impl TrialAppends {
    pub(super) fn new(ticks: &Ticks) -> Self {
        Self {
            min_pause: ticks.heartbeat as u64,
            max_pause: MAX_PAUSE_TIMEOUTS * ticks.election as u64,
            now: Tick::START,
            sent: BTreeMap::new(),
            next_extra: BTreeMap::new(),
        }
    }

    pub(super) fn tick(&mut self, is_leader: bool) {
        self.now += 1;
        if !is_leader {
            self.sent.clear();
            self.next_extra.clear();
        }
    }

    /// Returns whether a trial with the entries after `previous` may be sent to `peer` now. If so,
    /// the pause before its next copy begins.
    pub(super) fn permit(&mut self, peer: RaftId, previous: LogId) -> bool {
        let last_copy = self.sent.get(&peer).filter(|trial| trial.previous == previous);
        let pause = match last_copy {
            Some(trial) if self.now < trial.resend_at => return false,
            Some(trial) => (2 * trial.pause).min(self.max_pause),
            None => self.min_pause,
        };

        self.sent.insert(peer, Trial { previous, resend_at: self.now + pause, pause });
        true
    }

    /// Returns whether `peer` may receive an append beyond the maximum in flight now. If so, the
    /// pause before the next one begins.
    pub(super) fn permit_extra(&mut self, peer: RaftId) -> bool {
        let next = self.next_extra.entry(peer).or_default();
        let may_send = self.now >= *next;
        if may_send {
            *next = self.now + self.min_pause;
        }
        may_send
    }

    /// Removes the trial of a follower that acknowledges entries again.
    pub(super) fn end(&mut self, peer: RaftId) {
        self.sent.remove(&peer);
    }
}

/// The longest pause between two copies of a trial, in election timeouts.
const MAX_PAUSE_TIMEOUTS: u64 = 8;
