//! Checks when leaders step down. A leader that exchanges messages with a quorum must keep its
//! role, and a leader without contact to a quorum must step down.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use kontiki::transport::{MessageSummary, RaftKind};
use kontiki::{DiskSpace, NodeId, RaftRole, Status};

use super::quorum::is_quorum;
use super::{Checker, Invariant, State};
use crate::options::{Kind, Options};

/// The messages that servers have received from each other, and the current leaders.
#[derive(Default)]
pub(super) struct Leadership {
    /// The received messages by receiver and sender.
    contacts: BTreeMap<(NodeId, NodeId), Contact>,
    /// The last time at which a leader received a response from a follower, by the leader's clock.
    responses: BTreeMap<(NodeId, NodeId), Instant>,
    leaders: BTreeMap<NodeId, Leader>,
    /// Leaders that may step down in this term: they transfer leadership, shut down, or have a
    /// failing disk.
    handed_over: BTreeSet<(NodeId, u64)>,
    /// The server that each leader has last requested to campaign, and when.
    successors: BTreeMap<NodeId, (NodeId, Duration)>,
    /// The times at which an operator requested a transfer, or a change that may begin with one.
    transfers: Vec<Duration>,
    /// The time at which the first server campaigned in each term.
    campaigns: BTreeMap<u64, Duration>,
    /// Leaders with committed entries that their stalled disks delay, and since when, by their own
    /// clocks.
    stalled: BTreeMap<NodeId, Instant>,
    disks: BTreeMap<NodeId, DiskTimes>,
    paused: BTreeSet<NodeId>,
    /// The servers whose last status has shown a full disk.
    full: BTreeSet<NodeId>,
    /// The servers whose last status has shown a stalled write or read.
    with_stalled_disk: BTreeSet<NodeId>,
    /// The last time at which each paused server was resumed.
    resumed: BTreeMap<NodeId, Duration>,
    /// `true` if leaders start transfers themselves.
    starts_transfers: bool,
    /// The last time at which a server granted a pre-vote, by voter, candidate and term.
    pre_votes: BTreeMap<(NodeId, NodeId, u64), Duration>,
    /// The last time at which a granted pre-vote arrived late, by the term that it permits.
    late_pre_votes: BTreeMap<u64, Duration>,
    /// `true` if an operator has begun to remove this group.
    is_being_removed: bool,
}

/// The fsyncs of a log.
#[derive(Default)]
struct DiskTimes {
    pending_since: Option<Duration>,
    is_slow: bool,
    /// The end of the first quick fsync after a slow one.
    recovered_at: Option<Duration>,
}

/// A series of messages of one term without a long gap.
#[derive(Clone, Copy)]
struct Contact {
    term: u64,
    first_at: Duration,
    last_at: Duration,
}

#[derive(Clone, Copy)]
struct Leader {
    term: u64,
    /// The time from which the checker has seen the server lead without interruption.
    leads_since: Duration,
    /// The index of the membership whose quorum it must reach.
    membership_index: u64,
    /// The time at which this requirement began, by the clock of the leader.
    grace_period_from: Instant,
}

impl Checker {
    /// Returns whether no write of server `id` is overdue, and its last slow one was long ago.
    pub(crate) fn has_fast_disk(&self, id: NodeId) -> bool {
        self.lock().has_fast_disk(id)
    }

    /// Records the arrival of a Raft message, so that later checks know which servers were in
    /// contact. `now` is the time of the receiver's clock.
    pub(crate) fn received(
        &self,
        to: NodeId,
        from: NodeId,
        summary: &MessageSummary,
        now: Instant,
    ) {
        let mut state = self.lock();
        let arrival = state.sim.elapsed();
        let max_gap = state.max_message_gap();
        state.silences.record_message(to, from, arrival);
        state.record_message_series(from, to);

        // A new term or a long gap begins a new series of messages.
        let new = Contact { term: summary.term, first_at: arrival, last_at: arrival };
        let contact = state.leadership.contacts.entry((to, from)).or_insert(new);
        let continues =
            contact.term == new.term && arrival.saturating_sub(contact.last_at) <= max_gap;
        let first_at = if continues { contact.first_at } else { arrival };
        *contact = Contact { first_at, ..new };

        if matches!(summary.kind, RaftKind::AppendResponse | RaftKind::HeartbeatResponse) {
            state.leadership.responses.insert((to, from), now);
        }

        if summary.kind == RaftKind::PreVoteResponse
            && let Some(&granted_at) = state.leadership.pre_votes.get(&(from, to, summary.term))
            && arrival > granted_at + state.election_timeout
        {
            state.leadership.late_pre_votes.insert(summary.term, arrival);
        }
    }

    /// Records evidence that `peer` is gone. Its receiver may then vote against that leader, as
    /// after a gap in their messages. A quorum without evidence must still keep its leader.
    pub(crate) fn evidence_received(&self, to: NodeId, peer: NodeId) {
        let mut state = self.lock();
        state.note(|| format!("{to} has evidence that {peer} is gone"));
        state.leadership.contacts.remove(&(to, peer));
    }

    /// Records that a server writes a term. A candidate can crash before it requests any vote. Its
    /// term then deposes the leader much later, after its restart.
    pub(crate) fn term_written(&self, term: u64) {
        let mut state = self.lock();
        let now = state.sim.elapsed();
        state.leadership.campaigns.entry(term).or_insert(now);
    }

    /// Begins to measure the duration of a write to the log of server `id`.
    pub(crate) fn start_write_timer(&self, id: NodeId) {
        self.lock().begin_timed_write(id);
    }

    /// Records that the measured write has ended, with or without an fsync.
    pub(crate) fn stop_write_timer(&self, id: NodeId, has_synced: bool) {
        self.lock().end_timed_write(id, has_synced);
    }

    /// Records that an operator requests a transfer, or a change that may begin with one.
    pub(crate) fn transfer_requested(&self) {
        let mut state = self.lock();
        let now = state.sim.elapsed();
        state.leadership.transfers.push(now);
    }

    /// Returns the last server that a leader has requested to campaign after `since`.
    pub(crate) fn successor_of(&self, leader: NodeId, since: Duration) -> Option<NodeId> {
        let (successor, at) = *self.lock().leadership.successors.get(&leader)?;
        (at >= since).then_some(successor)
    }

    /// Records that an operator removes this group. Its followers may stop before their leader,
    /// which steps down as soon as their announcements leave it without a quorum.
    pub(crate) fn removal_requested(&self) {
        self.lock().leadership.is_being_removed = true;
    }

    /// Records that the shutdown of a server is requested. A leader transfers its leadership first.
    pub(crate) fn shutdown_requested(&self, status: &Status) {
        self.transfer_requested();
        self.lock().leadership.may_step_down(status);
    }

    /// Records that a server was paused or resumed.
    pub(crate) fn paused(&self, id: NodeId, paused: bool) {
        let mut state = self.lock();
        let now = state.sim.elapsed();
        let leadership = &mut state.leadership;
        if paused {
            leadership.paused.insert(id);
            leadership.stalled.remove(&id);
        } else if leadership.paused.remove(&id) {
            // A paused leader cannot step down, so its time starts again now.
            leadership.leaders.remove(&id);
            leadership.resumed.insert(id, now);
        }
    }

    /// Returns whether a server was paused at any time after `since`.
    pub(crate) fn was_paused(&self, id: NodeId, since: Duration) -> bool {
        let Leadership { paused, resumed, .. } = &self.lock().leadership;
        paused.contains(&id) || resumed.get(&id).is_some_and(|&at| at >= since)
    }
}

impl Leadership {
    pub(super) fn new(options: &Options) -> Self {
        // A full leader hands over by itself.
        let starts_transfers = options.priorities
            || options.has_full_disks()
            || options.kinds.contains(&Kind::Membership);
        Self { starts_transfers, ..Self::default() }
    }

    /// Returns whether a leader may step down by "When the disk is full" in the guide: its writes
    /// wait for space, or full followers prevent its first commit.
    pub(super) fn lacks_space(&mut self, status: &Status) -> bool {
        match status.disk_space {
            DiskSpace::Full => self.full.insert(status.id),
            _ => self.full.remove(&status.id),
        };
        let is_blocked = status.role == RaftRole::Leader && !status.can_serve;
        status.disk_stalled_since.is_some() || (is_blocked && !self.full.is_empty())
    }

    /// Records that a server is about to stop, so it may step down if it leads.
    pub(super) fn will_stop(&mut self, id: NodeId) {
        if let Some(leader) = self.leaders.get(&id) {
            self.handed_over.insert((id, leader.term));
        }
    }

    /// Records that a leader may step down in its current term.
    pub(super) fn may_step_down(&mut self, status: &Status) {
        self.handed_over.insert((status.id, status.term));
    }
}

impl State {
    /// Returns the time at which the first server campaigned in a term.
    pub(super) fn term_began(&self, term: u64) -> Option<Duration> {
        self.leadership.campaigns.get(&term).copied()
    }

    /// Returns the longest gap between two messages that still counts as steady contact.
    fn max_message_gap(&self) -> Duration {
        self.election_timeout / 2
    }

    /// Removes the contacts of a server whose process has ended.
    pub(super) fn forget_contacts(&mut self, id: NodeId) {
        self.disturbed();
        // The leader remembers a slow write, even if it has never ended.
        let has_synced = false;
        self.end_timed_write(id, has_synced);
        self.forget_traffic(id);
        self.places.forget_messages_to(id);

        let now = self.sim.elapsed();
        let Leadership { contacts, leaders, paused, resumed, .. } = &mut self.leadership;
        contacts.retain(|(to, from), _| *to != id && *from != id);
        leaders.remove(&id);
        if paused.remove(&id) {
            resumed.insert(id, now);
        }
    }

    fn begin_timed_write(&mut self, id: NodeId) {
        self.leadership.disks.entry(id).or_default().pending_since = Some(self.sim.elapsed());
    }

    /// Records the end of a write. After a slow write, a disk counts as slow until a quick fsync.
    fn end_timed_write(&mut self, id: NodeId, has_synced: bool) {
        let now = self.sim.elapsed();
        let disk = self.leadership.disks.entry(id).or_default();
        let Some(began) = disk.pending_since.take() else { return };

        let is_slow = now - began > self.election_timeout / 4;
        if is_slow || disk.is_slow {
            disk.is_slow = is_slow || !has_synced;
            disk.recovered_at = Some(now);
        }
    }

    /// Records candidates and leadership transfers.
    pub(super) fn follow_elections(
        &mut self,
        from: NodeId,
        to: Option<NodeId>,
        summary: &MessageSummary,
    ) {
        let now = self.sim.elapsed();
        match summary.kind {
            RaftKind::TimeoutNow => {
                self.leadership.handed_over.insert((from, summary.term));
                if let Some(to) = to {
                    self.leadership.successors.insert(from, (to, now));
                }
            }
            RaftKind::PreVoteResponse if !summary.reject => {
                if let Some(to) = to {
                    self.leadership.pre_votes.insert((from, to, summary.term), now);
                }
            }
            RaftKind::Vote => {
                self.leadership.campaigns.entry(summary.term).or_insert(now);
                self.disturbed();
            }
            _ => {}
        }
    }

    /// Checks with each status of a server that a leader steps down when it must, and only with a
    /// reason. `now` is the time of the server's own clock.
    pub(super) fn check_role(&mut self, status: &Status, now: Instant) {
        let id = status.id;
        let elapsed = self.sim.elapsed();
        // Record when the term began, which tells when earlier leaders lost their role. Usually its
        // first vote request has done so, but a slow disk can delay that request.
        self.leadership.campaigns.entry(status.term).or_insert(elapsed);

        // A paused process cannot step down.
        if self.leadership.paused.contains(&id) {
            return;
        }
        if status.is_asleep {
            // The leader of an idle group sleeps: it keeps its role without sending heartbeats.
            // Track it as a new leader when it wakes up.
            self.leadership.leaders.remove(&id);
            return;
        }

        // A leader with a stalled disk must step down if the others can continue without it.
        self.check_disk(status, now);

        if status.stop_reason.is_some() {
            self.leadership.leaders.remove(&id);
            return;
        }

        let leads = status.role == RaftRole::Leader;
        let tracked = self.leadership.leaders.get(&id).copied();
        if let Some(leader) = tracked
            && (!leads || leader.term != status.term)
        {
            self.check_lost_role(status, leader);
        }

        if leads {
            let leader = self.track_leader(status, now);
            self.check_quorum_contact(status, leader, now);
            if elapsed >= leader.leads_since + 3 * self.election_timeout {
                self.checks(Invariant::LeaderStable);
            }
        } else {
            self.leadership.leaders.remove(&id);
        }
    }

    /// Updates and returns the record of a server that leads. With each term and each membership,
    /// the leader gets a new grace period in which to reach a quorum.
    fn track_leader(&mut self, status: &Status, now: Instant) -> Leader {
        let term = status.term;
        let membership_index = status.membership.index();
        let new_leader = Leader {
            term,
            leads_since: self.sim.elapsed(),
            membership_index,
            grace_period_from: now,
        };
        let leader = match self.leadership.leaders.get(&status.id).copied() {
            Some(leader) if leader.term != term => new_leader,
            Some(leader) if leader.membership_index != membership_index => {
                Leader { leads_since: leader.leads_since, ..new_leader }
            }
            Some(leader) => leader,
            None => new_leader,
        };
        self.leadership.leaders.insert(status.id, leader);
        leader
    }

    /// Checks that a leader with a stalled disk steps down within two election timeouts, if a
    /// quorum of healthy followers could continue without it. `now` is the time of its own clock.
    fn check_disk(&mut self, status: &Status, now: Instant) {
        if status.disk_stalled_since.is_some() {
            self.leadership.with_stalled_disk.insert(status.id);
        } else {
            self.leadership.with_stalled_disk.remove(&status.id);
        }

        // A follower whose disk is full or stalled would be no better as a leader.
        let is_healthy_follower = |peer| {
            peer != status.id
                && !self.leadership.full.contains(&peer)
                && !self.leadership.with_stalled_disk.contains(&peer)
                && self.has_responded_recently(peer, status.id, now)
                && self.has_fast_disk(peer)
        };

        // The followers already use a committed change that still waits for the leader's disk.
        let newest = self.memberships.values().next_back().unwrap_or(&status.membership);
        let is_replaceable = is_quorum(&status.membership, is_healthy_follower)
            && is_quorum(newest, is_healthy_follower);

        // The stall matters only while it keeps the leader from applying committed entries.
        let must_step_down = status.role == RaftRole::Leader
            && status.disk_stalled_since.is_some()
            && status.commit > status.applied
            && is_replaceable;
        if !must_step_down || status.stop_reason.is_some() {
            self.leadership.stalled.remove(&status.id);
            return;
        }

        let stalled_since = *self.leadership.stalled.entry(status.id).or_insert(now);
        let is_in_time = now.saturating_duration_since(stalled_since) <= 2 * self.election_timeout;
        self.check(Invariant::LeaderResponds, is_in_time, || {
            format!("server {} still leads although its disk does not respond", status.id)
        });
    }

    /// Returns whether `leader` has a recent response from `peer`. `now` is the time of the
    /// leader's clock.
    fn has_responded_recently(&self, peer: NodeId, leader: NodeId, now: Instant) -> bool {
        let last = self.leadership.responses.get(&(leader, peer));
        last.is_some_and(|last| now.saturating_duration_since(*last) <= self.max_message_gap())
    }

    /// Returns whether no write of server `id` is overdue, and its last slow one was long ago.
    fn has_fast_disk(&self, id: NodeId) -> bool {
        let Some(disk) = self.leadership.disks.get(&id) else { return true };
        let elapsed = self.sim.elapsed();
        let timeout = self.election_timeout;
        !disk.is_slow
            && disk.pending_since.is_none_or(|began| elapsed - began <= timeout / 4)
            && disk.recovered_at.is_none_or(|recovered| elapsed - recovered > 12 * timeout)
    }

    /// Records a violation if a server still leads although no quorum has recently responded to it
    /// (CheckQuorum). `now` is the time of the leader's own clock.
    fn check_quorum_contact(&mut self, status: &Status, leader: Leader, now: Instant) {
        let max_silence = self.max_time_without_quorum();
        if now.saturating_duration_since(leader.grace_period_from) <= max_silence {
            return;
        }

        let id = status.id;
        let responses = &self.leadership.responses;
        let time_since_response = |peer: NodeId| {
            let last_response = responses.get(&(id, peer));
            last_response.map(|received_at| now.saturating_duration_since(*received_at))
        };
        let has_contact = |peer| {
            peer == id || time_since_response(peer).is_some_and(|silence| silence <= max_silence)
        };

        // With a slow disk, a leader may already use a newer membership than its status shows. A
        // quorum of either membership is therefore enough.
        let newest_membership = self.memberships.last_key_value().map(|(_, membership)| membership);
        // The term decides whether a witness counts as the tiebreaker between two voters.
        let reaches_quorum = |membership| self.is_quorum_in(leader.term, membership, has_contact);
        let has_quorum =
            reaches_quorum(&status.membership) || newest_membership.is_some_and(reaches_quorum);

        let last_contacts: Vec<_> = status
            .membership
            .voters()
            .map(|voter| (voter.id, time_since_response(voter.id)))
            .collect();
        self.check(Invariant::LeaderIsolated, has_quorum, || {
            format!(
                "server {id} leads in term {}, but last received messages from the voters \
                 {last_contacts:?} ago",
                leader.term
            )
        });
    }

    /// Returns how long a leader may keep its role without responses: two election timeouts and two
    /// ticks. Each recent leadership transfer adds one election timeout, because it restarts the
    /// leader's timer.
    fn max_time_without_quorum(&self) -> Duration {
        let recent_from = self.sim.elapsed().saturating_sub(10 * self.election_timeout);
        let newest_first = self.leadership.transfers.iter().rev();
        let mut transfers = newest_first.take_while(|at| **at >= recent_from).count();
        if self.leadership.starts_transfers {
            // Allow for a transfer that the leader has begun without an operator's request.
            transfers += 1;
        }
        let transfers = u32::try_from(transfers).unwrap_or(u32::MAX);
        2 * (self.election_timeout + self.max_tick) + transfers * self.election_timeout
    }

    /// Checks that a server which no longer leads in `leader.term` had a reason to lose its role.
    ///
    /// Unless an event excuses the loss, it is a violation if the server has led, and has exchanged
    /// messages with a quorum, throughout the three election timeouts before.
    fn check_lost_role(&mut self, status: &Status, leader: Leader) {
        let id = status.id;
        let Some((_, membership)) = self.memberships.last_key_value() else { return };

        if self.may_lose_role(id, leader.term) {
            return;
        }

        let lost_at = self.role_lost_at(leader.term, status.term);
        let period = lost_at.saturating_sub(3 * self.election_timeout)..lost_at;

        let had_contact =
            |peer| peer == id || self.had_steady_contact(id, peer, leader.term, &period);
        let had_to_keep_role =
            leader.leads_since <= period.start && is_quorum(membership, had_contact);
        if had_to_keep_role && let Some(reason) = self.late_election(leader.term, &period) {
            return self.excuse(Invariant::LeaderStable, reason);
        }
        self.check(Invariant::LeaderStable, !had_to_keep_role, || {
            format!(
                "server {id} led in term {} and lost its role (now {:?} in term {}), although it \
                 exchanged messages with a quorum",
                leader.term, status.role, status.term
            )
        });
    }

    /// Returns why an election after `term` may have begun in `period` with the pre-votes of an
    /// earlier outage. Raft cannot tell them from new ones.
    fn late_election(&self, term: u64, period: &Range<Duration>) -> Option<&'static str> {
        let Leadership { pre_votes, late_pre_votes, resumed, .. } = &self.leadership;
        if late_pre_votes.range(term + 1..).any(|(_, at)| *at >= period.start) {
            return Some("a granted pre-vote has arrived late");
        }

        let has_slept_on_vote = |&(_, candidate, later_term): &(NodeId, NodeId, u64)| {
            later_term > term && resumed.get(&candidate).is_some_and(|at| *at >= period.start)
        };
        pre_votes.keys().any(has_slept_on_vote).then_some("a candidate was paused")
    }

    /// Returns whether server `id`, the leader of `term`, may lose its role even while it is in
    /// contact with a quorum.
    fn may_lose_role(&self, id: NodeId, term: u64) -> bool {
        let Some((&index, membership)) = self.memberships.last_key_value() else { return true };

        let has_lost_directory = self.places.replaced.contains(&id);
        let is_membership_changing =
            membership.is_joint() || self.changes.range(index + 1..).next().is_some();
        let is_voter = membership.voters().any(|voter| voter.id == id);
        let may_step_down = self.leadership.handed_over.contains(&(id, term));
        self.leadership.is_being_removed
            || has_lost_directory
            || is_membership_changing
            || !is_voter
            || may_step_down
    }

    /// Returns when the leader of `led_term`, which is now in `current_term`, has lost its role.
    ///
    /// That was when the first server campaigned in a later term, which may be long ago. If the
    /// former leader has not reached such a term, it has stepped down just now.
    fn role_lost_at(&self, led_term: u64, current_term: u64) -> Duration {
        match self.leadership.campaigns.range(led_term + 1..).next() {
            Some((&term, &began)) if term <= current_term => began,
            _ => self.sim.elapsed(),
        }
    }

    /// Returns whether two servers have received each other's messages of `term` throughout
    /// `period`, without a long gap.
    fn had_steady_contact(
        &self,
        a: NodeId,
        b: NodeId,
        term: u64,
        period: &Range<Duration>,
    ) -> bool {
        let covers_period = |contact: &Contact| {
            contact.term == term
                && contact.first_at <= period.start
                && contact.last_at + self.max_message_gap() >= period.end
        };
        let contacts = &self.leadership.contacts;
        contacts.get(&(a, b)).is_some_and(covers_period)
            && contacts.get(&(b, a)).is_some_and(covers_period)
    }
}
