//! Files of the user, corrupt files, and files that shrink.

use std::fs;
use std::time::Duration;

use kontiki::blocking::block_on;
use kontiki::runtime::Runtime as _;
use kontiki::{DatabaseMismatch, StartError};
use kontiki_sqlite::Error;

use crate::plain::{self, series};
use crate::run;
use crate::servers::{Servers, address};

const OWN: &str = "CREATE TABLE customers (name); INSERT INTO customers VALUES ('only copy')";
const COUNT: &str = "SELECT count(*) FROM customers";

#[test]
fn single_server_begins_with_its_file_and_a_joining_server_keeps_its_own() {
    run(async |runtime| {
        let mut servers = Servers::new(runtime, 2);
        plain::execute(&servers.path(0), "CREATE TABLE t (at DEFAULT CURRENT_TIMESTAMP)");
        plain::execute(&servers.path(1), OWN);
        servers.launch(0, servers.unlisted(0, |it| it).unwrap().single_server()).await;
        servers.execute("INSERT INTO t DEFAULT VALUES").await;
        servers.stop(0).await;
        servers.start(0).await;
        servers.launch(1, servers.unlisted(1, |it| it).unwrap()).await;
        servers[1].raft().join([address(0)]).await.unwrap();
        assert_eq!(servers.content().await["t"].len(), 1);
        assert_eq!(plain::number(&servers.file("1.db.kept-1"), COUNT), 1);
        servers.stop_all().await;
    });
}

#[cfg(unix)]
#[test]
fn new_database_and_its_copies_are_private() {
    use std::os::unix::fs::PermissionsExt as _;

    run(async |runtime| {
        let servers = Servers::start_all(runtime, 1, |options| options).await;
        servers.execute("CREATE TABLE secrets (text)").await;
        servers[0].database().export(servers.file("copy.db")).await.unwrap();

        for name in ["0.db", "0.db-wal", "0.db-shm", "copy.db"] {
            let mode = fs::metadata(servers.file(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
        servers.stop_all().await;
    });
}

#[test]
fn server_with_a_file_joins_through_a_list() {
    run(async |runtime| {
        let mut servers = Servers::new(runtime, 3);
        plain::execute(&servers.path(1), OWN);
        servers.launch(0, servers.unlisted(0, |it| it).unwrap().single_server()).await;
        servers.execute("CREATE TABLE t (n)").await;
        servers.stop(0).await;
        servers.start(0).await;
        servers.start(1).await;
        assert!(servers.content().await.contains_key("t"));
        assert_eq!(plain::number(&servers.file("1.db.kept-1"), COUNT), 1);
        servers.stop_all().await;
    });
}

#[test]
fn file_that_is_open_elsewhere_gets_no_other_page_size() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 1, |options| options).await;
        plain::execute(&servers.file("new.db"), &format!("PRAGMA page_size = 8192; {OWN}"));
        let other = kontiki_sqlite::Connection::open(servers.path(0)).unwrap();
        let before = plain::dump(&other);
        servers[0].database().import(servers.file("new.db")).await.unwrap_err();
        assert!(servers.stop_reason(0).await.contains("another program has the database open"));
        assert_eq!(plain::dump(&other), before);
        drop(other);
        servers.roll(&[0], |options| options).await;
        assert_eq!(servers.number(0, COUNT).await, 1);
        servers.stop_all().await;
    });
}

#[test]
fn shutdown_waits_for_the_thread_of_a_cancelled_backup() {
    run(async |runtime| {
        let ((arrive, arrived), clock) = (smol::channel::bounded(1), runtime.clone());
        let slow_check = move |_: &kontiki_sqlite::Connection| {
            if std::thread::current().name() == Some("kontiki-sqlite-check")
                && arrive.try_send(()).is_ok()
            {
                block_on(clock.timer(clock.now() + Duration::from_secs(1)));
            }
            Ok(())
        };
        let mut servers = Servers::start_all(runtime, 1, |options| options).await;
        servers.execute("CREATE TABLE t (n)").await;
        servers.roll(&[0], |options| options.on_connect(slow_check.clone())).await;
        let backup = async { panic!("{:?}", servers[0].raft().backup(&mut Vec::new()).await) };
        smol::future::or(arrived.recv(), backup).await.unwrap();
        servers.roll(&[0], |options| options).await;
        servers.stop_all().await;
    });
}

#[test]
fn file_that_replaces_a_used_one_is_not_overwritten() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 1, |options| options).await;
        for kept in ["0.db.kept-1", "0.db.kept-2"] {
            servers.stop(0).await;
            fs::remove_file(servers.path(0)).unwrap();
            plain::execute(&servers.path(0), OWN);
            servers.start(0).await;
            assert_eq!(plain::number(&servers.file(kept), COUNT), 1);
        }
        servers.stop_all().await;
    });
}

#[test]
fn one_of_several_founders_must_not_have_content() {
    run(async |runtime| {
        let servers = Servers::new(runtime, 3);
        plain::execute(&servers.path(0), OWN);
        let error = servers.builder(0, |options| options).unwrap().start().await.unwrap_err();
        assert!(matches!(error, StartError::Database(DatabaseMismatch::NotEmpty)), "{error:?}");
        assert_eq!(plain::number(&servers.path(0), COUNT), 1);
    });
}

#[test]
fn corrupt_file_reaches_no_backup_export_or_other_server() {
    run(async |runtime| {
        let mut servers = Servers::new(runtime, 2);
        servers.launch(0, servers.unlisted(0, |it| it).unwrap().single_server()).await;
        servers.execute("CREATE TABLE rare (n) | INSERT INTO rare VALUES (1)").await;
        servers[0].raft().snapshot().await.unwrap();
        servers.stop(0).await;
        plain::corrupt(&servers.path(0), "rare");
        servers.launch(0, servers.unlisted(0, |it| it).unwrap().single_server()).await;

        let error = servers[0].raft().backup(&mut Vec::new()).await.unwrap_err();
        assert!(kontiki::Chain(&error).to_string().contains("corrupt"), "{error:?}");
        servers.problem(0, "the database of this server is corrupt").await;
        let error = servers[0].database().export(servers.file("copy.db")).await.unwrap_err();
        assert!(matches!(error, Error::File { .. }) && !servers.file("copy.db").exists());
        servers.stop_all().await;
    });
}

#[test]
fn exported_file_is_plain_and_can_be_imported() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 3, |options| options).await;
        let fill = format!("{} INSERT INTO t SELECT randomblob(2000) FROM s", series(400));
        servers.execute(&format!("CREATE TABLE t (n) | {fill}")).await;
        let (copy, before) = (servers.file("copy.db"), servers.content().await);
        servers[1].database().export(&copy).await.unwrap();
        assert_eq!(plain::number(&copy, "SELECT count(*) FROM sqlite_schema"), 1);
        servers.execute("DROP TABLE t").await;
        let exists = servers[1].database().export(&copy).await;
        assert!(matches!(exists, Err(Error::File { .. })), "{exists:?}");

        let bytes = fs::read(&copy).unwrap();
        servers[2].database().import(&copy).await.unwrap();
        assert!(servers.content().await == before && fs::read(&copy).unwrap() == bytes);
        servers.execute("DELETE FROM t WHERE rowid > 1").await;
        assert!(servers[0].database().compare().await.unwrap().is_equal());
        servers.stop_all().await;
    });
}

#[test]
fn invalid_file_is_not_imported() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 1, |it| it.migrations([OWN])).await;
        let [corrupt, empty, missing, newer, text, unnumbered] =
            ["corrupt", "empty", "missing", "newer", "text", "unnumbered"]
                .map(|name| servers.file(name));
        plain::execute(&corrupt, OWN);
        plain::corrupt(&corrupt, "customers");
        fs::write(&empty, "").unwrap();
        plain::execute(&newer, "CREATE TABLE t (n); PRAGMA user_version = 2");
        fs::write(&text, OWN).unwrap();
        plain::execute(&unnumbered, "CREATE TABLE customers (name)");
        for path in [corrupt, empty, missing, newer, text, unnumbered] {
            let result = servers[0].database().import(&path).await;
            assert!(matches!(result, Err(Error::File { .. })), "{path:?}: {result:?}");
        }
        assert_eq!(servers.number(0, COUNT).await, 1);
        servers.stop_all().await;
    });
}

#[test]
fn vacuum_shrinks_all_files_and_keeps_the_rowids() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 3, |options| options).await;
        let fill = format!("{} INSERT INTO t SELECT zeroblob(9000) FROM s", series(500));
        servers.execute(&format!("CREATE TABLE t (pad) | {fill}")).await;
        servers.execute("DELETE FROM t WHERE rowid % 100").await;
        let before = servers.content().await;
        servers[1].database().vacuum().await.unwrap();
        assert!(servers.content().await == before);
        for n in 0..3 {
            let bytes = fs::metadata(servers.path(n)).unwrap().len();
            assert!(bytes + servers[n].database().wal_bytes() < 200_000, "{bytes}");
        }
        assert_eq!(
            servers.execute("INSERT INTO t VALUES (1) RETURNING rowid").await,
            "Integer(501)"
        );
        servers.stop_all().await;
    });
}

#[test]
fn server_continues_and_syncs_after_a_vacuum_by_hand() {
    // In a file of the first release, the table has the rows 0 and 1.
    let first_release =
        "DELETE FROM _kontiki WHERE rowid > 1; INSERT INTO _kontiki (rowid) VALUES (0)";
    run(async |runtime| {
        for before in ["", first_release] {
            let mut servers = Servers::start_all(runtime, 1, |options| options).await;
            servers.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)").await;
            servers.stop(0).await;
            plain::execute(&servers.path(0), &format!("{before}; VACUUM"));
            servers.start(0).await;
            servers.execute("INSERT INTO t VALUES (1)").await;
            let syncs = servers.number(0, "SELECT max(syncs) FROM _kontiki").await;
            servers[0].raft().snapshot().await.unwrap();
            assert!(servers.number(0, "SELECT max(syncs) FROM _kontiki").await > syncs);
            servers.stop_all().await;
        }
    });
}

#[cfg(unix)]
#[test]
fn linked_file_keeps_its_place_and_its_permissions() {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use kontiki_sqlite::Connection;

    use crate::servers::LIMIT;

    run(async |runtime| {
        let mut servers = Servers::new(runtime, 1);
        let (real, other) = (servers.file("real.db"), servers.file("other.db"));
        symlink(&real, servers.path(0)).unwrap();
        servers.start(0).await;
        servers[0].raft().ready(LIMIT).await.unwrap();
        fs::set_permissions(&real, fs::Permissions::from_mode(0o640)).unwrap();
        plain::execute(&other, OWN);
        servers[0].database().import(&other).await.unwrap();
        assert_eq!(fs::metadata(&real).unwrap().permissions().mode() & 0o777, 0o640);
        assert!(servers.path(0).is_symlink());
        assert_eq!(plain::dump(&Connection::open(&real).unwrap()), servers.content().await);
        servers.stop_all().await;
    });
}
