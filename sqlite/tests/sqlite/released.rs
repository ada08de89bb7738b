//! Opens the data of released servers, which `tests/tools/released/README.md` describes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use futures::io::Cursor;
use kontiki::runtime::Runtime as _;
use kontiki::transport::Bound;
use kontiki::{BoxResult, Chain, LogId, Raft, Status};
use kontiki_conformance::TestRuntime;
use kontiki_sqlite::rusqlite::functions::FunctionFlags;
use kontiki_sqlite::rusqlite::{self, Connection, Row};
use kontiki_sqlite::{Command, Database, Error, Options, Sqlite, Transaction};
use kontiki_transport_memory::Network;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tempfile::TempDir;

use crate::{number, run};

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/tools/released/data");
/// The data sets whose fourth migration has failed.
const FAILED_MIGRATIONS: [&str; 3] = ["3420978-sqlite", "882b85ef-sqlite", "version-11-sqlite"];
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

/// The commands in the data of 0b3a334 and of later releases.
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

/// A copy of the data of three servers with typed commands, and the release that opens it.
struct DataSet {
    runtime: TestRuntime,
    network: Network,
    directory: TempDir,
    /// The content of `expected.json`.
    expected: Value,
    migrations: Vec<String>,
    on_connect: fn(&Connection) -> rusqlite::Result<()>,
}

impl DataSet {
    fn copy(runtime: &TestRuntime, name: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        copy(&Path::new(DATA).join(name), directory.path());

        let expected = fs::read(directory.path().join("expected.json")).unwrap();
        let expected: Value = serde_json::from_slice(&expected).unwrap();
        Self {
            runtime: runtime.clone(),
            network: Network::new(runtime.clone()),
            directory,
            migrations: Vec::deserialize(&expected["migrations"]).unwrap(),
            expected,
            on_connect: |_| Ok(()),
        }
    }

    /// Returns the data of one of the [`FAILED_MIGRATIONS`].
    fn with_failed_migration(runtime: &TestRuntime, name: &str) -> Self {
        Self { on_connect: register_slug, ..Self::copy(runtime, name) }
    }

    async fn start(&self, n: u32) -> BoxResult<Sqlite<Change>> {
        let data = self.directory.path().join(n.to_string());
        let address = format!("127.0.0.1:1710{n}");
        let options = Options::new(data.join("state.db"))
            .migrations(self.migrations.clone())
            .foreign_keys(true)
            .on_connect(self.on_connect);
        let builder = Sqlite::builder(self.runtime.clone(), options)?
            .data_dir(data)
            .name(n.to_string())
            .transport(Bound::new(self.network.endpoint(address.clone()), address))
            .configure(|config| config.request_timeout = LIMIT);
        Ok(builder.start().await?)
    }

    /// Starts all servers, and checks that each one reaches the expected rows.
    async fn start_and_check_rows(&self) -> Vec<Sqlite<Change>> {
        let starts = (1..=3).map(|n| self.start(n));
        let servers = futures::future::try_join_all(starts).await.unwrap();
        for server in &servers {
            server.raft().ready(LIMIT).await.unwrap();
            for (sql, expected) in self.expected["rows"].as_object().unwrap().clone() {
                assert_eq!(server.read(move |db| rows(db, &sql)).await.unwrap(), expected);
            }
        }
        servers
    }

    /// Waits until the status of a server shows a failed migration. Returns the error.
    async fn migration_error(&self, server: &Sqlite<Change>) -> String {
        let deadline = self.runtime.now() + LIMIT;
        loop {
            if let Some(error) = server.raft().status().migration_error {
                return error;
            }
            assert!(self.runtime.now() < deadline, "the status shows no failed migration");
            self.runtime.timer(self.runtime.now() + Duration::from_millis(10)).await;
        }
    }
}

fn register_slug(db: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    db.create_scalar_function("slug", 1, flags, |call| {
        Ok(call.get::<String>(0)?.to_lowercase().replace(' ', "-"))
    })
}

async fn history(server: &Sqlite<Change>) -> Value {
    let select = "SELECT owner FROM _kontiki WHERE owner GLOB '{*'";
    let text = server.read(|db| db.query_row(select, [], |row| row.get::<_, String>(0))).await;
    serde_json::from_str(&text.unwrap()).unwrap()
}

async fn shut_down(servers: Vec<Sqlite<Change>>) {
    for server in servers {
        server.raft().clone().shutdown().await.unwrap();
    }
}

/// Server 2 must compute the same times and random values as the released servers.
#[test]
fn released_server_replays_typed_commands_and_a_migration() {
    run(async |runtime| {
        let data = DataSet::copy(runtime, "0b3a334-sqlite");
        let servers = data.start_and_check_rows().await;
        shut_down(servers).await;
    });
}

#[test]
fn released_server_replays_a_new_function_and_a_failed_migration() {
    for name in FAILED_MIGRATIONS {
        run(async |runtime| {
            let data = DataSet::with_failed_migration(runtime, name);
            let servers = data.start_and_check_rows().await;
            for server in &servers {
                assert_eq!(server.database().schema_version(), 3);
                assert_eq!(data.migration_error(server).await, data.expected["migration_error"]);

                // Another version of SQLite has other functions, so it makes another attempt.
                let history = history(server).await;
                assert_eq!(history["checksums"], data.expected["checksums"]);
                for field in ["number", "checksum", "reason"] {
                    assert_eq!(history["failure"][field], data.expected["failure"][field]);
                }
            }

            // Without the duplicate, the migration succeeds.
            let steps = vec![Step::Sql("DELETE FROM tags WHERE name = 'twice'".to_owned())];
            servers[1].propose(&Change::Steps { needs: 0, steps }).await.unwrap();
            assert_eq!(servers[1].database().migrate().await.unwrap(), 4);

            // Comparisons need the newest data version.
            let is_active = |status: &Status| status.membership.version().kontiki >= 11;
            servers[0].raft().wait_until(Duration::from_secs(60), is_active).await.unwrap();
            assert!(servers[0].database().compare().await.unwrap().is_equal());
            shut_down(servers).await;
        });
    }
}

#[test]
fn stored_comparison_is_read_from_a_checkpoint() {
    run(async |runtime| {
        let data = DataSet::with_failed_migration(runtime, "version-11-sqlite");
        let server = data.start(1).await.unwrap();

        let comparison = server.raft().status().comparison.unwrap();
        let fingerprints = Value::from_iter(comparison.fingerprints.into_values());
        assert_eq!(comparison.at, data.expected["comparison"]["at"]);
        assert_eq!(fingerprints, data.expected["comparison"]["fingerprints"]);
        shut_down(vec![server]).await;
    });
}

#[test]
fn released_history_refuses_a_changed_script() {
    for name in FAILED_MIGRATIONS {
        run(async |runtime| {
            let mut data = DataSet::with_failed_migration(runtime, name);
            data.migrations[0] = "SELECT 1".to_owned();

            let error = data.start(1).await.err().unwrap();
            let error = Chain(&*error).to_string();
            assert!(error.contains("migration 1 of this release differs"), "{error}");
        });
    }
}

#[test]
fn released_backup_of_a_database_is_restored() {
    const ORDERS: &str = "SELECT id, item, created, hex(token), note FROM orders ORDER BY id";

    for name in FAILED_MIGRATIONS {
        run(async |runtime| {
            let data = DataSet::with_failed_migration(runtime, name);
            let servers = data.start_and_check_rows().await;

            let backup = fs::read(data.directory.path().join("backup.tgz")).unwrap();
            servers[0].raft().restore(Box::pin(Cursor::new(backup))).await.unwrap();

            let expected = Value::from(&data.expected["rows"][ORDERS].as_array().unwrap()[..29]);
            for server in &servers {
                assert_eq!(server.read(|db| rows(db, ORDERS)).await.unwrap(), expected);
            }
            shut_down(servers).await;
        });
    }
}
