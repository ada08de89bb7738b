//! Methods that describe a database or an error.

use crate::servers::Servers;
use crate::{apply, open, run};

#[test]
fn wal_bytes_grow_with_a_write() {
    let directory = tempfile::tempdir().unwrap();
    let database = open(directory.path());
    let mut machine = database.machine();
    apply(&mut *machine, &["CREATE TABLE t (data)"]);
    let before = database.wal_bytes();

    apply(&mut *machine, &["INSERT INTO t VALUES (zeroblob(100000))"]);
    assert!(database.wal_bytes() > before);
}

#[test]
fn only_a_violated_constraint_is_a_constraint_error() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 1, |it| it.migrations(SCHEMA)).await;

        let violation = servers.propose(0, "INSERT INTO t VALUES (NULL)").await.unwrap_err();
        let syntax_error = servers.propose(0, "INSERT INTO nothing").await.unwrap_err();
        assert!(violation.is_constraint());
        assert!(!syntax_error.is_constraint());
        servers.stop_all().await;
    });
}

const SCHEMA: [&str; 1] = ["CREATE TABLE t (n NOT NULL)"];
