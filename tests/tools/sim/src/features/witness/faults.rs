//! Executes the faults of a pair.

use std::sync::Arc;

use kontiki::Change;

use super::{TIMEOUTS_PER_CHECK, WitnessFault};
use crate::plan::{Fault, Target};
use crate::run::{Action, Run};

impl Run {
    /// Injects a fault into a cluster of two voters and a witness, and schedules its end after
    /// `ms`. The witness is a tiebreaker that consists of one object in an external store.
    pub(crate) fn witness_fault(&mut self, server: u64, fault: WitnessFault, ms: u64) {
        if !self.cluster.options.witness {
            return;
        }

        let cluster = Arc::clone(&self.cluster);
        let now = self.now_ms();
        let target = Target::Server(server);
        match fault {
            WitnessFault::Crash => self.fault(Fault::Crash { target, down_ms: ms }, now),
            WitnessFault::CutLink => self.fault(Fault::Isolate { target, ms }, now),
            // The server can no longer reach the object store.
            WitnessFault::CutStore => {
                cluster.objects().cut.insert(server);
            }
            WitnessFault::Isolate => {
                self.witness_fault(server, WitnessFault::CutLink, ms);
                self.witness_fault(server, WitnessFault::CutStore, ms);
            }
            // Keep the object while a server has lost its disk: the survivor needs the witness to
            // remove that server ("Two servers tolerate no failure" in Guarantees).
            WitnessFault::LoseObject => {
                let has_lost_disk = self.has_loss();
                if !has_lost_disk {
                    cluster.objects().lose_newest();
                }
            }
            WitnessFault::Pause => self.fault(Fault::Pause { target, ms }, now),
            // The server becomes the third voter in place of the witness.
            WitnessFault::Promote => self.change_pair(Change::ReplaceWitness(cluster.id(server))),
            WitnessFault::Remove => self.change_pair(Change::RemoveWitness),
            WitnessFault::RestoreObject => self.without_other_faults(Self::restore_object),
            WitnessFault::SlowStore => {
                cluster.objects().slow.insert(server);
            }
            WitnessFault::Stall => self.fault(Fault::DiskStuck { server, ms }, now),
            WitnessFault::StallAndCrash => {
                self.schedule_at(now + ms, Action::Crash { server, back_ms: now + ms + 1 });
                self.fault(Fault::DiskStuck { server, ms }, now);
            }
            WitnessFault::Transfer => self.fault(Fault::Transfer { via: server, to: server }, now),
            WitnessFault::Unmount => {
                cluster.objects().unmounted.insert(server);
            }
            // The server finds an outdated copy of the object below the store's mount point.
            WitnessFault::UnmountAboveCopy => {
                self.without_other_faults(|run| run.unmount_above_copy(server, ms));
            }
        }

        self.schedule_at(now + ms, Action::EndWitnessFault(server, fault));
    }

    pub(crate) fn end_witness_fault(&self, server: u64, fault: WitnessFault) {
        match fault {
            WitnessFault::CutStore => {
                self.cluster.objects().cut.remove(&server);
            }
            WitnessFault::Remove => self.change_pair(Change::AddWitness),
            WitnessFault::SlowStore => {
                self.cluster.objects().slow.remove(&server);
            }
            WitnessFault::Unmount => {
                self.cluster.objects().unmounted.remove(&server);
            }
            _ => {}
        }
    }

    pub(super) fn change_pair(&self, change: Change) {
        let cluster = Arc::clone(&self.cluster);
        self.cluster.operate(async move { cluster.change_if_safe(change).await });
    }

    /// Replaces the object with an old copy while the leader works alone. The other server stays
    /// off until the leader has had the time to notice it: a server that was off accepts the copy
    /// ("The store of a witness" in Guarantees).
    fn restore_object(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        let Some((_, follower)) = self.wait_for_pair() else { return };
        let old = cluster.objects().content();
        let timeout = cluster.options.election_timeout();
        self.crash_until_healed(follower);
        if !self.until(5 * timeout, |run| run.cluster.works_alone()) {
            return;
        }
        self.run_for(2 * timeout);

        cluster.checker.sometimes("an old copy replaced the object");
        cluster.objects().restore_newest(old.clone());
        let within = 2 * TIMEOUTS_PER_CHECK * timeout + cluster.options.max_start_time();
        self.until(within, |run| run.cluster.objects().content() != old);
        cluster.objects().is_restored = false;
        cluster.check_record();
    }

    /// Restarts a server without its network and its share. Earlier releases have left the first
    /// record below the mount point. The server must have seen the real object before.
    fn unmount_above_copy(&mut self, n: u64, ms: u64) {
        let cluster = Arc::clone(&self.cluster);
        let Some((leader, follower)) = self.wait_for_pair() else { return };
        let timeout = cluster.options.election_timeout();
        let is_ready = |run: &Self| run.cluster.has_ready_witness(n);
        if ![leader, follower].contains(&n) || !self.until(TIMEOUTS_PER_CHECK * timeout, is_ready) {
            return;
        }

        // The server stores the number of the record.
        self.run_for(timeout);
        cluster.checker.sometimes("a server started above an old copy");
        cluster.objects().copy_first_record(n);

        let ms = ms + 5 * cluster.options.election_ms();
        self.witness_fault(n, WitnessFault::Crash, 1);
        self.witness_fault(n, WitnessFault::Unmount, ms);
        self.witness_fault(n, WitnessFault::CutLink, ms);
        self.run_for(std::time::Duration::from_millis(ms));
        cluster.objects().remove_copies();
    }
}
