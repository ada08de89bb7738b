//! The load for a cluster behind a proxy that ends streams.

use std::time::Duration;

use futures::future::join;
use kontiki::runtime::Runtime;
use kontiki::{Builder, LogId, Node, State};

#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
pub(crate) struct Lines(Vec<String>);

impl State for Lines {
    type Command = String;
    type Response = usize;

    fn apply(&mut self, _: LogId, line: String) -> usize {
        self.0.push(line);
        self.0.len()
    }
}

/// Runs three servers with these addresses. A fourth one joins, and needs a snapshot whose transfer
/// takes ten seconds. No command may fail or be repeated, and the leader must not change.
/// Returns the servers.
pub(crate) async fn run(
    runtime: &dyn Runtime,
    addresses: &[String],
    builders: Vec<Builder<Node<Lines>>>,
) -> Vec<Node<Lines>> {
    let mut builders = builders.into_iter().map(|builder| {
        builder.in_memory().exactly_once().cluster(&addresses[..3]).configure(|config| {
            config.max_snapshot_rate = 100_000;
            config.trailing_entries = 0;
        })
    });
    let mut nodes = Vec::new();
    for builder in builders.by_ref().take(3) {
        nodes.push(builder.start().await.unwrap());
    }
    for node in &nodes {
        node.ready(LIMIT).await.unwrap();
    }
    let (term, pause) = (nodes[0].status().term, |time| runtime.timer(runtime.now() + time));
    for count in 1..=100 {
        assert_eq!(nodes[count % 3].propose(&"x".repeat(10_000)).await, Ok(count));
    }
    for node in &nodes {
        node.read(|_| ()).await.unwrap();
        node.raft().snapshot().await.unwrap();
    }
    // The proxy ends the calls that are idle.
    pause(Duration::from_secs(5)).await;
    let last = builders.next().unwrap().start().await.unwrap();
    let write = async {
        for count in 101..=400 {
            assert_eq!(nodes[count % 3].propose(&count.to_string()).await, Ok(count));
            pause(Duration::from_millis(50)).await;
        }
    };
    join(last.ready(LIMIT), write).await.0.unwrap();
    assert_eq!(last.read(|lines| lines.0.len()).await, Ok(400));
    assert!(last.status().counters.snapshots_installed > 0, "no snapshot was needed");
    assert_eq!(last.status().term, term, "there was an election");
    let connections: u64 =
        nodes.iter().map(|node| node.raft().transport_stats().counters.connected).sum();
    assert!(connections > 25, "the proxy has not ended calls: {connections} connections");
    println!("400 commands and a snapshot without an election, in {connections} connections");
    nodes.push(last);
    nodes
}

const LIMIT: Duration = Duration::from_secs(120);
