use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::runtime::ByteReader;
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::storage::{
    FileLogStore, FileSnapshotStore, FileStoreConfig, MemoryLogStore, MemorySnapshotStore,
    SnapshotMeta,
};
use kontiki::transport::Bound;
use kontiki::{
    BootstrapError, BoxError, Change, Command, Health, JoinError, Member, MembershipError, Node,
    Parts, ProposeError, Raft, ReadError, Snapshot, StateMachine, Status, StopReason,
    TransferError,
};
use kontiki_transport_memory::Network;

use crate::harness::{Cluster, Journal, address, id, member};
use crate::network::TestNetwork;

pub(crate) async fn bootstrap_requires_valid_members_and_empty_stores(mut cluster: Cluster) {
    cluster.start(1).await;
    let raft = cluster.raft(1);
    let error = raft.bootstrap(vec![member(2)], "test").await.unwrap_err();
    assert!(matches!(error, BootstrapError::Membership(_)), "{error}");
    let error = raft.bootstrap(vec![member(1), member(1)], "test").await.unwrap_err();
    assert!(matches!(error, BootstrapError::Membership(_)), "{error}");
    let long = Member { name: "x".repeat(64 << 10), ..member(1) };
    let error = raft.bootstrap(vec![long], "test").await.unwrap_err();
    assert!(matches!(error, BootstrapError::Membership(_)), "{error}");
    let formed = raft.bootstrap(vec![member(1)], "test").await.unwrap();
    assert_eq!(raft.status().cluster, formed);
    assert_eq!(
        raft.bootstrap(vec![member(1)], "test").await,
        Err(BootstrapError::AlreadyInitialized)
    );
    assert_eq!(raft.join(&[address(2)]).await, Err(JoinError::AlreadyInitialized));
    cluster.start(1).await;
    let raft = cluster.raft(1);
    assert_eq!(
        raft.bootstrap(vec![member(1)], "test").await,
        Err(BootstrapError::AlreadyInitialized)
    );
    assert_eq!(raft.status().cluster, formed);
}

/// P57.
pub(crate) async fn restart_preserves_all_state(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    for line in ["a", "b", "c"] {
        cluster.write(leader, line).await;
    }
    cluster.settle(leader).await;
    let before = cluster.raft(leader).status();
    for n in 1..=3 {
        cluster.start(n).await;
    }
    let leader = cluster.leader().await;
    assert_eq!(cluster.write(leader, "d").await, 4);
    let after = cluster.raft(leader).status();
    assert_eq!(after.cluster, before.cluster);
    assert_eq!(after.membership, before.membership);
    assert!(after.term > before.term);
    cluster.until("all have all lines", |c| (1..=3).all(|n| c.lines(n).len() == 4)).await;
}

pub(crate) async fn requests_after_shutdown_return_stopped(mut cluster: Cluster) {
    cluster.form(1).await;
    let raft = cluster.raft(1);
    raft.clone().shutdown().await.unwrap();
    let stopped = StopReason::Shutdown;
    assert_eq!(raft.status().stop_reason, Some(stopped.clone()));
    assert_eq!(raft.propose("x").await, Err(ProposeError::Stopped(stopped.clone())));
    let read = raft.ensure_linearizable().await;
    assert_eq!(read, Err(ReadError::Stopped(stopped.clone())));
    let change = raft.change_membership(Change::Remove(id(1))).await;
    assert_eq!(change, Err(MembershipError::Stopped(stopped.clone())));
    let transfer = raft.transfer_leadership(id(1)).await;
    assert_eq!(transfer, Err(TransferError::Stopped(stopped)));
    raft.shutdown().await.unwrap();
}

/// P19.
pub(crate) async fn shutdown_ends_pending_requests(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.network.isolate(&address(leader));
    let pending: Vec<_> = (0..300)
        .map(|n| {
            let raft = cluster.raft(leader);
            cluster.spawn(async move {
                match n % 3 {
                    0 => drop(raft.propose("\"x\"").await.unwrap_err()),
                    1 => drop(raft.ensure_linearizable().await.unwrap_err()),
                    _ => drop(raft.change_membership(Change::Remove(id(2))).await.unwrap_err()),
                }
            })
        })
        .collect();
    cluster.pause(20).await;
    cluster.raft(leader).shutdown().await.unwrap();
    let ended = |_: &Cluster| pending.iter().all(|call| call.load(Ordering::SeqCst));
    cluster.until("all calls have ended", ended).await;
}

pub(crate) async fn node_shuts_down_when_last_handle_is_dropped(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let dropped = cluster.others(leader)[0];
    let mut watch = cluster.raft(dropped).watch();
    let clone = cluster.raft(dropped);
    cluster.servers.remove(&dropped);
    assert_eq!(clone.status().stop_reason, None, "one handle is left");
    drop(clone);
    while watch.changed().await.stop_reason != Some(StopReason::Shutdown) {}
    // Its address and its stores are available again.
    cluster.start(dropped).await;
}

/// P21.
pub(crate) async fn failed_log_write_stops_the_node(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.write(leader, "a").await;
    cluster.servers[&leader].log.fail_next_write();
    let error = cluster.node(leader).propose(&"b".to_owned()).await.unwrap_err();
    // The node itself may have written an entry before.
    assert!(matches!(error, ProposeError::Unknown | ProposeError::Stopped(_)), "{error}");
    let raft = cluster.raft(leader);
    cluster.until("the node has stopped", |_| raft.status().stop_reason.is_some()).await;
    assert!(matches!(raft.status().stop_reason, Some(StopReason::Storage(_))));
    assert!(matches!(raft.propose("c").await, Err(ProposeError::Stopped(StopReason::Storage(_)))));
    let other = cluster.others(leader)[0];
    cluster.write(other, "d").await;
}

enum FailingStateMachine {
    Fails,
    Panics,
}

#[async_trait]
impl StateMachine for FailingStateMachine {
    async fn apply(&mut self, _: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        match self {
            Self::Fails => Err("planted".into()),
            Self::Panics => panic!("planted"),
        }
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(Nothing))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

struct Nothing;

#[async_trait]
impl Snapshot for Nothing {
    async fn write_to(
        self: Box<Self>,
        _: &mut (dyn futures::io::AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(())
    }
}

pub(crate) async fn state_machine_error_stops_the_node(cluster: Cluster) {
    let reason = stopped_by(&cluster, FailingStateMachine::Fails).await;
    assert!(reason.starts_with("the state machine failed: the command 2:"), "{reason}");
    assert!(reason.contains(" failed: planted; "), "{reason}");
}

pub(crate) async fn state_machine_panic_stops_only_the_node(cluster: Cluster) {
    let reason = stopped_by(&cluster, FailingStateMachine::Panics).await;
    assert!(reason.contains(" panicked: planted; "), "{reason}");
}

async fn stopped_by(cluster: &Cluster, broken: FailingStateMachine) -> String {
    let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
    let parts = Parts { state_machine: Box::new(broken), ..cluster.parts(1, &log, &snapshots) };
    let raft = Raft::start(parts).await.unwrap();
    raft.bootstrap(vec![member(1)], "test").await.unwrap();
    let error = raft.propose("x").await.unwrap_err();
    assert!(matches!(error, ProposeError::StateMachine { .. }) && !error.is_not_applied());
    cluster.until("the node has stopped", |_| raft.status().stop_reason.is_some()).await;
    raft.status().stop_reason.unwrap().to_string()
}

/// Handles that exist longer than the node must not keep its directories locked.
#[test]
fn stores_can_be_reopened_after_shutdown() {
    async fn open(process: Arc<SimProcess>) -> (FileLogStore, FileSnapshotStore) {
        let log = FileLogStore::open(process.files("log"), FileStoreConfig::default());
        let snapshots = FileSnapshotStore::open(process.files("snapshots"));
        (log.await.unwrap(), snapshots.await.unwrap())
    }
    let sim = Sim::new(1);
    let process = sim.process(1);
    let cluster = Cluster::new(process.clone(), TestNetwork::memory(process.clone()));
    let restarted = sim.run_until(Duration::from_secs(60), async move {
        let (log, snapshots) = open(process.clone()).await;
        let (log, snapshots) = (Box::new(log), Arc::new(snapshots));
        let memory = (MemoryLogStore::new(), MemorySnapshotStore::new());
        let raft = Raft::start(Parts { log, snapshots, ..cluster.parts(1, &memory.0, &memory.1) });
        let raft = raft.await.unwrap();
        raft.bootstrap(vec![member(1)], "test").await.unwrap();
        let _watch = raft.watch();
        raft.clone().shutdown().await.unwrap();
        open(process).await;
        assert_eq!(raft.status().stop_reason, Some(StopReason::Shutdown));
    });
    restarted.unwrap();
}

#[test]
fn simulated_server_restarts_with_its_disk() {
    async fn start(sim: Sim) -> Node<Journal> {
        let process = sim.process(1);
        let transport = Bound::new(Network::new(process.clone()).endpoint("a"), "a");
        let node = Node::builder(process, Journal::default()).data_dir("data").transport(transport);
        node.start().await.unwrap()
    }
    async fn write(node: &Node<Journal>) -> usize {
        node.ready(Duration::from_secs(10)).await.unwrap();
        node.propose(&"x".to_owned()).await.unwrap()
    }
    let sim = Sim::new(1);
    let (limit, machines) = (Duration::from_secs(60), sim.clone());
    let formed = async move {
        let node = start(machines).await;
        let member = Member::voter(node.raft().id(), node.raft().address());
        node.raft().bootstrap(vec![member], "").await.unwrap();
        assert_eq!(write(&node).await, 1);
        node
    };
    let _killed = sim.run_until(limit, formed).unwrap();
    sim.kill(1);
    let machines = sim.clone();
    let restarted = async move {
        let node = start(machines.clone()).await;
        assert_eq!(write(&node).await, 2);
        // The next node waits until this one has released the disk.
        drop(node);
        assert_eq!(write(&start(machines).await).await, 3);
    };
    sim.run_until(limit, restarted).unwrap();
}

pub(crate) async fn ready_explains_why_a_node_is_not_ready(mut cluster: Cluster) {
    let (short, long) = (Duration::from_millis(200), Duration::from_secs(20));
    cluster.start(1).await;
    let error = cluster.raft(1).ready(short).await.unwrap_err();
    assert_eq!(error.health, Health::Joining(None));
    cluster.form(3).await;
    cluster.raft(1).ready(long).await.unwrap();

    cluster.network.isolate(&address(1));
    let has_no_leader = |status: &Status| matches!(status.health(), Health::NoLeader { .. });
    cluster.raft(1).wait_until(long, has_no_leader).await.unwrap();
    let error = cluster.raft(1).ready(short).await.unwrap_err();
    assert!(matches!(error.health, Health::NoLeader { .. }), "{error}");
    cluster.network.heal();
    cluster.raft(1).ready(long).await.unwrap();

    let raft = cluster.raft(1);
    raft.clone().shutdown().await.unwrap();
    let error = raft.ready(long).await.unwrap_err();
    assert_eq!(error.health, Health::Stopped(StopReason::Shutdown));
}

/// It never becomes ready again, so a service that starts there must not wait.
pub(crate) async fn removed_server_is_not_awaited(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let removed = cluster.raft(cluster.others(leader)[0]);
    cluster.raft(leader).change_membership(Change::Remove(removed.id())).await.unwrap();
    let is_known = |_: &Cluster| removed.status().removed.is_some();
    cluster.until("the server knows that it was removed", is_known).await;
    let began = cluster.runtime.now();
    let error = removed.ready(Duration::from_secs(60)).await.unwrap_err();
    assert!(matches!(error.health, Health::Removed(_)), "{error}");
    assert_eq!(cluster.runtime.now(), began);
}
