//! Membership changes and deadlines while a backup replaces a database.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, join, join_all, select};
use futures::io::Cursor;
use futures::stream::pending;
use futures::{AsyncReadExt as _, TryStreamExt as _};
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{ByteReader, Runtime as _};
use kontiki::storage::SnapshotMeta;
use kontiki::transport::Bound;
use kontiki::{
    BoxResult, Bytes, Change, Command, Freshness, LogId, LogTime, Membership, Raft, ReadError,
    Snapshot, StateMachine,
};

use super::disk::Database;
use super::write;
use crate::harness::address;
use crate::machines::{LIMIT, Machines, SECOND, run};

impl Machines {
    /// Returns the leader and a follower of three voters, and a backup that never ends. Server 3
    /// is off, and behind the log.
    async fn lagging_third(&self, databases: &[Database; 3]) -> ([Raft; 2], ByteReader) {
        databases[0].disk().streams_backups = true;
        let (leader, mut backup) = (self.alone(&databases[0]).await, Vec::new());
        let second = self.joined(2, &databases[1]).await;
        let _third = self.joined(3, &databases[2]).await;
        leader.wait_until(LIMIT, |status| status.membership.voters().count() == 3).await.unwrap();
        // Until its next mark, the leader keeps the log for a server that has received the state.
        write(&leader, 30).await;
        self.sim.kill(3);
        write(&leader, 100).await;
        leader.backup(&mut backup).await.unwrap();
        backup.truncate(backup.len() - 10);
        let stalled = Cursor::new(backup).chain(pending::<io::Result<Vec<u8>>>().into_async_read());
        ([leader, second], Box::pin(stalled))
    }

    /// Replaces server 2 by server 3 in the quorum, and checks that the cluster continues.
    async fn continue_with_third(&self, databases: &[Database; 3], last: u8) {
        self.sim.kill(2);
        let follower = self.with(3, &databases[2]).start().await.unwrap();
        self.pause(LIMIT).await;
        write(&follower, 1).await;
        self.pause(SECOND).await;
        assert_eq!(follower.status().counters.snapshots_installed, 1);
        let content = databases[2].content();
        assert!(content == databases[0].content() && content[content.len() - 1_001] == last);
    }
}

#[test]
fn lagging_follower_gets_the_state_after_a_membership_change_during_a_restore() {
    for (restarts_leader, fails_capture) in [(false, false), (true, false), (true, true)] {
        run(|machines| async move {
            let databases = [(); 3].map(|()| Database::default());
            databases.iter().for_each(|one| one.disk().records_changes = true);
            let ([leader, _second], backup) = machines.lagging_third(&databases).await;
            databases[0].disk().fails_next_capture = fails_capture;
            let change = async {
                for is_held in [true, false] {
                    machines.pause(SECOND).await;
                    leader.change_membership(Change::HoldVersion(is_held)).await.unwrap();
                }
                machines.pause(SECOND).await;
            };
            select(pin!(leader.restore(backup)), pin!(change)).await;
            let _restarted = match restarts_leader {
                true => Some(machines.with(1, &databases[0]).start().await.unwrap()),
                false => None,
            };
            machines.continue_with_third(&databases, b'm').await;
        });
    }
}

#[test]
fn lagging_follower_gets_the_state_from_before_a_restore_after_its_file_has_failed() {
    for hides_size in [false, true] {
        run(|machines| async move {
            let databases = [(); 3].map(|()| Database::default());
            databases.iter().for_each(|one| one.disk().records_changes = true);
            let ([leader, _second], backup) = machines.lagging_third(&databases).await;
            databases[0].disk().hides_size = hides_size;
            let change = async {
                machines.pause(SECOND).await;
                machines.sim.set_free_disk_bytes(1, Some(80_000));
                leader.change_membership(Change::HoldVersion(true)).await.unwrap();
                machines.pause(SECOND).await;
                assert!(leader.status().snapshot_error.is_some());
                machines.sim.set_free_disk_bytes(1, None);
            };
            select(pin!(leader.restore(backup)), pin!(change)).await;
            machines.continue_with_third(&databases, b'm').await;
        });
    }
}

/// The leader appends the deadline before it has applied the first entry of the restore.
#[test]
fn lagging_follower_gets_the_state_after_a_deadline_during_a_restore() {
    run(|machines| async move {
        let databases = [(); 3].map(|()| Database::default());
        let ([leader, _second], backup) = machines.lagging_third(&databases).await;
        databases.iter().for_each(|one| one.disk().deadline = Some(LogTime::ZERO + SECOND / 4));
        write(&leader, 1).await;
        machines.sim.pause(2);
        let commit_late = async {
            machines.pause(SECOND / 2).await;
            machines.sim.resume(2);
            machines.pause(SECOND).await;
        };
        select(pin!(leader.restore(backup)), pin!(commit_late)).await;
        assert_eq!(databases[0].content().last(), Some(&b'e'));
        machines.continue_with_third(&databases, b'e').await;
    });
}

#[test]
fn database_that_ignores_a_membership_change_is_not_copied() {
    run(|machines| async move {
        let databases = [(); 3].map(|()| Database::default());
        let ([leader, _second], backup) = machines.lagging_third(&databases).await;
        let change = async {
            machines.pause(SECOND).await;
            leader.change_membership(Change::HoldVersion(true)).await.unwrap();
            assert!(machines.snapshots(1).await.iter().all(|size| *size < 1_000));
        };
        select(pin!(leader.restore(backup)), pin!(change)).await;
    });
}

/// A state machine whose check of a backup takes this time.
struct SlowCheck(Box<dyn StateMachine>, Arc<SimProcess>, Duration);

#[async_trait::async_trait]
impl StateMachine for SlowCheck {
    async fn check(&mut self, _: ByteReader) -> BoxResult<()> {
        self.1.timer(self.1.now() + self.2).await;
        Ok(())
    }

    async fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        self.0.apply(commands).await
    }

    async fn membership_changed(&mut self, at: LogId, new: &Membership) -> BoxResult<()> {
        self.0.membership_changed(at, new).await
    }

    async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> {
        self.0.snapshot().await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> BoxResult<()> {
        self.0.restore(meta, from).await
    }

    async fn has_existing_data(&mut self) -> BoxResult<bool> {
        Ok(false)
    }
}

/// The checks of the three servers take 60 s, 20 s and no time.
#[test]
fn reads_wait_for_a_membership_change_during_the_check_of_a_backup() {
    run(|machines| async move {
        let databases = [(); 3].map(|()| Database::default());
        let starts = (1..).zip(&databases).zip([60, 20, 0]).map(|((n, database), seconds)| {
            database.disk().records_changes = true;
            let machine = SlowCheck(database.machine(), machines.sim.process(n), seconds * SECOND);
            let transport = Bound::new(machines.network.endpoint(address(n)), address(n));
            let builder = Raft::builder(machines.sim.process(n), Box::new(machine));
            builder.transport(transport).in_memory().cluster((1..=3).map(address)).start()
        });
        let nodes: Vec<_> = join_all(starts).await.into_iter().map(Result::unwrap).collect();
        machines.pause(20 * SECOND).await;
        let mut backup = Vec::new();
        nodes[0].backup(&mut backup).await.unwrap();
        let reads = async {
            machines.pause(2 * SECOND).await;
            nodes[2].change_membership(Change::HoldVersion(true)).await.unwrap();
            let position = nodes[2].ensure_linearizable().await.unwrap();
            let (seen, began) = (databases[2].content(), machines.sim.elapsed());
            let in_time = async {
                let at_position = nodes[1].ensure_fresh(Freshness::AtIndex(position));
                let (at_position, current) =
                    join(at_position, nodes[1].ensure_linearizable()).await;
                assert_eq!((at_position, current.is_ok()), (Err(ReadError::TimedOut), true));
                assert_eq!(databases[1].content(), seen);
                assert!(machines.sim.elapsed() - began < 19 * SECOND, "the check has ended");
            };
            let (too_late, ()) = join(nodes[0].ensure_linearizable(), in_time).await;
            assert_eq!(too_late, Err(ReadError::TimedOut));
        };
        join(nodes[0].restore(Box::pin(Cursor::new(backup))), reads).await.0.unwrap();
    });
}

#[test]
fn backup_ends_if_its_server_is_removed_during_a_restore() {
    run(|machines| async move {
        let databases = [(); 3].map(|()| Database::default());
        // Without a size, the state is written to a file first.
        databases.iter().for_each(|one| one.disk().hides_size = true);
        let ([leader, second], stalled) = machines.lagging_third(&databases).await;
        let _third = machines.with(3, &databases[2]).start().await.unwrap();
        machines.pause(LIMIT).await;
        let remove = async {
            machines.pause(SECOND).await;
            leader.change_membership(Change::Remove(second.id())).await.unwrap();
        };
        let back_up = async {
            machines.pause(SECOND / 2).await;
            second.backup(&mut Vec::new()).await.map(drop)
        };
        let (both, limit) = (pin!(join(back_up, remove)), pin!(machines.pause(LIMIT)));
        let (restore, work) = (pin!(leader.restore(stalled)), select(both, limit));
        let Either::Right((Either::Left(((result, ()), _)), _)) = select(restore, work).await
        else {
            panic!("the backup does not end");
        };

        // The file would be a snapshot in the middle of the restore.
        let error = format!("{:?}", result.unwrap_err());
        assert!(error.contains("use a member of the cluster"), "{error}");
    });
}
