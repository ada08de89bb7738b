//! The results of commands are the same on all servers.

use kontiki::blocking::block_on;
use kontiki::storage::StorageError;
use kontiki::{LogId, NodeId};
use kontiki_sqlite::rusqlite::{self, ffi};
use kontiki_sqlite::{Database, Error};
use tempfile::tempdir;

use crate::{apply, execute, number, open, try_apply};

/// Returns the responses, which must be the same in one call and in one call for each command.
fn responses(sql: &[&str]) -> Vec<String> {
    let [one, two] = [(); 2].map(|()| tempdir().unwrap());
    let (mut together, mut alone) = (open(one.path()).machine(), open(two.path()).machine());
    let responses = apply(&mut *together, sql);
    let single: Vec<String> = sql.iter().flat_map(|sql| apply(&mut *alone, &[sql])).collect();
    assert_eq!(responses, single);
    assert_eq!(block_on(together.applied()).unwrap().index, sql.len() as u64);
    responses
}

#[test]
fn rejected_command_changes_nothing() {
    let responses = responses(&[
        "CREATE TABLE t (n UNIQUE)",
        "INSERT INTO t VALUES (1)",
        "INSERT INTO t VALUES (2) | INSERT INTO t VALUES (1)",
        "INSERT INTO t VALUES (4)",
        "INSERT OR ROLLBACK INTO t VALUES (4)",
        "SELECT sum(n) FROM t",
        "no SQL",
    ]);
    assert!(responses[2].contains("rejected: UNIQUE constraint failed"), "{responses:?}");
    assert!(responses[4].starts_with("error") && responses[6].starts_with("error"));
    assert_eq!(responses[5], "Integer(5)");
}

#[test]
fn later_command_does_not_repair_a_deferred_key() {
    let responses = responses(&[
        "CREATE TABLE parent (id INTEGER PRIMARY KEY)",
        "CREATE TABLE child (parent REFERENCES parent DEFERRABLE INITIALLY DEFERRED)",
        "INSERT INTO child VALUES (1)",
        "INSERT INTO parent VALUES (1)",
        "INSERT INTO child VALUES (2) | INSERT INTO parent VALUES (2)",
        "SELECT sum(parent) FROM child",
    ]);
    assert!(responses[2].contains("FOREIGN KEY"), "{responses:?}");
    assert_eq!(responses[5], "Integer(2)");
}

#[test]
fn what_differs_between_servers_is_rejected() {
    let sql = [
        "SELECT random()",
        "SELECT randomblob(4)",
        "SELECT current_timestamp",
        "SELECT date()",
        "SELECT datetime('NOW', '+1 day')",
        "SELECT datetime(x'6e6f7700ff')",
        "SELECT unixepoch('subsec')",
        "SELECT strftime('%s')",
        "SELECT strftime('%s', 'n' || 'ow')",
        "SELECT timediff('2020-01-01', 'now')",
        "SELECT time('12:00', 'localtime')",
        "CREATE TABLE t (n, at DEFAULT CURRENT_TIME) | INSERT INTO t (n) VALUES (1)",
        "CREATE TABLE t (n) | INSERT INTO t (rowid) VALUES (9223372036854775807)",
        "COMMIT",
        "SAVEPOINT a",
        "ATTACH ':memory:' AS other",
        "PRAGMA foreign_keys = off",
        "CREATE TEMP TABLE t (n)",
        "CREATE TABLE temp.t (n)",
        "SELECT owner FROM _kontiki",
        "DELETE FROM _KONTIKI",
        "DROP TABLE _kontiki",
    ];
    for (sql, response) in sql.iter().zip(responses(&sql)) {
        let is_guarded = response.contains("differs between servers")
            || response.contains("not authorized")
            || response.contains("is prohibited");
        assert!(is_guarded, "{sql}: {response}");
    }
}

#[test]
fn counters_do_not_come_from_earlier_commands() {
    let (insert, select) =
        ("INSERT INTO t VALUES (1), (2)", "SELECT last_insert_rowid() || changes()");
    let responses = responses(&["CREATE TABLE t (n)", select, insert, select]);
    assert_eq!([&responses[1], &responses[3]], [r#"Text("01")"#; 2]);
}

#[test]
fn ordinary_sql_is_permitted() {
    let responses = responses(&[
        "CREATE TABLE t (day) | CREATE INDEX i ON t (date(day))",
        "INSERT INTO t VALUES ('2020-02-28')",
        "ALTER TABLE t ADD COLUMN n CHECK (n > 0) | ALTER TABLE t RENAME TO days",
        "PRAGMA user_version = 2",
        "CREATE VIRTUAL TABLE texts USING fts5 (body) | INSERT INTO texts VALUES ('green tea')",
        "SELECT body FROM texts ('tea')",
        "SELECT strftime('now %d', day, '+2 days') FROM days",
    ]);
    assert_eq!(responses, ["", "", "", "", "", r#"Text("green tea")"#, r#"Text("now 01")"#]);
}

#[test]
fn error_of_one_server_stops_it_and_blames_the_disk_only_if_it_is_the_disk() {
    let cases = [
        (ffi::SQLITE_BUSY, Some("another program")),
        (ffi::SQLITE_CANTOPEN, Some("permissions")),
        (ffi::SQLITE_CORRUPT, Some("kontiki data reset")),
        (ffi::SQLITE_FULL, None),
        (ffi::SQLITE_IOERR_WRITE, None),
        (ffi::SQLITE_NOMEM, Some("more memory")),
        (ffi::SQLITE_NOTADB, Some("kontiki data reset")),
        (ffi::SQLITE_READONLY, Some("permissions")),
    ];
    for (code, advice) in cases {
        let directory = tempdir().unwrap();
        let database = Database::open(directory.path().join("state.db"), move |db, at, sql| {
            let response = execute(db, at, sql)?;
            let error = rusqlite::Error::SqliteFailure(ffi::Error::new(code), None);
            if at.index == 2 { Err(error.into()) } else { Ok(response) }
        });
        let (database, insert) = (database.unwrap(), "INSERT INTO t VALUES (1)");
        let mut machine = database.machine();
        apply(&mut *machine, &["CREATE TABLE t (n)"]);
        let error = try_apply(&mut *machine, &[insert, insert]).unwrap_err();
        assert_eq!(error.is::<StorageError>(), advice.is_none(), "{error}");
        assert!(error.to_string().contains(advice.unwrap_or_default()), "{error}");
        assert_eq!(block_on(machine.applied()).unwrap().index, 1);
        assert_eq!(number(&database, "SELECT count(*) FROM t"), 0);
    }
}

#[test]
fn ignored_end_of_the_transaction_stops_the_node() {
    let directory = tempdir().unwrap();
    let ignore_errors = |db: &kontiki_sqlite::Transaction<'_>, _, sql: &[u8]| {
        str::from_utf8(sql).unwrap().split(';').for_each(|sql| drop(db.execute(sql, [])));
        Ok(Vec::new())
    };
    let database = Database::open(directory.path().join("state.db"), ignore_errors).unwrap();
    let mut machine = database.machine();
    apply(&mut *machine, &["CREATE TABLE t (n NOT NULL)"]);
    let sql = "INSERT OR ROLLBACK INTO t VALUES (NULL); INSERT INTO t VALUES (1)";
    try_apply(&mut *machine, &[sql]).unwrap_err();
    assert_eq!(number(&database, "SELECT count(*) FROM t"), 0);
}

#[test]
fn database_has_one_user_and_one_owner() {
    let (directory, [a, b]) = (tempdir().unwrap(), [1, 2].map(NodeId::from));
    let database = open(directory.path());
    let again = Database::open(directory.path().join("state.db"), execute);
    assert!(matches!(again, Err(Error::InUse { .. })), "{again:?}");
    let (mut earlier, mut machine) = (database.machine(), database.machine());
    block_on(earlier.applied()).unwrap_err();
    database.read(|db| db.execute("CREATE TABLE t (n)", [])).unwrap_err();

    assert_eq!(block_on(machine.claim(a)).unwrap(), a);
    apply(&mut *machine, &["CREATE TABLE t (n) | INSERT INTO t VALUES (7)"]);
    assert_eq!(block_on(machine.claim(b)).unwrap(), a);
    database.release().unwrap();
    assert_eq!(block_on(machine.applied()).unwrap(), LogId::default());
    assert_eq!(block_on(machine.claim(b)).unwrap(), b);
    assert_eq!(number(&database, "SELECT n FROM t"), 7);
}
