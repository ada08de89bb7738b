//! Opens the data of earlier commits, which `tests/tools/released/data` contains.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::io::Cursor;
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{FileOp, Files as _, OpenMode, Runtime as _};
use kontiki::storage::{
    FileLogStore, FileSnapshotStore, FileStoreConfig, LogStore, MemoryLogStore,
    MemorySnapshotStore, SnapshotStore,
};
use kontiki::{Change, Config, GroupId, Node, Parts, Raft, Role, recovery, typed};
use kontiki_examples::store::{Command, Hex, Store};
use kontiki_transport_memory::Network;

const COMMITS: [&str; 8] =
    ["882b85ef", PINNED, "3420978", "0b3a334", "de1bf6b", "276ef79", "96d5771", "a75416e"];
const PINNED: &str = "882b85ef-pinned";
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn folder(commit: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/released/data").join(commit)
}

/// Copies the data directory of a server to a simulated disk.
pub(crate) async fn copy(commit: &str, n: u64, process: &Arc<SimProcess>) {
    for store in ["log", "snapshots"] {
        let from = folder(commit).join(format!("{n}/{store}"));
        copy_files(&from, process, &format!("data/{store}")).await;
    }
}

/// Copies the files of a directory to the directory `to` of a simulated disk.
pub(crate) async fn copy_files(from: &Path, process: &Arc<SimProcess>, to: &str) {
    let files = process.files(to);
    for entry in std::fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        let file = files.open(name, OpenMode::Create).await.unwrap();
        let parts = vec![std::fs::read(&path).unwrap().into()];
        let write = FileOp::Write { file, at: 0, parts };
        files.run(vec![write, FileOp::SyncData { file }, FileOp::SyncDir]).await.unwrap();
        files.close(file);
    }
}

/// Starts server `n` with settings that soon replace the old entries and snapshots.
async fn start(
    n: u64,
    process: Arc<SimProcess>,
    network: &Network,
    log: Box<dyn LogStore>,
    snapshots: Arc<dyn SnapshotStore>,
) -> Node<Store> {
    let address = format!("127.0.0.1:{}", 17_100 + n);
    let config = Config {
        name: format!("n{n}"),
        address: address.clone(),
        snapshot_after_entries: 10,
        trailing_entries: 5,
        min_snapshot_interval: Duration::ZERO,
        ..Config::default()
    };
    let (state_machine, store) = typed::machine(Store::new());
    let (transport, group) = (network.endpoint(address), GroupId::default());
    let parts = Parts { config, group, runtime: process, transport, log, snapshots, state_machine };
    Node::new(Raft::start(parts).await.unwrap(), store)
}

/// Starts the three servers on the data on their disks, and waits until they serve requests.
fn start_all(sim: &Sim) -> Vec<Node<Store>> {
    let processes = [1, 2, 3].map(|n| (n, sim.process(n)));
    let network = Network::new(sim.process(0));
    let started = sim.run_until(TIMEOUT, async move {
        let mut nodes = Vec::new();
        for (n, process) in processes {
            let segments = FileStoreConfig { segment_bytes: 16 << 10 };
            let log = FileLogStore::open(process.files("data/log"), segments).await.unwrap();
            let snapshots = FileSnapshotStore::open(process.files("data/snapshots")).await.unwrap();
            nodes.push(start(n, process, &network, Box::new(log), Arc::new(snapshots)).await);
        }
        for node in &nodes {
            node.raft().ready(TIMEOUT).await.unwrap();
        }
        nodes
    });
    started.unwrap()
}

fn key(n: u64) -> String {
    format!("key{n}")
}

/// Checks that the store contains the keys from `first` to `last` with their values, and no others.
pub(crate) fn check(store: &Store, first: u64, last: u64) {
    for n in first..=last {
        let stored = store.value(key(n).as_bytes()).map(|stored| &stored.value.0[..]);
        assert_eq!(stored, Some(format!("value {n}").as_bytes()), "{}", key(n));
    }
    assert_eq!(store.keys(b"").count() as u64, last - first + 1);
}

pub(crate) async fn put(node: &Node<Store>, n: u64) -> Result<(), kontiki::ProposeError> {
    let (key, value) = (Hex(key(n).into()), Hex(format!("value {n}").into()));
    node.propose(&Command::Put { key, value, only_if: None }).await.map(drop)
}

#[test]
fn data_of_earlier_commits_is_complete() {
    for commit in COMMITS {
        let sim = Sim::new(1);
        let processes = [1, 2, 3].map(|n| (n, sim.process(n)));
        sim.run_until(TIMEOUT, async move {
            for (n, process) in processes {
                copy(commit, n, &process).await;
            }
        })
        .unwrap();
        let nodes = start_all(&sim);
        let checked = sim.run_until(TIMEOUT, async move {
            for node in &nodes {
                node.read(|store| check(store, 6, 40)).await.unwrap();
                let membership = node.raft().status().membership;
                let mut members: Vec<_> = membership
                    .members()
                    .map(|member| (member.name.clone(), member.address.clone(), member.role))
                    .collect();
                members.sort();
                let expected =
                    [1, 2, 3].map(|n| (format!("n{n}"), format!("127.0.0.1:1710{n}"), Role::Voter));
                assert_eq!(members, expected, "{commit}");
            }
            for (n, node) in (41..).zip(&nodes) {
                put(node, n).await.unwrap();
            }
            for node in &nodes {
                node.read(|store| check(store, 6, 43)).await.unwrap();
            }
        });
        checked.unwrap();
    }
}

#[test]
fn pinned_cluster_keeps_its_version_until_it_is_unpinned() {
    let sim = Sim::new(1);
    for n in 1..=3 {
        let process = sim.process(n);
        sim.run_until(TIMEOUT, async move { copy(PINNED, n, &process).await }).unwrap();
    }
    let nodes = start_all(&sim);
    sim.run_for(TIMEOUT);

    let checked = sim.run_until(TIMEOUT, async move {
        let raft = nodes[0].raft();
        put(&nodes[0], 41).await.unwrap();
        assert_eq!(raft.status().membership.version().kontiki, 1);

        raft.change_membership(Change::HoldVersion(false)).await.unwrap();
        raft.wait_until(TIMEOUT, |status| status.membership.version().kontiki > 1).await.unwrap();
        put(&nodes[0], 42).await.unwrap();
        for node in &nodes {
            node.read(|store| check(store, 6, 42)).await.unwrap();
        }
    });
    checked.unwrap();
}

/// Power losses interrupt the servers at any moment while new entries and snapshots replace the old
/// ones.
#[cfg(feature = "slow-tests")]
#[test]
fn data_of_earlier_commits_survives_crashes() {
    for (seed, commit) in (0..).zip(COMMITS.repeat(2)) {
        let (sim, mut rng) = (Sim::new(seed), fastrand::Rng::with_seed(seed));
        let processes = [1, 2, 3].map(|n| (n, sim.process(n)));
        sim.run_until(TIMEOUT, async move {
            for (n, process) in processes {
                copy(commit, n, &process).await;
            }
        })
        .unwrap();
        let last = Arc::new(AtomicU64::new(40));
        for _ in 0..3 {
            let nodes = start_all(&sim);
            let written = Arc::clone(&last);
            sim.process(0).spawn(Box::pin(async move {
                for node in nodes.iter().cycle() {
                    let next = written.load(Ordering::SeqCst) + 1;
                    if put(node, next).await.is_err() {
                        return;
                    }
                    written.store(next, Ordering::SeqCst);
                }
            }));
            sim.run_for(Duration::from_micros(rng.u64(..300_000)));
            (1..=3).for_each(|n| sim.kill(n));
        }
        let nodes = start_all(&sim);
        let checked = sim.run_until(TIMEOUT, async move {
            // The last command may have been committed without a response.
            let next = last.load(Ordering::SeqCst) + 1;
            put(&nodes[0], next).await.unwrap();
            for node in &nodes {
                node.read(|store| check(store, 6, next)).await.unwrap();
                let old = match commit {
                    "882b85ef" => 1_605_641,
                    PINNED => 102,
                    "3420978" => 1_585_162,
                    "0b3a334" => 1_769_480,
                    "de1bf6b" => 200_708,
                    "276ef79" => 139_268,
                    _ => 42,
                };
                assert!(node.raft().status().snapshot.index > old, "the old snapshot is replaced");
            }
        });
        checked.unwrap();
    }
}

#[test]
fn backups_of_earlier_commits_are_complete() {
    check_backup("882b85ef", 1);
    check_backup("3420978", 1);
    check_backup("0b3a334", 1);
    check_backup("de1bf6b", 1);
    check_backup("de1bf6b-witness", 1);
    check_backup("276ef79", 1);
    check_backup("96d5771", 6);
}

fn check_backup(commit: &'static str, first: u64) {
    let sim = Sim::new(1);
    let process = sim.process(0);
    let restored = sim.run_until(TIMEOUT, async move {
        let backup = std::fs::read(folder(commit).join("backup.tgz")).unwrap();
        let (log, snapshots) = (MemoryLogStore::new(), Arc::new(MemorySnapshotStore::new()));
        let stores = (Box::new(log.clone()), snapshots.clone());
        let reader = Box::pin(Cursor::new(backup));
        recovery::restore(reader, &*process, stores.0, stores.1).await.unwrap();
        let network = Network::new(process.clone());
        let node = start(1, process, &network, Box::new(log), snapshots).await;
        node.raft().ready(TIMEOUT).await.unwrap();
        node.read(|store| check(store, first, 30)).await.unwrap();
    });
    restored.unwrap();
}
