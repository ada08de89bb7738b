//! Orders in a replicated SQLite database. Each run adds one, in `target/orders`.

use kontiki::runtime::Smol;
use kontiki_sqlite::{Command, Error, Options, Sqlite, Transaction};
use kontiki_transport_tcp::Tcp;

const MIGRATIONS: [&str; 1] =
    ["CREATE TABLE orders (id INTEGER PRIMARY KEY, item TEXT, created DEFAULT CURRENT_TIMESTAMP)"];

#[derive(serde::Deserialize, serde::Serialize)]
struct Order {
    item: String,
}

impl Command for Order {
    type Response = i64;

    /// Runs on every server, in a transaction.
    fn apply(self, db: &Transaction<'_>) -> Result<i64, Error> {
        db.execute("INSERT INTO orders (item) VALUES (?1)", [self.item])?;
        Ok(db.last_insert_rowid())
    }
}

fn main() -> Result<(), kontiki::Error> {
    let options = Options::new("target/orders/state.db").migrations(MIGRATIONS);
    let server = Sqlite::builder(Smol::new(), options)?
        .data_dir("target/orders")
        .transport(Tcp::listen("127.0.0.1:0"))
        .single_server();
    smol::block_on(async {
        let shop = server.start().await?;
        let id = shop.propose(&Order { item: "tea".into() }).await?;
        let count = "SELECT count(*) FROM orders";
        let count: i64 = shop.read(|db| db.query_row(count, [], |row| row.get(0))).await?;
        println!("order {id} of {count}");
        Ok(shop.raft().clone().shutdown().await?)
    })
}
