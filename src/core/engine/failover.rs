//! Elects a leader before the election timeout, if the voters have evidence that there is none.
//!
//! 1. A voter learns that its leader is gone, or has just started. It announces this [`Vacancy`] to
//!    the other voters, with the end of its log. Any message of a leader ends the vacancy.
//! 2. When a quorum has evidence, or all voters have a vacancy, the one with the longest log starts
//!    a usual pre-vote. The others take turns after it, in case it is unable to.
//! 3. A voter with a vacancy responds to the pre-vote although it has just heard from its leader.
//!
//! Evidence may be wrong, so it only shortens the wait. The rules for votes, and the promises in
//! `src/core/promises.rs`, stay as they are. Without a quorum, a voter does not even forget its
//! leader, so one bad link has no visible effect.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::Engine;
use crate::common::id::{LogId, RaftId};
use crate::common::tick::Tick;
use crate::transport::probe::Announcement;

#[derive(Debug, Default)]
pub(super) struct Failover {
    is_enabled: bool,
    vacancy: Option<Vacancy>,
    /// The recent announcements, at most one for each other voter.
    others: Vec<OtherVoter>,
    /// The candidate and the term of the last pre-vote that this voter has granted in a vacancy.
    supported: Option<(RaftId, u64)>,
}

/// The evidence of this server that a term has no leader. Times are in ticks.
#[derive(Debug)]
struct Vacancy {
    term: u64,
    /// The leader that is gone, or `None` after a start.
    leader: Option<RaftId>,
    /// `None` before the first one.
    next_announcement: Option<Tick>,
    /// From then on, this server relies on its timeout, until another voter announces a vacancy.
    quiet_from: Tick,
    /// The time since which enough voters agree.
    agreed_at: Option<Tick>,
    /// The time at which the pre-vote is repeated, or `None` before the first one.
    next_campaign: Option<Tick>,
    /// It has granted a pre-vote. Its own campaign would now split the votes.
    has_yielded: bool,
}

#[derive(Debug)]
struct OtherVoter {
    id: RaftId,
    announcement: Announcement,
    expires_at: Tick,
}

/// The highest one campaigns first. Voters would reject a shorter log, or an earlier term.
#[derive(PartialEq, PartialOrd)]
struct Rank {
    log: (u64, u64),
    term: u64,
    priority: i32,
    id: RaftId,
}

impl Failover {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }
}

impl Engine {
    pub(crate) fn handle_gone(&mut self, peer: RaftId) {
        if self.leader() == Some(peer) && !self.is_leader() {
            self.guarded(|engine| engine.begin_vacancy(Some(peer)));
        }
    }

    pub(crate) fn handle_restart(&mut self) {
        self.guarded(|engine| engine.begin_vacancy(None));
    }

    pub(crate) fn handle_vacancy(&mut self, from: RaftId, announcement: Announcement) {
        let is_voter = self.raw.raft.prs().conf().voters().contains(from.0);
        if !is_voter || self.is_leader() || !self.may_elect_early() {
            return;
        }
        self.guarded(|engine| {
            if engine.leader() == Some(from) && announcement.term == engine.raw.raft.term {
                // The leader has restarted. Its further messages must not end the vacancy.
                engine.raw.raft.leader_id = raft::INVALID_ID;
                engine.begin_vacancy(Some(from));
            }
            let (now, quiet_from) = (engine.health.now(), engine.quiet_from());
            let expires_at = now + 2 * engine.turn_ticks();
            let Failover { vacancy, others, .. } = &mut engine.failover;
            let is_new = others.extract_if(.., |other| other.id == from).count() == 0;
            others.push(OtherVoter { id: from, announcement, expires_at });
            let Some(vacancy) = vacancy.as_mut().filter(|_| is_new || announcement.is_first) else {
                return;
            };
            // The sender has missed or ignored the earlier announcements and pre-votes.
            vacancy.next_announcement = vacancy.next_announcement.map(|_| now);
            vacancy.next_campaign = vacancy.next_campaign.map(|_| now);
            vacancy.quiet_from = quiet_from;
            // While servers start one by one, the first ones grant pre-votes that cannot succeed.
            vacancy.has_yielded &= announcement.has_evidence;
        });
    }

    /// Drops all evidence if `from` is the leader, which has just sent a message.
    pub(crate) fn refute_vacancy(&mut self, from: RaftId) {
        if self.leader() == Some(from) {
            self.failover.vacancy = None;
            self.failover.others.clear();
        }
    }

    pub(crate) fn has_vacancy(&self) -> bool {
        self.failover.vacancy.is_some()
    }

    pub(super) fn expire_announcements(&mut self) {
        let now = self.health.now();
        self.failover.others.retain(|other| now < other.expires_at);
    }

    /// Passes a request for a vote or a pre-vote to the engine, which ignores it for an election
    /// timeout after each message of its leader.
    pub(super) fn step_vote_request(&mut self, request: Message) -> raft::Result<()> {
        let (raft, candidate) = (&self.raw.raft, Some((RaftId(request.from), request.term)));
        // A message of the leader may arrive between the pre-vote and the vote. But the candidate
        // has raised its term by then, which deposes that leader anyway.
        let follows_pre_vote =
            request.msg_type == MessageType::MsgRequestVote && candidate == self.failover.supported;
        if request.term <= raft.term || !self.has_vacancy() && !follows_pre_vote {
            return self.raw.step(request);
        }
        if raft.raft_log.is_up_to_date(request.index, request.log_term) {
            self.failover.supported = candidate;
            self.yield_to(&request);
        }
        let raft = &mut self.raw.raft;
        let (term, leader) = (raft.term, std::mem::replace(&mut raft.leader_id, raft::INVALID_ID));
        let done = self.raw.step(request);
        if self.raw.raft.term == term {
            self.raw.raft.leader_id = leader;
        }
        done
    }

    /// Announces the vacancy, and campaigns, if these are due. Called after each input.
    #[cold]
    pub(super) fn fill_vacancy(&mut self) {
        let Some(mut vacancy) = self.failover.vacancy.take() else { return };
        let (raft, now) = (&self.raw.raft, self.health.now());
        if vacancy.term != raft.term || !self.may_elect_early() {
            // They describe logs from before the next leader.
            return self.failover.others.clear();
        }
        // A candidate votes for itself. If it had promised a lease, the old leader could still
        // serve reads while this server commits.
        let is_free = !self.promises.is_bound();
        if is_free && raft.promotable() && now < vacancy.quiet_from {
            if vacancy.next_announcement.is_none_or(|at| at <= now) {
                let next = now + raft.heartbeat_timeout() as u64;
                let is_first = vacancy.next_announcement.replace(next).is_none()
                    || self.output.vacancy.is_some_and(|unsent| unsent.is_first);
                let (last, has_evidence) = (self.log().last_id(), vacancy.leader.is_some());
                self.output.vacancy =
                    Some(Announcement { term: raft.term, last, has_evidence, is_first });
            }
            self.campaign_in_turn(&mut vacancy, now);
        }
        self.failover.vacancy = Some(vacancy);
    }

    fn begin_vacancy(&mut self, leader: Option<RaftId>) {
        if self.may_elect_early() && !self.has_vacancy() {
            self.failover.vacancy = Some(Vacancy {
                term: self.raw.raft.term,
                leader,
                next_announcement: None,
                quiet_from: self.quiet_from(),
                agreed_at: None,
                next_campaign: None,
                has_yielded: false,
            });
        }
    }

    /// Leaves the election to the sender of a request. If two pre-votes cross, only the worse
    /// candidate yields.
    fn yield_to(&mut self, request: &Message) {
        let last = LogId { term: request.log_term, index: request.index };
        let is_better = self.rank(RaftId(request.from), request.term - 1, last) > self.own_rank();
        let Some(vacancy) = &mut self.failover.vacancy else { return };
        let raft = &mut self.raw.raft;
        let campaigns = raft.state == StateRole::PreCandidate && vacancy.next_campaign.is_some();
        vacancy.has_yielded |= is_better || !campaigns;
        if is_better && campaigns && self.health.now() < vacancy.quiet_from {
            let elapsed = raft.election_elapsed;
            raft.become_follower(raft.term, raft::INVALID_ID);
            raft.election_elapsed = elapsed;
        }
    }

    fn campaign_in_turn(&mut self, vacancy: &mut Vacancy, now: Tick) {
        let Some(wait) = self.wait_for_turn(vacancy.leader) else {
            vacancy.agreed_at = None;
            return;
        };
        let is_due = *vacancy.agreed_at.get_or_insert(now) + wait <= now
            && vacancy.next_campaign.is_none_or(|at| at <= now);
        // Until the log is durable, the responses would be dropped (W5).
        let log = &self.raw.raft.raft_log;
        let is_ready = self.is_log_durable() && log.applied == log.committed;
        if is_due && is_ready && !vacancy.has_yielded {
            let next = now + self.turn_ticks();
            self.attempt += u64::from(vacancy.next_campaign.replace(next).is_none());
            // If the engine refuses, the election timeout still applies.
            let _ = self.raw.campaign();
            self.process_ready();
        }
    }

    /// Returns the ticks between the agreement of the voters and the campaign of this one, or
    /// `None` if too few agree.
    fn wait_for_turn(&self, gone: Option<RaftId>) -> Option<u64> {
        let (raft, others) = (&self.raw.raft, &self.failover.others);
        let announced = |id| others.iter().find(|other| other.id == id).map(|it| it.announcement);
        let has_evidence = |id| {
            id == self.id() && gone.is_some()
                || announced(id).is_some_and(|it| it.has_evidence && it.term == raft.term)
        };
        let voters = raft.prs().conf().voters().ids();
        let missing =
            || voters.iter().map(RaftId).filter(|id| *id != self.id() && announced(*id).is_none());
        // A start says nothing about a missing voter. It may be a healthy leader, or the only one
        // with the newest entries, if the started server has an old image of its disk.
        if missing().next().is_some() && !self.history.current().has_majority(has_evidence) {
            return None;
        }
        let is_earlier = |OtherVoter { id, announcement, .. }: &&OtherVoter| {
            self.rank(*id, announcement.term, announcement.last) > self.own_rank()
        };
        let grace = if missing().all(|id| Some(id) == gone) { 0 } else { GRACE_TICKS };
        Some(others.iter().filter(is_earlier).count() as u64 * self.turn_ticks() + grace)
    }

    fn rank(&self, id: RaftId, term: u64, last: LogId) -> Rank {
        let priority = self.history.current().by_raft_id(id).map_or(0, |voter| voter.priority);
        Rank { log: (last.term, last.index), term, priority, id }
    }

    fn own_rank(&self) -> Rank {
        self.rank(self.id(), self.raw.raft.term, self.log().last_id())
    }

    /// The protocol of the witness relies on timeouts. The only voter waits, so that a leader can
    /// stop it if its disk is an old image.
    fn may_elect_early(&self) -> bool {
        self.failover.is_enabled
            && self.history.current().witness().is_none()
            && !self.is_only_voter()
    }

    /// Returns the time in which the pre-vote of a working voter arrives.
    fn turn_ticks(&self) -> u64 {
        2 * self.raw.raft.heartbeat_timeout() as u64
    }

    fn quiet_from(&self) -> Tick {
        self.health.now() + 2 * self.election_ticks as u64
    }
}

/// The wait for the announcements of further voters, which may be better candidates. The first tick
/// may follow at once.
const GRACE_TICKS: u64 = 2;
