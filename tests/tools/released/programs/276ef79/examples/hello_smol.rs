//! `hello.rs` on smol.

use std::{collections::BTreeMap, env, time::Duration};

use async_signal::{Signal, Signals};
use futures::StreamExt as _;
use kontiki::{LogId, Node, State, runtime::Smol};
use kontiki_transport_tcp::Tcp;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Flags(BTreeMap<String, bool>);

impl State for Flags {
    type Command = (String, bool);
    type Response = Option<bool>;

    fn apply(&mut self, _at: LogId, (name, value): (String, bool)) -> Option<bool> {
        self.0.insert(name, value)
    }
}

fn main() -> Result<(), kontiki::Error> {
    smol::block_on(run())
}

async fn run() -> Result<(), kontiki::Error> {
    let servers: Vec<String> = env::args().skip(1).collect();
    let node = Node::builder(Smol::new(), Flags::default())
        .data_dir(format!("target/hello/{}", servers[0].replace(':', "-")))
        .transport(Tcp::listen(&servers[0]))
        .cluster(&servers)
        .start()
        .await?;
    node.ready(Duration::from_secs(60)).await?; // waits for the other servers
    node.propose(&("dark-mode".to_owned(), true)).await?;
    let dark = node.read(|flags| flags.0["dark-mode"]).await?; // linearizable
    println!("dark mode: {dark}");
    let mut interrupts = Signals::new([Signal::Int]).expect("the system supports Ctrl-C");
    interrupts.next().await;
    Ok(node.shutdown().await?) // transfers leadership first
}
