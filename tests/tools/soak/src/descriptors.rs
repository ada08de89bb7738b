//! Measures how many resources of a leader are used by rejected joiners and by silent connections.
//! The leader is limited to 1,024 file descriptors and must remain available.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::io::AsyncWriteExt as _;
use futures::stream;
use kontiki::runtime::{BoxStream, Net as _, Smol};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::transport::frame::frame;
use kontiki::{Config, GroupId, JoinError, NodeId, Parts, Raft};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

use crate::cluster::pause;
use crate::fixed_state::FixedState;
use crate::leader::start_cluster;
use crate::load::Load;
use crate::report::{Report, peak_memory_mb};

pub(crate) fn run(report: &mut Report) {
    smol::block_on(run_all(report));
}

async fn run_all(report: &mut Report) {
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    let (others, mut leader) = start_cluster(directory.path()).await;
    let [one, two] = [&others[0].raft, &others[1].raft];
    let term = two.status().term;

    let before = leader.descriptors();
    let load = Load::start(one, 100, "x".into());
    let mut max_descriptors = 0;
    let used_id = two.id();
    let joins = stream::iter(0..JOINERS).map(|_| is_rejected(&leader.address, used_id));
    let mut joins = joins.buffer_unordered(20);
    let mut rejected = 0;
    while let Some(is_rejected) = joins.next().await {
        rejected += u32::from(is_rejected);
        max_descriptors = max_descriptors.max(leader.descriptors());
    }
    drop(joins);
    let mut silent = Vec::new();
    for n in 0..SILENT {
        silent.push(connect_silently(&leader.address, n % 2 == 0).await);
        max_descriptors = max_descriptors.max(leader.descriptors());
    }
    pause(Duration::from_secs(15)).await;
    let outcome = load.stop().await;

    report.at_least("rejected joiners", rejected.into(), JOINERS.into());
    report.at_most("file descriptors of the leader", max_descriptors as f64, 512.0);
    let more = leader.descriptors().saturating_sub(before);
    report.at_most("more descriptors than before, 15 s later", more as f64, 10.0);
    report.at_most("elections", (two.status().term - term) as f64, 0.0);
    report.at_most("failed commands", outcome.failures as f64, 0.0);
    report.at_most("longest time without a response in s", outcome.longest_gap.as_secs_f64(), 1.0);
    let peak = peak_memory_mb(&leader.process.id().to_string()).unwrap_or(f64::NAN);
    report.at_most("peak memory of the leader in MB", peak, 100.0);
    drop(silent);
    leader.stop();
}

/// Tries to join with the id of an existing member, like a server that has lost its disk. Returns
/// whether the request was rejected.
async fn is_rejected(leader: &str, used_id: NodeId) -> bool {
    let runtime = Arc::new(Smol::new());
    let transport =
        TcpTransport::bind(runtime.clone(), runtime.clone(), "127.0.0.1:0", TcpConfig::default());
    let transport = transport.await.expect("a port is free");
    let mut config = Config::default();
    config.id = Some(used_id);
    config.address = transport.local_address().to_owned();
    let parts = Parts {
        config,
        group: GroupId::default(),
        runtime,
        transport,
        log: Box::new(MemoryLogStore::new()),
        snapshots: Arc::new(MemorySnapshotStore::new()),
        state_machine: Box::new(FixedState::default()),
    };
    let raft = Raft::start(parts).await.expect("a node starts on empty stores");
    let joined = raft.join(&[leader.to_owned()]).await;
    raft.shutdown().await.expect("the node shuts down without an error");
    matches!(joined, Err(JoinError::Rejected { .. }))
}

/// Opens a connection and sends nothing, or only a handshake without a cluster id.
async fn connect_silently(leader: &str, sends_handshake: bool) -> BoxStream {
    let mut stream = Smol::new().dial(leader).await.expect("the leader's host accepts connections");
    if sends_handshake {
        // The fields are version, purpose, cluster, group, own id and requested server (any). See
        // docs/formats.md.
        let id = NodeId::from(99).to_bytes();
        let hello = [&[3, 0][..], &[0; 16], &[0; 8], &id, &[0; 16]].concat();
        // The leader may have closed the connection.
        let _ = stream.write_all(&[b"kontiki\n", &frame(1, &hello)[..]].concat()).await;
    }
    stream
}

const JOINERS: u32 = 1_000;
const SILENT: u32 = 2_000;
