//! Judges whether the members store entries. A slow disk is a fault only if a quorum has much
//! faster ones: if all disks are slow, no other leader and no other server would do better.

use super::{HealthModel, Record, Release};
use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::membership::Membership;
use crate::transport::health::{Report, Storing, SurveyRequest};

/// The log of a leader at a tick.
pub(in crate::core) struct LeaderLog<'a> {
    pub(in crate::core) committed: u64,
    pub(in crate::core) last: u64,
    /// Returns the last entry that a member has acknowledged.
    pub(in crate::core) matched: &'a dyn Fn(RaftId) -> u64,
}

/// What the current leader has observed of a member's log.
#[derive(Debug, Default)]
pub(super) struct Replication {
    matched: u64,
    /// The last tick at which the member has acknowledged a new entry, or had all entries.
    advanced_at: Tick,
    /// The ticks that its last acknowledgement took.
    last_wait: u64,
    /// A committed entry that the member must store next, and the tick at which it was chosen.
    round: (u64, Tick),
    /// The longest recent time of its disk, and the tick of that report.
    peak: (u64, Tick),
    is_outpaced: bool,
}

impl Replication {
    pub(super) fn new(now: Tick) -> Self {
        Self { advanced_at: now, round: (0, now), ..Self::default() }
    }
}

impl HealthModel {
    /// Records the progress of the members. Only a leader calls this.
    pub(in crate::core) fn handle_progress(&mut self, log: &LeaderLog<'_>) {
        let now = self.now;
        if self.commit.0 != log.committed || log.committed == log.last {
            self.commit = (log.committed, now);
        }
        for Record { id, evidence, replication: it, .. } in &mut self.members {
            let matched = (log.matched)(id.to_raft());
            if matched > it.matched {
                // The acknowledgement may have arrived before this tick.
                evidence.stored(now.saturating_sub(1));
                it.last_wait = now - it.advanced_at;
            }
            if matched > it.matched || matched == log.last {
                (it.matched, it.advanced_at) = (matched, now);
            }
            if matched >= it.round.0 {
                it.round = (log.committed, now);
            }
        }
    }

    /// Finds the members whose disks are much slower than those of a quorum of `voters`.
    pub(in crate::core) fn compare_disks(&mut self, voters: &Membership) {
        for at in 0..self.members.len() {
            let record = &self.members[at];
            let (id, was_outpaced) = (record.id.to_raft(), record.replication.is_outpaced);
            let time = self.reported_disk_ticks(record).unwrap_or_default();
            // With the same limits in both directions, the judgement would flap.
            let weighed = if was_outpaced { 2 * time } else { time };
            let is_faster = |other: &Record| {
                let other_id = other.id.to_raft();
                other_id != id && self.responds(other_id) && FACTOR * self.pace(other) <= weighed
            };
            // The speed of an idle disk may be from before all disks became slow.
            let since = self.now.saturating_sub(time / 2);
            let is_proven = |other: &Record| match self.reported_disk_ticks(other) {
                Some(_) => other.evidence.has_stored(since),
                // It runs no test, so the entry for which the slow disk waits is all evidence.
                None => other.replication.matched > record.replication.matched,
            };
            let is_quorum = |counts: &dyn Fn(&Record) -> bool| {
                let witness = voters.witness();
                voters.has_majority(|id| Some(id) == witness || self.record(id).is_some_and(counts))
            };
            let is_suspect = weighed >= self.election_ticks && is_quorum(&is_faster);
            let is_outpaced =
                is_suspect && (was_outpaced || is_quorum(&|one| is_faster(one) && is_proven(one)));
            if is_suspect && !is_outpaced {
                self.want(SurveyRequest { since, linked: Vec::new() });
            }
            let is_peak_old =
                !self.is_recent(Some(self.members[at].replication.peak.1), PEAK_TIMEOUTS);
            let it = &mut self.members[at].replication;
            it.is_outpaced = is_outpaced;
            if time >= it.peak.0 || is_peak_old {
                it.peak = (time, self.now);
            }
        }
    }

    /// Returns whether this leader knows a quorum with much faster disks than that of a member.
    pub(crate) fn is_outpaced(&self, id: RaftId) -> bool {
        self.record(id).is_some_and(|record| record.replication.is_outpaced)
    }

    pub(super) fn storing(&self, record: Option<&Record>, report: Report) -> Storing {
        // An entry waits for the pending write, and then for its own.
        let excused = self.now.saturating_sub(2 * self.ticks_in(report.disk_time));
        let is_behind = |it: &Replication| {
            it.round.1 + self.election_ticks <= excused
                || it.advanced_at + UNCOMMITTED_TIMEOUTS * self.election_ticks <= excused
        };
        match record.filter(|_| self.leads()).map(|record| &record.replication) {
            _ if report.disk_hangs => Storing::Hangs,
            Some(it) if it.is_outpaced => Storing::Outpaced,
            Some(it) if is_behind(it) => Storing::Behind,
            _ => Storing::KeepsUp,
        }
    }

    /// Returns the ticks that a member needs for a write. Without a report, its acknowledgements
    /// show this.
    fn pace(&self, record: &Record) -> u64 {
        let Replication { advanced_at, last_wait, peak, .. } = record.replication;
        match self.reported_disk_ticks(record) {
            // On busy shared storage, one quick fsync is luck.
            Some(time) => time.max(peak.0),
            None => last_wait.max(self.now - advanced_at),
        }
    }

    fn reported_disk_ticks(&self, record: &Record) -> Option<u64> {
        let report = self.report(record).filter(|_| record.release == Release::Current)?;
        Some(self.ticks_in(report.disk_time))
    }
}

/// How many times as fast the other disks must be. Equal disks differ, too, because a write that
/// begins a segment needs several fsyncs.
const FACTOR: u64 = 4;
/// The election timeouts after which a member is behind although no quorum has the entry either.
const UNCOMMITTED_TIMEOUTS: u64 = 5;
/// The election timeouts for which a slow fsync keeps a disk from counting as fast.
const PEAK_TIMEOUTS: u64 = 10;
