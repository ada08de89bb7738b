//! The one record of full disks.
//!
//! Two messages feed it. `SpaceMessage` announces each shortage at once, even a brief one, so that
//! the leader accepts only commands that a quorum can store. The periodic [`Report`] says whether
//! the shortage lasts, and only then does the member count as unhealthy.

use super::{HealthModel, REPORT_TIMEOUTS, Record};
use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::transport::health::Report;

/// The disk of a member that has no space for further commands.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FullDisk {
    pub(crate) details: DiskDetails,
    /// Whether the shortage is more than the usual wait for a snapshot.
    pub(crate) is_lasting: bool,
    /// Whether a `SpaceMessage` has announced the shortage, and not only a report.
    is_announced: bool,
    /// The tick of the last message that has confirmed the shortage.
    confirmed_at: Tick,
}

/// What a full member has announced about its disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskDetails {
    /// Whether a pending compaction may free enough space.
    pub(crate) is_compacting: bool,
    /// What the member can still store if the leader needs it: half of its free space.
    pub(crate) spare_bytes: u64,
    /// The size of its newest snapshot, or of a larger attempt that failed. 0 if that is unknown.
    pub(crate) snapshot_bytes: u64,
}

impl HealthModel {
    /// Records that a member has announced a shortage.
    pub(crate) fn handle_disk_full(&mut self, from: RaftId, details: DiskDetails) {
        let is_lasting = !self.has_space(from);
        self.update(from, |record, now| {
            record.full_disk =
                Some(FullDisk { details, is_lasting, is_announced: true, confirmed_at: now });
        });
    }

    /// Records that a member has announced the end of its shortage.
    pub(crate) fn handle_space_available(&mut self, from: RaftId) {
        self.update(from, |record, _| record.full_disk = None);
    }

    /// Records what a report says about the space of its sender.
    pub(super) fn handle_reported_space(&mut self, from: RaftId, report: Report) {
        let known = self.full_disk(from).unwrap_or_default();
        let full_disk = if report.is_full {
            Some(FullDisk { is_lasting: true, confirmed_at: self.now, ..known })
        } else if known.is_announced {
            // Reports omit a brief shortage, so they cannot end one that was announced.
            Some(FullDisk { is_lasting: false, ..known })
        } else {
            None
        };
        self.update(from, |record, _| record.full_disk = full_disk);
    }

    /// Returns the disk of another member, if it cannot store commands at the moment.
    pub(crate) fn full_disk(&self, id: RaftId) -> Option<FullDisk> {
        self.current_shortage(self.record(id)?)
    }

    /// Returns whether any other member has a [`full_disk`](Self::full_disk).
    pub(crate) fn has_full_peer(&self) -> bool {
        self.members.iter().any(|record| self.current_shortage(record).is_some())
    }

    /// Returns `false` if a member, or this server, has a lasting shortage.
    pub(super) fn has_space(&self, id: RaftId) -> bool {
        let Some(disk) = self.record(id).and_then(|record| record.full_disk) else { return true };
        !disk.is_lasting || !self.is_recent(Some(disk.confirmed_at), REPORT_TIMEOUTS)
    }

    fn current_shortage(&self, record: &Record) -> Option<FullDisk> {
        let disk = record.full_disk?;
        let is_peer = record.id.to_raft() != self.own_id;
        // A full member repeats its announcement with each heartbeat, but announces the end only
        // once. That message may be lost.
        let is_confirmed = self.is_recent(Some(disk.confirmed_at), 1);
        (is_peer && is_confirmed).then_some(disk)
    }
}

#[cfg(test)]
mod tests {
    use super::DiskDetails;
    use std::time::Duration;

    use super::*;
    use crate::membership::{Member, Membership};

    const LEADER: RaftId = RaftId(1);
    const FOLLOWER: RaftId = RaftId(2);
    const COMPACTING: DiskDetails =
        DiskDetails { is_compacting: true, spare_bytes: 0, snapshot_bytes: 0 };
    const ELECTION_TICKS: usize = 20;

    fn model() -> HealthModel {
        let mut model = HealthModel::new(LEADER, Duration::from_millis(50), ELECTION_TICKS);
        let voters = [Member::voter(1.into(), "a"), Member::voter(2.into(), "b")];
        model.handle_membership(&Membership::first(voters));
        model
    }

    fn report(model: &mut HealthModel, from: RaftId, is_full: bool) {
        model.handle_report(from, Report { is_full, ..Report::default() });
    }

    fn pass_election_timeout(model: &mut HealthModel) {
        for _ in 0..ELECTION_TICKS {
            model.handle_tick(1, Some(LEADER));
        }
    }

    #[test]
    fn brief_shortage_holds_back_commands_but_is_no_fault() {
        let mut model = model();
        model.handle_disk_full(FOLLOWER, COMPACTING);
        report(&mut model, FOLLOWER, false);

        assert!(model.full_disk(FOLLOWER).is_some_and(|disk| disk.details.is_compacting));
        assert!(model.of(FOLLOWER).has_space);
    }

    #[test]
    fn both_messages_change_the_same_record() {
        let mut model = model();
        report(&mut model, FOLLOWER, true);
        assert!(model.has_full_peer());

        model.handle_disk_full(FOLLOWER, COMPACTING);
        assert!(!model.of(FOLLOWER).has_space);

        model.handle_space_available(FOLLOWER);
        assert!(model.of(FOLLOWER).has_space && !model.has_full_peer());
    }

    #[test]
    fn shortage_expires_if_its_end_is_not_announced() {
        let mut model = model();
        report(&mut model, FOLLOWER, true);

        pass_election_timeout(&mut model);
        assert!(!model.has_full_peer());

        pass_election_timeout(&mut model);
        assert!(model.of(FOLLOWER).has_space);
    }

    #[test]
    fn next_report_corrects_one_that_has_arrived_late() {
        let mut model = model();
        model.handle_space_available(FOLLOWER);
        report(&mut model, FOLLOWER, true);
        report(&mut model, FOLLOWER, false);

        assert!(!model.has_full_peer());
    }

    #[test]
    fn report_does_not_revive_an_expired_compaction() {
        let mut model = model();
        model.handle_disk_full(FOLLOWER, COMPACTING);
        pass_election_timeout(&mut model);
        report(&mut model, FOLLOWER, true);

        assert!(model.full_disk(FOLLOWER).is_some_and(|disk| !disk.details.is_compacting));
    }

    #[test]
    fn full_leader_is_no_full_peer() {
        let mut model = model();
        report(&mut model, LEADER, true);

        assert!(!model.of(LEADER).has_space && !model.has_full_peer());
    }
}
