//! Checks that the healed pair is quiet, and continues whenever the rules permit it.

use std::time::Duration;

use kontiki::{Change, WitnessStatus};
use kontiki_transport_memory::Faults;

use super::Run;
use super::store::MAX_DELAY;
use super::world::{CHECK, SERVERS, World, address};
use crate::checker::Invariant;

impl Run {
    /// Ends all faults, and returns the leader once the witness is ready.
    pub(super) fn settle(&mut self) -> Option<u64> {
        self.end_faults(Duration::MAX);
        self.world.objects().fault_percent = 0;
        self.world.network.set_faults(Faults::default());
        self.wait(MAX_DELAY + 2);
        if self.world.objects().ignores_conditions {
            self.world.checker.sometimes("the store ignored conditions");
            self.expect_commands("the pair does not serve without a witness");
            return None;
        }
        for _ in 0..10 {
            // A removal may take effect after its caller has given up.
            self.change(Change::AddWitness);
            if self.until(CHECK, is_ready) {
                return Some(self.world.leader()?.0);
            }
        }
        self.violated(Invariant::Progress, "the witness does not become ready");
        None
    }

    pub(super) fn finish(&mut self) {
        let Some(mut leader) = self.settle() else { return };
        if self.rng.bool() {
            leader = 3 - leader;
            self.transfer(leader);
            self.wait(2);
        }
        self.check_quiet();
        let Some((leader, _)) = self.world.leader() else {
            return self.violated(Invariant::Progress, &format!("machine {leader} does not lead"));
        };
        let (world, follower) = (self.world.clone(), 3 - leader);
        match self.rng.u8(..7) {
            0 => world.kill(leader),
            1 => world.kill(follower),
            2 => world.network.partition(&address(1), &address(2)),
            3 => world.objects().cut.extend(SERVERS),
            4 => {
                SERVERS.into_iter().for_each(|n| world.kill(n));
                world.start(self.rng.u64(1..=2));
            }
            5 => self.remove_failed(follower),
            _ => self.wait_for_failed(leader),
        }
        self.expect_commands("the remaining servers do not serve");
    }

    /// Checks that the object is rarely used, and that the regular check moves the record's end.
    fn check_quiet(&mut self) {
        self.until(CHECK, is_ready);
        let before = self.world.objects().record();
        let operations = self.world.objects().operations;
        let term = self.world.leader().map(|(_, status)| status.term);
        if before.is_none_or(|record| record.is_open || Some(record.term) != term) {
            self.violated(Invariant::Quiet, "the leader has not closed the record in its term");
        }
        self.wait(CHECK + 2);
        let after = self.world.objects().record();
        let all = self.world.objects().operations;
        // Two checks, each with a replacement and a read of each server, and two regular reads.
        if all > operations + 9 {
            self.violated(Invariant::Quiet, &format!("{} operations", all - operations));
        }
        if after.map(|record| record.end) <= before.map(|record| record.end) {
            self.violated(Invariant::WitnessTruthful, "the end of the record does not move");
        }
    }

    /// The witness has to vote in the old half of the joint configuration.
    fn remove_failed(&mut self, failed: u64) {
        let Some(id) = self.world.node(failed).map(|node| node.raft().id()) else { return };
        self.world.kill(failed);
        self.wait(2);
        self.change(Change::RemoveWithWitness(id));
        let is_alone = |world: &World| {
            let members = world.leader().map(|(_, status)| status.membership);
            members.is_some_and(|one| !one.is_joint() && one.members().count() == 1)
        };
        if !self.until(10, is_alone) {
            self.violated(Invariant::Progress, "a failed server cannot leave with the witness");
        }
    }

    /// The server that has worked alone fails, and the other one returns first.
    fn wait_for_failed(&mut self, leader: u64) {
        self.world.kill(3 - leader);
        self.wait(2);
        self.world.kill(leader);
        self.world.start(3 - leader);
        let waits = Some(WitnessStatus::Waits { server: address(leader) });
        if !self
            .until(6, |all| all.node(3 - leader).is_some_and(|one| one.status().witness == waits))
        {
            self.violated(Invariant::ReportedResults, "the server does not say why it waits");
        }
        self.world.start(leader);
    }

    fn expect_commands(&mut self, what: &str) {
        let before = self.world.lock().acknowledged;
        if !self.until(12, |world| world.lock().acknowledged > before + 3) {
            self.violated(Invariant::Progress, what);
        }
    }
}

fn is_ready(world: &World) -> bool {
    // A lost object is noticed only at the next check.
    let is_closed = world.objects().record().is_some_and(|record| !record.is_open);
    is_closed && world.leader().is_some_and(|(_, one)| one.witness == Some(WitnessStatus::Ready))
}
