//! The group `sqlite`: typed commands and reads of `kontiki-sqlite`.

use kontiki::{BoxError, Raft};
use kontiki_sqlite::{Command, Error, Options, Sqlite, Transaction};
use kontiki_transport_tcp::Tcp;
use serde::{Deserialize, Serialize};

use crate::closed_loop::ClosedLoop;
use crate::cluster::Cluster;
use crate::runtime;
use crate::server::{Server, Site};
use crate::store::{self, HOT_KEYS, VALUE_BYTES};

pub(super) async fn run() -> Result<(), BoxError> {
    let cluster = Cluster::<Database>::start().await?;
    // The first command waits for the migration, which must not be part of a row.
    insert_note(cluster.leader()?).await?;

    for clients in [1, 64] {
        let row = ClosedLoop::new(format!("sqlite: insert 100 B, {clients} clients"), clients);
        row.run(cluster.leader()?, |database, _| insert_note(database)).await;
    }
    for clients in [1, 64] {
        let row = ClosedLoop::new(format!("sqlite: read a row, {clients} clients"), clients);
        row.run(cluster.leader()?, |database, _| read_first_note(database)).await;
    }
    let row = ClosedLoop::new("sqlite: write a blob of 100 kB, 8 clients", 8);
    row.run(cluster.leader()?, replace_blob).await;

    cluster.stop().await
}

type Database = Sqlite<Write>;

#[derive(Deserialize, Serialize)]
enum Write {
    InsertNote(String),
    ReplaceBlob(u64, Vec<u8>),
}

impl Command for Write {
    type Response = ();

    fn apply(self, db: &Transaction<'_>) -> Result<(), Error> {
        match self {
            Self::InsertNote(text) => db.execute("INSERT INTO notes (text) VALUES (?1)", [text])?,
            Self::ReplaceBlob(id, data) => {
                db.execute("REPLACE INTO blobs (id, data) VALUES (?1, ?2)", (id, data))?
            }
        };
        Ok(())
    }
}

impl Server for Database {
    async fn start(site: Site<'_>) -> Result<Self, BoxError> {
        let options = Options::new(site.data_dir.join("bench.db")).migrations([SCHEMA]);
        let builder = Self::builder(runtime::current(), options)?
            .data_dir(site.data_dir)
            .transport(Tcp::listen(site.address))
            .cluster(site.cluster);
        Ok(builder.start().await?)
    }

    fn raft(&self) -> &Raft {
        self.raft()
    }
}

async fn insert_note(database: Database) -> Result<(), Error> {
    database.propose(&Write::InsertNote("w".repeat(VALUE_BYTES))).await
}

async fn read_first_note(database: Database) -> Result<String, Error> {
    let query = "SELECT text FROM notes WHERE id = 1";
    database.read(|db| db.query_row(query, [], |row| row.get(0))).await
}

async fn replace_blob(database: Database, number: u64) -> Result<(), Error> {
    database.propose(&Write::ReplaceBlob(number % HOT_KEYS, store::binary_data(100_000))).await
}

const SCHEMA: &str = "
    CREATE TABLE notes (id INTEGER PRIMARY KEY, text TEXT NOT NULL);
    CREATE TABLE blobs (id INTEGER PRIMARY KEY, data BLOB NOT NULL);
";
