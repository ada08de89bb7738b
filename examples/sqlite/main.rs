//! A replicated key-value table in SQLite.
//!
//! `cargo run --example sqlite` starts a cluster of one server, counts how often it was started,
//! and prints the number. The database is in `target/sqlite`.

use std::time::Duration;

use kontiki::runtime::Smol;
use kontiki::{Raft, blocking};
use kontiki_transport_tcp::Tcp;

mod table;

use self::table::Table;

async fn run() -> Result<(), kontiki::Error> {
    let directory = std::path::Path::new("target/sqlite");
    std::fs::create_dir_all(directory)?;
    let table = Table::open(&directory.join("state.db"))?;
    let raft = Raft::builder(Smol::new(), blocking::machine(table))
        .data_dir(directory)
        .transport(Tcp::listen("127.0.0.1:0"))
        .single_server()
        .exactly_once()
        .start()
        .await?;
    raft.ready(Duration::from_secs(10)).await?;
    let applied = raft.propose("starts").await?;
    println!("number of starts: {}", String::from_utf8_lossy(&applied.response));
    Ok(raft.shutdown().await?)
}

fn main() -> Result<(), kontiki::Error> {
    smol::block_on(run())
}
