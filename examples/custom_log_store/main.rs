//! A minimal log store in a redb database. The store is in `redb_log.rs`. `cargo run --example
//! custom_log_store` applies one command per run and prints the number of runs.
//! `tests/conformance.rs` tests the store, with one exception: if a second crash interrupts redb
//! 2.6 while it repairs the database after the first, the database may not open any more. No data
//! is lost silently, but the server must be replaced.
//!
//! For most servers, `FileLogStore` is the better choice, because it writes less. This store is for
//! servers that already keep their data in a database.

mod redb_log;

use std::path::Path;
use std::sync::Arc;

use kontiki::runtime::Smol;
use kontiki::transport::Bound;
use kontiki::{LogId, Node, State};
use kontiki_transport_memory::Network;

use self::redb_log::RedbLog;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Runs(u64);

impl State for Runs {
    type Command = ();
    type Response = u64;

    fn apply(&mut self, _: LogId, (): ()) -> u64 {
        self.0 += 1;
        self.0
    }
}

async fn run() -> Result<(), kontiki::Error> {
    let directory = Path::new("target/custom_log_store");
    // The log contains the commands, so other users of the machine must not read it.
    let mut builder = std::fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(directory)?;
    let log = RedbLog::open(Arc::new(Smol::new()), directory.join("log.redb")).await?;
    let node = Node::builder(Smol::new(), Runs::default())
        .log_store(Box::new(log))
        .data_dir(directory) // for the snapshots
        .transport(Bound::new(Network::new(Smol::new()).endpoint("here"), "here"))
        .single_server()
        .exactly_once()
        .start()
        .await?;
    println!("this is run {}", node.propose(&()).await?);
    Ok(node.shutdown().await?)
}

fn main() -> Result<(), kontiki::Error> {
    smol::block_on(run())
}
