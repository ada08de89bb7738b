//! The clock of the engine, elections and the end of a leadership.

use raft::StateRole;

use super::Engine;
use super::backoff::{Election, ElectionBackoff};
use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::config::Ticks;

/// The reason why a node may campaign before its election timeout.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum HeadStart {
    /// The node has formed the cluster, or its log is in memory. It campaigns at once if it is the
    /// only voter.
    AtOnce,
    /// The node has formed a cluster, and should be its first leader. It campaigns even if there
    /// are other voters.
    Preferred,
    /// The node has restarted. If it is the only voter, it campaigns after three heartbeats. Its
    /// disk may be an old image, from before other servers have joined. Their leader then stops it.
    Restart,
}

/// Decides which ticks the engine sees, and when this server campaigns.
pub(super) struct ElectionClock {
    /// Determines the random part of the election timeout.
    seed: u64,
    /// The configured election timeout.
    election_ticks: usize,
    /// The number of campaigns started. It changes the random part of the election timeout.
    pub(super) campaigns: u64,
    /// The number of ticks that the engine still skips.
    paused_ticks: usize,
    backoff: ElectionBackoff,
    head_start: Option<HeadStart>,
    /// Whether the only voter must not campaign, because its disk may be an old image.
    is_campaign_held: bool,
}

impl ElectionClock {
    pub(super) fn new(seed: u64, ticks: &Ticks, term: u64) -> Self {
        Self {
            seed,
            election_ticks: ticks.election,
            campaigns: 0,
            paused_ticks: 0,
            backoff: ElectionBackoff::new(term),
            head_start: None,
            is_campaign_held: false,
        }
    }

    pub(super) fn election_ticks(&self) -> u64 {
        self.election_ticks as u64
    }
}

impl Engine {
    pub(in crate::core) fn give_head_start(&mut self, head_start: HeadStart) {
        self.clock.head_start = Some(head_start);
        self.guarded(Self::campaign_early);
    }

    /// Forbids or permits that this node campaigns while it is the only voter.
    pub(crate) fn hold_campaign(&mut self, is_held: bool) {
        self.clock.is_campaign_held = is_held;
    }

    pub(in crate::core) fn tick(&mut self) {
        self.promises.tick();
        self.tick_health();
        self.expire_evidence();
        self.tick_flow_control();
        self.tick_witness();
        self.guarded(Self::tick_raft);
    }

    /// Stops the clock of the engine for a number of ticks: a leader sends no heartbeats, and
    /// another server does not campaign. Zero ends the pause.
    pub(crate) fn pause(&mut self, ticks: usize) {
        self.clock.paused_ticks = ticks;
    }

    /// Continues after a number of missed ticks. They count as time without a leader, so that a
    /// follower votes for a new one at once. Before it campaigns itself, it still waits for the
    /// random part of its timeout.
    pub(crate) fn wake(&mut self, missed_ticks: usize) {
        if !self.is_leader() {
            // No heartbeat was due during the sleep.
            self.skip_turns();
            let elapsed = &mut self.raw.raft.election_elapsed;
            *elapsed = elapsed.saturating_add(missed_ticks).min(self.clock.election_ticks);
        }
    }

    /// Lets this follower campaign at the next tick.
    pub(crate) fn campaign_soon(&mut self) {
        // The randomized timeout is always less than twice the configured one.
        self.raw.raft.election_elapsed = 2 * self.clock.election_ticks;
    }

    pub(in crate::core) fn transfer(&mut self, to: RaftId) {
        self.guarded(|engine| engine.raw.transfer_leader(to.0));
    }

    pub(in crate::core) fn hand_over(&mut self) {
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

    /// Advances the heartbeat and election timers of the engine, unless they must stand still.
    fn tick_raft(&mut self) {
        if !self.is_leader() && self.must_not_campaign() {
            return;
        }
        if self.clock.paused_ticks > 0 {
            self.clock.paused_ticks -= 1;
            return;
        }

        // With slow disks, an election can take longer than the timeout. The timer then stands
        // still, because a new campaign would abort that election.
        self.set_seeded_election_timeout();
        let awaits_election = self.tick_backoff();
        if awaits_election {
            return;
        }

        // The first tick after a message is only a part of one, so this check precedes the tick.
        self.notice_timeout(self.health.now());
        self.raw.tick();
        self.notice_lost_leader();
        self.resend_timeout_now();

        // The engine resets its election timer when it begins a campaign.
        if self.is_campaigning() && self.raw.raft.election_elapsed == 0 {
            self.clock.campaigns += 1;
        }
        self.campaign_early();
    }

    /// Advances the backoff. Returns whether the last election needs more time, so that the engine
    /// must skip this tick.
    fn tick_backoff(&mut self) -> bool {
        let raft = &self.raw.raft;
        if raft.leader_id != raft::INVALID_ID {
            self.clock.backoff = ElectionBackoff::new(raft.term);
            return false;
        }

        self.clock.backoff.tick(&Election {
            term: raft.term,
            is_candidate: raft.state == StateRole::Candidate,
            is_vote_durable: self.barriers.is_vote_durable(),
            timeout: raft.randomized_election_timeout(),
            election_ticks: self.clock.election_ticks,
        })
    }

    /// Campaigns before the election timeout if this server is the only voter, or the preferred
    /// first leader of a new cluster. Its [`HeadStart`] says which cases apply.
    ///
    /// Each tick tries again, because messages get lost, and the engine does not campaign before it
    /// has applied all committed changes.
    fn campaign_early(&mut self) {
        let Some(head_start) = self.clock.head_start else { return };
        if self.leader().is_some() {
            return;
        }

        let is_due = self.is_early_campaign_due(head_start);
        let raft = &self.raw.raft;
        let is_ready = raft.promotable() && raft.raft_log.applied == raft.raft_log.committed;
        if is_due && is_ready && !self.must_not_campaign() {
            // If the engine refuses, the election timeout still applies.
            let _ = self.raw.campaign();
        }
    }

    /// Returns whether `head_start` lets this server campaign now.
    fn is_early_campaign_due(&self, head_start: HeadStart) -> bool {
        let uptime = self.health.now() - Tick::START;
        match head_start {
            HeadStart::AtOnce => self.may_elect_itself(),
            // The preferred leader also campaigns among other voters, for one election timeout.
            HeadStart::Preferred => {
                self.may_elect_itself()
                    || (self.is_new_cluster() && uptime < self.clock.election_ticks())
            }
            // The disk may be an old image, from before other servers joined. The wait gives their
            // leader time to stop this server.
            HeadStart::Restart => {
                let heartbeat_ticks = self.raw.raft.heartbeat_timeout() as u64;
                self.may_elect_itself() && uptime >= RESTART_HEARTBEATS * heartbeat_ticks
            }
        }
    }

    /// Returns whether this server is the only voter, and is free to vote. For lease reads, a
    /// server promises its leader not to vote for a while, even for itself.
    fn may_elect_itself(&self) -> bool {
        let may_break_lease = !self.is_new_cluster() && self.promises.is_bound();
        self.is_only_voter() && !may_break_lease
    }

    /// Returns whether this server is in term 1, in which a new cluster begins without a leader.
    fn is_new_cluster(&self) -> bool {
        self.raw.raft.term == 1
    }

    /// Forgets a silent leader. The engine does this only when a server campaigns, and learners
    /// never do.
    fn notice_lost_leader(&mut self) {
        let raft = &mut self.raw.raft;
        let knows_leader = raft.leader_id != raft::INVALID_ID;
        if knows_leader && !raft.promotable() && raft.pass_election_timeout() {
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    /// Sends `TimeoutNow` to the transfer target again.
    ///
    /// The engine sends it only once. The message may be lost, and the target ignores it until it
    /// has stored the membership changes that are committed.
    fn resend_timeout_now(&mut self) {
        let raft = &mut self.raw.raft;
        if let Some(target) = raft.lead_transferee
            && let Some(progress) = raft.prs().get(target)
            && progress.matched == raft.raft_log.last_index()
        {
            raft.send_timeout_now(target);
        }
    }

    /// Replaces the election timeout that the engine has drawn with the randomness of the operating
    /// system, so that runs are reproducible. The engine uses the timeout only in a tick.
    fn set_seeded_election_timeout(&mut self) {
        let ElectionClock { seed, campaigns, election_ticks, .. } = self.clock;
        let term = self.raw.raft.term;
        let mut ticks = timeout_ticks(seed, self.raft_id(), term, campaigns, election_ticks);
        if self.awaits_turns() {
            // Use only the second half of the range.
            ticks = election_ticks + ticks / 2;
        }
        self.raw.raft.set_randomized_election_timeout(ticks);
    }

    /// Returns whether this node is the only voter, as in `(1)` and `(1)&&(1)`, and has to wait. It
    /// would elect itself at once, which it must not do while the end of its log is not durable
    /// (W5), or while the driver holds its campaign.
    ///
    /// A recovered server also waits until it has skipped the positions of the old cluster.
    pub(super) fn must_not_campaign(&self) -> bool {
        let must_wait = self.clock.is_campaign_held || !self.is_log_durable();
        self.must_skip_ahead() || (must_wait && self.is_only_voter())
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

/// Mixes the bits of a number with one step of SplitMix64.
pub(crate) fn splitmix(x: u64) -> u64 {
    let z = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The heartbeat intervals for which the only voter waits after a restart.
const RESTART_HEARTBEATS: u64 = 3;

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
