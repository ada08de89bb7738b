//! A durable node on tokio that forms a cluster with two others.
//!
//! Start it three times, for example in three terminals. The first address is the server's own:
//!
//! ```text
//! cargo run --example hello -- 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003
//! cargo run --example hello -- 127.0.0.1:7002 127.0.0.1:7003 127.0.0.1:7001
//! cargo run --example hello -- 127.0.0.1:7003 127.0.0.1:7001 127.0.0.1:7002
//! ```
//!
//! `hello_smol` and `hello_async_std` are the same program on other runtimes.

use std::{collections::BTreeMap, env, time::Duration};

use kontiki::{LogId, Node, runtime::Tokio};
use kontiki_transport_tcp::Tcp;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Flags(BTreeMap<String, bool>);

impl kontiki::State for Flags {
    type Command = (String, bool);
    type Response = Option<bool>;

    fn apply(&mut self, _at: LogId, (name, value): (String, bool)) -> Option<bool> {
        self.0.insert(name, value)
    }
}

#[tokio::main]
async fn main() -> Result<(), kontiki::Error> {
    let servers: Vec<String> = env::args().skip(1).collect();
    let node = Node::builder(Tokio::current(), Flags::default())
        .data_dir(format!("target/hello/{}", servers[0].replace(':', "-")))
        .transport(Tcp::listen(&servers[0]))
        .cluster(&servers)
        .exactly_once()
        .start()
        .await?;
    node.ready(Duration::from_secs(60)).await?; // waits for the other servers
    let signal = kontiki::shutdown_signal()?; // Ctrl-C or SIGTERM
    node.propose(&("dark-mode".to_owned(), true)).await?;
    println!("dark mode: {}", node.read(|flags| flags.0["dark-mode"]).await?); // linearizable
    Ok(node.run_until(signal).await?)
}
