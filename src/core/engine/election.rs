//! The clock of the engine, elections and the end of a leadership.

use raft::StateRole;

use super::Engine;
use super::backoff::{Election, ElectionBackoff};
use crate::common::id::RaftId;
use crate::common::tick::Tick;

/// The reason why a node may campaign before its election timeout.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum HeadStart {
    /// If it is the only voter. It has formed the cluster, or its log is in memory.
    AtOnce,
    /// Also with other voters: it has formed a group with them, and should be the first leader.
    Preferred,
    /// If it is the only voter, after three heartbeats. Its disk may be an old image, from before
    /// other servers have joined. Their leader then stops it.
    Restart,
}

impl Engine {
    pub(crate) fn give_head_start(&mut self, head_start: HeadStart) {
        self.head_start = Some(head_start);
        self.guarded(Self::campaign_early);
    }

    pub(crate) fn hold_campaign(&mut self, is_held: bool) {
        self.is_campaign_held = is_held;
    }

    pub(crate) fn tick(&mut self) {
        self.probes.tick(self.is_leader());
        self.promises.tick();
        self.tick_health();
        self.expire_announcements();
        self.reset_windows();
        self.tick_witness();
        self.guarded(|engine| {
            if !engine.is_leader() && engine.must_not_campaign() {
                return;
            }
            if engine.paused_ticks > 0 {
                engine.paused_ticks -= 1;
                return;
            }
            engine.fix_election_timeout();
            if engine.awaits_election() {
                return;
            }
            engine.raw.tick();
            engine.notice_lost_leader();
            engine.resend_timeout_now();
            if engine.is_campaigning() && engine.raw.raft.election_elapsed == 0 {
                engine.attempt += 1;
            }
            engine.campaign_early();
        });
    }

    pub(crate) fn pause(&mut self, ticks: usize) {
        self.paused_ticks = ticks;
    }

    pub(crate) fn wake(&mut self, missed_ticks: usize) {
        if !self.is_leader() {
            let elapsed = &mut self.raw.raft.election_elapsed;
            *elapsed = elapsed.saturating_add(missed_ticks).min(self.election_ticks);
        }
    }

    pub(crate) fn campaign_soon(&mut self) {
        // The timeout is always below this.
        self.raw.raft.election_elapsed = 2 * self.election_ticks;
    }

    pub(crate) fn transfer(&mut self, to: RaftId) {
        self.guarded(|engine| engine.raw.transfer_leader(to.0));
    }

    pub(crate) fn hand_over(&mut self) {
        self.guarded(Self::step_down);
    }

    /// Lets another voter start an election, and steps down. This needs no disk.
    pub(super) fn step_down(&mut self) {
        let successor = self.successor(&|_| true).map(|voter| voter.id.to_raft());
        let raft = &mut self.raw.raft;
        raft.bcast_append();
        if let Some(successor) = successor {
            raft.send_timeout_now(successor.0);
        }
        let term = raft.term;
        raft.become_follower(term, raft::INVALID_ID);
    }

    /// Returns whether the last election needs more time, so that this tick does not count.
    fn awaits_election(&mut self) -> bool {
        let raft = &self.raw.raft;
        if raft.leader_id != raft::INVALID_ID {
            self.backoff = ElectionBackoff::new(raft.term);
            return false;
        }
        self.backoff.tick(&Election {
            term: raft.term,
            is_candidate: raft.state == StateRole::Candidate,
            is_vote_durable: self.vote_barrier <= self.durable,
            timeout: raft.randomized_election_timeout(),
            election_ticks: self.election_ticks,
        })
    }

    /// Campaigns if the [`HeadStart`] permits it. Each tick tries again, because messages get lost,
    /// and the engine does not campaign before it has applied all committed changes.
    fn campaign_early(&mut self) {
        let (raft, ticks) = (&self.raw.raft, self.health.now() - Tick::START);
        let Some(head_start) = self.head_start.filter(|_| raft.leader_id == raft::INVALID_ID)
        else {
            return;
        };
        // A new cluster has had no leader, and therefore no lease.
        let is_new = raft.term == 1;
        let is_alone = self.is_only_voter() && (is_new || !self.promises.is_bound());
        let is_due = match head_start {
            HeadStart::AtOnce => is_alone,
            HeadStart::Preferred => is_alone || is_new && ticks < self.election_ticks as u64,
            HeadStart::Restart => is_alone && ticks >= 3 * raft.heartbeat_timeout() as u64,
        };
        let is_ready = raft.promotable() && raft.raft_log.applied == raft.raft_log.committed;
        if is_due && is_ready && !self.must_not_campaign() {
            // If the engine refuses, the election timeout still applies.
            let _ = self.raw.campaign();
        }
    }

    /// Forgets a silent leader. The engine does this only when a server campaigns, and learners
    /// never do.
    fn notice_lost_leader(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.leader_id != raft::INVALID_ID && !raft.promotable() && raft.pass_election_timeout()
        {
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    /// Sends `TimeoutNow` to the transfer target again.
    ///
    /// The engine sends it only once. The message may be lost, and the target ignores it until it
    /// has stored the membership changes that are committed.
    fn resend_timeout_now(&mut self) {
        let raft = &mut self.raw.raft;
        let target = raft.lead_transferee.and_then(|id| Some((id, raft.prs().get(id)?.matched)));
        if let Some((id, matched)) = target
            && matched == raft.raft_log.last_index()
        {
            raft.send_timeout_now(id);
        }
    }

    /// Replaces the election timeout that the engine has drawn with the randomness of the operating
    /// system, so that runs are reproducible. The engine uses the timeout only in a tick.
    fn fix_election_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let (id, term) = (RaftId(raft.id), raft.term);
        let ticks = timeout_ticks(self.seed, id, term, self.attempt, self.election_ticks);
        raft.set_randomized_election_timeout(ticks);
    }

    /// Returns whether this node could elect itself although the end of its log is not durable
    /// (W5), or although the driver holds its campaign. This is the case for the only voter, in
    /// `(1)` and in `(1)&&(1)`.
    pub(super) fn must_not_campaign(&self) -> bool {
        (self.is_campaign_held || !self.is_log_durable()) && self.is_only_voter()
    }

    pub(crate) fn is_only_voter(&self) -> bool {
        let raft = &self.raw.raft;
        raft.prs().conf().voters().ids().iter().all(|id| id == raft.id)
    }

    pub(super) fn is_log_durable(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.persisted == log.last_index()
    }

    pub(super) fn is_campaigning(&self) -> bool {
        matches!(self.raw.raft.state, StateRole::PreCandidate | StateRole::Candidate)
    }
}

/// Returns the number of ticks without a leader until this node campaigns: at least `ticks_min` and
/// less than twice that.
///
/// The result depends only on the arguments, so it stays the same until the term changes. Pre-votes
/// do not change the term; `attempt` changes the result for them.
fn timeout_ticks(seed: u64, id: RaftId, term: u64, attempt: u64, ticks_min: usize) -> usize {
    let mixed = [id.0, term, attempt].iter().fold(seed, |state, &part| splitmix(state ^ part));
    ticks_min + usize::try_from(mixed % ticks_min as u64).expect("below ticks_min")
}

pub(crate) fn splitmix(x: u64) -> u64 {
    let z = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_in_range_and_differ() {
        let all: std::collections::BTreeSet<_> = (1..200)
            .map(|n| timeout_ticks(7, RaftId(n % 5), n, n / 3, 20))
            .inspect(|ticks| assert!((20..40).contains(ticks)))
            .collect();
        assert_eq!(all.len(), 20, "every value of the range is drawn");
    }
}
