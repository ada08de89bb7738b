//! The one model of health: whether each member responds, stores, applies or is leaving, and when
//! it was last heard from. `docs/architecture.md` lists which decision needs which property.
//!
//! A leader knows all members, and a follower usually only its leader. The engine feeds the model
//! with the messages of Raft, and `src/driver/health` with the reports of the members. `storing.rs`
//! compares the disks, `space.rs` knows the full ones, `silence.rs` finds lasting silence for
//! operators, and `survey.rs` collects evidence for checks that permit something.

use std::cmp::Reverse;
use std::time::Duration;

mod silence;
mod space;
mod storing;
mod survey;

use self::silence::Silence;
pub(crate) use self::space::FullDisk;
pub(super) use self::storing::LeaderLog;
use self::storing::Replication;
use self::survey::Evidence;
use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::common::version::Version;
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
    /// The term and the leader at the last tick.
    leadership: (u64, Option<RaftId>),
    /// The tick at which `leadership` has changed.
    leader_since: Tick,
    /// The commit index, and the last tick at which it has advanced or no entry was pending.
    commit: (u64, Tick),
    /// The index of the membership from which `members` is.
    membership_index: u64,
    /// Sorted by their Raft ids.
    members: Vec<Record>,
    is_majority_lost: bool,
    /// The tests that the members must run.
    wanted: Option<SurveyRequest>,
}

#[derive(Debug)]
struct Record {
    id: NodeId,
    /// The version in the entry of the member.
    announced: u32,
    release: Release,
    heard_at: Option<Tick>,
    responded_at: Option<Tick>,
    /// The tick at which the member has announced its shutdown.
    left_at: Option<Tick>,
    /// The last report, and the tick of its arrival.
    report: Option<(Report, Tick)>,
    full_disk: Option<FullDisk>,
    evidence: Evidence,
    replication: Replication,
    silence: Silence,
}

/// What a member is able to report. Silence never proves that its release is old.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Release {
    /// It sends reports, or is not known to lack them.
    Current,
    /// It has announced 0.1.0, which responds to no probe.
    First,
    /// It has responded like 0.1.1 to 0.1.3, with only its applied position.
    Old,
}

impl HealthModel {
    pub(super) fn new(own_id: RaftId, tick: Duration, election_ticks: usize) -> Self {
        Self {
            own_id,
            tick,
            election_ticks: election_ticks as u64,
            now: Tick::START,
            leadership: (0, None),
            leader_since: Tick::START,
            commit: (0, Tick::START),
            membership_index: 0,
            members: Vec::new(),
            is_majority_lost: false,
            wanted: None,
        }
    }

    pub(super) fn handle_membership(&mut self, membership: &Membership) {
        if std::mem::replace(&mut self.membership_index, membership.index) == membership.index {
            return;
        }
        let ids: Vec<NodeId> = membership.all_members().map(|member| member.id).collect();
        self.members.retain(|record| ids.contains(&record.id));
        self.members.reserve_exact(ids.len().saturating_sub(self.members.len()));
        for Member { id, version, .. } in membership.all_members() {
            let at = self.position(id.to_raft()).unwrap_or_else(|at| {
                self.members.insert(at, Record::new(*id, self.now));
                at
            });
            let record = &mut self.members[at];
            record.evidence.retain_links(|peer| membership.by_raft_id(peer).is_some());
            if std::mem::replace(&mut record.announced, version.kontiki) != version.kontiki {
                let is_first = version.kontiki == Version::FIRST.kontiki;
                record.release = if is_first { Release::First } else { Release::Current };
            }
        }
    }

    pub(super) fn handle_tick(&mut self, term: u64, leader: Option<RaftId>) {
        self.now += 1;
        if std::mem::replace(&mut self.leadership, (term, leader)) == (term, leader) {
            return;
        }
        (self.leader_since, self.commit.1) = (self.now.saturating_sub(1), self.now);
        for record in &mut self.members {
            record.replication = Replication::new(self.now);
            if leader == Some(record.id.to_raft()) {
                // A leader ignores requests for votes.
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
        self.update(from, |record, now| match is_response {
            true => record.responded(now),
            false => record.heard_at = Some(now),
        });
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
    pub(crate) fn handle_report(&mut self, from: RaftId, report: Report, release: Release) {
        self.update(from, |record, now| {
            (record.report, record.release) = (Some((report, now)), release);
            record.note_space(report, now);
        });
    }

    pub(crate) fn handle_shutdown(&mut self, id: RaftId) {
        self.update(id, |record, now| record.left_at = Some(now));
    }

    /// Returns the health of a member. Other servers do not respond.
    pub(crate) fn of(&self, id: RaftId) -> MemberHealth {
        let record = self.record(id);
        let report = record.and_then(|record| self.report(record)).unwrap_or_default();
        // The last messages before the shutdown may arrive after the announcement.
        let is_leaving = |one: &Record| {
            one.left_at.is_some_and(|at| one.heard_at <= Some(at + self.election_ticks / 4))
        };
        MemberHealth {
            responds: self.responds(id),
            storing: self.storing(record, report),
            has_space: self.has_space(id),
            applies: !report.lags,
            is_leaving: id != self.own_id && record.is_some_and(is_leaving),
        }
    }

    /// Returns whether a round trip to a member has ended within an election timeout.
    pub(crate) fn responds(&self, id: RaftId) -> bool {
        id == self.own_id || self.record(id).is_some_and(|one| self.is_recent(one.responded_at, 1))
    }

    /// Returns whether any message of a member has arrived within an election timeout.
    pub(crate) fn is_heard(&self, id: RaftId) -> bool {
        id == self.own_id || self.record(id).is_some_and(|one| self.is_recent(one.heard_at, 1))
    }

    /// Returns the ticks since any message of a member, or since the start of this node.
    pub(crate) fn unheard_ticks(&self, id: RaftId) -> u64 {
        self.ticks_since(id, |record| record.heard_at)
    }

    /// Returns the ticks since the last round trip to a member, or since the start of this node.
    pub(crate) fn unresponsive_ticks(&self, id: RaftId) -> u64 {
        self.ticks_since(id, |record| record.responded_at)
    }

    pub(crate) fn release(&self, id: RaftId) -> Release {
        self.record(id).map_or(Release::Current, |record| record.release)
    }

    /// Returns whether a member has recently sent a report, which 0.1.3 and earlier never do.
    pub(super) fn has_reported(&self, id: RaftId) -> bool {
        let record = self.record(id).filter(|record| record.release == Release::Current);
        record.is_some_and(|record| self.report(record).is_some())
    }

    /// Orders the voters that could replace this leader. `matched` is the end of a voter's log.
    pub(super) fn rank_as_successor(&self, voter: &Member, matched: u64) -> impl Ord + use<> {
        let id = voter.id.to_raft();
        let (health, silence) = (self.of(id), self.unresponsive_ticks(id));
        let fitness = (health.works(), health.acknowledges(), health.responds);
        // A voter that has missed a heartbeat may just have failed.
        let missed = silence / (self.election_ticks / 4).max(1);
        (fitness, matched, Reverse(missed), voter.priority, Reverse(silence))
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
        self.leadership.1 == Some(self.own_id)
    }

    fn report(&self, record: &Record) -> Option<Report> {
        let (report, at) = record.report?;
        self.is_recent(Some(at), REPORT_TIMEOUTS).then_some(report)
    }

    fn is_recent(&self, at: Option<Tick>, timeouts: u64) -> bool {
        at.is_some_and(|at| self.now - at < timeouts * self.election_ticks)
    }

    fn ticks_since(&self, id: RaftId, at: fn(&Record) -> Option<Tick>) -> u64 {
        let at = self.record(id).and_then(at).unwrap_or_default();
        if id == self.own_id { 0 } else { self.now - at }
    }

    fn update(&mut self, id: RaftId, change: impl FnOnce(&mut Record, Tick)) {
        if let Ok(at) = self.position(id) {
            change(&mut self.members[at], self.now);
        }
    }

    fn record(&self, id: RaftId) -> Option<&Record> {
        self.position(id).ok().map(|at| &self.members[at])
    }

    fn position(&self, id: RaftId) -> Result<usize, usize> {
        self.members.binary_search_by_key(&id, |record| record.id.to_raft())
    }
}

impl Record {
    fn new(id: NodeId, now: Tick) -> Self {
        Self {
            id,
            announced: 0,
            release: Release::Current,
            heard_at: None,
            responded_at: None,
            left_at: None,
            report: None,
            full_disk: None,
            evidence: Evidence::default(),
            replication: Replication::new(now),
            silence: Silence::default(),
        }
    }

    fn responded(&mut self, now: Tick) {
        (self.heard_at, self.responded_at) = (Some(now), Some(now));
        self.silence.end();
    }
}

/// The number of election timeouts for which a report counts. Four reports are sent in this time.
const REPORT_TIMEOUTS: u64 = 2;
