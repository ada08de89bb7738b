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
//!
//! After a full election timeout, a voter has a vacancy, too, and needs no agreement. The first
//! round therefore takes turns in the same way. Later rounds rely on random timeouts.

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
    /// The last pre-vote that this voter has granted in a vacancy.
    supported: Option<Candidacy>,
    /// Whether the leader is probably alive despite its silence, and gets the whole random timeout.
    skips_turns: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Candidacy {
    candidate: RaftId,
    term: u64,
}

/// The evidence of this server that a term has no leader.
#[derive(Debug)]
struct Vacancy {
    term: u64,
    /// The leader that is gone, or `None` after a start.
    leader: Option<RaftId>,
    /// The end of the vacancy, if its only evidence is that the leader's machine does not respond.
    expires_at: Option<Tick>,
    /// The time at which the leader had been silent for an election timeout.
    timed_out_at: Option<Tick>,
    /// The time at which the announcement is repeated, or `None` before the first one.
    next_announcement: Option<Tick>,
    /// From then on, this server relies on its timeout, until another voter announces a vacancy.
    give_up_at: Tick,
    /// The time since which enough voters agree.
    agreed_at: Option<Tick>,
    /// The time at which the pre-vote is repeated, or `None` before the first one.
    next_campaign: Option<Tick>,
    /// Whether this server has granted a pre-vote. Its own campaign would now split the votes.
    has_yielded: bool,
}

#[derive(Debug)]
struct OtherVoter {
    id: RaftId,
    announcement: Announcement,
    expires_at: Tick,
}

/// The order of candidates: the highest rank campaigns first. The log and the term count most,
/// because voters would reject a shorter log, or an earlier term.
#[derive(PartialEq, PartialOrd)]
struct Rank {
    last_term: u64,
    last_index: u64,
    term: u64,
    priority: i32,
    id: RaftId,
}

impl Failover {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }

    /// Returns the recent announcement of another voter.
    fn announcement_of(&self, id: RaftId) -> Option<Announcement> {
        self.others.iter().find(|voter| voter.id == id).map(|voter| voter.announcement)
    }
}

impl Engine {
    pub(in crate::core) fn handle_gone(&mut self, peer: RaftId) {
        if self.leader() == Some(peer) && !self.is_leader() {
            self.guarded(|engine| engine.add_evidence(Some(peer), None));
        }
    }

    pub(in crate::core) fn handle_vanished(&mut self, peer: RaftId) {
        if self.leader() == Some(peer) && !self.is_leader() {
            let expires_at = self.health.now() + self.clock.election_ticks().div_ceil(2);
            self.guarded(|engine| engine.add_evidence(Some(peer), Some(expires_at)));
        }
    }

    /// Drops the evidence of [`handle_vanished`](Self::handle_vanished).
    pub(crate) fn withdraw_vanished(&mut self) {
        self.failover.vacancy.take_if(|vacancy| vacancy.expires_at.is_some());
    }

    /// Gives the leader another election timeout, unless there is evidence against it.
    pub(crate) fn restart_election_timer(&mut self) {
        if !self.is_leader() && !self.has_vacancy() {
            self.raw.raft.election_elapsed = 0;
        }
    }

    /// Lets the current silence of the leader last for the whole random timeout.
    pub(crate) fn skip_turns(&mut self) {
        self.failover.skips_turns = true;
    }

    pub(in crate::core) fn handle_restart(&mut self) {
        self.guarded(|engine| engine.add_evidence(None, None));
    }

    /// Handles the announcement of another voter that it has no leader.
    pub(in crate::core) fn handle_vacancy(&mut self, from: RaftId, announcement: Announcement) {
        let is_voter = self.raw.raft.prs().conf().voters().contains(from.0);
        if !is_voter || self.is_leader() || !self.may_take_turns() {
            return;
        }

        self.guarded(|engine| {
            let is_from_leader =
                engine.leader() == Some(from) && announcement.term == engine.raw.raft.term;
            if is_from_leader && engine.may_elect_early() {
                // The leader has restarted. Its further messages must not end the vacancy.
                engine.raw.raft.leader_id = raft::INVALID_ID;
                engine.add_evidence(Some(from), None);
            }
            engine.record_announcement(from, announcement);
        });
    }

    /// Drops all evidence if `from` is the leader, which has just sent a message.
    pub(in crate::core) fn refute_vacancy(&mut self, from: RaftId) {
        if self.leader() != Some(from) {
            return;
        }

        // Only a message that restarts the election timer undoes a timeout. A leader that has
        // stepped down still sends others.
        if self.has_timed_out() {
            self.failover.vacancy.take_if(|vacancy| vacancy.timed_out_at.is_none());
            return;
        }

        self.failover.vacancy = None;
        self.failover.others.clear();
        if self.raw.raft.election_elapsed == 0 {
            self.failover.skips_turns = false;
        }
    }

    /// Returns whether there is evidence that the [leader](Self::leader), if any, is gone.
    pub(crate) fn has_vacancy(&self) -> bool {
        self.failover.vacancy.is_some()
    }

    pub(super) fn expire_evidence(&mut self) {
        let now = self.health.now();
        self.failover.others.retain(|voter| now < voter.expires_at);
        self.failover.vacancy.take_if(|vacancy| vacancy.expires_at.is_some_and(|end| end <= now));
    }

    /// Begins the first round of an election, if the leader has been silent for a full timeout.
    /// This server may campaign from the tick `complete_at` on.
    pub(super) fn notice_timeout(&mut self, complete_at: Tick) {
        if !self.has_timed_out() || !self.takes_turns_after_timeout() {
            return;
        }

        let give_up_at = complete_at + self.clock.election_ticks().div_ceil(2);
        let new = self.new_vacancy(self.leader(), None);
        let vacancy = self.failover.vacancy.get_or_insert(Vacancy { give_up_at, ..new });
        vacancy.expires_at = None;
        vacancy.timed_out_at.get_or_insert(complete_at);
    }

    /// Returns whether the random timeout must leave time for the turns of the first round.
    pub(super) fn awaits_turns(&self) -> bool {
        let vacancy = self.failover.vacancy.as_ref();
        self.takes_turns_after_timeout() || vacancy.is_some_and(|own| self.is_first_round(own))
    }

    /// Passes a request for a vote or a pre-vote to the engine.
    ///
    /// The engine normally ignores such requests for an election timeout after each message of its
    /// leader. If this server has evidence that the leader is gone (a vacancy), it responds anyway.
    pub(super) fn step_vote_request(&mut self, request: Message) -> raft::Result<()> {
        // The candidate may be a tick ahead of this server, which must yield to it all the same.
        self.notice_timeout(self.health.now() + 1);

        let term = self.raw.raft.term;
        let candidacy = Candidacy { candidate: RaftId(request.from), term: request.term };

        // A candidate that got this server's pre-vote also gets a response to its vote request,
        // even if the leader has sent a message in between. The candidate has raised its term by
        // then, which deposes that leader anyway.
        let follows_pre_vote = request.msg_type == MessageType::MsgRequestVote
            && self.failover.supported == Some(candidacy);
        let is_early_election = request.term > term && (self.has_vacancy() || follows_pre_vote);
        if !is_early_election {
            return self.raw.step(request);
        }

        // Leave the election to an eligible candidate, because two campaigns would split the votes.
        if self.raw.raft.raft_log.is_up_to_date(request.index, request.log_term) {
            self.failover.supported = Some(candidacy);
            self.yield_to(&request);
        }

        // Hide the leader from the engine, and restore it unless the request has begun a new term.
        let leader = std::mem::replace(&mut self.raw.raft.leader_id, raft::INVALID_ID);
        let result = self.raw.step(request);
        if self.raw.raft.term == term {
            self.raw.raft.leader_id = leader;
        }
        result
    }

    /// Announces the vacancy, and campaigns, if these are due. Called after each input.
    #[cold]
    pub(super) fn fill_vacancy(&mut self) {
        let Some(mut vacancy) = self.failover.vacancy.take() else { return };
        if vacancy.term != self.raw.raft.term || !self.may_take_turns() {
            // The vacancy is over. The announcements describe logs from before the next leader.
            self.failover.others.clear();
            return;
        }

        // A candidate votes for itself. If it had promised a lease, the old leader could still
        // serve reads while this server commits.
        let may_vote = !self.promises.is_bound();
        let now = self.health.now();
        if may_vote && self.raw.raft.promotable() && now < vacancy.give_up_at {
            self.announce_if_due(&mut vacancy, now);
            self.campaign_in_turn(&mut vacancy, now);
        }

        self.failover.vacancy = Some(vacancy);
    }

    /// Records that another voter has announced that it has no leader.
    ///
    /// Voters exchange these announcements to elect a leader before the election timeout. If this
    /// server has no leader either (it has a `vacancy`), and the sender is new to that election,
    /// this server repeats its own announcement and pre-vote at once.
    fn record_announcement(&mut self, from: RaftId, announcement: Announcement) {
        let now = self.health.now();
        let is_new_to_election =
            announcement.is_first || self.failover.announcement_of(from).is_none();

        // The sender repeats its announcement in each heartbeat interval, which renews this record.
        let expires_at = now + 2 * self.turn_ticks();
        self.failover.others.retain(|voter| voter.id != from);
        self.failover.others.push(OtherVoter { id: from, announcement, expires_at });

        if is_new_to_election {
            self.repeat_for_newcomer(announcement, now);
        }
    }

    /// Repeats this server's attempts at an early election, if any, for a voter that has just
    /// joined it with `announcement`. That voter has missed or ignored the earlier attempts.
    fn repeat_for_newcomer(&mut self, announcement: Announcement, now: Tick) {
        let give_up_at = self.give_up_at();
        let Some(vacancy) = &mut self.failover.vacancy else { return };
        if let Some(next_announcement) = &mut vacancy.next_announcement {
            *next_announcement = now;
        }
        if let Some(next_campaign) = &mut vacancy.next_campaign {
            *next_campaign = now;
        }
        vacancy.give_up_at = give_up_at;

        // A sender that has not seen a leader fail has just started. While servers start one by
        // one, this server may have yielded to a candidate that could not win yet. It must now be
        // free to campaign itself.
        if !announcement.has_evidence {
            vacancy.has_yielded = false;
        }
    }

    /// Announces the vacancy to the other voters, once per heartbeat interval.
    fn announce_if_due(&mut self, vacancy: &mut Vacancy, now: Tick) {
        if vacancy.next_announcement.is_some_and(|due| now < due) {
            return;
        }

        let replaces_first = self.output.vacancy.is_some_and(|unsent| unsent.is_first);
        self.output.vacancy = Some(Announcement {
            term: self.raw.raft.term,
            last: self.log().last_id(),
            has_evidence: vacancy.leader.is_some(),
            is_first: vacancy.next_announcement.is_none() || replaces_first,
        });
        vacancy.next_announcement = Some(now + self.raw.raft.heartbeat_timeout() as u64);
    }

    /// Begins a vacancy, or renews one that would expire.
    fn add_evidence(&mut self, leader: Option<RaftId>, expires_at: Option<Tick>) {
        if !self.may_elect_early() {
            return;
        }

        let new = self.new_vacancy(leader, expires_at);
        let vacancy = self.failover.vacancy.get_or_insert(new);
        if vacancy.expires_at.is_some() {
            vacancy.expires_at = expires_at;
        }
    }

    fn new_vacancy(&self, leader: Option<RaftId>, expires_at: Option<Tick>) -> Vacancy {
        Vacancy {
            term: self.raw.raft.term,
            leader,
            expires_at,
            timed_out_at: None,
            next_announcement: None,
            give_up_at: self.give_up_at(),
            agreed_at: None,
            next_campaign: None,
            has_yielded: false,
        }
    }

    /// Leaves the election to the sender of a request. If two pre-votes cross, only the worse
    /// candidate yields.
    fn yield_to(&mut self, request: &Message) {
        let last = LogId { term: request.log_term, index: request.index };
        let is_outranked =
            self.rank(RaftId(request.from), request.term - 1, last) > self.own_rank();

        let Some(vacancy) = &mut self.failover.vacancy else { return };
        let raft = &mut self.raw.raft;
        let is_campaigning =
            raft.state == StateRole::PreCandidate && vacancy.next_campaign.is_some();
        if is_outranked || !is_campaigning {
            vacancy.has_yielded = true;
        }

        // Withdraw the pre-vote of this server, without restarting its election timer.
        if is_outranked && is_campaigning && self.health.now() < vacancy.give_up_at {
            let elapsed = raft.election_elapsed;
            raft.become_follower(raft.term, raft::INVALID_ID);
            raft.election_elapsed = elapsed;
        }
    }

    /// Starts or repeats a pre-vote before the election timeout, while this server believes that
    /// there is no leader (`vacancy`).
    ///
    /// Enough voters must agree on that. They then take turns, the best candidate first, so that
    /// they do not split the votes. A voter that has yielded to another candidate skips its turn.
    fn campaign_in_turn(&mut self, vacancy: &mut Vacancy, now: Tick) {
        // After its timeout, a voter needs no agreement.
        if !self.is_first_round(vacancy) && !self.is_vacancy_agreed(vacancy) {
            vacancy.agreed_at = None;
            return;
        }

        let agreed_at = *vacancy.agreed_at.get_or_insert(now);
        let has_turn = agreed_at + self.ticks_until_turn(vacancy) <= now;
        let is_due = vacancy.next_campaign.or(vacancy.timed_out_at).is_none_or(|due| due <= now);
        if !has_turn || !is_due || vacancy.has_yielded {
            return;
        }

        if !self.is_log_ready_for_campaign() {
            return;
        }

        // Repeated pre-votes count as one campaign.
        if vacancy.next_campaign.is_none() {
            self.clock.campaigns += 1;
        }
        vacancy.next_campaign = Some(now + self.turn_ticks());

        // If the engine refuses, the election timeout still applies.
        let _ = self.raw.campaign();
        self.process_ready();
    }

    /// Returns whether the log is durable, and raft-rs has applied all committed entries.
    ///
    /// A server drops the responses to its campaign while its log is not durable (W5), and the
    /// committed entries may change the voters.
    fn is_log_ready_for_campaign(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        self.is_log_durable() && log.applied == log.committed
    }

    /// Returns whether all voters have a vacancy, or a quorum has evidence that the leader is gone.
    fn is_vacancy_agreed(&self, vacancy: &Vacancy) -> bool {
        if self.have_all_announced_except(None) {
            return true;
        }

        // A start says nothing about a missing voter. That voter may be a healthy leader, or the
        // only one with the newest entries, if the started server has an old image of its disk.
        self.history.current().has_majority(|id| {
            if id == self.raft_id() && vacancy.leader.is_some() {
                return true;
            }
            let Some(announcement) = self.failover.announcement_of(id) else { return false };
            announcement.has_evidence && announcement.term == self.raw.raft.term
        })
    }

    /// Returns the ticks between the agreement of the voters and the campaign of this server.
    fn ticks_until_turn(&self, vacancy: &Vacancy) -> u64 {
        let better_candidates = self.failover.others.iter().filter(|voter| {
            self.rank(voter.id, voter.announcement.term, voter.announcement.last) > self.own_rank()
        });
        let earlier_turns = better_candidates.count() as u64;

        let grace = if self.have_all_announced_except(vacancy.leader) { 0 } else { GRACE_TICKS };
        earlier_turns * self.turn_ticks() + grace
    }

    /// Returns whether each other voter, apart from `exception`, has announced a vacancy.
    fn have_all_announced_except(&self, exception: Option<RaftId>) -> bool {
        let voters = self.raw.raft.prs().conf().voters().ids();
        voters
            .iter()
            .map(RaftId)
            .filter(|&id| id != self.raft_id() && Some(id) != exception)
            .all(|id| self.failover.announcement_of(id).is_some())
    }

    fn rank(&self, id: RaftId, term: u64, last: LogId) -> Rank {
        let priority = self.history.current().by_raft_id(id).map_or(0, |voter| voter.priority);
        Rank { last_term: last.term, last_index: last.index, term, priority, id }
    }

    fn own_rank(&self) -> Rank {
        self.rank(self.raft_id(), self.raw.raft.term, self.log().last_id())
    }

    /// Returns whether evidence can shorten the wait for an election.
    pub(crate) fn may_elect_early(&self) -> bool {
        self.failover.is_enabled && self.may_take_turns()
    }

    /// Returns `false` with a witness, whose protocol relies on random timeouts. The only voter
    /// also waits, so that a leader can stop it if its disk is an old image.
    fn may_take_turns(&self) -> bool {
        self.history.current().witness().is_none() && !self.is_only_voter()
    }

    fn takes_turns_after_timeout(&self) -> bool {
        let is_following = self.leader().is_some() && !self.is_leader();
        is_following
            && self.raw.raft.promotable()
            && !self.failover.skips_turns
            && self.may_take_turns()
    }

    fn has_timed_out(&self) -> bool {
        self.raw.raft.election_elapsed as u64 >= self.clock.election_ticks()
    }

    fn is_first_round(&self, vacancy: &Vacancy) -> bool {
        vacancy.timed_out_at.is_some_and(|at| self.health.now() < at + self.clock.election_ticks())
    }

    /// Returns the time in which the pre-vote of a healthy voter arrives.
    fn turn_ticks(&self) -> u64 {
        2 * self.raw.raft.heartbeat_timeout() as u64
    }

    /// Returns the time at which an early election that begins now is given up.
    fn give_up_at(&self) -> Tick {
        self.health.now() + 2 * self.clock.election_ticks()
    }
}

/// The wait for the announcements of further voters, which may be better candidates. The first tick
/// may follow at once.
const GRACE_TICKS: u64 = 2;
