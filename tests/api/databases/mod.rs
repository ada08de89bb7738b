//! A state in a database that syncs: marks, the checks at the start, transfers and backups.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures::future::select;
use futures::io::Cursor;
use futures::stream::pending;
use futures::{AsyncReadExt as _, TryStreamExt as _};
use kontiki::host::Kind;
use kontiki::recovery::{self, StoppedServer};
use kontiki::runtime::{FileOp, Files as _, OpenMode};
use kontiki::storage::{FileLogStore, FileSnapshotStore, FileStoreConfig};
use kontiki::{
    Builder, ClusterId, Config, DatabaseMismatch, FormationProblem, GroupId, JoinError, LogId,
    ProposeError, Raft, StartError, StopReason,
};

use self::disk::Database;
use self::streaming::stream_backups;
use crate::harness::address;
use crate::machines::{LIMIT, Machines, SECOND, bootstrap_alone, run};

mod disk;
#[cfg(feature = "slow-tests")]
mod late_mounts;
#[cfg(feature = "slow-tests")]
mod restores;
mod streaming;

type Image = BTreeMap<(&'static str, String), Vec<u8>>;

const STORE: FileStoreConfig = FileStoreConfig { segment_bytes: 64 << 10 };

fn configure(config: &mut Config) {
    (config.snapshot_after_entries, config.trailing_entries) = (10, 0);
    (config.max_trailing_bytes, config.min_snapshot_interval) = (5_000, std::time::Duration::ZERO);
}

impl Machines {
    fn with(&self, n: u64, database: &Database) -> Builder<Raft> {
        self.sim.kill(n);
        let builder = Raft::builder(self.sim.process(n), database.machine())
            .transport(self.transport(n))
            .data_dir("data")
            .store_config(STORE)
            .exactly_once()
            .configure(configure);

        if database.disk().streams_backups { builder.wrap_parts(stream_backups) } else { builder }
    }

    async fn alone(&self, database: &Database) -> Raft {
        let raft = self.with(1, database).start().await.unwrap();
        bootstrap_alone(&raft).await;
        // Checkpoints need the newest version, which the leader activates at one of its ticks.
        self.pause(SECOND).await;
        raft
    }

    async fn joined(&self, n: u64, database: &Database) -> Raft {
        let raft = self.with(n, database).start().await.unwrap();
        raft.join([address(1)]).await.unwrap();
        raft
    }

    async fn mismatch(&self, database: &Database) -> DatabaseMismatch {
        match self.with(1, database).start().await {
            Err(StartError::Database(mismatch)) => mismatch,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the sizes of the snapshots of a server, oldest first.
    async fn snapshots(&self, n: u64) -> Vec<u64> {
        self.pause(SECOND).await;
        let mut all = self.sim.process(n).files("data/snapshots").list().await.unwrap();
        all.retain(|(name, _)| name.starts_with("snapshot-"));
        all.sort();
        all.into_iter().map(|(_, len)| len).collect()
    }

    /// Opens the stores of server 1.
    async fn stores(&self) -> (Box<FileLogStore>, Arc<FileSnapshotStore>) {
        let files = |name| self.sim.process(1).files(name);
        let log = FileLogStore::open(files("data/log"), STORE).await.unwrap();
        (Box::new(log), Arc::new(FileSnapshotStore::open(files("data/snapshots")).await.unwrap()))
    }

    /// Stops server 1, and copies its data directory.
    async fn image(&self) -> Image {
        self.sim.kill(1);
        let mut image = Image::new();
        for store in ["log", "snapshots"] {
            let files = self.sim.process(1).files(&format!("data/{store}"));
            for (name, len) in files.list().await.unwrap() {
                let file = files.open(&name, OpenMode::Read).await.unwrap();
                let bytes = files.read(file, 0, len as usize).await.unwrap();
                image.insert((store, name), bytes.to_vec());
                files.close(file);
            }
        }
        image
    }

    /// Stops server 1, and replaces its data directory.
    async fn set_image(&self, image: Image) {
        let files = |store| self.sim.process(1).files(&format!("data/{store}"));
        for (store, name) in self.image().await.into_keys() {
            files(store).run(vec![FileOp::Remove { name }, FileOp::SyncDir]).await.unwrap();
        }
        for ((store, name), bytes) in image {
            let (files, parts) = (files(store), vec![bytes.into()]);
            let file = files.open(&name, OpenMode::Create).await.unwrap();
            let write = FileOp::Write { file, at: 0, parts };
            files.run(vec![write, FileOp::SyncData { file }, FileOp::SyncDir]).await.unwrap();
            files.close(file);
        }
    }
}

/// Adds kilobytes to the state.
async fn write(raft: &Raft, count: u8) {
    for byte in 0..count {
        raft.propose(vec![byte; 1_000]).await.unwrap();
    }
}

#[test]
fn log_is_shortened_without_a_copy_of_the_state() {
    run(|machines| async move {
        let database = Database::default();
        let raft = machines.alone(&database).await;
        write(&raft, 200).await;
        let sizes = machines.snapshots(1).await;
        assert!(sizes.len() == 2 && sizes.iter().all(|size| *size < 500), "{sizes:?}");
        assert!(raft.status().log_bytes < 30_000);
        assert_eq!(database.disk().captures, 1, "the first snapshot of the cluster");
        let before = database.content();
        write(&machines.alone(&database).await, 1).await;
        assert!(database.content() == [before, vec![0; 1_000]].concat());
    });
}

#[test]
fn log_of_a_database_fits_a_small_disk() {
    run(|machines| async move {
        let database = Database::default();
        machines.sim.set_free_disk_bytes(1, Some(200_000));
        let builder = machines.with(1, &database).configure(|config| *config = Config::default());
        let raft = builder.single_server().start().await.unwrap();
        for _ in 0..5 {
            write(&raft, 200).await;
        }
        write(&machines.alone(&database).await, 1).await;
        assert_eq!(database.content().len(), 1_001_000);
    });
}

#[test]
fn mark_after_many_bytes_does_not_wait_for_the_interval() {
    run(|machines| async move {
        let rare = |config: &mut Config| {
            (config.min_snapshot_interval, config.snapshot_after_bytes) = (LIMIT, 5_000);
        };
        let builder = machines.with(1, &Database::default()).configure(rare);
        let raft = builder.single_server().start().await.unwrap();
        write(&raft, 1).await;
        raft.snapshot().await.unwrap();
        write(&raft, 200).await;
        assert!(raft.status().log_bytes < 30_000);
    });
}

#[test]
fn log_keeps_entries_for_a_follower_that_restarts() {
    run(|machines| async move {
        let long_log = |config: &mut Config| config.max_trailing_bytes = 1 << 20;
        let builder = machines.with(1, &Database::default()).configure(long_log);
        let raft = builder.single_server().start().await.unwrap();
        write(&raft, 100).await;
        assert!(raft.status().counters.snapshots_taken > 5 && raft.status().log_bytes > 100_000);
    });
}

#[test]
fn first_snapshot_has_what_the_database_had_before() {
    run(|machines| async move {
        let database = Database::default();
        database.disk().content = b"before".to_vec();
        machines.alone(&database).await.propose(", after").await.unwrap();
        let deleted = Database::default();
        machines.alone(&deleted).await.ensure_linearizable().await.unwrap();
        assert_eq!(deleted.content(), b"before, after");
    });
}

#[test]
fn server_does_not_start_with_a_wrong_database() {
    run(|machines| async move {
        let database = Database::default();
        write(&machines.alone(&database).await, 30).await;
        let (old_log, old) = (machines.image().await, database.copy());
        write(&machines.alone(&database).await, 50).await;

        for too_old in [old, Database::default()] {
            let mismatch = machines.mismatch(&too_old).await;
            assert!(matches!(mismatch, DatabaseMismatch::TooOld { .. }), "{mismatch}");
        }
        let other = database.copy();
        other.disk().owner = Some(7.into());
        let mismatch = machines.mismatch(&other).await;
        assert!(matches!(mismatch, DatabaseMismatch::OtherOwner { .. }), "{mismatch}");
        let other = database.copy();
        other.disk().applied.term += 1;
        assert!(matches!(machines.mismatch(&other).await, DatabaseMismatch::NotInLog { .. }));

        machines.set_image(old_log).await;
        let mismatch = machines.mismatch(&database).await;
        assert!(matches!(mismatch, DatabaseMismatch::NotInLog { .. }), "{mismatch}");
        assert_eq!(database.content().len(), 80_000);
    });
}

#[test]
fn damaged_mark_is_replaced_by_the_one_before() {
    run(|machines| async move {
        let database = Database::default();
        let raft = machines.alone(&database).await;
        write(&raft, 50).await;
        raft.snapshot().await.unwrap();
        let mut image = machines.image().await;
        image.last_entry().unwrap().get_mut()[20] ^= 1;
        machines.set_image(image).await;
        write(&machines.alone(&database).await, 1).await;
        assert_eq!(database.content().len(), 51_000);
    });
}

#[test]
fn database_without_a_log_forms_no_cluster() {
    run(|machines| async move {
        let (old, list) = (Database::default(), [1, 2].map(address));
        write(&machines.alone(&old).await, 1).await;
        machines.set_image(Image::new()).await;
        let first = machines.with(1, &old).cluster(list.clone()).start().await.unwrap();
        let second = machines.with(2, &Database::default()).cluster(list).start().await.unwrap();
        machines.pause(20 * SECOND).await;
        let applied = old.disk().applied;
        let problem = FormationProblem::StateWithoutLog { applied };
        assert_eq!(first.status().join_error, Some(JoinError::from(problem)));
        assert!(first.status().cluster.is_nil() && second.status().cluster.is_nil());
    });
}

#[test]
fn new_server_receives_the_database_and_deletes_the_file() {
    for hides_size in [false, true] {
        run(|machines| async move {
            let [first, second] = [(); 2].map(|()| Database::default());
            first.disk().hides_size = hides_size;
            let leader = machines.alone(&first).await;
            write(&leader, 200).await;
            let _follower = machines.joined(2, &second).await;
            assert_eq!(leader.status().snapshot_bytes > 100_000, hides_size);
            machines.pause(20 * SECOND).await;
            for _ in 0..2 {
                write(&leader, 1).await;
                machines.pause(SECOND).await;
            }
            for n in [1, 2] {
                assert!(machines.snapshots(n).await.iter().all(|size| *size < 1_000), "{n}");
            }
            assert!(first.content() == second.content());
            assert_eq!(first.disk().captures, 2);
        });
    }
}

#[test]
fn transfer_that_the_log_cannot_cover_ends_early() {
    run(|machines| async move {
        let [first, second] = [(); 2].map(|()| Database::default());
        let slow = |config: &mut Config| {
            (config.max_snapshot_rate, config.max_log_bytes) = (64 << 10, 100_000);
        };
        let leader = machines.with(1, &first).configure(slow).start().await.unwrap();
        bootstrap_alone(&leader).await;
        leader.propose(vec![0; 1_000_000]).await.unwrap();
        let follower = machines.with(2, &second).cluster([address(1)]).start().await.unwrap();
        machines.pause(5 * SECOND).await;
        write(&leader, 50).await;
        assert_eq!(first.disk().captures, 2, "the transfer may exceed `max_trailing_bytes`");
        write(&leader, 100).await;
        follower.ready(LIMIT).await.unwrap();
        assert!(first.disk().captures > 2 && first.content() == second.content());
    });
}

#[test]
fn backup_is_read_from_the_database() {
    for hides_size in [false, true] {
        run(|machines| async move {
            let database = Database::default();
            database.disk().hides_size = hides_size;
            let raft = machines.alone(&database).await;
            write(&raft, 200).await;
            let (content, mut backup) = (database.content(), Vec::new());
            raft.backup(&mut backup).await.unwrap();
            assert_eq!(machines.snapshots(1).await[1] > 100_000, hides_size);
            write(&raft, 30).await;
            raft.restore(Box::pin(Cursor::new(backup))).await.unwrap();
            assert!(database.content() == content);
            assert_eq!(database.disk().owner, Some(raft.id()));
            machines.alone(&database).await.ensure_linearizable().await.unwrap();
            assert!(database.content() == content);
        });
    }
}

#[test]
fn backup_in_a_new_data_directory_replaces_a_newer_database() {
    run(|machines| async move {
        let (database, mut backup) = (Database::default(), Vec::new());
        let raft = machines.alone(&database).await;
        write(&raft, 1).await;
        raft.backup(&mut backup).await.unwrap();
        write(&raft, 30).await;
        machines.set_image(Image::new()).await;
        let (process, (log, snapshots)) = (machines.sim.process(1), machines.stores().await);
        recovery::restore(Box::pin(Cursor::new(backup)), &*process, log, snapshots).await.unwrap();
        write(&machines.alone(&database).await, 1).await;
        assert_eq!(database.content().len(), 2_000);
    });
}

/// The restoration cannot end without the follower, which cannot catch up without the state.
#[cfg(feature = "slow-tests")]
#[test]
fn follower_that_the_majority_needs_gets_the_state_during_a_restoration() {
    run(|machines| async move {
        let (databases, mut backup) = ([(); 3].map(|()| Database::default()), Vec::new());
        databases[0].disk().streams_backups = true;
        let leader = machines.alone(&databases[0]).await;
        let _others =
            (machines.joined(2, &databases[1]).await, machines.joined(3, &databases[2]).await);
        leader.wait_until(LIMIT, |status| status.membership.voters().count() == 3).await.unwrap();
        // Until its next mark, the leader keeps the log for a server that has received the state.
        write(&leader, 30).await;
        machines.sim.kill(3);
        write(&leader, 100).await;
        leader.backup(&mut backup).await.unwrap();
        backup.truncate(backup.len() - 10);
        let stalled = Cursor::new(backup).chain(pending::<io::Result<Vec<u8>>>().into_async_read());
        let restoring = pin!(leader.restore(Box::pin(stalled)));
        select(restoring, pin!(machines.pause(SECOND))).await;
        assert_eq!(leader.status().restore, Some(kontiki::RestoreStep::Replacing));
        machines.sim.kill(2);
        let follower = machines.with(3, &databases[2]).start().await.unwrap();
        machines.pause(LIMIT).await;
        write(&follower, 1).await;
        assert_eq!(follower.status().counters.snapshots_installed, 1);
        assert_eq!(databases[2].content().len(), 131_000);
    });
}

#[test]
fn log_is_full_if_the_database_never_syncs() {
    run(|machines| async move {
        let database = Database::default();
        let builder = machines.with(1, &database).configure(|config| config.max_log_bytes = 50_000);
        let raft = builder.single_server().start().await.unwrap();
        write(&raft, 1).await;
        let applied = database.disk().applied;
        database.disk().stuck_at = Some(applied);
        write(&raft, 100).await;
        machines.pause(70 * SECOND).await;
        let rejected = raft.propose("a").await;
        assert!(matches!(rejected, Err(ProposeError::LogFull { .. })), "{rejected:?}");
        database.disk().stuck_at = None;
        machines.pause(70 * SECOND).await;
        write(&raft, 1).await;
    });
}

#[test]
fn failed_sync_stops_the_node_until_a_restart() {
    run(|machines| async move {
        let database = Database::default();
        let raft = machines.alone(&database).await;
        write(&raft, 1).await;
        database.disk().is_full = true;
        raft.snapshot().await.unwrap_err();
        let reason = raft.shutdown().await.unwrap_err();
        assert!(matches!(reason, StopReason::Storage(_)), "{reason}");
        database.disk().is_full = false;
        write(&machines.alone(&database).await, 1).await;
        assert_eq!(database.content().len(), 2_000);
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn states_are_not_compared_without_a_promise() {
    run(|machines| async move {
        let [first, second] = [(); 2].map(|()| Database::default());
        let leader = machines.alone(&first).await;
        let _follower = machines.joined(2, &second).await;
        write(&leader, 1).await;
        machines.pause(200 * SECOND).await;
        assert_eq!(leader.status().comparison, None);
    });
}

/// The position of the other database is in the log of the recovered server, with the same term.
#[test]
fn database_with_a_skipped_command_is_replaced() {
    run(|machines| async move {
        let [first, second] = [(); 2].map(|()| Database::default());
        let leader = machines.alone(&first).await;
        let _follower = machines.joined(2, &second).await;
        leader.propose("a").await.unwrap();
        leader.snapshot().await.unwrap();
        let before = first.copy();
        let skipped = leader.propose("b").await.unwrap().log_id;
        machines.pause(SECOND).await;
        (1..=2).for_each(|n| machines.sim.kill(n));
        let (log, snapshots) = machines.stores().await;
        let mut stopped = StoppedServer::new(log, snapshots).await.unwrap();
        stopped.skip(skipped).await.unwrap();
        stopped.recover(ClusterId::from_random(1, 2)).await.unwrap();

        assert!(matches!(machines.mismatch(&second).await, DatabaseMismatch::OtherOwner { .. }));
        let leader = machines.alone(&before).await;
        leader.propose("c").await.unwrap();
        assert_eq!(second.content(), b"ab");
        machines.joined(3, &second).await;
        assert_eq!(second.content(), b"ac");
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn sleeping_group_keeps_its_log_and_can_move() {
    run(|machines| async move {
        let (databases, mut hosts) = ([(); 2].map(|()| Database::default()), Vec::new());
        for (n, database) in (1..).zip(databases.clone()) {
            let kind = Kind::state_machine("database", move |_, _| database.machine());
            let host = machines
                .host_builder(n)
                .store_config(STORE)
                .kind(kind.replicas(1).configure(configure))
                .cluster([1, 2].map(address));
            hosts.push(host.start().await.unwrap());
        }
        for host in &hosts {
            host.ready(LIMIT).await.unwrap();
        }
        let (group, ids) = (GroupId(1), [0, 1].map(|n| hosts[n].raft().id()));
        hosts[0].create_on(group, "database", &ids[..1]).await.unwrap();
        let raft = hosts[0].group(group).unwrap();
        raft.wait_until(LIMIT, |status| status.membership.version().kontiki >= 4).await.unwrap();
        write(&raft, 100).await;
        machines.pause(LIMIT).await;
        let status = raft.status();
        assert!(
            status.is_asleep && status.log_bytes > 4_000 && status.snapshot_bytes < 500,
            "{status:?}"
        );
        hosts[0].place(group, &ids[1..]).await.unwrap();
        machines.pause(LIMIT).await;
        assert_eq!(databases[1].content().len(), 100_000);
    });
}

/// The files are those of a single server, whose database has the commands `a`, `b` and `c`. Its
/// newest mark is after `b`, and `d` is only in the log.
#[test]
fn stored_marks_of_version_4_open() {
    run(|machines| async move {
        let data = concat!(env!("CARGO_MANIFEST_DIR"), "/tools/released/data/version-4");
        let mut image = Image::new();
        for store in ["log", "snapshots"] {
            for entry in std::fs::read_dir(format!("{data}/{store}")).unwrap().map(Result::unwrap) {
                let name = entry.file_name().into_string().unwrap();
                image.insert((store, name), std::fs::read(entry.path()).unwrap());
            }
        }
        machines.set_image(image).await;
        let database = Database::default();
        assert!(matches!(machines.mismatch(&database).await, DatabaseMismatch::TooOld { .. }));
        database.disk().content = b"abc".to_vec();
        database.disk().applied = LogId { term: 2, index: 16_387 };
        machines.alone(&database).await.ensure_linearizable().await.unwrap();
        assert_eq!(database.content(), b"abcd");
    });
}

#[test]
fn database_is_sent_to_two_followers_at_a_time() {
    run(|machines| async move {
        let databases = [(); 5].map(|()| Database::default());
        let leader = machines.alone(&databases[0]).await;
        write(&leader, 250).await;
        leader.configure(|settings| settings.max_snapshot_rate = 100_000).unwrap();
        let joins = (2..).zip(&databases[1..]).map(|(n, database)| machines.joined(n, database));
        let observe = async {
            machines.pause(2 * SECOND).await;
            let progress = leader.status().progress;
            assert_eq!(progress.iter().filter(|one| one.snapshot_bytes > 0).count(), 2);
            let began = machines.sim.elapsed();
            leader.backup(&mut Vec::new()).await.unwrap();
            assert!(machines.sim.elapsed() < began + SECOND, "a backup does not wait");
        };
        let _followers = futures::future::join(futures::future::join_all(joins), observe).await;
        assert!(databases.iter().all(|one| one.content() == databases[0].content()));
    });
}
