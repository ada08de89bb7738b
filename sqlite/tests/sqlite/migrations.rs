//! Migrations that fail, are refused, or are checked in advance.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::io::Cursor;
use kontiki::{Chain, Health};
use kontiki_sqlite::{CheckedMigration, Connection, Error, Options};
use rusqlite::functions::FunctionFlags;

use crate::servers::Servers;
use crate::{plain, run};

const ITEMS: &str = "CREATE TABLE IF NOT EXISTS items (price); INSERT INTO items VALUES (5), (5)";
const CENTS: &str = "UPDATE items SET price = price * 100";
const UNIQUE: &str = "CREATE UNIQUE INDEX one ON items (price)";
const VIEW: &str = "CREATE VIEW report AS SELECT floor(price) FROM items";
const PRICE: &str = "SELECT max(price) FROM items";

fn release<const N: usize>(scripts: [&str; N]) -> impl Fn(Options) -> Options {
    move |options| options.migrations(scripts)
}

/// Returns the reason why the first server does not start.
async fn refusal(servers: &Servers, release: impl Fn(Options) -> Options) -> String {
    match servers.builder(0, release) {
        Ok(builder) => Chain(&builder.start().await.unwrap_err()).to_string(),
        Err(error) => Chain(&error).to_string(),
    }
}

/// Starts the first server like 0.1.3, which has no history.
async fn start_in_version_7(servers: &mut Servers, release: impl Fn(Options) -> Options) {
    let builder = servers.builder(0, release).unwrap();
    servers.launch(0, builder.configure(|config| config.kontiki_version = 7)).await;
    assert_eq!(servers.number(0, "SELECT count(*) FROM _kontiki").await, 2);
}

#[test]
fn requested_retry_needs_all_members() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, release([ITEMS, UNIQUE])).await;
        for n in 0..3 {
            servers.problem(n, "migration 2 has failed: UNIQUE").await;
            assert_eq!(servers[n].raft().status().health(), Health::Ready);
        }
        servers.execute("DELETE FROM items").await;
        servers.stop(2).await;
        let error = servers[0].database().migrate().await.unwrap_err().to_string();
        assert!(error.contains("UNIQUE") && error.contains("does not respond"), "{error}");
        servers.start_with(2, release([ITEMS, UNIQUE])).await;
        assert_eq!(servers.number(2, "PRAGMA user_version").await, 1);
        servers.migration_error(2).await;
        assert_eq!(servers[0].database().migrate().await.unwrap(), 2);
        servers.until(async || servers[2].raft().status().migration_error.is_none()).await;
        servers.stop_all().await;
    });
}

#[test]
fn reordered_list_is_refused_also_for_migrations_from_version_7() {
    run(async |runtime| {
        let mut servers = Servers::new(runtime, 1);
        start_in_version_7(&mut servers, release([ITEMS, CENTS])).await;
        servers.roll(&[0], release([ITEMS, CENTS])).await;
        servers.until(async || servers.number(0, "SELECT count(*) FROM _kontiki").await == 3).await;
        servers.stop(0).await;
        let error = refusal(&servers, release([ITEMS, "CREATE TABLE tags (n)", CENTS])).await;
        assert!(error.contains("migration 2 of this release differs"), "{error}");
        servers.start_with(0, release([ITEMS, &format!("{CENTS}\r\n")])).await;
        assert_eq!(servers.number(0, PRICE).await, 500);
        servers.stop_all().await;
    });
}

#[test]
fn new_server_with_a_reordered_list_stops() {
    run(async |runtime| {
        let mut servers = Servers::new(runtime, 2);
        servers.launch(0, servers.unlisted(0, release([ITEMS])).unwrap().single_server()).await;
        servers.content().await;
        servers.stop(0).await;
        servers.start_with(0, release([ITEMS])).await;
        servers.start_with(1, release([CENTS, ITEMS])).await;
        assert!(servers.stop_reason(1).await.contains("migration 1 of this release differs"));
        servers.stop_all().await;
    });
}

#[test]
fn large_script_is_refused_while_a_rollback_is_possible() {
    let large = format!("/* {} */", "x".repeat(1 << 20));
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 1, release([ITEMS])).await;
        servers.content().await;
        servers.stop(0).await;
        assert!(refusal(&servers, release([ITEMS, &large])).await.contains("max_command_bytes"));
        servers.start_with(0, release([ITEMS, VIEW])).await;
        servers.migration_error(0).await;
        // No earlier version of the application starts now, so the old schema must serve.
        servers.roll(&[0], release([ITEMS, &large])).await;
        servers.problem(0, "max_command_bytes").await;
        assert_eq!(servers.number(0, PRICE).await, 5);
        servers.stop_all().await;
    });
}

#[test]
fn unusable_schema_fails_its_migration_and_an_old_one_can_be_repaired() {
    let trigger = "CREATE TRIGGER round AFTER INSERT ON items BEGIN SELECT floor(1); END";
    run(async |runtime| {
        for (fault, repair) in [(VIEW, "DROP VIEW report"), (trigger, "DROP TRIGGER round")] {
            let mut servers = Servers::new(runtime, 1);
            start_in_version_7(&mut servers, release([ITEMS, fault])).await;
            for _ in 0..2 {
                servers.roll(&[0], release([ITEMS, fault, CENTS, repair, fault])).await;
                let error = servers.migration_error(0).await;
                assert!(error.starts_with("migration 5") && error.contains("floor"), "{error}");
                servers.execute("INSERT INTO items VALUES (1)").await;
            }
            servers.stop_all().await;
        }
    });
}

#[test]
fn file_without_a_version_needs_a_confirmation() {
    run(async |runtime| {
        let mut servers = Servers::new(runtime, 1);
        let (dump, cents) = (servers.file("dump.db"), release([ITEMS, CENTS]));
        plain::execute(&dump, ITEMS);
        fs::copy(&dump, servers.path(0)).unwrap();
        assert!(refusal(&servers, &cents).await.contains("migrate_unversioned_files"));
        servers.start_with(0, |it| cents(it).migrate_unversioned_files()).await;
        assert_eq!(servers[0].database().migrate().await.unwrap(), 2);
        servers.roll(&[0], &cents).await;
        let error = servers[0].database().import(&dump).await.unwrap_err();
        assert!(Chain(&error).to_string().contains("user_version is 0"), "{error:?}");
        plain::execute(&dump, "PRAGMA user_version = 2");
        servers[0].database().import(&dump).await.unwrap();
        assert_eq!(servers.number(0, PRICE).await, 5);
        servers.stop_all().await;
    });
}

#[test]
fn release_is_checked_on_a_running_database_and_on_a_backup() {
    let local = "CREATE TABLE t (at DEFAULT (datetime('now', 'localtime')), n DEFAULT (random()))";
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 1, release([ITEMS])).await;
        let (before, mut backup, saved) =
            (servers.content().await, Vec::new(), servers.file("backup"));
        servers[0].raft().backup(&mut backup).await.unwrap();
        fs::write(&saved, &backup).unwrap();
        for file in [servers.path(0), saved.clone()] {
            let check =
                |list: &[&str]| Options::new("").migrations(list.to_vec()).check_migrations(&file);
            let [second, third] = &check(&[ITEMS, CENTS, local]).unwrap()[..] else { panic!() };
            assert_eq!((second.number, second.script_bytes), (2, CENTS.len()));
            assert!(second.warnings.is_empty() && third.database_bytes >= second.database_bytes);
            assert!(matches!(&third.warnings[..], [one] if one.contains("t.at")), "{third:?}");
            for failing in [UNIQUE, VIEW] {
                assert!(matches!(
                    check(&[ITEMS, failing]),
                    Err(Error::Migration { number: 2, .. })
                ));
            }
            assert!(matches!(check(&[CENTS]), Err(Error::ChangedMigration { number: 1, .. })));
        }
        fs::write(&saved, &backup[..backup.len() - 20]).unwrap();
        assert!(matches!(Options::new("").check_migrations(&saved), Err(Error::Open { .. })));
        assert_eq!(servers.content().await, before);
        servers.stop_all().await;

        let other = Servers::start_all(runtime, 1, release([local])).await;
        other.content().await;
        let error = other[0].raft().restore(Box::pin(Cursor::new(backup))).await.unwrap_err();
        assert!(error.to_string().contains("migration 1 of this release differs"), "{error}");
        other.stop_all().await;
    });
}

#[test]
fn check_reports_the_peak_with_the_wal() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("plain.db");
    let table = format!("CREATE TABLE t AS {} SELECT zeroblob(4000) FROM s", plain::series(500));
    plain::execute(&file, &format!("{table}; PRAGMA user_version = 1"));

    let rebuild = "CREATE TABLE new AS SELECT * FROM t; DROP TABLE t";
    let checked = Options::new("").migrations([&table, rebuild, ""]).check_migrations(&file);
    let megabytes =
        |it: CheckedMigration| [it.database_bytes, it.peak_bytes].map(|it| it / 1_000_000);
    assert_eq!(checked.unwrap().into_iter().map(megabytes).collect::<Vec<_>>(), [[4, 6], [4, 4]]);
}

#[test]
fn check_warns_if_plain_sqlite_would_treat_foreign_keys_differently() {
    const ROLES: &str = "CREATE TABLE roles (id INTEGER PRIMARY KEY, name);
        CREATE TABLE grants (role REFERENCES roles ON DELETE CASCADE);
        INSERT INTO roles (name) VALUES ('member'), ('guest'); INSERT INTO grants VALUES (1), (2);
        PRAGMA user_version = 1";
    const DELETE: &str = "DELETE FROM roles WHERE name = 'guest'";
    const REBUILD: &str = "CREATE TABLE new (id INTEGER PRIMARY KEY, name);
        INSERT INTO new SELECT * FROM roles; DROP TABLE roles; ALTER TABLE new RENAME TO roles";
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("plain.db");
    plain::execute(&file, ROLES);

    // What follows the pragma, and a part of the warning.
    let cases = [
        (format!("ON; {REBUILD}"), "other rows in grants"),
        (format!("OFF; BEGIN; PRAGMA foreign_keys = ON; {DELETE}; COMMIT"), "other rows in grants"),
        (
            format!("ON; CREATE TABLE t (n REFERENCES roles); INSERT INTO t VALUES (1); {REBUILD}"),
            "fails",
        ),
        (format!("ON; {DELETE}; INSERT INTO roles (name) VALUES ('admin')"), ""),
        (format!("ON; {DELETE}; VACUUM"), ""),
        (format!("OFF; BEGIN; {REBUILD}; COMMIT; PRAGMA foreign_keys = ON"), ""),
        (
            format!(
                "OFF; {REBUILD}; UPDATE roles SET name = random() || datetime('now', 'subsec')"
            ),
            "",
        ),
    ];
    for (rest, expected) in cases {
        let script = format!("PRAGMA foreign_keys = {rest}");
        let checked =
            Options::new("").migrations([ROLES, &script]).check_migrations(&file).unwrap();
        let warning = checked[0].warnings.concat();
        let is_expected = warning.contains(expected) && warning.is_empty() == expected.is_empty();
        assert!(is_expected, "{script}: {warning}");
    }
}

#[test]
fn empty_migration_checks_no_foreign_keys() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("plain.db");
    let schema = "CREATE TABLE users (name COLLATE counted PRIMARY KEY);
        CREATE TABLE posts (user REFERENCES users);
        INSERT INTO users VALUES ('a'); INSERT INTO posts VALUES ('a'); PRAGMA user_version = 1";
    let plain = Connection::open(&file).unwrap();
    plain.create_collation("counted", str::cmp).unwrap();
    plain.execute_batch(schema).unwrap();

    for (script, is_scanned) in [("", false), ("\u{feff}-- New.\r\n;", false), ("SELECT 1", true)] {
        let has_compared = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&has_compared);
        let options = Options::new("").migrations([schema, script]).on_connect(move |db| {
            let has_compared = Arc::clone(&shared);
            db.create_collation("counted", move |a, b| {
                has_compared.store(true, Ordering::Relaxed);
                a.cmp(b)
            })
        });
        options.check_migrations(&file).unwrap();
        assert_eq!(has_compared.load(Ordering::Relaxed), is_scanned, "{script}");
    }
}

#[test]
fn long_migration_is_named_and_is_no_hang() {
    run(async |runtime| {
        let (resume, resumed) = smol::channel::unbounded::<()>();
        let resumed = Arc::new(Mutex::new(resumed));
        let slow = move |options: Options| {
            let resumed = Arc::clone(&resumed);
            options.migrations([ITEMS, "SELECT pause()"]).on_connect(move |db| {
                let resumed = Arc::clone(&resumed);
                db.create_scalar_function("pause", 0, FunctionFlags::SQLITE_UTF8, move |_| {
                    Ok(resumed.lock().unwrap().recv_blocking().is_ok())
                })
            })
        };
        let mut servers = Servers::new(runtime, 1);
        let builder = servers.builder(0, slow).unwrap();
        let stall_timeout = Duration::from_millis(1);
        servers.launch(0, builder.configure(|it| it.apply_stall_timeout = stall_timeout)).await;

        let status = || servers[0].raft().status();
        let is_named = |work: &str| work.starts_with("migration 2 is running (command ");
        let is_busy = || matches!(status().health(), Health::Busy { work } if is_named(&work));
        servers.until(async || is_busy()).await;
        assert_eq!(status().stalled_at, None);

        // An ordinary command that takes as long is a hang.
        resume.send(()).await.unwrap();
        servers.reach_schema(2).await;
        let hang = async {
            servers.until(async || status().stalled_at.is_some()).await;
            assert_eq!(status().busy_with, None);
            resume.send(()).await.unwrap();
        };
        futures::future::join(servers.execute("SELECT pause()"), hang).await;
        servers.stop_all().await;
    });
}
