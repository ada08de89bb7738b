//! Groups and files that are broken must not disturb the other groups.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{join_all, try_join_all};
use futures::io::{AsyncWrite, AsyncWriteExt as _};
use kontiki::host::{Host, Kind, ReplicaState};
use kontiki::runtime::{ByteReader, Files as _, Runtime};
use kontiki::storage::{FileStoreConfig, SnapshotMeta};
use kontiki::{BoxError, Change, Command, GroupId, NodeId, ProposeError, Snapshot, StateMachine};

use super::{LIMIT, Machines, open, run, status, write};
use crate::harness::address;

/// The behaviour of the state machines on one server.
#[derive(Default)]
struct Behaviour {
    /// Commands fail, and so does the next start.
    fails: AtomicBool,
    /// The seconds between two bytes of a snapshot.
    pause: AtomicUsize,
    /// The number of states that were captured.
    captured: AtomicUsize,
}

#[derive(Clone)]
struct Machine(Arc<Behaviour>, Arc<dyn Runtime>);

impl Machine {
    fn outcome(&self) -> Result<(), BoxError> {
        if self.0.fails.load(Ordering::Relaxed) { Err("it is broken".into()) } else { Ok(()) }
    }
}

#[async_trait]
impl StateMachine for Machine {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.outcome().map(|()| vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.0.captured.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(self.clone()))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        self.outcome()
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[async_trait]
impl Snapshot for Machine {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        let pause = Duration::from_secs(self.0.pause.load(Ordering::Relaxed) as u64);
        for _ in 0..100 {
            sink.write_all(&[0]).await?;
            self.1.timer(self.1.now() + pause).await;
        }
        Ok(())
    }
}

async fn start(machines: &Machines) -> (Vec<Host>, Vec<NodeId>, Vec<Arc<Behaviour>>) {
    let all: Vec<Arc<Behaviour>> = (0..3).map(|_| Arc::default()).collect();
    let start = |(n, behaviour): (u64, &Arc<Behaviour>)| {
        let machine = Machine(Arc::clone(behaviour), machines.sim.process(n));
        let kind = Kind::state_machine("own", move |_, _| Box::new(machine.clone()));
        let builder = machines.host(n).kind(kind);
        async move {
            let host = builder.configure(|config| config.limit_memory(1 << 20)).start().await;
            let host = host.unwrap();
            host.ready(LIMIT).await.unwrap();
            host
        }
    };
    let hosts = join_all((1..).zip(&all).map(start)).await;
    let ids = hosts.iter().map(|host| host.raft().id()).collect();
    (hosts, ids, all)
}

fn sleeps(hosts: &[Host], group: u64) -> bool {
    hosts.iter().all(|host| status(host, group).replica == ReplicaState::Sleeping)
}

#[test]
fn failed_replica_does_not_wake_other_groups() {
    run(|machines| async move {
        let (hosts, ids, behaviours) = start(&machines).await;
        hosts[0].create_on(GroupId(1), "own", &ids).await.unwrap();
        hosts[0].create(GroupId(2), "journal").await.unwrap();
        machines.until(|| sleeps(&hosts, 1) && sleeps(&hosts, 2)).await;
        behaviours.iter().for_each(|one| one.fails.store(true, Ordering::Relaxed));
        hosts[0].group(GroupId(1)).unwrap().propose("x").await.unwrap_err();
        for _ in 0..100 {
            machines.pause(Duration::from_millis(100)).await;
            assert!(sleeps(&hosts, 2));
        }
    });
}

#[test]
fn stopped_replica_wakes_its_own_group() {
    run(|machines| async move {
        let (hosts, ids, behaviours) = start(&machines).await;
        hosts[0].create_on(GroupId(1), "own", &ids).await.unwrap();
        machines.until(|| sleeps(&hosts, 1)).await;
        // The replica can neither announce its stop nor return.
        machines.network.isolate(&address(3));
        behaviours[2].fails.store(true, Ordering::Relaxed);
        hosts[2].group(GroupId(1)).unwrap().shutdown().await.unwrap();
        assert!(sleeps(&hosts[..2], 1));
        machines.network.heal();
        machines.pause(Duration::from_millis(500)).await;
        assert!(!sleeps(&hosts[..1], 1) && !sleeps(&hosts[1..2], 1));
    });
}

#[test]
fn flooded_group_leaves_room_for_other_commands() {
    run(|machines| async move {
        let (hosts, ids, _) = start(&machines).await;
        hosts[0].create_on(GroupId(1), "own", &ids[..2]).await.unwrap();
        hosts[0].create_on(GroupId(2), "journal", &ids[..1]).await.unwrap();
        let flooded = hosts[0].group(GroupId(1)).unwrap();
        machines.sim.kill(2);
        machines.until(|| flooded.status().leader.is_none()).await;
        let mut all: Vec<_> = (0..2_000).map(|_| Box::pin(flooded.propose("x"))).collect();
        let results: Vec<_> = all.iter_mut().map(|one| one.now_or_never()).collect();
        assert!(matches!(results[..], [None, .., Some(Err(ProposeError::Overloaded { .. }))]));
        assert_eq!(write(&hosts[0], 2, &"x".repeat(10_000)).await, 1);
    });
}

/// Slow snapshots and a stalled disk keep the limit, because each snapshot needs memory.
#[test]
fn only_snapshots_that_hang_exceed_the_limit() {
    for (pause, is_stalled, expected) in [(1_000, false, 6), (2, false, 4), (0, true, 4)] {
        run(|machines| async move {
            let (hosts, ids, behaviours) = start(&machines).await;
            let create = |n| hosts[0].create_on(GroupId(n), "own", &ids[..1]);
            try_join_all((1..=6).map(create)).await.unwrap();
            let groups: Vec<_> = (1..=6).map(|n| hosts[0].group(GroupId(n)).unwrap()).collect();
            try_join_all(groups.iter().map(|group| group.propose("x"))).await.unwrap();
            behaviours[0].pause.store(pause, Ordering::Relaxed);
            behaviours[0].captured.store(0, Ordering::Relaxed);
            machines.sim.process(1).files("data/snapshots").set_stalled(is_stalled);
            for group in &groups {
                assert!(group.snapshot().now_or_never().is_none());
            }
            machines.pause(Duration::from_secs(30)).await;
            assert_eq!(behaviours[0].captured.load(Ordering::Relaxed), expected, "{pause}");

            // A hanging call of the application outlives its server.
            machines.sim.exit(1);
        });
    }
}

#[test]
fn files_in_use_are_removed_later() {
    run(|machines| async move {
        let start = async || {
            let builder = machines.host(1).cluster([""; 0]).single_server();
            let builder = builder.store_config(FileStoreConfig { segment_bytes: 4096 });
            let host = builder.configure(|config| config.trailing_entries = 0).start().await;
            let host = host.unwrap();
            host.ready(LIMIT).await.unwrap();
            host
        };
        let files = |name: &str| machines.sim.process(1).files(&format!("data/{name}"));
        let count = |name| files(name).list().now_or_never().unwrap().unwrap().len();
        let host = start().await;
        try_join_all((1..=2).map(|n| host.create(GroupId(n), "journal"))).await.unwrap();
        for _ in 0..30 {
            write(&host, 2, &"x".repeat(3_000)).await;
        }
        files("log").set_files_in_use(Some(""));
        files("snapshots").set_files_in_use(Some(""));
        open(&host, 2).await.raft().snapshot().await.unwrap_err();
        host.remove(GroupId(2)).await.unwrap();
        machines.pause(Duration::from_secs(5)).await;
        assert_eq!(write(&host, 1, "a").await, 1);
        machines.sim.kill(1);

        let host = start().await;
        assert_eq!(write(&host, 1, "b").await, 2);
        files("snapshots").set_files_in_use(None);
        machines.until(|| count("snapshots") == 2).await;
        assert_eq!(write(&host, 1, "c").await, 3);
        assert!(count("log") > 20);
        files("log").set_files_in_use(None);
        open(&host, 1).await.raft().snapshot().await.unwrap();
        write(&host, 1, "d").await;
        machines.until(|| count("log") <= 6).await;
    });
}

/// The failed replica is on the leader of the catalog, or on a follower.
#[test]
fn lost_server_is_not_replaced_while_another_replica_of_its_group_has_failed() {
    for (failed, is_learner) in [(0, false), (1, false), (1, true)] {
        run(|machines| async move {
            let (hosts, ids, behaviours) = start(&machines).await;
            let catalog = hosts[0].raft();
            hosts[0].create_on(GroupId(1), "own", &ids).await.unwrap();
            machines.until(|| sleeps(&hosts, 1)).await;
            catalog.transfer_leadership(ids[0]).await.unwrap();
            if is_learner {
                catalog.change_membership(Change::Demote(ids[2])).await.unwrap();
            }
            behaviours[failed].fails.store(true, Ordering::Relaxed);
            hosts[failed].group(GroupId(1)).unwrap().shutdown().await.unwrap();
            machines.sim.kill(3);
            machines.sim.remove_directory(3, "data");
            let _empty = machines.host(3).start().await.unwrap();
            machines.pause(3 * LIMIT / 2).await;
            assert!(catalog.status().membership.member(ids[2]).is_some());

            behaviours[failed].fails.store(false, Ordering::Relaxed);
            catalog
                .wait_until(4 * LIMIT, |it| it.membership.member(ids[2]).is_none())
                .await
                .unwrap();
        });
    }
}
