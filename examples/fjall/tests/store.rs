//! The contract of the store, and the guide's way from a single service to three servers.

#[path = "../src/store.rs"]
mod store;

use std::{path::Path, time::Duration};

use kontiki::blocking::BlockingStateMachine as _;
use kontiki::runtime::sim::Sim;
use kontiki::storage::{FileStoreConfig, SnapshotMeta};
use kontiki::{Builder, Bytes, Raft, StateMachine};
use kontiki_conformance::Rng;
use kontiki_transport_tcp::Tcp;
use store::{Put, Reply, Store};

fn open(directory: &Path) -> Box<dyn StateMachine> {
    Store::open(directory.join("db")).unwrap().machine()
}

fn command(number: u64) -> Bytes {
    let mut rng = Rng::with_seed(number);
    let put = Put {
        key: "k".repeat(rng.usize(..40)),
        value: (rng.u8(..5) > 0).then(|| number.to_string()),
        if_version: (rng.u8(..4) == 0).then_some(0),
        ttl_ms: (rng.u8(..3) == 0).then(|| rng.u32(..5_000)),
    };
    serde_json::to_vec(&put).unwrap().into()
}

kontiki_conformance::database_tests!(open, command);

#[test]
fn replicas_agree_through_crashes_and_partitions() {
    kontiki_sim::kit::check_database(open, |rng| command(rng.u64(..)), 1..3).unwrap();
}

/// Restores a snapshot of the store itself.
fn restore(store: &mut Store) {
    let mut snapshot = Vec::new();
    store.snapshot().unwrap()(&mut snapshot).unwrap();
    store.restore(&SnapshotMeta::default(), &mut &snapshot[..]).unwrap();
}

fn keyspaces(path: &Path) -> Vec<String> {
    let db = fjall::Database::builder(path).open().unwrap();
    let mut names = Vec::from_iter(db.list_keyspace_names().iter().map(|name| name.to_string()));
    names.sort();
    names
}

#[test]
fn interrupted_restores_do_not_accumulate_keyspaces() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("db");
    for _ in 0..3 {
        let mut store = Store::open(&path).unwrap();
        store.restore(&SnapshotMeta::default(), &mut std::io::empty()).unwrap_err();
    }
    assert_eq!(keyspaces(&path), ["data", "data#3", "kontiki", "kontiki-index", "kontiki-index#3"]);

    restore(&mut Store::open(&path).unwrap());
    assert_eq!(keyspaces(&path), ["data#4", "kontiki", "kontiki-index#4"]);
}

#[test]
fn database_that_has_lost_a_keyspace_does_not_open() {
    for name in ["data#1", "kontiki-index#1"] {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("db");
        restore(&mut Store::open(&path).unwrap());

        let db = fjall::Database::builder(&path).open().unwrap();
        db.delete_keyspace(db.keyspace(name, Default::default).unwrap()).unwrap();
        drop(db);

        let error = Store::open(&path).err().unwrap().to_string();
        assert!(error.contains(&format!("has lost the keyspace `{name}`")), "{error}");
    }
}

#[test]
fn database_with_a_foreign_keyspace_does_not_open() {
    for name in ["users", "users#1", "data#0", "data#01"] {
        let root = tempfile::tempdir().unwrap();
        let db = fjall::Database::builder(root.path()).open().unwrap();
        db.keyspace(name, Default::default).unwrap();
        drop(db);

        let error = Store::open(root.path()).err().unwrap().to_string();
        assert_eq!(error, format!("the keyspace `{name}` would not be replicated"));
    }
}

const SERVERS: [&str; 3] = ["host-1:1", "host-2:1", "host-3:1"];
const LIMIT: Duration = Duration::from_secs(100);

async fn start(builder: Builder<Raft>) -> Raft {
    let raft = builder.start().await.unwrap();
    raft.ready(LIMIT).await.unwrap();
    raft
}

#[test]
fn single_service_becomes_three_servers() {
    let (sim, root) = (Sim::new(1), tempfile::tempdir().unwrap());
    let old = fjall::Database::builder(root.path().join("0")).open().unwrap();
    let data = old.keyspace("data", Default::default).unwrap();
    (0..1_000).for_each(|n| data.insert(format!("old/{n}"), "value").unwrap());
    drop((data, old));
    let stores = ["0", "1", "2"].map(|name| Store::open(root.path().join(name)).unwrap());
    let processes = [1, 2, 3].map(|n| sim.process(n));
    let test = async move {
        let builder = |n: usize| {
            let builder = Raft::builder(processes[n].clone(), stores[n].machine()).data_dir("raft");
            let builder = builder.store_config(FileStoreConfig { segment_bytes: 1 << 20 });
            builder.transport(Tcp::listen(SERVERS[n])).exactly_once()
        };
        builder(0).cluster(SERVERS).start().await.unwrap_err();
        let single = start(builder(0).single_server()).await;
        single.run_until(async {}).await.unwrap();
        let first = start(builder(0).cluster(SERVERS)).await;
        let second = start(builder(1).cluster(SERVERS)).await;
        let third = start(builder(2).cluster(SERVERS)).await;
        first.wait_until(LIMIT, |status| status.membership.voters().count() == 3).await.unwrap();
        let pages = stores.each_ref().map(|store| store.scan("old/", "", usize::MAX).unwrap());
        assert!(pages.iter().all(|page| page.entries.len() == 1_000));
        assert_eq!(stores[1].scan("old/99", "old/997", 9).unwrap().entries.len(), 2);

        let (key, value) = ("old/7".to_owned(), Some("new".to_owned()));
        let put = Put { key, value, if_version: Some(1), ttl_ms: Some(3_000) };
        let put = serde_json::to_vec(&put).unwrap();
        let version = first.propose(put.clone()).await.unwrap().position();
        let again = second.propose(put).await.unwrap().response;
        assert_eq!(serde_json::from_slice::<Reply>(&again).unwrap(), Reply::Conflict { version });
        let mut changes = stores[1].changes.subscribe(&second, pages[1].position);
        assert_eq!(changes.next().await.unwrap().unwrap().position, version);
        let mut resumed = stores[2].changes.subscribe(&third, version);
        let expired = resumed.next().await.unwrap().unwrap().events;
        assert_eq!((&*expired[0].key, &expired[0].value), ("old/7", &None));
    };
    sim.run_until(10 * LIMIT, test).unwrap();
}
