//! Nodes with real files and sockets.

use std::path::Path;
use std::time::Duration;

use futures::io::Cursor;
use kontiki::{BootstrapError, Builder, Member, Raft, StartError};
use kontiki_conformance::TestRuntime;
use kontiki_sqlite::Database;
use kontiki_transport_tcp::Tcp;
use tempfile::tempdir;

use crate::{number, open, run};

const LIMIT: Duration = Duration::from_secs(300);

fn builder(runtime: &TestRuntime, directory: &Path, database: &Database) -> Builder<Raft> {
    let builder = Raft::builder(runtime.clone(), database.machine());
    // The clock does not wait for the threads that copy a database.
    let builder = builder.configure(|config| config.request_timeout = LIMIT);
    builder.data_dir(directory).transport(Tcp::listen("127.0.0.1:0")).exactly_once()
}

async fn start_alone(runtime: &TestRuntime, directory: &Path, database: &Database) -> Raft {
    let raft = builder(runtime, directory, database).single_server().start().await.unwrap();
    raft.ready(LIMIT).await.unwrap();
    raft
}

/// Forms a cluster of one server that accepts more members.
async fn bootstrap_alone(raft: &Raft) {
    raft.bootstrap(vec![Member::voter(raft.id(), raft.address())], "").await.unwrap();
    raft.ready(LIMIT).await.unwrap();
}

async fn execute(raft: &Raft, sql: &'static str) {
    kontiki_sqlite::response(raft.propose(sql).await.unwrap().response).unwrap();
}

#[test]
fn new_server_and_backup_get_the_database() {
    run(async |runtime| {
        let [one, two] = [(); 2].map(|()| tempdir().unwrap());
        let databases = [open(one.path()), open(two.path())];
        let first = builder(runtime, one.path(), &databases[0]).start().await.unwrap();
        bootstrap_alone(&first).await;
        execute(&first, "CREATE TABLE t (n) | INSERT INTO t VALUES (zeroblob(3000000))").await;
        let second = builder(runtime, two.path(), &databases[1]).start().await.unwrap();
        let address = first.status().member().unwrap().address.clone();
        second.join([address]).await.unwrap();
        assert!(first.status().snapshot_bytes < 1_000, "the leader has only written marks");
        let mut backup = Vec::new();
        second.backup(&mut backup).await.unwrap();

        execute(&second, "DROP TABLE t").await;
        first.restore(Box::pin(Cursor::new(backup))).await.unwrap();
        execute(&second, "INSERT INTO t VALUES ('a')").await;
        for (raft, database) in [first, second].into_iter().zip(&databases).rev() {
            raft.wait_until(LIMIT, |status| status.applied == status.last.index).await.unwrap();
            assert_eq!(number(database, "SELECT sum(length(n)) FROM t"), 3_000_001);
            raft.shutdown().await.unwrap();
        }
    });
}

#[test]
fn only_server_continues_without_its_log_after_a_release() {
    run(async |runtime| {
        let directory = tempdir().unwrap();
        let (data, database) = (directory.path(), open(directory.path()));
        let raft = start_alone(runtime, data, &database).await;
        execute(&raft, "CREATE TABLE t (n) | INSERT INTO t VALUES (1)").await;
        raft.shutdown().await.unwrap();
        kontiki::recovery::move_aside(data).await.unwrap();

        let error = builder(runtime, data, &database).single_server().start().await.unwrap_err();
        let is_expected =
            matches!(error, StartError::Bootstrap(BootstrapError::StateWithoutLog { .. }));
        assert!(is_expected, "{error}");
        database.release().unwrap();
        let raft = start_alone(runtime, data, &database).await;
        execute(&raft, "INSERT INTO t VALUES (2)").await;
        assert_eq!(number(&database, "SELECT sum(n) FROM t"), 3);
        raft.shutdown().await.unwrap();
    });
}
