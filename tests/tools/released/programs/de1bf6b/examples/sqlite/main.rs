//! Orders in a replicated SQLite database. Each run adds one, in `target/orders`.

use kontiki::runtime::Smol;
use kontiki::{LogId, Raft};
use kontiki_sqlite::{Database, Error, Transaction};
use kontiki_transport_tcp::Tcp;

/// Runs on every server, inside the transaction that also stores the position.
fn apply(db: &Transaction<'_>, _at: LogId, item: &[u8]) -> Result<Vec<u8>, Error> {
    db.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, item BLOB)", [])?;
    db.execute("INSERT INTO orders (item) VALUES (?1)", [item])?;
    Ok(db.last_insert_rowid().to_string().into())
}

fn main() -> Result<(), kontiki::Error> {
    let orders = Database::open("target/orders/state.db", apply)?;
    let server = Raft::builder(Smol::new(), orders.machine())
        .data_dir("target/orders")
        .transport(Tcp::listen("127.0.0.1:0"))
        .single_server()
        .exactly_once();
    smol::block_on(async {
        let raft = server.start().await?;
        let id = kontiki_sqlite::response(raft.propose("tea").await?.response)?;
        let count: u64 =
            orders.read(|db| db.query_row("SELECT count(*) FROM orders", [], |row| row.get(0)))?;
        println!("order {} of {count}", String::from_utf8_lossy(&id));
        Ok(raft.shutdown().await?)
    })
}
