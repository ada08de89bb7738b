//! Opens the data of released servers, which `tests/tools/released/README.md` describes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use kontiki::transport::Bound;
use kontiki::{LogId, Raft};
use kontiki_sqlite::rusqlite::{self, Connection, Row};
use kontiki_sqlite::{Command, Database, Error, Options, Sqlite, Transaction};
use kontiki_transport_memory::Network;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{number, run};

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/tools/released/data");
const LIMIT: Duration = Duration::from_secs(300);

/// A command is a JSON array with one string of SQL, which contains no escapes.
fn apply(db: &Transaction<'_>, _: LogId, command: &[u8]) -> Result<Vec<u8>, Error> {
    let command = str::from_utf8(command).unwrap();
    db.execute_batch(command.strip_prefix("[\"").unwrap().strip_suffix("\"]").unwrap())?;
    Ok(b"[]".to_vec())
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.path().is_dir() {
            true => copy(&entry.path(), &to.join(entry.file_name())),
            false => drop(fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

fn orders(database: &Database) -> Vec<(i64, String, String)> {
    let rows = database.read(|db| {
        let mut query = db.prepare("SELECT id, item, created FROM orders ORDER BY id")?;
        query.query_map([], |row| row.try_into())?.collect()
    });
    rows.unwrap()
}

/// Server 2 must reject the same four commands that the released servers have rejected.
#[test]
fn released_server_that_was_behind_reaches_the_state_of_the_others() {
    run(async |runtime| {
        let directory = tempfile::tempdir().unwrap();
        copy(&Path::new(DATA).join("de1bf6b-sqlite"), directory.path());
        let (network, mut servers) = (Network::new(runtime.clone()), Vec::new());
        for n in 1..=3 {
            let (data, address) =
                (directory.path().join(n.to_string()), format!("127.0.0.1:1710{n}"));
            let database = Database::open(data.join("state.db"), apply).unwrap();
            let rows = number(&database, "SELECT count(*) FROM orders");
            assert_eq!(rows, if n == 2 { 20 } else { 40 });
            let builder = Raft::builder(runtime.clone(), database.machine()).data_dir(data);
            let builder = builder.transport(Bound::new(network.endpoint(address.clone()), address));
            let builder = builder.configure(|config| config.request_timeout = LIMIT);
            let raft = builder.name(n.to_string()).exactly_once().start().await.unwrap();
            servers.push((raft, database));
        }
        let order = |n| (n, format!("item {n}"), "2026-12-26".to_owned());
        for (raft, database) in &servers {
            raft.ready(LIMIT).await.unwrap();
            raft.ensure_linearizable().await.unwrap();
            assert_eq!(orders(database), (1..=40).map(order).collect::<Vec<_>>());
        }
        let insert = r#"["INSERT INTO orders (item, created) VALUES ('item 41', '2026-12-26')"]"#;
        kontiki_sqlite::response(servers[1].0.propose(insert).await.unwrap().response).unwrap();
        for (raft, database) in &servers {
            raft.ensure_linearizable().await.unwrap();
            assert_eq!(orders(database).pop(), Some(order(41)));
        }
        for (raft, _) in servers {
            raft.shutdown().await.unwrap();
        }
    });
}

/// The commands in the data of 0b3a334.
#[derive(Deserialize, Serialize)]
enum Change {
    Steps { needs: u32, steps: Vec<Step> },
}

#[derive(Deserialize, Serialize)]
enum Step {
    Sql(String),
}

#[derive(Deserialize, Serialize)]
enum Response {
    Json(String),
}

impl Command for Change {
    type Response = Response;

    fn apply(self, db: &Transaction<'_>) -> Result<Response, Error> {
        let Self::Steps { steps, .. } = self;
        steps.iter().try_for_each(|Step::Sql(sql)| db.execute_batch(sql))?;
        Ok(Response::Json("[]".to_owned()))
    }
}

fn rows(db: &Connection, sql: &str) -> rusqlite::Result<Value> {
    let cell = |row: &Row<'_>, at: usize| {
        let number = row.get::<_, Option<i64>>(at).map(Value::from);
        number.or_else(|_| row.get::<_, String>(at).map(Value::from))
    };
    let cells = |row: &Row<'_>| (0..row.as_ref().column_count()).map(|at| cell(row, at)).collect();
    db.prepare(sql)?.query_map::<Value, _, _>([], cells)?.collect()
}

/// Server 2 must compute the same times and random values as the released servers.
#[test]
fn released_server_replays_typed_commands_and_a_migration() {
    run(async |runtime| {
        let directory = tempfile::tempdir().unwrap();
        copy(&Path::new(DATA).join("0b3a334-sqlite"), directory.path());
        let expected = fs::read(directory.path().join("expected.json")).unwrap();
        let expected: Value = serde_json::from_slice(&expected).unwrap();
        let migrations = Vec::<String>::deserialize(&expected["migrations"]).unwrap();
        let network = Network::new(runtime.clone());
        let starts = (1..=3).map(|n| {
            let (data, address) =
                (directory.path().join(n.to_string()), format!("127.0.0.1:1710{n}"));
            let options = Options::new(data.join("state.db")).migrations(migrations.clone());
            let builder = Sqlite::<Change>::builder(runtime.clone(), options.foreign_keys(true));
            let builder = builder.unwrap().data_dir(data).name(n.to_string());
            let builder = builder.transport(Bound::new(network.endpoint(address.clone()), address));
            builder.configure(|config| config.request_timeout = LIMIT).start()
        });
        let servers = futures::future::try_join_all(starts).await.unwrap();
        for server in &servers {
            server.raft().ready(LIMIT).await.unwrap();
            for (sql, expected) in expected["rows"].as_object().unwrap().clone() {
                assert_eq!(server.read(move |db| rows(db, &sql)).await.unwrap(), expected);
            }
        }
        for server in servers {
            server.raft().clone().shutdown().await.unwrap();
        }
    });
}
