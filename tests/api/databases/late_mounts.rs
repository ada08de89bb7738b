//! The disk with the log is mounted late, and the database is on another disk.

use futures::future::join_all;
use kontiki::{
    Builder, DatabaseMismatch, ProposeError, Raft, ReadError, Role, StartError, Status, StopReason,
    recovery,
};

use super::disk::Database;
use super::write;
use crate::harness::address;
use crate::machines::{LIMIT, Machines, SECOND, run};

impl Machines {
    fn listed(&self, n: u64, database: &Database) -> Builder<Raft> {
        self.with(n, database).cluster((1..=3).map(address))
    }

    /// Forms a cluster of three servers whose newest snapshots are marks.
    async fn three_databases(&self) -> (Vec<Raft>, [Database; 3]) {
        let databases = [(); 3].map(|()| Database::default());
        let starts = (1..).zip(&databases).map(|(n, one)| self.listed(n, one).start());
        let nodes: Vec<_> = join_all(starts).await.into_iter().map(Result::unwrap).collect();
        self.pause(20 * SECOND).await;
        write(&nodes[0], 30).await;
        (nodes, databases)
    }

    /// Lets server 3 take its own place without its disk, and then mounts the disk.
    async fn mount_late(&self, database: &Database, other: &Raft) {
        self.sim.kill(3);
        self.sim.move_directory(3, "data", "disk");
        let new = self.listed(3, database).start().await.unwrap();
        new.wait_until(3 * LIMIT, votes).await.unwrap();
        write(other, 30).await;
        self.sim.move_directory(3, "data", "hidden");
        self.sim.move_directory(3, "disk", "data");
        new.stopped().await;
    }

    /// Starts server 3 with its old log, and follows the loop of the guide.
    async fn return_after_removal(&self, database: &Database, other: &Raft) {
        let before = database.disk().clone();
        let old = self.listed(3, database).start().await.unwrap();
        let removed = old.status().removed.unwrap();
        assert!(removed.by_autopilot);
        write(other, 1).await;
        self.pause(10 * SECOND).await;
        assert_eq!(old.propose("x").await, Err(ProposeError::Removed(removed)));
        assert_eq!(old.ensure_linearizable().await, Err(ReadError::Removed(removed)));
        old.snapshot().await.unwrap_err();
        recovery::join_again_on(self.sim.process(3), "data").await.unwrap_err();
        old.shutdown().await.unwrap();
        let after = database.disk().clone();
        assert_eq!((after.applied, after.owner), (before.applied, before.owner));

        recovery::join_again_on(self.sim.process(3), "data").await.unwrap();
        let again = self.listed(3, database).start().await.unwrap();
        again.wait_until(3 * LIMIT, votes).await.unwrap();
        write(&again, 1).await;
        assert_eq!(database.content().len(), 62_000);
    }
}

fn votes(status: &Status) -> bool {
    status.member().is_some_and(|own| own.role == Role::Voter)
}

#[test]
fn server_with_a_database_returns_after_a_late_mount() {
    for has_owner in [true, false] {
        run(|machines| async move {
            let (nodes, [_, _, database]) = machines.three_databases().await;
            machines.mount_late(&database, &nodes[0]).await;
            database.disk().owner.take_if(|_| !has_owner);
            machines.return_after_removal(&database, &nodes[0]).await;
        });
    }
}

/// Such a file otherwise replaces the database of an earlier server.
#[test]
fn received_state_in_the_old_directory_does_not_replace_the_database() {
    run(|machines| async move {
        let (nodes, [_, _, database]) = machines.three_databases().await;
        machines.sim.kill(3);
        machines.sim.remove_directory(3, "data");
        let no_marks = |config: &mut kontiki::Config| config.snapshot_after_entries = 0;
        let received = machines.listed(3, &database).configure(no_marks).start().await.unwrap();
        received.wait_until(3 * LIMIT, votes).await.unwrap();
        machines.mount_late(&database, &nodes[0]).await;
        machines.return_after_removal(&database, &nodes[0]).await;
    });
}

#[test]
fn database_of_another_server_fails_the_start_unless_a_removal_is_reported() {
    run(|machines| async move {
        let (nodes, [first, _, third]) = machines.three_databases().await;
        let fails = async |database: &Database| {
            let error = machines.listed(3, database).start().await.unwrap_err();
            assert!(matches!(error, StartError::Database(DatabaseMismatch::OtherOwner { .. })));
        };
        fails(&first.copy()).await;
        machines.mount_late(&third, &nodes[0]).await;

        // A follower reports the removal only when its leader must have stored it.
        machines.pause(5 * SECOND).await;
        (1..=2).for_each(|n| machines.sim.pause(n));
        fails(&third).await;
        machines.sim.resume(1);
        assert!(machines.listed(3, &third).start().await.unwrap().status().removed.is_some());
    });
}

#[test]
fn removed_server_notices_another_directory() {
    run(|machines| async move {
        let (nodes, [_, _, database]) = machines.three_databases().await;
        machines.mount_late(&database, &nodes[0]).await;
        let old = machines.listed(3, &database).start().await.unwrap();
        machines.sim.move_directory(3, "data", "disk");
        machines.sim.move_directory(3, "hidden", "data");
        assert!(matches!(old.shutdown().await, Err(StopReason::Storage(_))));
    });
}
