//! The one model of health: whether each member responds, stores, applies or is leaving, and when
//! it was last heard from.
//!
//! A leader knows all members, and a follower usually only its leader. The engine feeds the model
//! with the messages of Raft, and `src/driver/features/health` with the reports of the members.
//! `storing.rs` compares the disks, `space.rs` knows the full ones, `silence.rs` finds lasting
//! silence for operators, and `survey.rs` collects evidence for checks that permit something.
//!
//! | property | meaning |
//! |---|---|
//! | heard from | any message has arrived |
//! | responds | a round trip has ended within an election timeout |
//! | stores | it *acknowledges* new entries, not much more slowly than a quorum, and has *space* |
//! | applies | its state machine neither hangs nor is far behind the others |
//! | leaving | it has announced its shutdown |
//!
//! A member is **healthy** (it *works*, in the names of this module) if it responds, stores and
//! applies, and is not leaving. Followers and their leader exchange reports twice in each election
//! timeout, unless their group sleeps. In an idle cluster, a hung disk or a broken link could go
//! unnoticed. A check that permits a risky step therefore runs a **survey**, in which the members
//! test their disks and links.
//!
//! # What each decision needs
//!
//! - `may_stop`, and a change of the voters (`src/core/guard.rs`): a survey shows that a quorum of
//!   the remaining voters is healthy. To replace an unhealthy voter while no quorum is healthy, the
//!   remaining voters need only respond and acknowledge.
//! - The tolerated failures in the status: a survey shows that the member is healthy.
//! - `/ready` and `raft.isReady`: the leader responds, and this server acknowledges and applies
//!   about as fast as the others.
//! - A successor of the leader: the member responds, is not leaving, and has no hung disk. A
//!   healthy one is preferred.
//! - A preferred leader: the member is healthy.
//! - A leader steps down because of its disk: its write or read is stalled, and a quorum of the
//!   others stores four times as fast. `src/driver/leadership/step_down.rs` lists all reasons.
//! - Log compaction, sleep, `Status::silent`, `raft.peer.isSilent` and Nomad's `Healthy`: the
//!   member responds.
//! - Automatic removals and replacements: the member is not heard from, and the check for a change
//!   of the voters passes.
//! - Nomad's `LastContact` and `SerfStatus`, and addresses that have moved: the member is heard
//!   from.
//!
//! A pair with a witness judges the other server by stricter rules (`src/core/witness/partner.rs`).
//! Sleeping groups exchange no reports, so their `Host` tracks which servers it has heard from
//! (`src/host/link/servers.rs`). `/live` concerns only the local process.

use std::cmp::Reverse;
use std::time::Duration;

mod silence;
mod space;
mod storing;
mod survey;

use self::silence::Silence;
pub(crate) use self::space::{DiskDetails, FullDisk};
pub(super) use self::storing::LeaderLog;
use self::storing::Replication;
use self::survey::Evidence;
use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::membership::{Member, Membership};
use crate::transport::RaftKind;
use crate::transport::health::{MemberHealth, Report, SurveyRequest};

/// What this server knows about the members, including itself.
#[derive(Debug)]
pub(crate) struct HealthModel {
    own_id: RaftId,
    tick: Duration,
    election_ticks: u64,
    now: Tick,
    /// The term at the last tick.
    term: u64,
    /// The leader at the last tick.
    leader: Option<RaftId>,
    /// The tick at which the term or the leader last changed.
    leader_since: Tick,
    /// The commit index that this server last observed as the leader.
    committed: u64,
    /// The last tick at which the commit index advanced, or no entry was pending.
    committed_at: Tick,
    /// The last tick at which full disks prevented a quorum.
    lacked_space_at: Tick,
    /// The index of the membership that `members` reflects.
    membership_index: u64,
    /// Sorted by their Raft ids.
    members: Vec<Record>,
    is_majority_lost: bool,
    /// The tests that the members must run.
    wanted: Option<SurveyRequest>,
}

/// What this server knows about one member.
#[derive(Debug)]
struct Record {
    id: NodeId,
    heard_at: Option<Tick>,
    responded_at: Option<Tick>,
    /// The tick at which the member has announced its shutdown.
    left_at: Option<Tick>,
    /// The last report, and the tick of its arrival.
    report: Option<(Report, Tick)>,
    full_disk: Option<FullDisk>,
    has_corrupt_files: bool,
    evidence: Evidence,
    replication: Replication,
    silence: Silence,
}

impl HealthModel {
    pub(super) fn new(own_id: RaftId, tick: Duration, election_ticks: usize) -> Self {
        Self {
            own_id,
            tick,
            election_ticks: election_ticks as u64,
            now: Tick::START,
            term: 0,
            leader: None,
            leader_since: Tick::START,
            committed: 0,
            committed_at: Tick::START,
            lacked_space_at: Tick::START,
            membership_index: 0,
            members: Vec::new(),
            is_majority_lost: false,
            wanted: None,
        }
    }

    /// Adds and removes records, so that there is one for each member.
    pub(super) fn handle_membership(&mut self, membership: &Membership) {
        if self.membership_index == membership.index {
            return;
        }
        self.membership_index = membership.index;

        // Forget the servers that have left.
        let ids: Vec<NodeId> = membership.all_members().map(|member| member.id).collect();
        self.members.retain(|record| ids.contains(&record.id));
        self.members.reserve_exact(ids.len().saturating_sub(self.members.len()));

        for member in membership.all_members() {
            let record = self.record_or_insert(member.id);
            record.evidence.retain_links(|peer| membership.by_raft_id(peer).is_some());
        }
    }

    /// Advances the time. In a new term or under a new leader, replication is observed afresh.
    pub(super) fn handle_tick(&mut self, term: u64, leader: Option<RaftId>) {
        self.now += 1;
        if self.term == term && self.leader == leader {
            return;
        }

        self.term = term;
        self.leader = leader;
        self.leader_since = self.now.saturating_sub(1);
        self.committed_at = self.now;

        for record in &mut self.members {
            record.replication = Replication::new(self.now);
            if leader == Some(record.id.to_raft()) {
                // A leader ignores requests for votes, so the missing responses prove nothing.
                record.silence.end();
            }
        }
    }

    /// Records a message of the Raft algorithm. Only a response proves a round trip: a server that
    /// receives nothing still sends requests for votes.
    pub(super) fn handle_message(&mut self, from: RaftId, kind: RaftKind) {
        use RaftKind::{AppendResponse, HeartbeatResponse, PreVoteResponse, VoteResponse};
        let is_response =
            matches!(kind, AppendResponse | HeartbeatResponse | PreVoteResponse | VoteResponse);
        if is_response {
            self.update(from, Record::responded);
        } else {
            self.handle_heard(from);
        }
    }

    /// Records any other message.
    pub(super) fn handle_heard(&mut self, from: RaftId) {
        self.update(from, |record, now| record.heard_at = Some(now));
    }

    /// Records the response to a request or a probe. It is no use to a leader, whose quorum needs
    /// responses to heartbeats.
    pub(crate) fn handle_response(&mut self, from: RaftId) {
        if !self.leads() {
            self.update(from, Record::responded);
        }
    }

    /// Records a report of a member, or of this server.
    pub(crate) fn handle_report(&mut self, from: RaftId, report: Report) {
        self.update(from, |record, now| record.report = Some((report, now)));
        self.handle_reported_space(from, report);
    }

    pub(crate) fn handle_corruption(&mut self, id: RaftId, has_corrupt_files: bool) {
        self.update(id, |record, _| record.has_corrupt_files = has_corrupt_files);
    }

    pub(crate) fn handle_shutdown(&mut self, id: RaftId) {
        self.update(id, |record, now| record.left_at = Some(now));
    }

    /// Returns the health of a member. A server that is no member counts as not responding.
    pub(crate) fn of(&self, id: RaftId) -> MemberHealth {
        let record = self.record(id);
        let report = record.and_then(|record| self.report(record)).unwrap_or_default();
        MemberHealth {
            responds: self.responds(id),
            storing: self.storing(record, report),
            has_space: self.has_space(id),
            applies: !report.lags,
            is_leaving: id != self.own_id && record.is_some_and(|record| self.is_leaving(record)),
        }
    }

    /// Returns whether a round trip to a member has ended within an election timeout.
    pub(crate) fn responds(&self, id: RaftId) -> bool {
        id == self.own_id
            || self.record(id).is_some_and(|record| self.is_recent(record.responded_at, 1))
    }

    /// Returns whether any message of a member has arrived within an election timeout.
    pub(crate) fn is_heard(&self, id: RaftId) -> bool {
        id == self.own_id
            || self.record(id).is_some_and(|record| self.is_recent(record.heard_at, 1))
    }

    /// Returns the ticks since any message of a member, or since the start of this node.
    pub(crate) fn unheard_ticks(&self, id: RaftId) -> u64 {
        self.ticks_since(id, |record| record.heard_at)
    }

    /// Returns the ticks since the last round trip to a member, or since the start of this node.
    pub(crate) fn unresponsive_ticks(&self, id: RaftId) -> u64 {
        self.ticks_since(id, |record| record.responded_at)
    }

    /// Returns the lowest applied position that a healthy member has reported.
    pub(crate) fn least_applied(&self) -> Option<u64> {
        let working = self.members.iter().filter(|record| self.of(record.id.to_raft()).works());
        working.filter_map(|record| self.report(record)).map(|report| report.applied).min()
    }

    /// Returns whether a member has recently sent a report.
    pub(super) fn has_reported(&self, id: RaftId) -> bool {
        self.record(id).is_some_and(|record| self.report(record).is_some())
    }

    /// Returns a key that is greatest for the voter that is best suited to replace this leader.
    /// `matched` is the last entry that the voter has acknowledged.
    pub(super) fn rank_as_successor(&self, voter: &Member, matched: u64) -> impl Ord + use<> {
        let id = voter.id.to_raft();
        let health = self.of(id);
        let fitness = (health.works(), health.acknowledges(), health.responds);

        // A voter that has missed a heartbeat may just have failed.
        let silent_ticks = self.unresponsive_ticks(id);
        let missed_heartbeats = silent_ticks / (self.election_ticks / 4).max(1);

        // The criteria, from the most to the least important.
        (fitness, matched, Reverse(missed_heartbeats), voter.priority, Reverse(silent_ticks))
    }

    /// Returns the current tick.
    pub(crate) fn now(&self) -> Tick {
        self.now
    }

    pub(crate) fn election_ticks(&self) -> u64 {
        self.election_ticks
    }

    /// Returns whether this server has led for less than an election timeout. Followers do not talk
    /// to each other, so it may not have heard of all of them yet.
    pub(super) fn is_new_leader(&self) -> bool {
        !self.leads() || self.is_recent(Some(self.leader_since), 1)
    }

    /// Converts a time to ticks, at most so many that sums cannot overflow.
    pub(crate) fn ticks_in(&self, time: Duration) -> u64 {
        u32::try_from(time.as_nanos() / self.tick.as_nanos()).unwrap_or(u32::MAX).into()
    }

    fn leads(&self) -> bool {
        self.leader == Some(self.own_id)
    }

    /// Returns whether a member has announced its shutdown, and has not returned since.
    fn is_leaving(&self, record: &Record) -> bool {
        let Some(left_at) = record.left_at else { return false };
        // The last messages before the shutdown may arrive after the announcement.
        let grace_end = left_at + self.election_ticks / 4;
        record.heard_at.is_none_or(|heard_at| heard_at <= grace_end)
    }

    /// Returns the last report of a member, unless it is outdated.
    fn report(&self, record: &Record) -> Option<Report> {
        let (report, received_at) = record.report?;
        self.is_recent(Some(received_at), REPORT_TIMEOUTS).then_some(report)
    }

    /// Returns whether an event has happened within this number of election timeouts.
    fn is_recent(&self, event: Option<Tick>, timeouts: u64) -> bool {
        event.is_some_and(|tick| self.now - tick < timeouts * self.election_ticks)
    }

    fn ticks_since(&self, id: RaftId, event: fn(&Record) -> Option<Tick>) -> u64 {
        if id == self.own_id {
            return 0;
        }
        self.now - self.record(id).and_then(event).unwrap_or(Tick::START)
    }

    fn update(&mut self, id: RaftId, change: impl FnOnce(&mut Record, Tick)) {
        if let Ok(slot) = self.position(id) {
            change(&mut self.members[slot], self.now);
        }
    }

    fn record_or_insert(&mut self, id: NodeId) -> &mut Record {
        let slot = match self.position(id.to_raft()) {
            Ok(slot) => slot,
            Err(slot) => {
                self.members.insert(slot, Record::new(id, self.now));
                slot
            }
        };
        &mut self.members[slot]
    }

    fn record(&self, id: RaftId) -> Option<&Record> {
        self.position(id).ok().map(|slot| &self.members[slot])
    }

    fn position(&self, id: RaftId) -> Result<usize, usize> {
        self.members.binary_search_by_key(&id, |record| record.id.to_raft())
    }
}

impl Record {
    fn new(id: NodeId, now: Tick) -> Self {
        Self {
            id,
            heard_at: None,
            responded_at: None,
            left_at: None,
            report: None,
            full_disk: None,
            has_corrupt_files: false,
            evidence: Evidence::default(),
            replication: Replication::new(now),
            silence: Silence::default(),
        }
    }

    fn responded(&mut self, now: Tick) {
        self.heard_at = Some(now);
        self.responded_at = Some(now);
        self.silence.end();
    }
}

/// The number of election timeouts for which a report counts. Four reports are sent in this time.
const REPORT_TIMEOUTS: u64 = 2;

#[cfg(test)]
impl HealthModel {
    /// Asserts that exactly the members have records.
    pub(super) fn assert_same_members(&self, membership: &Membership) {
        for member in membership.all_members() {
            assert!(self.record(member.id.to_raft()).is_some(), "{member:?} has no record");
        }
        for record in &self.members {
            assert!(membership.by_raft_id(record.id.to_raft()).is_some(), "{record:?} remains");
        }
    }
}
