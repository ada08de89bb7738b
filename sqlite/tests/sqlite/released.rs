//! Opens the data of three servers of de1bf6b, which `tests/tools/released/README.md` describes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use kontiki::transport::Bound;
use kontiki::{LogId, Raft};
use kontiki_sqlite::{Database, Error, Transaction};
use kontiki_transport_memory::Network;

use crate::{number, run};

const DATA: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/tools/released/data/de1bf6b-sqlite");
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

fn orders(database: &Database) -> Vec<(u64, String, String)> {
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
        copy(Path::new(DATA), directory.path());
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
