//! Judges whether the members store entries. A slow disk is a fault only if a quorum has much
//! faster ones: if all disks are slow, no other leader and no other server would do better.

use std::time::Duration;

use super::{HealthModel, Record};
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
    /// A committed entry that the member must store next.
    goal: u64,
    goal_set_at: Tick,
    /// The longest disk time that the member has recently reported.
    peak_disk_ticks: u64,
    peak_at: Tick,
    /// Whether a quorum of the other voters has much faster disks.
    is_outpaced: bool,
}

impl Replication {
    pub(super) fn new(now: Tick) -> Self {
        Self { advanced_at: now, goal_set_at: now, ..Self::default() }
    }

    /// Measures how long the leader, whose log ends at `last_index`, waits for acknowledgements.
    fn record_match(&mut self, matched: u64, last_index: u64, now: Tick) {
        let has_advanced = matched > self.matched;
        if has_advanced {
            self.last_wait = now - self.advanced_at;
        }

        // A member that has all entries does not keep the leader waiting.
        if has_advanced || matched == last_index {
            self.matched = matched;
            self.advanced_at = now;
        }
    }

    /// Makes the commit index the member's next goal, if it has reached the last one. The age of
    /// the goal reveals a member that advances, but still falls behind.
    fn renew_goal_if_reached(&mut self, matched: u64, committed: u64, now: Tick) {
        if matched >= self.goal {
            self.goal = committed;
            self.goal_set_at = now;
        }
    }
}

/// How the disk of a member compares with the disks of the other voters.
#[derive(Clone, Copy, PartialEq)]
enum DiskVerdict {
    Adequate,
    /// A quorum has shown that its disks are much faster.
    Outpaced,
    /// A quorum seems to have much faster disks, but has not shown this recently.
    Suspect {
        needs_evidence_since: Tick,
    },
}

impl HealthModel {
    /// Records when the commit index and the match index of each member have last advanced. The
    /// leader uses these times to find members that do not keep up.
    pub(in crate::core) fn handle_progress(&mut self, log: &LeaderLog<'_>) {
        let now = self.now;

        // The wait for a commit starts anew after each commit, and while no entry is pending.
        if self.committed != log.committed || log.committed == log.last {
            self.committed = log.committed;
            self.committed_at = now;
        }

        for Record { id, evidence, replication, .. } in &mut self.members {
            let matched = (log.matched)(id.to_raft());
            if matched > replication.matched {
                // An acknowledgement shows that the member's disk works. It counts for the previous
                // tick, because it may have arrived before this one.
                evidence.stored(now.saturating_sub(1));
            }
            replication.record_match(matched, log.last, now);
            replication.renew_goal_if_reached(matched, log.committed, now);
        }
    }

    /// Finds the members whose disks are much slower than those of a quorum of `voters`.
    pub(in crate::core) fn compare_disks(&mut self, voters: &Membership) {
        for slot in 0..self.members.len() {
            let record = &self.members[slot];
            let disk_ticks = self.reported_disk_ticks(record).unwrap_or_default();
            let verdict = self.judge_disk(record, disk_ticks, voters);
            let is_peak_old = !self.is_recent(Some(record.replication.peak_at), PEAK_TIMEOUTS);

            // Let the members test their disks, which confirms or refutes a suspicion.
            if let DiskVerdict::Suspect { needs_evidence_since } = verdict {
                self.want(SurveyRequest { since: needs_evidence_since, linked: Vec::new() });
            }

            let replication = &mut self.members[slot].replication;
            replication.is_outpaced = verdict == DiskVerdict::Outpaced;
            if disk_ticks >= replication.peak_disk_ticks || is_peak_old {
                replication.peak_disk_ticks = disk_ticks;
                replication.peak_at = self.now;
            }
        }
    }

    /// Records whether full disks keep the `voters` from committing.
    pub(in crate::core) fn observe_space(&mut self, voters: &Membership) {
        let is_any_full = voters.voters().any(|voter| !self.has_space(voter.id.to_raft()));
        let stores = |id| self.has_space(id) && self.responds(id);
        if is_any_full && !voters.has_majority(stores) {
            self.lacked_space_at = self.now;
        }
    }

    /// Returns whether this leader has committed none of its pending entries for `timeout`, and no
    /// full disk explains that.
    pub(crate) fn is_commit_stalled(&self, timeout: Duration) -> bool {
        self.leads()
            && self.now - self.committed_at >= self.ticks_in(timeout)
            && self.now - self.lacked_space_at >= self.ticks_in(timeout)
    }

    /// Returns whether this leader knows a quorum with much faster disks than that of a member.
    pub(crate) fn is_outpaced(&self, id: RaftId) -> bool {
        self.record(id).is_some_and(|record| record.replication.is_outpaced)
    }

    /// Judges whether a member stores new entries. Only a leader knows more than the report says.
    pub(super) fn storing(&self, record: Option<&Record>, report: Report) -> Storing {
        if report.disk_hangs {
            return Storing::Hangs;
        }
        let replication = match record {
            Some(record) if self.leads() => &record.replication,
            _ => return Storing::KeepsUp,
        };
        if replication.is_outpaced {
            return Storing::Outpaced;
        }

        // The time of two writes does not count as a delay: an entry waits for the pending write,
        // and then for its own.
        let cutoff = self.now.saturating_sub(2 * self.ticks_in(report.disk_time));
        let has_missed_goal = replication.goal_set_at + self.election_ticks <= cutoff;
        let is_stalled =
            replication.advanced_at + UNCOMMITTED_TIMEOUTS * self.election_ticks <= cutoff;
        if has_missed_goal || is_stalled { Storing::Behind } else { Storing::KeepsUp }
    }

    /// Compares the disk of a member, which needs `disk_ticks` for a write, with the disks of the
    /// other voters. A disk that seems outpaced is only suspect until recent writes confirm that.
    fn judge_disk(&self, member: &Record, disk_ticks: u64, voters: &Membership) -> DiskVerdict {
        if member.replication.is_outpaced {
            // Hysteresis: the time of an outpaced disk counts double, so the verdict does not flap.
            let stays_outpaced = self.seems_outpaced(member, 2 * disk_ticks, voters);
            return if stays_outpaced { DiskVerdict::Outpaced } else { DiskVerdict::Adequate };
        }

        if self.seems_outpaced(member, disk_ticks, voters) {
            self.verify_suspicion(member, disk_ticks, voters)
        } else {
            DiskVerdict::Adequate
        }
    }

    /// Returns whether a write of `disk_ticks` takes at least an election timeout, and a quorum is
    /// much faster. If all disks are slow, no other server would do better.
    fn seems_outpaced(&self, member: &Record, disk_ticks: u64, voters: &Membership) -> bool {
        disk_ticks >= self.election_ticks
            && self.has_quorum(voters, |peer| self.is_much_faster(peer, member, disk_ticks))
    }

    /// Judges a `slow` disk as outpaced if a quorum of faster disks has written recently: within
    /// half the duration of the slow write. An idle disk may only seem fast, because it was last
    /// measured before all disks became slow.
    fn verify_suspicion(&self, slow: &Record, disk_ticks: u64, voters: &Membership) -> DiskVerdict {
        let since = self.now.saturating_sub(disk_ticks / 2);
        let is_proven_faster = |peer: &Record| {
            self.is_much_faster(peer, slow, disk_ticks) && self.has_proven_disk(peer, slow, since)
        };
        if self.has_quorum(voters, is_proven_faster) {
            DiskVerdict::Outpaced
        } else {
            DiskVerdict::Suspect { needs_evidence_since: since }
        }
    }

    /// Returns whether `peer` responds, and writes `OUTPACE_FACTOR` times as fast as the `slow`
    /// member, which needs `disk_ticks`.
    fn is_much_faster(&self, peer: &Record, slow: &Record, disk_ticks: u64) -> bool {
        peer.id != slow.id
            && self.responds(peer.id.to_raft())
            && OUTPACE_FACTOR * self.ticks_per_write(peer) <= disk_ticks
    }

    /// Returns whether `peer` has completed a write from the tick `since` on. A peer without health
    /// reports does not test its disk, so it must instead have an entry that `slow` lacks.
    fn has_proven_disk(&self, peer: &Record, slow: &Record, since: Tick) -> bool {
        let has_report = self.reported_disk_ticks(peer).is_some();
        if has_report {
            peer.evidence.has_stored(since)
        } else {
            peer.replication.matched > slow.replication.matched
        }
    }

    /// Returns whether the voters that count are a quorum. A witness always counts.
    fn has_quorum(&self, voters: &Membership, counts: impl Fn(&Record) -> bool) -> bool {
        let witness = voters.witness();
        voters.has_majority(|id| Some(id) == witness || self.record(id).is_some_and(&counts))
    }

    /// Returns the ticks that a member needs for a write. Without a report, its acknowledgements
    /// show this.
    fn ticks_per_write(&self, record: &Record) -> u64 {
        let Replication { advanced_at, last_wait, peak_disk_ticks, .. } = record.replication;
        match self.reported_disk_ticks(record) {
            // On busy shared storage, one quick fsync is luck.
            Some(disk_ticks) => disk_ticks.max(peak_disk_ticks),
            None => last_wait.max(self.now - advanced_at),
        }
    }

    fn reported_disk_ticks(&self, record: &Record) -> Option<u64> {
        let report = self.report(record)?;
        Some(self.ticks_in(report.disk_time))
    }
}

/// How many times as fast the other disks must be. Equal disks differ, too, because a write that
/// begins a segment needs several fsyncs.
const OUTPACE_FACTOR: u64 = 4;
/// The election timeouts after which a member is behind although no quorum has the entry either.
const UNCOMMITTED_TIMEOUTS: u64 = 5;
/// The election timeouts for which a slow fsync keeps a disk from counting as fast.
const PEAK_TIMEOUTS: u64 = 10;
