//! Single servers: those that fail, those that are off, and the data that they store.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{join, try_join_all};
use kontiki::host::{Kind, ReplicaState};
use kontiki::runtime::{ByteReader, Runtime as _};
use kontiki::storage::SnapshotMeta;
use kontiki::{
    BoxError, Change, Command, GroupId, LogId, NodeId, Snapshot, StateMachine, StopReason, typed,
};

use super::{LIMIT, run, status, write};
use crate::harness::{Journal, address};

/// Otherwise, the process would run on, and no supervisor would start it again.
#[test]
fn host_stops_after_its_disk_has_failed() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        hosts[0].create(GroupId(1), "journal").await.unwrap();
        machines.sim.process(2).files("data/log").fail_next_sync();
        write(&hosts[0], 1, "x").await;
        let reason = hosts[1].stopped().await;
        assert!(matches!(reason, StopReason::Storage(_)), "{reason}");
        assert!(hosts[1].raft().status().stop_reason.is_some());
        let restarted = machines.start_host(2).await;
        machines.until(|| status(&restarted, 1).leader.is_some()).await;
        assert_eq!(write(&restarted, 1, "y").await, 2);
    });
}

#[test]
fn new_group_uses_servers_that_work() {
    run(|machines| async move {
        let hosts = machines.start_hosts(5).await;
        let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
        let members = || hosts[0].raft().status().membership.voters().count();
        machines.until(|| members() == 5).await;
        machines.kill_host(4, ids[3], &hosts[..3]).await;
        machines.kill_host(5, ids[4], &hosts[..3]).await;
        // The servers notice it after an election timeout.
        machines.pause(Duration::from_secs(5)).await;
        for group in 1..=10 {
            hosts[0].create(GroupId(group), "journal").await.unwrap();
            assert!(
                status(&hosts[0], group).servers.iter().all(|server| ids[..3].contains(server))
            );
        }
    });
}

/// A group that is smaller than it should be grows when there are enough servers again.
#[test]
fn another_preferred_leader_keeps_the_number_of_replicas() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        hosts[0].create(GroupId(1), "journal").await.unwrap();
        hosts[0].raft().change_membership(Change::Remove(hosts[2].raft().id())).await.unwrap();
        let servers = || status(&hosts[0], 1).servers;
        machines.until(|| servers().len() == 2 && status(&hosts[0], 1).is_settled).await;
        let mut other = servers();
        other.reverse();
        hosts[0].place(GroupId(1), &other).await.unwrap();
        let _new = machines.start_host(4).await;
        machines.until(|| servers().len() == 3 && status(&hosts[0], 1).is_settled).await;
    });
}

#[test]
fn held_version_also_holds_the_groups() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        hosts[0].raft().change_membership(Change::HoldVersion(true)).await.unwrap();
        hosts[0].create(GroupId(1), "journal").await.unwrap();
        let version = || hosts[0].group(GroupId(1)).unwrap().status().membership.version().kontiki;
        machines.until(|| status(&hosts[0], 1).replica == ReplicaState::Sleeping).await;
        assert_eq!(version(), 1);
        hosts[0].raft().change_membership(Change::HoldVersion(false)).await.unwrap();
        machines.until(|| version() > 1).await;
    });
}

#[test]
fn first_commands_of_a_new_group_are_envelopes() {
    run(|machines| async move {
        let kind = || Kind::state_machine("companion", |_, _| crate::companions::machine());
        let hosts = try_join_all((1..=3).map(|n| machines.host(n).kind(kind()).start())).await;
        let hosts = hosts.unwrap();
        machines.pause(LIMIT).await;
        let write = async {
            machines.until(|| hosts[1].group(GroupId(1)).is_ok()).await;
            hosts[1].group(GroupId(1)).unwrap().propose("x").await
        };
        let (created, applied) = join(hosts[0].create(GroupId(1), "companion"), write).await;
        created.unwrap();
        assert_eq!(applied.unwrap().response, "x!");
        assert_eq!(hosts[0].raft().status().membership.version().kontiki, 10);
    });
}

/// The directory of a machine, in which state machines store data under the ids of their replicas.
type Places = Arc<Mutex<BTreeSet<NodeId>>>;

/// A state machine that stores its own data.
struct OnDisk {
    places: Places,
    replica: NodeId,
    state: Box<dyn StateMachine>,
}

#[async_trait]
impl StateMachine for OnDisk {
    async fn applied(&mut self) -> Result<LogId, BoxError> {
        // The data of another replica would be newer than the log.
        assert!(self.places.lock().unwrap().insert(self.replica), "the place is new");
        self.state.applied().await
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.state.apply(commands).await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.state.snapshot().await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        self.state.restore(meta, from).await
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[test]
fn state_on_disk_is_deleted_with_its_replica() {
    run(|machines| async move {
        let places = Places::default();
        let mut hosts = Vec::new();
        for n in 1..=2 {
            let (all, deleted) = (Arc::clone(&places), Arc::clone(&places));
            let open = move |_, replica| -> Box<dyn StateMachine> {
                let (state, _) = typed::machine(Journal::default());
                Box::new(OnDisk { places: Arc::clone(&all), replica, state })
            };
            let delete = move |replica| assert!(deleted.lock().unwrap().remove(&replica));
            let kind = Kind::state_machine("disk", open).replicas(1);
            let builder = machines.host(n).cluster([1, 2].map(address));
            hosts.push(builder.kind(kind).on_deleted(delete).start().await.unwrap());
        }
        for host in &hosts {
            host.ready(LIMIT).await.unwrap();
        }
        let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
        hosts[0].create_on(GroupId(1), "disk", &ids[..1]).await.unwrap();
        let count = || places.lock().unwrap().len();
        for server in [1, 0, 1] {
            hosts[0].place(GroupId(1), &ids[server..=server]).await.unwrap();
            machines.until(|| count() == 1).await;
        }
        hosts[1].remove(GroupId(1)).await.unwrap();
        machines.until(|| count() == 0).await;
    });
}

/// Otherwise, the replica would stay as if it were still opening, and the host could not stop.
#[test]
fn panic_of_a_kind_concerns_only_its_groups() {
    run(|machines| async move {
        let kind = Kind::state_machine("broken", |_, _| panic!("no database")).replicas(1);
        let builder = machines.host(1).cluster([] as [String; 0]).single_server();
        let host = builder.kind(kind).start().await.unwrap();
        host.ready(LIMIT).await.unwrap();
        let creating = host.clone();
        // The group never gets a leader.
        machines.sim.process(1).spawn(Box::pin(async move {
            let _ = creating.create(GroupId(1), "broken").await;
        }));
        let is_failed = || match host.groups().first().map(|group| &group.replica) {
            Some(ReplicaState::Failed(reason)) => reason.contains("no database"),
            _ => false,
        };
        machines.until(is_failed).await;
        host.create(GroupId(2), "journal").await.unwrap();
        host.shutdown().await.unwrap();
    });
}
