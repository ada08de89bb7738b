//! Two servers with a witness. The simulator combines their failures with those of the store.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{join, join_all};
use kontiki::witness::{MemoryWitness, Witness};
use kontiki::{Builder, Bytes, Change, Config, EventKind, Node, Status, WitnessStatus};

use crate::harness::{Journal, address};
use crate::machines::{LIMIT, Machines, SECOND, leader, run, start};

mod members;
mod recovery;

const CHECK: Duration = Duration::from_secs(600);

/// A store that counts its operations, and can fail or lose its objects.
#[derive(Clone, Default)]
struct Store {
    objects: Arc<Mutex<MemoryWitness>>,
    operations: Arc<AtomicU64>,
    is_off: Arc<AtomicBool>,
}

impl Store {
    fn objects(&self) -> io::Result<MemoryWitness> {
        self.operations.fetch_add(1, Relaxed);
        let objects = self.objects.lock().unwrap().clone();
        if self.is_off.load(Relaxed) { Err(io::Error::other("no route")) } else { Ok(objects) }
    }

    /// Returns the number of operations since the last call.
    fn count(&self) -> u64 {
        self.operations.swap(0, Relaxed)
    }

    fn erase(&self) {
        *self.objects.lock().unwrap() = MemoryWitness::new();
    }
}

#[async_trait]
impl Witness for Store {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        self.objects()?.read(name).await
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        self.objects()?.replace(name, tag, content).await
    }
}

impl Machines {
    fn of_pair(&self, n: u64) -> Builder<Node<Journal>> {
        self.builder(n, Journal::default()).cluster((1..=2).map(address))
    }

    async fn with_witness(&self, n: u64, store: &Store) -> Node<Journal> {
        self.of_pair(n).witness(store.clone()).start().await.unwrap()
    }

    /// Returns the store, and the leader and the follower with their numbers, after one command.
    async fn pair(&self) -> (Store, [(u64, Node<Journal>); 2]) {
        let store = Store::default();
        let nodes = join_all([1, 2].map(|n| self.with_witness(n, &store))).await;
        join_all(nodes.iter().map(|node| until(node, WitnessStatus::Ready))).await;
        write(&nodes[0]).await;
        let first = leader(&nodes);
        (store, [first, 3 - first].map(|n| (n, nodes[n as usize - 1].clone())))
    }
}

/// Returns the number of commands so far.
async fn write(node: &Node<Journal>) -> usize {
    node.propose(&"x".to_owned()).await.unwrap()
}

fn events(node: &Node<Journal>) -> Vec<EventKind> {
    let mut events = node.raft().events();
    std::iter::from_fn(|| events.try_next()).map(|event| event.kind).collect()
}

async fn until(node: &Node<Journal>, wanted: WitnessStatus) -> Status {
    let reached = node.raft().wait_until(LIMIT, |one| one.witness.as_ref() == Some(&wanted)).await;
    reached.unwrap_or_else(|_| panic!("{:?} instead of {wanted:?}", node.status().witness))
}

#[test]
fn object_is_used_only_for_failures_returns_elections_and_checks() {
    run(|machines| async move {
        let (store, [(a, first), (b, second)]) = machines.pair().await;
        store.count();
        for _ in 0..500 {
            machines.pause(SECOND).await;
            write(&second).await;
        }
        assert_eq!(store.count(), 0);
        machines.pause(CHECK / 2).await;
        assert_eq!(store.count(), 3, "the leader reads and replaces, and the other server reads");

        machines.network.partition(&address(a), &address(b));
        machines.sim.pause(b);
        write(&first).await;
        assert!(until(&first, WitnessStatus::Alone).await.alone_since.is_some());
        machines.pause(20 * SECOND).await;
        assert_eq!(store.count(), 2);
        machines.network.heal();
        machines.sim.resume(b);
        assert_eq!(until(&first, WitnessStatus::Ready).await.alone_since, None);
        assert_eq!(store.count(), 2);

        first.raft().transfer_leadership(second.raft().id()).await.unwrap();
        machines.pause(20 * SECOND).await;
        assert_eq!((second.status().witness, store.count()), (Some(WitnessStatus::Ready), 3));
        machines.sim.kill(b);
        assert_eq!(write(&first).await, 503);
        assert_eq!(store.count(), 2);
    });
}

/// The time is virtual, so the limits do not depend on the machine.
#[test]
fn writes_pause_briefly_after_a_failure() {
    run(|machines| async move {
        let (store, mut pair) = machines.pair().await;
        let mut pauses = [Duration::ZERO; 2];
        for round in 0..100 {
            machines.pause(SECOND + SECOND * round / 100).await;
            pair.sort_by_key(|(_, node)| node.status().can_serve);
            let failing = round as usize % 2;
            let (n, began) = (pair[failing].0, machines.sim.elapsed());
            machines.sim.kill(n);
            write(&pair[1 - failing].1).await;
            pauses[failing] += (machines.sim.elapsed() - began) / 50;
            pair[failing].1 = machines.with_witness(n, &store).await;
            join_all(pair.iter().map(|(_, node)| until(node, WitnessStatus::Ready))).await;
        }
        println!("average pause after the follower, and after the leader: {pauses:?}");
        assert!(pauses[0] <= SECOND && pauses[1] <= SECOND * 5 / 2, "{pauses:?}");
    });
}

#[test]
fn server_waits_for_the_one_that_has_worked_alone() {
    run(|machines| async move {
        let (store, [(a, first), (b, _)]) = machines.pair().await;
        machines.sim.kill(b);
        write(&first).await;
        machines.sim.kill(a);
        let second = machines.with_witness(b, &store).await;
        let waits = WitnessStatus::Waits { server: address(a) };
        assert_eq!(until(&second, waits).await.leader, None);
        machines.pause(LIMIT).await;
        assert!(events(&second).iter().any(|one| matches!(one, EventKind::MajorityLost { .. })));
        let _first = machines.with_witness(a, &store).await;
        until(&second, WitnessStatus::Ready).await;
        assert_eq!(write(&second).await, 3);
    });
}

#[test]
fn cluster_changes_only_when_both_servers_have_the_same_store() {
    run(|machines| async move {
        let nodes = join_all([1, 2].map(|n| start(machines.of_pair(n)))).await;
        machines.pause(10 * SECOND).await;
        let unchanged = nodes[0].status();
        assert_eq!((unchanged.membership.version().kontiki, unchanged.witness), (5, None));
        assert!(unchanged.membership.members().all(|member| member.version.kontiki == 5));

        let store = Store::default();
        machines.sim.kill(1);
        let first = machines.with_witness(1, &store).await;
        machines.pause(LIMIT).await;
        until(&first, WitnessStatus::NotAdded).await;
        let not_shared = WitnessStatus::NotShared { server: address(2) };
        // A folder that is not mounted.
        machines.sim.kill(2);
        let _second = machines.with_witness(2, &Store::default()).await;
        machines.pause(LIMIT).await;
        first.raft().transfer_leadership(first.raft().id()).await.unwrap();
        assert_eq!(until(&first, not_shared.clone()).await.membership.version().kontiki, 5);

        machines.sim.kill(2);
        let _second = machines.with_witness(2, &store).await;
        assert_eq!(until(&first, WitnessStatus::Ready).await.membership.version().kontiki, 6);

        machines.sim.kill(2);
        let second = machines.of_pair(2).start().await.unwrap();
        until(&second, WitnessStatus::NotConfigured).await;
        first.raft().transfer_leadership(first.raft().id()).await.unwrap();
        until(&first, not_shared).await;
        assert_eq!(write(&second).await, 1);
    });
}

#[test]
fn witness_is_added_after_the_leader_has_mounted_the_folder() {
    run(|machines| async move {
        let stores = [Store::default(), Store::default()];
        let nodes =
            join_all([1, 2].map(|n| machines.with_witness(n, &stores[n as usize - 1]))).await;
        machines.pause(LIMIT).await;
        let first = leader(&nodes) as usize - 1;
        *stores[first].objects.lock().unwrap() = stores[1 - first].objects().unwrap();
        let term = nodes[first].status().term;
        assert_eq!(until(&nodes[first], WitnessStatus::Ready).await.term, term);
    });
}

#[test]
fn witness_waits_for_an_old_release_and_a_held_version() {
    run(|machines| async move {
        let store = Store::default();
        let old = |config: &mut Config| config.kontiki_version = 5;
        let second = machines.of_pair(2).witness(store.clone()).configure(old).start();
        let (first, _second) = join(machines.with_witness(1, &store), second).await;
        machines.pause(LIMIT).await;
        first.raft().change_membership(Change::HoldVersion(true)).await.unwrap();
        machines.sim.kill(2);
        let _second = machines.with_witness(2, &store).await;
        machines.pause(LIMIT).await;
        assert_eq!(first.status().witness, Some(WitnessStatus::NotAdded));
        first.raft().change_membership(Change::HoldVersion(false)).await.unwrap();
        until(&first, WitnessStatus::Ready).await;

        machines.sim.kill(2);
        let error = machines.of_pair(2).configure(old).start().await.unwrap_err();
        assert!(matches!(error, kontiki::StartError::UnsupportedVersion(_)), "{error}");
    });
}

#[test]
fn failed_store_is_reported_and_tried_with_pauses() {
    run(|machines| async move {
        let (store, [(_, first), _second]) = machines.pair().await;
        store.is_off.store(true, Relaxed);
        machines.pause(CHECK).await;
        until(&first, WitnessStatus::Unreachable { reason: "no route".to_owned() }).await;
        store.count();
        machines.pause(LIMIT).await;
        assert_eq!(write(&first).await, 2);
        let count = store.count();
        assert!((50..=202).contains(&count), "{count}: each server tries once a second");
        store.is_off.store(false, Relaxed);
        until(&first, WitnessStatus::Ready).await;
    });
}

#[test]
fn lost_object_is_exchanged_only_while_both_servers_work() {
    run(|machines| async move {
        let (store, [(a, first), (b, _)]) = machines.pair().await;
        machines.sim.kill(b);
        write(&first).await;
        store.erase();
        machines.pause(CHECK + LIMIT).await;
        let lost = WitnessStatus::Lost { reason: "its object is missing".to_owned() };
        assert!(until(&first, lost).await.alone_since.is_some());
        assert_eq!(write(&first).await, 3);

        let second = machines.with_witness(b, &store).await;
        until(&second, WitnessStatus::Ready).await;
        machines.sim.kill(a);
        assert_eq!(write(&second).await, 4);
    });
}

#[test]
fn host_rejects_the_setting() {
    run(|machines| async move {
        let set = |config: &mut Config| config.witness = Some(Arc::new(MemoryWitness::new()));
        let host = kontiki::Host::builder(machines.sim.process(1)).configure(set).start().await;
        assert!(
            host.unwrap_err().to_string().contains("witness is not supported with many groups")
        );
    });
}
