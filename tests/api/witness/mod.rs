//! Two servers with a witness. The simulator combines their failures with those of the store.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{join, join_all};
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::SimProcess;
use kontiki::witness::{MemoryWitness, Witness};
use kontiki::{Builder, Bytes, Change, Config, EventKind, Node, Status, WitnessStatus};

use crate::harness::{Journal, address};
use crate::machines::{LIMIT, Machines, SECOND, leader, run, run_with_seed, start};

#[cfg(feature = "slow-tests")]
mod copies;
#[cfg(feature = "slow-tests")]
mod failures;
#[cfg(feature = "slow-tests")]
mod members;
mod rate_limit;
#[cfg(feature = "slow-tests")]
mod recovery;

const CHECK: Duration = Duration::from_secs(600);

/// A store that counts its operations, and can fail or lose its objects.
#[derive(Clone, Default)]
struct Store {
    objects: Arc<Mutex<MemoryWitness>>,
    operations: Arc<AtomicU64>,
    is_off: Arc<AtomicBool>,
    is_read_only: Arc<AtomicBool>,
    /// Whether the next write with an outdated tag succeeds, as in a share that is just unmounted.
    ignores_condition: Arc<AtomicBool>,
    /// The time that each operation takes, and its clock.
    latency: Arc<OnceLock<(Arc<SimProcess>, Duration)>>,
    /// The names of the witnesses' objects that were written through this handle.
    names: Arc<Mutex<BTreeSet<String>>>,
}

impl Store {
    fn objects(&self) -> io::Result<MemoryWitness> {
        self.operations.fetch_add(1, Relaxed);
        let objects = self.objects.lock().unwrap().clone();
        if self.is_off.load(Relaxed) { Err(io::Error::other("no route")) } else { Ok(objects) }
    }

    async fn wait(&self) {
        if let Some((clock, time)) = self.latency.get() {
            clock.timer(clock.now() + *time).await;
        }
    }

    /// Returns the number of operations since the last call.
    fn count(&self) -> u64 {
        self.operations.swap(0, Relaxed)
    }

    fn erase(&self) {
        *self.objects.lock().unwrap() = MemoryWitness::new();
    }

    /// Shows the objects of another store instead of the own ones, as a mount does.
    fn mount(&self, other: &Self) {
        *self.objects.lock().unwrap() = other.objects().unwrap();
    }

    fn names(&self) -> Vec<String> {
        self.names.lock().unwrap().iter().cloned().collect()
    }

    /// Returns an independent store with the same objects.
    async fn copy(&self) -> Self {
        let copy = Self::default();
        for name in self.names() {
            if let Some((content, _)) = self.read(&name).await.unwrap() {
                copy.replace(&name, None, content).await.unwrap();
            }
        }
        copy
    }
}

#[async_trait]
impl Witness for Store {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        self.wait().await;
        self.objects()?.read(name).await
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        self.wait().await;
        let objects = self.objects()?;
        if self.is_read_only.load(Relaxed) {
            return Err(io::Error::other("read-only"));
        }
        self.names.lock().unwrap().extend((!name.ends_with("test")).then(|| name.to_owned()));
        Ok(objects.replace(name, tag, content).await?
            || self.ignores_condition.swap(false, Relaxed))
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

/// Returns the statuses of the witness that a server has reported.
fn statuses(node: &Node<Journal>) -> Vec<WitnessStatus> {
    let status = |event| if let EventKind::Witness(one) = event { Some(one) } else { None };
    events(node).into_iter().filter_map(status).collect()
}

async fn until(node: &Node<Journal>, wanted: WitnessStatus) -> Status {
    let reached = node.raft().wait_until(LIMIT, |one| one.witness.as_ref() == Some(&wanted)).await;
    reached.unwrap_or_else(|_| panic!("{:?} instead of {wanted:?}", node.status().witness))
}

#[cfg(feature = "slow-tests")]
#[test]
fn object_is_read_regularly_and_written_only_for_failures_elections_and_checks() {
    run(|machines| async move {
        let (store, [(a, first), (b, second)]) = machines.pair().await;
        let name = store.names().remove(0);
        let tag = async || store.read(&name).await.unwrap().unwrap().1.parse::<u64>().unwrap();
        let before = tag().await;
        store.count();
        for _ in 0..500 {
            machines.pause(SECOND).await;
            write(&second).await;
        }
        let count = store.count();
        assert!((96..=102).contains(&count), "{count}: each server reads every ten seconds");
        assert_eq!(tag().await, before);
        machines.pause(CHECK / 2).await;
        assert_eq!(tag().await, before + 1);

        machines.network.partition(&address(a), &address(b));
        machines.sim.pause(b);
        write(&first).await;
        assert!(until(&first, WitnessStatus::Alone).await.alone_since.is_some());
        machines.pause(20 * SECOND).await;
        assert_eq!(tag().await, before + 2);
        machines.network.heal();
        machines.sim.resume(b);
        assert_eq!(until(&first, WitnessStatus::Ready).await.alone_since, None);
        assert_eq!(tag().await, before + 3);

        first.raft().transfer_leadership(second.raft().id()).await.unwrap();
        machines.pause(20 * SECOND).await;
        assert_eq!(
            (second.status().witness, tag().await),
            (Some(WitnessStatus::Ready), before + 4)
        );
        machines.sim.kill(b);
        assert_eq!(write(&first).await, 503);
        assert_eq!(tag().await, before + 5);
    });
}

/// The time is virtual, so the limits do not depend on the machine.
#[cfg(feature = "slow-tests")]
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

#[cfg(feature = "slow-tests")]
#[test]
fn cluster_changes_only_when_both_servers_have_the_same_store() {
    run(|machines| async move {
        let nodes = join_all([1, 2].map(|n| start(machines.of_pair(n)))).await;
        machines.pause(10 * SECOND).await;
        assert_eq!(nodes[0].status().witness, None);

        let store = Store::default();
        machines.sim.kill(1);
        let first = machines.with_witness(1, &store).await;
        machines.pause(LIMIT).await;
        assert!(!first.status().membership.has_witness());
        let not_shared = WitnessStatus::NotShared { server: address(2) };
        // A folder that is not mounted.
        machines.sim.kill(2);
        let _second = machines.with_witness(2, &Store::default()).await;
        machines.pause(LIMIT).await;
        first.raft().transfer_leadership(first.raft().id()).await.unwrap();
        assert!(!until(&first, not_shared.clone()).await.membership.has_witness());

        machines.sim.kill(2);
        let _second = machines.with_witness(2, &store).await;
        assert!(until(&first, WitnessStatus::Ready).await.membership.has_witness());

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
        assert_eq!(stores[first].names().len(), 1, "the leader waits with one object");
        stores[first].mount(&stores[1 - first]);
        let term = nodes[first].status().term;
        assert_eq!(until(&nodes[first], WitnessStatus::Ready).await.term, term);
        assert_eq!(stores[first].names().len(), 2, "the hidden object belongs to no witness");
    });
}

#[cfg(feature = "slow-tests")]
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

#[cfg(feature = "slow-tests")]
#[test]
fn failed_store_is_reported_and_tried_with_pauses() {
    run(|machines| async move {
        let (store, [(_, first), (_, second)]) = machines.pair().await;
        store.is_off.store(true, Relaxed);
        machines.pause(12 * SECOND).await;
        let unreachable = Some(WitnessStatus::Unreachable { reason: "no route".to_owned() });
        assert_eq!(
            [&first, &second].map(|one| one.status().witness),
            [(); 2].map(|()| unreachable.clone())
        );
        store.count();
        machines.pause(LIMIT).await;
        assert_eq!(write(&first).await, 2);
        let count = store.count();
        assert!((50..=202).contains(&count), "{count}: each server tries once a second");
        store.is_off.store(false, Relaxed);
        machines.pause(5 * SECOND).await;
        assert!(
            [first, second].iter().all(|one| one.status().witness == Some(WitnessStatus::Ready))
        );
    });
}

#[cfg(feature = "slow-tests")]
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

#[cfg(feature = "slow-tests")]
#[test]
fn lost_object_is_not_exchanged_while_the_follower_is_full() {
    run(|machines| async move {
        let (store, [(_, first), (b, second)]) = machines.pair().await;
        first.propose(&"x".repeat(100_000)).await.unwrap();
        machines.pause(SECOND).await;
        second.raft().snapshot().await.unwrap();

        // Another program also takes the space that the server frees.
        for _ in 0..6 {
            machines.sim.set_free_disk_bytes(b, Some(0));
            machines.pause(2 * SECOND).await;
        }
        assert_eq!(second.status().disk_space, kontiki::DiskSpace::Full);

        let members_before = first.status().membership.index();
        store.erase();
        machines.pause(60 * SECOND).await;
        assert!(matches!(first.status().witness, Some(WitnessStatus::Lost { .. })));
        assert_eq!(first.status().membership.index(), members_before);

        machines.sim.set_free_disk_bytes(b, None);
        until(&second, WitnessStatus::Ready).await;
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
