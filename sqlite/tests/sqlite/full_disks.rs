//! Databases on real disks that become full.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join;
use kontiki::runtime::Smol;
use kontiki::{DiskSpace, Health, ProposeError};
use kontiki_conformance::TestRuntime;
use kontiki_sqlite::{Connection, Error, Options};
use rusqlite::ffi;
use rusqlite::functions::{Context, FunctionFlags};

use crate::disks;
use crate::plain::series;
use crate::servers::{LIMIT, Servers, Sql};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, body)";
const REBUILD: &str = "CREATE TABLE new (id INTEGER PRIMARY KEY, body NOT NULL);
    INSERT INTO new SELECT * FROM t; DROP TABLE t; ALTER TABLE new RENAME TO t";
const COUNT: &str = "SELECT count(*) FROM t";

/// Runs a test with three servers, whose disks have 24 MiB.
fn run(test: impl AsyncFnOnce(Servers)) {
    run_on(TestRuntime::fast_forward(Smol::new()), test);
}

fn run_on(runtime: TestRuntime, test: impl AsyncFnOnce(Servers)) {
    if disks::enter_namespace() != Some(true) {
        return;
    }
    smol::block_on(runtime.run(async {
        let mut servers = Servers::new(&runtime, 3);
        servers.mount_disks(24);
        for n in 0..3 {
            let builder = servers.builder(n, |options| options.migrations([TABLE])).unwrap();
            let stall_timeout = Duration::from_secs(1);
            servers.launch(n, builder.configure(|it| it.apply_stall_timeout = stall_timeout)).await;
        }
        servers.content().await;
        test(servers).await;
    }));
}

/// Returns a command that adds rows of 4 kB.
fn insert(rows: u64) -> String {
    format!("{} INSERT INTO t (body) SELECT zeroblob(4000) FROM s", series(rows))
}

/// Adds rows until the cluster keeps refusing them, and returns their number.
async fn grow_until_full(servers: &Servers) -> i64 {
    let mut rows = 0;
    let mut refusals = 0;
    while refusals < 3 {
        match servers.propose(0, &insert(25)).await {
            Ok(_) => (rows, refusals) = (rows + 25, 0),
            Err(Error::Propose(ProposeError::StorageFull)) => refusals += 1,
            Err(error) => panic!("{error}"),
        }
    }
    rows
}

async fn until_all_wait(servers: &Servers) {
    for n in 0..3 {
        servers.problem(n, "the database waits for disk space").await;
    }
}

async fn until_all_have_space(servers: &Servers) {
    let has_space = |n: usize| {
        let status = servers[n].raft().status();
        status.disk_space != DiskSpace::Full && status.busy_with.is_none()
    };
    servers.until(async || (0..3).all(has_space)).await;
}

async fn stale_count(servers: &Servers, n: usize) -> i64 {
    servers[n].read_stale(|db| db.query_row(COUNT, [], |row| row.get(0))).await.unwrap()
}

#[test]
fn commands_are_refused_in_time_and_a_deletion_ends_that() {
    const DELETE: &str = "DELETE FROM t WHERE id IN (SELECT id FROM t ORDER BY id LIMIT 30)";
    run(async |servers| {
        let mut rows = 0;
        for _ in 0..3 {
            rows += grow_until_full(&servers).await;
            assert!(rows > 4_000, "only {rows} rows have fitted");
            assert_eq!(servers.number(0, COUNT).await, rows);

            for _ in 0..50 {
                let delete = async || {
                    servers[0].raft().allow_cleanup(1_000, LIMIT).await.unwrap();
                    servers.propose(0, DELETE).await.is_ok()
                };
                servers.until(delete).await;
                rows -= 30;
            }
            servers[0].raft().allow_cleanup(0, LIMIT).await.unwrap();

            // The new rows use the free pages.
            until_all_have_space(&servers).await;
            for _ in 0..40 {
                servers.execute(&insert(25)).await;
                rows += 25;
            }
        }
        servers.stop_all().await;
    });
}

#[test]
fn cleanup_that_would_block_all_commands_is_rejected() {
    run(async |servers| {
        let rows = grow_until_full(&servers).await;
        servers[0].raft().allow_cleanup(2_000, LIMIT).await.unwrap();

        // The limit comes from the leader, also for the commands of a follower.
        for n in 0..3 {
            let result = servers.propose(n, "DELETE FROM t WHERE id % 2").await;
            let Err(Error::TooManyRows { max_rows, .. }) = result else { panic!("{result:?}") };
            assert!(max_rows >= 100, "{max_rows}");
        }
        assert_eq!(servers.number(0, COUNT).await, rows);

        servers.execute("DELETE FROM t WHERE id % 2 AND id < 200").await;
        assert_eq!(servers.number(1, COUNT).await, rows - 100);
        servers.stop_all().await;
    });
}

#[test]
fn limit_on_pages_is_not_taken_for_a_full_disk() {
    run(async |mut servers| {
        let limit = |db: &Connection| db.execute_batch("PRAGMA max_page_count = 100");
        servers.roll(&[2, 1, 0], |options| options.migrations([TABLE]).on_connect(limit)).await;
        servers.execute(&insert(200)).await;
        servers.stop_all().await;
    });
}

#[cfg(unix)]
#[test]
fn command_waits_for_a_file_descriptor() {
    use rustix::process::{Resource::Nofile, Rlimit, getrlimit, setrlimit};

    run(async |servers| {
        // This process runs only this test.
        let limit = getrlimit(Nofile);
        setrlimit(Nofile, Rlimit { current: Some(0), ..limit }).unwrap();

        // The sort needs a temporary file.
        let rows = "SELECT randomblob(4000) FROM s ORDER BY random()";
        let sql = format!("{} INSERT INTO t (body) {rows}", series(1_000));
        let provide = async {
            servers.problem(0, "the database waits for a file").await;
            setrlimit(Nofile, limit).unwrap();
        };
        join(servers.execute(&sql), provide).await;

        assert_eq!(servers.number(2, COUNT).await, 1_000);
        servers.stop_all().await;
    });
}

#[cfg(target_os = "linux")]
#[test]
fn command_waits_at_a_quota_as_on_a_full_disk() {
    let preload = |command: &mut std::process::Command| {
        let layer = crate::layers::Layer::compile("quota.c");
        command.env("LD_PRELOAD", layer.path());
        layer
    };
    if disks::enter_namespace_with(preload) != Some(true) {
        return;
    }

    run(async |servers| {
        let quota = |n| servers.path(n).with_file_name("quota");
        (0..3).for_each(|n| fs::write(quota(n), "").unwrap());
        let lift = async {
            until_all_wait(&servers).await;
            (0..3).for_each(|n| fs::remove_file(quota(n)).unwrap());
        };
        join(servers.execute(&insert(500)), lift).await;

        assert_eq!(servers.number(2, COUNT).await, 500);
        servers.stop_all().await;
    });
}

/// With another connection, the new state must also pass through the WAL.
#[test]
fn state_that_does_not_fit_beside_another_connection_waits_for_its_end() {
    // The wait blocks the thread that loads the state. A fast-forward runtime has no such thread.
    run_on(TestRuntime::new(Smol::new()), async |servers| {
        servers.lead(0).await;
        servers.disks.iter().for_each(|disk| disk.resize(100));
        add_ten_megabytes(&servers).await;
        let backup = servers.backup(0).await;
        servers.execute("DELETE FROM t").await;
        servers[2].database().vacuum().await.unwrap();

        let other = Connection::open(servers.path(2)).unwrap();
        other.execute_batch(COUNT).unwrap();
        servers.disks[2].resize(30);
        let problem = servers.problem(2, "another connection has it open");
        join(problem, servers.restore(0, &backup)).await;

        drop(other);
        servers.until(async || stale_count(&servers, 2).await > 0).await;
        assert_eq!(servers.number(2, COUNT).await, 2_500);
        servers.stop_all().await;
    });
}

#[test]
fn disk_that_the_wal_has_filled_has_space_again_when_its_reader_ends() {
    run(async |servers| {
        servers.execute(&insert(150)).await;
        let begin_read = |n| {
            let reader = Connection::open(servers.path(n)).unwrap();
            reader.execute_batch(&format!("BEGIN; {COUNT}")).unwrap();
            reader
        };
        let readers: Vec<_> = (0..3).map(begin_read).collect();

        let update = "UPDATE t SET body = randomblob(4000)";
        servers.until(async || servers.propose(0, update).await.is_err()).await;
        servers.until(async || servers[0].raft().status().disk_space == DiskSpace::Full).await;

        drop(readers);
        until_all_have_space(&servers).await;
        servers.execute(update).await;
        servers.stop_all().await;
    });
}

#[test]
fn command_that_fills_all_disks_waits_and_is_applied_once() {
    run(async |servers| wait_and_apply_once(servers, &insert(8_000)).await);
}

#[test]
fn full_disks_do_not_pass_as_an_exhausted_counter() {
    let sql = format!("UPDATE sqlite_sequence SET seq = seq | {}", insert(8_000));
    run(async |servers| wait_and_apply_once(servers, &sql).await);
}

#[test]
fn full_disks_do_not_reject_a_command_that_ignores_the_error() {
    let sql = format!("ignore {} | SELECT 1", insert(8_000));
    run(async |servers| wait_and_apply_once(servers, &sql).await);
}

/// Proposes a command whose 8,000 rows fit on no disk, and then enlarges the disks.
async fn wait_and_apply_once(servers: Servers, sql: &str) {
    servers.execute(&insert(1)).await;
    let enlarge = async {
        for n in 0..3 {
            let status = || servers[n].raft().status();
            servers.until(async || matches!(status().health(), Health::Busy { .. })).await;
            assert_eq!(status().stalled_at, None);
            assert_eq!(stale_count(&servers, n).await, 1);
        }
        let refused = servers.propose(1, &insert(1)).await;
        assert!(matches!(refused, Err(Error::Propose(ProposeError::StorageFull))), "{refused:?}");

        for disk in &servers.disks {
            disk.resize(100);
        }
    };
    join(servers.execute(sql), enlarge).await;

    until_all_have_space(&servers).await;
    for n in 0..3 {
        assert_eq!(servers.number(n, COUNT).await, 8_001);
    }
    assert!(servers[0].database().compare().await.unwrap().is_equal());
    servers.stop_all().await;
}

#[test]
fn waiting_servers_shut_down_and_continue_after_their_restart() {
    run(async |mut servers| {
        let sql = insert(8_000);
        smol::future::or(async { drop(servers.propose(0, &sql).await) }, until_all_wait(&servers))
            .await;
        until_all_wait(&servers).await;
        for n in 0..3 {
            servers[n].raft().clone().shutdown().await.unwrap();
            servers.stop(n).await;
        }

        for n in 0..3 {
            servers.start_with(n, |options| options.migrations([TABLE])).await;
        }
        until_all_wait(&servers).await;
        for disk in &servers.disks {
            disk.resize(100);
        }
        assert_eq!(servers.number(0, COUNT).await, 8_000);
        servers.stop_all().await;
    });
}

#[test]
fn checkpoint_waits_for_space_too() {
    run(async |mut servers| {
        // A restart leaves no WAL that could take the next write.
        servers.roll(&[2], |options| options.migrations([TABLE])).await;
        servers.execute(&insert(1)).await;
        servers[2].database().vacuum().await.unwrap();
        servers.disks[2].fill();

        let free = async {
            servers.problem(2, "the database waits for disk space").await;
            servers.disks[2].free();
        };
        join(async { drop(servers[2].raft().snapshot().await) }, free).await;
        until_all_have_space(&servers).await;
        servers[2].raft().snapshot().await.unwrap();
        servers.stop_all().await;
    });
}

/// The follower will need that space to receive the database, after its data was deleted.
#[test]
fn full_follower_gives_up_its_old_entries_and_a_full_leader_keeps_them() {
    run(async |servers| {
        servers.lead(0).await;
        servers.execute(&insert(1)).await;
        servers.content().await;
        for n in 0..3 {
            servers[n].raft().snapshot().await.unwrap();
        }
        let keeps_old_entries = |n: usize| {
            let status = servers[n].raft().status();
            status.base < status.snapshot
        };
        servers.until(async || (0..3).all(keeps_old_entries)).await;

        // A leader would hand over to a follower that still has space.
        for n in [2, 1] {
            servers.disks[n].fill();
            servers.until(async || !keeps_old_entries(n)).await;
        }

        servers.disks[0].fill();
        servers.until(async || servers[0].raft().status().disk_space == DiskSpace::Full).await;
        servers.sleep(Duration::from_secs(1)).await;
        assert!(keeps_old_entries(0));

        for disk in &servers.disks {
            disk.free();
        }
        servers.stop_all().await;
    });
}

#[test]
fn command_that_the_peers_have_rejected_does_not_run_again_when_there_is_space() {
    run(async |mut servers| {
        // The first call of `flaky` on each server is interrupted, and fills the last disk.
        for n in 0..3 {
            let has_failed = Arc::new(AtomicBool::new(false));
            let disk = (n == 2).then(|| servers.disks[n].path().to_owned());
            let flaky = move |_: &Context<'_>| {
                if has_failed.swap(true, Ordering::Relaxed) {
                    return Ok(0);
                }
                if let Some(disk) = &disk {
                    disks::fill(disk);
                }
                Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_INTERRUPT), None))
            };
            let release = |options: Options| {
                let flaky = flaky.clone();
                options.migrations([TABLE]).on_connect(move |db| {
                    db.create_scalar_function("flaky", 0, FunctionFlags::SQLITE_UTF8, flaky.clone())
                })
            };
            servers.roll(&[n], release).await;
        }
        servers.until(async || servers.propose(0, "SELECT flaky() WHERE 0").await.is_ok()).await;
        // This empties the WAL, so that the rejection needs space.
        servers[0].database().vacuum().await.unwrap();

        servers.rejection("INSERT INTO t (body) VALUES (flaky())").await;
        servers.problem(2, "the database waits for disk space").await;
        servers.disks[2].free();
        until_all_have_space(&servers).await;
        assert!(servers.content().await["t"].is_empty());
        servers.stop_all().await;
    });
}

async fn add_ten_megabytes(servers: &Servers) {
    for _ in 0..10 {
        servers.execute(&insert(250)).await;
    }
}

#[test]
fn large_migration_waits_until_all_responding_servers_have_space() {
    const SMALL: &str = "CREATE TABLE settings (n); UPDATE settings SET n = 1; ALTER TABLE t ADD m;
        INSERT INTO settings SELECT * FROM settings; ALTER TABLE t RENAME m TO n";
    run(async |mut servers| {
        add_ten_megabytes(&servers).await;
        let rebuild = REBUILD.replace('*', "id, body");
        servers.roll(&[2, 1, 0], |options| options.migrations([TABLE, SMALL, &rebuild])).await;
        servers.pending_migration(0, "MiB of free disk space").await;
        assert_eq!(servers[0].database().schema_version(), 2);
        servers.execute(&insert(1)).await;

        let small = servers[2].raft().id();
        servers.disks[0].resize(64);
        servers.disks[1].resize(64);
        servers.sleep(Duration::from_secs(2)).await;
        servers.pending_migration(0, &format!("server {small} has about")).await;

        servers.stop(2).await;
        servers.reach_schema(3).await;
        assert_eq!(servers.number(0, COUNT).await, 2_501);
        servers.stop_all().await;
    });
}

#[test]
fn full_cluster_gets_a_new_command_that_deletes_data() {
    run(async |mut servers| {
        grow_until_full(&servers).await;
        for n in 0..3 {
            servers.stop(n).await;
            // The disk was barely full, and a restart frees the WAL.
            servers.disks[n].resize(23);
        }
        for n in 0..3 {
            servers.start_with(n, |options| options.migrations([TABLE, ""])).await;
        }
        servers.pending_migration(0, "or a cleanup is allowed").await;

        let purge = Sql("DELETE FROM t WHERE id < 30".to_owned(), 2);
        let delete = async || {
            servers[0].raft().allow_cleanup(2_000, LIMIT).await.unwrap();
            servers[0].propose(&purge).await.is_ok()
        };
        servers.until(delete).await;
        servers.stop_all().await;
    });
}

#[test]
fn overridden_estimate_starts_the_migration_which_then_waits_for_space() {
    run(async |mut servers| {
        add_ten_megabytes(&servers).await;
        let runs = Arc::new(Mutex::new(0));
        let release = |options: Options| {
            let runs = Arc::clone(&runs);
            let script = format!("SELECT began(); CREATE TABLE copy AS SELECT * FROM t; {REBUILD}");
            options.migrations([TABLE, &script]).migration_space(2, 0).on_connect(move |db| {
                let runs = Arc::clone(&runs);
                db.create_scalar_function("began", 0, FunctionFlags::SQLITE_UTF8, move |_| {
                    *runs.lock().unwrap() += 1;
                    Ok(0)
                })
            })
        };
        servers.roll(&[2, 1, 0], release).await;
        until_all_wait(&servers).await;

        // The retries become rare.
        servers.sleep(Duration::from_secs(20)).await;
        assert!(*runs.lock().unwrap() <= 3 * 8, "{runs:?}");

        for disk in &servers.disks {
            disk.resize(80);
        }
        servers.reach_schema(2).await;
        assert_eq!(servers.number(0, "SELECT count(*) FROM copy").await, 2_500);
        assert_eq!(servers[0].raft().status().migration_error, None);
        servers.stop_all().await;
    });
}
