//! Opens the data of a pair with a witness of de1bf6b, and checks the released routes and
//! metrics with it.

use std::sync::Arc;
use std::time::Duration;

use futures::io::Cursor;
use kontiki::backup::RestoreError;
use kontiki::http::{Body, Handler as _};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::recovery::{OldWitness, RecoveryLoss, StoppedServer};
use kontiki::runtime::sim::Sim;
use kontiki::storage::{
    FileLogStore, FileSnapshotStore, FileStoreConfig, MemoryLogStore, MemorySnapshotStore,
};
use kontiki::witness::{MemoryWitness, Witness as _};
use kontiki::{Node, StopReason, WitnessStatus};
use kontiki_examples::store::Store;
use kontiki_transport_tcp::Tcp;
use metrics_exporter_prometheus::PrometheusBuilder;

use crate::released::{check, copy, folder, put};

const DATA: &str = "de1bf6b-witness";
const OBJECT: &str = "e99ee774ef0d417b8d71747300b34675-8034acbed88aeabe";
const SEGMENTS: FileStoreConfig = FileStoreConfig { segment_bytes: 64 << 10 };
const TIMEOUT: Duration = Duration::from_secs(120);

/// Two stopped servers with the released data, and the store with their newest record.
struct Pair {
    sim: Sim,
    store: MemoryWitness,
}

fn with_pair<F: Future<Output = ()> + Send + 'static>(test: fn(Pair) -> F) {
    let pair = Pair { sim: Sim::new(1), store: MemoryWitness::new() };
    let sim = pair.sim.clone();
    let run = async move {
        for n in 1..=2 {
            copy(DATA, n, &pair.sim.process(n)).await;
        }
        let record = std::fs::read(folder(DATA).join(format!("witness/{OBJECT}-2"))).unwrap();
        assert!(pair.store.replace(OBJECT, None, record.into()).await.unwrap());
        test(pair).await;
    };
    sim.run_until(10 * TIMEOUT, run).unwrap();
}

impl Pair {
    async fn start(&self, n: u64) -> Node<Store> {
        let node = Node::builder(self.sim.process(n), Store::new()).data_dir("data");
        let node = node.name(format!("n{n}")).transport(Tcp::listen(format!("127.0.0.1:1710{n}")));
        node.store_config(SEGMENTS).witness(self.store.clone()).start().await.unwrap()
    }

    async fn start_both(&self) -> [Node<Store>; 2] {
        let nodes = [self.start(1).await, self.start(2).await];
        for node in &nodes {
            let ready = Some(WitnessStatus::Ready);
            node.raft().wait_until(TIMEOUT, |status| status.witness == ready).await.unwrap();
        }
        nodes
    }

    async fn stopped(&self, n: u64) -> StoppedServer {
        let process = self.sim.process(n);
        let log = FileLogStore::open(process.files("data/log"), SEGMENTS).await.unwrap();
        let snapshots = FileSnapshotStore::open(process.files("data/snapshots")).await.unwrap();
        StoppedServer::new(Box::new(log), Arc::new(snapshots)).await.unwrap()
    }

    async fn loss(&self, n: u64) -> RecoveryLoss {
        let (server, store) = (self.stopped(n).await, Arc::new(self.store.clone()));
        server.check_witness(self.sim.process(0), store).await.unwrap()
    }

    fn old_witness(&self) -> OldWitness {
        OldWitness::new(self.sim.process(0), Arc::new(self.store.clone()))
    }

    /// Checks that server `n` gets no vote, and stops.
    async fn assert_retired(&self, n: u64) {
        let node = self.start(n).await;
        assert!(node.raft().wait_until(TIMEOUT, |status| status.can_serve).await.is_err());
        assert_eq!(node.status().stop_reason, Some(StopReason::Recovered));
    }
}

async fn restore(witness: OldWitness) -> Result<Vec<String>, RestoreError> {
    let backup = Box::pin(Cursor::new(std::fs::read(folder(DATA).join("backup.tgz")).unwrap()));
    let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
    witness.restore(backup, Box::new(log), Arc::new(snapshots)).await
}

#[test]
fn released_pair_keeps_its_witness_and_survives_a_failure() {
    with_pair(|pair| async move {
        let [first, second] = pair.start_both().await;
        first.read(|store| check(store, 6, 40)).await.unwrap();
        put(&first, 41).await.unwrap();
        pair.sim.kill(1);
        second.read(|store| check(store, 6, 41)).await.unwrap();
        put(&second, 42).await.unwrap();
        pair.sim.kill(2);
        assert_eq!(pair.stopped(2).await.witness_object().unwrap(), OBJECT);
    });
}

#[test]
fn released_record_elects_one_server_alone() {
    with_pair(|pair| async move {
        let node = pair.start(2).await;
        node.ready(TIMEOUT).await.unwrap();
        put(&node, 41).await.unwrap();
        node.read(|store| check(store, 6, 41)).await.unwrap();
    });
}

#[test]
fn check_of_the_witness_tells_what_a_recovery_loses() {
    with_pair(|pair| async move {
        assert_eq!(pair.loss(1).await, RecoveryLoss::Nothing);
        let node = pair.start(2).await;
        node.ready(TIMEOUT).await.unwrap();
        pair.sim.kill(2);
        assert!(matches!(pair.loss(1).await, RecoveryLoss::Alone { .. }));
        assert_eq!(pair.loss(2).await, RecoveryLoss::Nothing);

        let _nodes = pair.start_both().await;
        (1..=2).for_each(|n| pair.sim.kill(n));
        // The disk returns to an old image.
        pair.sim.remove_directory(1, "data");
        copy(DATA, 1, &pair.sim.process(1)).await;
        assert_eq!(pair.loss(1).await, RecoveryLoss::Behind);
        restore(pair.old_witness().with_object(OBJECT)).await.unwrap();
        assert_eq!(pair.loss(2).await, RecoveryLoss::Unknown);
    });
}

#[test]
fn old_server_stops_after_a_restore_has_retired_its_witness() {
    with_pair(|pair| async move {
        let unnamed = restore(pair.old_witness()).await;
        assert!(matches!(unnamed, Err(RestoreError::Witness { .. })), "{unnamed:?}");
        let object = pair.stopped(1).await.witness_object().unwrap();
        assert_eq!(restore(pair.old_witness().with_object(object)).await.unwrap(), [OBJECT]);
        pair.assert_retired(2).await;
    });
}

#[test]
fn restore_retires_a_witness_that_is_newer_than_the_backup() {
    with_pair(|pair| async move {
        let [first, _second] = pair.start_both().await;
        first.raft().change_membership(kontiki::Change::RemoveWitness).await.unwrap();
        first.raft().add_witness().await.unwrap();
        let is_ready = |status: &kontiki::Status| {
            status.membership.has_witness() && status.witness == Some(WitnessStatus::Ready)
        };
        first.raft().wait_until(TIMEOUT, is_ready).await.unwrap();
        (1..=2).for_each(|n| pair.sim.kill(n));
        let new = pair.stopped(1).await.witness_object().unwrap();
        assert_ne!(new, OBJECT);

        let names = [OBJECT.to_owned(), new.clone(), "start".to_owned()];
        let listed = || pair.old_witness().with_listing(names.clone());
        assert!(restore(listed()).await.unwrap().contains(&new));
        pair.assert_retired(2).await;
        // The old data of the restored server may be older than the exchange, too.
        assert!(restore(listed().with_object(OBJECT)).await.unwrap().contains(&new));
    });
}

#[test]
fn released_routes_exist() {
    with_pair(|pair| async move {
        let [node, _other] = pair.start_both().await;
        let api =
            OperatorApi::new(node.raft().clone(), Arc::new(AllowAll::new()), ApiConfig::default());
        let api = api.with_prometheus(String::new);
        let released = include_str!("../tools/released/routes.txt").lines();
        for route in released.filter(|route| !route.contains("group")) {
            let (method, uri) = route.split_once(' ').unwrap();
            let request = http::Request::builder().method(method).uri(uri).body(Body::empty());
            let status = api.handle(request.unwrap()).await.status().as_u16();
            // Other requests have no valid body, or name no member.
            let is_read = ["GET", "HEAD"].contains(&method);
            let exists = if is_read { status == 200 } else { ![404, 405].contains(&status) };
            assert!(exists, "{route}: {status}");
        }
    });
}

#[test]
fn released_metrics_of_a_pair_exist() {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || {
        with_pair(|pair| async move { drop(pair.start_both().await) });
    });
    let text = recorder.handle().render();
    let released = include_str!("../tools/released/metrics.txt").lines();
    for metric in released.filter(|line| line.contains("_witness")) {
        assert!(text.lines().any(|line| line == metric), "no {metric} in\n{text}");
    }
}
