//! `kontiki compare`, and the failures of `kontiki status`, with two servers.

use std::sync::Arc;
use std::time::Duration;

use kontiki::http::{Server, ServerConfig};
use kontiki::operator::{ApiConfig, OperatorApi, TokenList};
use kontiki::{Change, LogId, Member, Node, State};
use kontiki_conformance::TestRuntime;
use kontiki_transport_tcp::Tcp;

use crate::live::run;
use crate::with_runtime;

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Sum {
    sum: u64,
    /// Differs between the servers, so their sums do.
    #[serde(skip)]
    factor: u64,
}

impl State for Sum {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _: LogId, number: u64) {
        self.sum += self.factor * number;
    }
}

/// Starts two servers. Neither can outvote the other, so a difference lasts.
async fn start_pair(runtime: &TestRuntime) -> Vec<Node<Sum>> {
    let mut nodes = Vec::new();
    let mut members = Vec::new();
    for (factor, name) in [(1, "one"), (2, "two")] {
        let builder = Node::builder(runtime.clone(), Sum { sum: 0, factor }).in_memory().name(name);
        let node = builder.transport(Tcp::listen("127.0.0.1:0")).start().await.unwrap();
        members.push(Member::voter(node.raft().id(), node.raft().address()).with_name(name));
        nodes.push(node);
    }
    for node in &nodes {
        node.raft().bootstrap(members.clone(), "").await.unwrap();
    }
    for node in &nodes {
        node.ready(Duration::from_secs(30)).await.unwrap();
    }
    nodes
}

async fn serve(runtime: &TestRuntime, node: &Node<Sum>) -> Server {
    let tokens = Arc::new(TokenList::new(["secret"]));
    let api = Arc::new(OperatorApi::new(node.raft().clone(), tokens, ApiConfig::default()));
    let shared = Arc::new(runtime.clone());
    Server::bind(shared.clone(), shared, "127.0.0.1:0", api, ServerConfig::default()).await.unwrap()
}

#[test]
fn status_of_a_removed_server_advises_another_one() {
    with_runtime(async |runtime| {
        let nodes = start_pair(runtime).await;
        let server = serve(runtime, &nodes[0]).await;
        let removed = nodes[0].raft();
        nodes[1].raft().change_membership(Change::Remove(removed.id())).await.unwrap();
        removed.wait_until(Duration::from_secs(30), |it| it.removed.is_some()).await.unwrap();

        let (code, text) = run(server.local_address(), "status -token secret").await;
        assert!(code == 1 && text.contains("so ask another one"), "{text}");

        server.shutdown().await;
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn compare_and_status_name_the_servers_that_differ() {
    with_runtime(async |runtime| {
        let nodes = start_pair(runtime).await;
        let server = serve(runtime, &nodes[0]).await;
        let address = server.local_address();

        let (code, text) = run(address, "compare").await;
        assert!(code == 1 && text.contains("403"), "{text}");
        let (code, text) = run(address, "compare -token secret").await;
        assert!(code == 0 && text.matches("equal").count() == 2, "{text}");
        let (code, text) = run(address, "status -token secret").await;
        assert!(code == 0 && text.contains("Z (one equal, two equal)"), "{text}");

        nodes[0].propose(&5).await.unwrap();
        for command in ["compare -token secret", "status -token secret"] {
            let (code, text) = run(address, command).await;
            assert_eq!(code, 1, "{text}");
            assert_eq!(text.matches("disputed").count(), 2, "{text}");
            assert!(text.contains("no quorum agrees") && text.contains("usual causes"), "{text}");
        }

        server.shutdown().await;
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}
