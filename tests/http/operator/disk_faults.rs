//! What the API reports and permits on disks that are full or corrupt.

use std::time::Duration;

use http::Request;
use kontiki::http::Body;
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{FileOp, Files as _, OpenMode};
use kontiki::storage::FileStoreConfig;
use kontiki::transport::Bound;
use kontiki::{Change, LogId, Node, State};
use kontiki_transport_memory::Network;

use super::stops::{api, json, pause, run};
use super::{address, cleanup, get, response};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Padding(String);

impl State for Padding {
    type Command = usize;
    type Response = ();

    fn apply(&mut self, _: LogId, len: usize) {
        self.0 = "p".repeat(len);
    }
}

/// Starts three servers with snapshots of 200 kB, of which the first one leads.
async fn start(sim: &Sim) -> Vec<Node<Padding>> {
    let network = Network::new(sim.process(0));
    let mut nodes = Vec::new();
    for n in 1..=3 {
        let builder = Node::builder(sim.process(n), Padding::default())
            .transport(Bound::new(network.endpoint(address(n)), address(n)))
            .data_dir("data")
            .store_config(FileStoreConfig { segment_bytes: 64 << 10 })
            .cluster((1..=3).map(address))
            .configure(|config| config.scrub_every = Duration::from_secs(20));
        nodes.push(builder.start().await.unwrap());
    }
    pause(sim, 10_000).await;
    nodes[0].raft().transfer_leadership(nodes[0].raft().id()).await.unwrap();

    nodes[0].propose(&200_000).await.unwrap();
    pause(sim, 1_000).await;
    for node in &nodes {
        node.raft().snapshot().await.unwrap();
    }
    nodes
}

/// Corrupts the snapshot of server 3, which has no space to replace it.
async fn corrupt_third(sim: &Sim) {
    let files = sim.process(3).files("data/snapshots");
    let (name, len) = files.list().await.unwrap().into_iter().max_by_key(|file| file.1).unwrap();
    let file = files.open(&name, OpenMode::Write).await.unwrap();
    let write = FileOp::Write { file, at: len / 2, parts: vec!["corrupt".into()] };
    files.run(vec![write, FileOp::SyncData { file }]).await.unwrap();

    sim.set_free_disk_bytes(3, Some(0));
    pause(sim, 60_000).await;
}

async fn assert_all_report(nodes: &[Node<Padding>], is_corrupt: bool) {
    let may_stop = format!("/v1/kontiki/may-stop-server?server={}", nodes[2].raft().id());
    for node in nodes {
        let (_, status) = json(&api(node.raft()), "/v1/kontiki/status").await;
        let servers = status["Servers"].as_array().unwrap();
        assert_eq!(servers.len(), 3);
        for server in servers {
            assert_eq!(server["HasCorruptFiles"], is_corrupt && server["Address"] == address(3));
        }

        let (code, verdict) = json(&api(node.raft()), &may_stop).await;
        let expected = if is_corrupt { (503, Some("corrupt-files")) } else { (200, None) };
        assert_eq!((code, verdict["Reason"].as_str()), expected);
    }
}

#[test]
fn all_servers_report_corrupt_files_until_they_are_replaced() {
    run(|sim| async move {
        let nodes = start(&sim).await;
        corrupt_third(&sim).await;
        assert_all_report(&nodes, true).await;

        sim.set_free_disk_bytes(3, None);
        pause(&sim, 100_000).await;
        assert_all_report(&nodes, false).await;
    });
}

#[test]
fn server_with_corrupt_files_may_stop_after_its_removal() {
    run(|sim| async move {
        let nodes = start(&sim).await;
        corrupt_third(&sim).await;

        nodes[0].raft().change_membership(Change::Remove(nodes[2].raft().id())).await.unwrap();
        nodes[2].may_stop(Duration::from_secs(10)).await.unwrap();
    });
}

#[test]
fn backup_needs_no_space_after_a_wasted_allowance() {
    run(|sim| async move {
        let nodes = start(&sim).await;
        (1..=3).for_each(|n| sim.set_free_disk_bytes(n, Some(0)));
        pause(&sim, 20_000).await;

        let api = api(nodes[0].raft());
        let request = Request::post(cleanup::PATH).body(Body::empty()).unwrap();
        assert_eq!(response(&api, request).await.status, 200);
        nodes[0].propose(&200_001).await.unwrap();

        let backup = response(&api, get("/v1/operator/snapshot")).await;
        assert_eq!(backup.status, 200, "{}", backup.body);
    });
}
