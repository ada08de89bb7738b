//! Everything that a log can contain has the same effect as on a server.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use futures::io::Cursor;
use kontiki::runtime::Smol;
use kontiki::transport::Bound;
use kontiki::{Change, ClusterId, CommandId, LogId, Node, State, recovery, typed};
use kontiki_conformance::{Rehearsal, RehearsalError, TestRuntime};
use kontiki_examples::store::Store;
use kontiki_transport_memory::Network;
use serde::{Deserialize, Serialize};
use smol::block_on;

use super::{Server, Stock, TIMEOUT, contents, fast_forward, propose, small_files};

fn tea(change: i64) -> (String, i64) {
    ("tea".to_owned(), change)
}

#[test]
fn repeated_command_of_a_session_counts_once() {
    let server = Server::new();
    server.run::<Stock, _>(async |node| {
        let session = node.raft().register_session().await.unwrap();
        let id = |number| CommandId { session, number };
        node.propose_once(id(1), &tea(1)).await.unwrap();
        // Only the sessions in the snapshot show that the first command was applied.
        node.raft().snapshot().await.unwrap();
        for number in [1, 2, 2, 3] {
            node.propose_once(id(number), &tea(1)).await.unwrap();
        }
    });
    assert_eq!(server.rehearse(), 2);
}

#[test]
fn commands_of_a_batch_count_unless_skipped() {
    let server = Server::new();
    let results = server.run::<Stock, _>(async |node| node.propose_many(&[1, 2, 3].map(tea)).await);
    let positions: Vec<LogId> = results.into_iter().map(|result| result.unwrap().log_id).collect();
    assert_eq!(positions[2].index, positions[0].index + 2, "they share an entry");
    assert_eq!(server.rehearse(), 3);

    std::fs::remove_file(server.recording()).unwrap();
    block_on(async {
        let mut stopped = recovery::open(server.data()).await.unwrap();
        stopped.skip(positions[1]).await.unwrap();
        stopped.recover(ClusterId::from_random(1, 2)).await.unwrap();
    });
    assert_eq!(server.rehearse(), 2);
}

#[test]
fn oldest_snapshot_and_restored_backup_are_used() {
    let server = Server::new();
    server.run_keeping(3, async |node| {
        propose(node, &[("tea", 1)]).await;
        let mut backup = Vec::new();
        node.raft().backup(&mut backup).await.unwrap();
        propose(node, &[("tea", 70)]).await;
        node.raft().restore(Box::pin(Cursor::new(backup))).await.unwrap();
        assert_eq!(node.propose(&tea(500)).await.unwrap(), 501);
    });
    assert_eq!(server.rehearse(), 3);
    let recording = std::fs::read(server.recording()).unwrap();

    let mut last_state = Vec::new();
    Stock::encode(&Stock { items: [tea(501)].into() }, &mut last_state).unwrap();
    assert!(recording.windows(last_state.len()).any(|bytes| bytes == last_state));
}

/// Starts a cluster of two servers, which applies two commands. Returns the leader's place.
async fn start_pair(
    runtime: &TestRuntime,
    servers: &[Server; 2],
    network: &Network,
) -> (Vec<Node<Stock>>, usize) {
    let start = async |(server, address): (&Server, &str)| {
        let builder = Node::builder(runtime.clone(), Stock::default()).data_dir(server.data());
        let builder = builder.transport(Bound::new(network.endpoint(address), address));
        builder.store_config(small_files()).cluster(["a", "b"]).start().await.unwrap()
    };
    let nodes = join_all(servers.iter().zip(["a", "b"]).map(start)).await;
    nodes[0].ready(TIMEOUT).await.unwrap();
    propose(&nodes[0], &[("tea", 1), ("tea", 2)]).await;
    let leader = nodes.iter().position(|node| node.raft().status().can_serve).unwrap();
    (nodes, leader)
}

#[test]
fn data_of_a_removed_server_is_rehearsed() {
    let servers = [Server::new(), Server::new()];
    let removed = fast_forward(async |runtime| {
        let (nodes, leader) = start_pair(runtime, &servers, &Network::new(runtime.clone())).await;
        let follower = nodes[1 - leader].raft();
        nodes[leader].raft().change_membership(Change::Remove(follower.id())).await.unwrap();
        follower.wait_until(TIMEOUT, |status| status.removed.is_some()).await.unwrap();
        join_all(nodes.into_iter().map(Node::shutdown)).await;
        1 - leader
    });
    assert_eq!(servers[removed].rehearse(), 2);
}

#[test]
fn uncommitted_command_is_not_applied() {
    let servers = [Server::new(), Server::new()];
    let leader = fast_forward(async |runtime| {
        let network = Network::new(runtime.clone());
        let (mut nodes, at) = start_pair(runtime, &servers, &network).await;
        let leader = nodes.remove(at);
        network.isolate("a");
        let last = leader.raft().status().last;
        let appended = leader.raft().wait_until(TIMEOUT, |status| status.last > last);
        let proposed = async { panic!("{:?}", leader.propose(&tea(3)).await) };
        smol::future::or(appended, proposed).await.unwrap();
        for node in [leader].into_iter().chain(nodes) {
            node.shutdown().await.unwrap();
        }
        at
    });
    let stopped = block_on(recovery::open(servers[leader].data())).unwrap();
    assert!(stopped.last().index > stopped.hard_state().commit());
    drop(stopped);
    assert_eq!(servers[leader].rehearse(), 2);
}

fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/released/data").join(name)
}

#[test]
fn data_of_released_nodes_is_rehearsed() {
    // All servers of de1bf6b have a snapshot that contains most of the commands.
    let earlier = ["a75416e", "96d5771", "276ef79"].map(|commit| (commit, "2", 40..=45));
    for (commit, folder, commands) in earlier.into_iter().chain([("de1bf6b", "1", 10..=20)]) {
        let (server, data) = (Server::new(), released(commit).join(folder));
        let before = contents(&data);
        let open = || typed::machine(Store::new()).0;
        let rehearsal = Rehearsal::state_machine(Smol::new(), open, &data);
        let recorded = block_on(rehearsal.record(server.recording())).unwrap();
        assert!(commands.contains(&recorded.commands), "{commit}: {recorded}");
        assert_eq!(server.compare(&rehearsal).unwrap(), recorded);
        assert!(contents(&data) == before, "{commit}");
        let error = server.compare(&rehearsal.groups("shard")).unwrap_err();
        assert!(matches!(error, RehearsalError::KindMismatch { is_host: false }), "{error}");
    }
}

/// The state of the released groups. The changed one stores only the first word of a value.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
struct Shard<const TRIMS: bool>(BTreeMap<String, String>);

impl<const TRIMS: bool> State for Shard<TRIMS> {
    type Command = (String, Option<String>, Option<String>);
    type Response = ();

    fn apply(&mut self, _: LogId, (key, _, new): Self::Command) {
        match new {
            Some(value) if TRIMS => self.0.insert(key, value.split(' ').take(1).collect()),
            Some(value) => self.0.insert(key, value),
            None => self.0.remove(&key),
        };
    }
}

#[test]
fn groups_of_a_released_host_are_rehearsed() {
    let (server, data) = (Server::new(), released("276ef79-groups/1"));
    let before = contents(&data);
    let host = Rehearsal::new(Smol::new(), Shard::<false>::default(), &data);
    let shards = host.clone().groups("shard");
    let recorded = block_on(shards.record(server.recording())).unwrap();
    assert!(recorded.groups == 8 && recorded.commands > 30, "{recorded}");
    assert_eq!(server.compare(&shards).unwrap(), recorded);

    let new = Rehearsal::new(Smol::new(), Shard::<true>::default(), &data).groups("shard");
    let error = server.compare(&new).unwrap_err().to_string();
    assert!(error.contains(" of group ") && error.contains(r#"has `"value"` instead"#), "{error}");

    let error = server.compare(&host).unwrap_err();
    assert!(matches!(error, RehearsalError::KindMismatch { is_host: true }), "{error}");
    let error = server.compare(&host.groups("queue")).unwrap_err().to_string();
    assert!(error.ends_with(r#"its kinds are ["shard"]"#), "{error}");
    assert!(contents(&data) == before);
}
