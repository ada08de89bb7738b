//! Runs one cluster whose nodes use different runtimes. Other tests use one runtime per cluster.

use std::sync::Arc;

use kontiki::runtime::{AsyncStd, Runtime, Smol, Tokio};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::transport::Transport;
use kontiki::typed::{self, Node, State};
use kontiki::{Config, GroupId, LogId, Member, Parts, Raft};
use kontiki_conformance::TestRuntime;
use kontiki_transport_memory::Network;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Count(u64);

impl State for Count {
    type Command = u64;
    type Response = u64;
    fn apply(&mut self, _: LogId, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

async fn count_to_six(
    runtimes: [Arc<dyn Runtime>; 3],
    endpoint: impl Fn(&str) -> Arc<dyn Transport>,
) {
    let member = |n: u64| Member::voter(n.into(), format!("node-{n}"));
    let mut nodes = Vec::new();
    for (n, runtime) in (1_u64..).zip(runtimes) {
        let mut config = Config::default();
        (config.id, config.address) = (Some(n.into()), format!("node-{n}"));
        config.snapshot_after_entries = 2;
        // The leader can change between two commands.
        config.exactly_once = true;
        config.min_snapshot_interval = std::time::Duration::ZERO;
        let (state_machine, count) = typed::machine(Count::default());
        let parts = Parts {
            group: GroupId::default(),
            runtime,
            transport: endpoint(&config.address),
            log: Box::new(MemoryLogStore::new()),
            snapshots: Arc::new(MemorySnapshotStore::new()),
            state_machine,
            config,
        };
        let node = Node::new(Raft::start(parts).await.unwrap(), count);
        node.raft().bootstrap((1..=3).map(member).collect(), "example").await.unwrap();
        nodes.push(node);
    }
    let mut sums = Vec::new();
    for node in nodes.iter().chain(&nodes) {
        sums.push(node.propose(&1).await.unwrap());
    }
    assert_eq!(sums, [1, 2, 3, 4, 5, 6]);
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

#[test]
fn nodes_on_three_runtimes_form_one_cluster() {
    let owner = tokio::runtime::Runtime::new().unwrap();
    let runtime = TestRuntime::new(Smol::new());
    let runtimes: [Arc<dyn Runtime>; 3] = [
        Arc::new(runtime.clone()),
        Arc::new(runtime.with_executor(AsyncStd::new())),
        Arc::new(runtime.with_executor(Tokio::new(owner.handle().clone()))),
    ];
    let network = Network::new(Arc::clone(&runtimes[0]));
    smol::block_on(runtime.run(count_to_six(runtimes, |address| network.endpoint(address))));
}
