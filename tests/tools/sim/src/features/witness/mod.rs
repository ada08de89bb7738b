//! Two voters and a witness.
//!
//! The store of the witness is a part of the world. At each moment, the checker compares its record
//! with the disks of the servers, so a wrong record is found before a second fault makes use of it.

mod end;
mod faults;
mod plan;
mod store;

use std::sync::Arc;

use kontiki::{Membership, WitnessStatus};

pub use self::plan::WitnessFault;
pub(crate) use self::store::{Connection, Objects, Record};
use super::Plugin;
use crate::cluster::{Cluster, State};
use crate::options::Kind;
use crate::run::Run;

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 25,
    switch_on: |options, rng| {
        options.witness = true;
        options.voters = 2;
        options.batches = true;
        options.min_quorum = options.min_quorum.map(|min| min.min(2));
        options.draw_pair(rng);
    },
    is_on: |options| options.witness,
    evidence: &["the witness was ready"],
    draw_faults: plan::draw_faults,
    check,
    check_after_healing: Run::check_healed_pair,
};

/// Runs after each step of a simulation with a witness (the tiebreaker of two voters). Checks the
/// witness's record, counts its states for coverage, and cuts the link at a critical moment.
fn check(run: &mut Run) {
    let cluster = Arc::clone(&run.cluster);
    cluster.check_record();
    if cluster.has_lost_only_copy() {
        // The server that committed alone has lost its data, which ends the run without a
        // violation.
        return cluster.end_with_quorum_loss();
    }

    for n in cluster.numbers(|state| state == State::Up) {
        let Some(raft) = cluster.raft(n) else { continue };
        cluster.checker.sometimes(match raft.status().witness {
            Some(WitnessStatus::Alone) => "a server worked alone",
            Some(WitnessStatus::Lost { .. }) => "the witness was lost",
            Some(WitnessStatus::Ready) => "the witness was ready",
            Some(WitnessStatus::Waits { .. }) => "a server waited for the other one",
            _ => continue,
        });
    }

    // The store is delaying a write that closes the record, which declares both voters in sync. Cut
    // their link now, so that the leader may commit alone again before that write arrives.
    let has_late_close = std::mem::take(&mut cluster.objects().has_late_close);
    if has_late_close && cluster.objects().fault_percent > 0 && cluster.options.has(Kind::Partition)
    {
        run.witness_fault(1, WitnessFault::CutLink, 4 * cluster.options.election_ms());
    }
}

impl Cluster {
    fn check_record(&self) {
        let objects = self.objects();
        if let Some(record) = objects.record() {
            self.checker.check_record(record, objects.is_restored);
        }
    }

    /// Returns whether corruption has destroyed the data of the server that works alone ("A pair
    /// with a witness is degraded" in Guarantees). The budget corrupts a disk only while the pair
    /// is ready, but the server may notice it much later.
    fn has_lost_only_copy(&self) -> bool {
        let Some(record) = self.objects().record().filter(|record| record.is_open) else {
            return false;
        };
        let members = self.checker.membership();
        let alone = members.voters().map(|voter| voter.id).find(|id| id.raft_id() == record.server);
        members.has_witness()
            && alone.is_some_and(|id| self.checker.is_damaged(id) && !self.has_data_of(id))
    }

    /// Returns the leader if either server may fail.
    pub(crate) fn leader_of_ready_pair(&self) -> Option<u64> {
        // A lost object is noticed only at the next check.
        let is_closed = self.objects().record().is_some_and(|record| !record.is_open);
        self.leader().filter(|&n| is_closed && self.has_ready_witness(n))
    }

    fn has_ready_witness(&self, n: u64) -> bool {
        self.raft(n).is_some_and(|raft| raft.status().witness == Some(WitnessStatus::Ready))
    }
}

/// Returns whether the leader has members to promote or to remove. The learners of a pair wait
/// until they replace a voter.
pub(crate) fn is_changing(membership: &Membership) -> bool {
    let target = membership.target();
    let stays = |id| target.voters().any(|voter| voter.id == id);
    let only_waits = membership.has_witness()
        && !membership.is_joint()
        && target.members().count() == membership.members().count()
        && membership.voters().all(|voter| stays(voter.id));
    target != *membership && !only_waits
}

/// The election timeouts between two regular checks of the witness.
pub(crate) const TIMEOUTS_PER_CHECK: u32 = 12;
/// The version of kontiki's data that has witnesses.
pub(crate) const VERSION: u32 = 6;
