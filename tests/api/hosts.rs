//! Many groups on each server, in virtual time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kontiki::host::{GroupError, GroupStatus, Host, HostBuilder, Kind, ReplicaState};
use kontiki::runtime::Runtime as _;
use kontiki::storage::{FileStoreConfig, StorageError};
use kontiki::{Change, GroupId, Health, LogId, Node, NodeId, StartError, State};

use crate::harness::{Journal, address};
use crate::machines::{LIMIT, Machines, run_with_seed};

#[cfg(feature = "slow-tests")]
mod isolation;
#[cfg(feature = "slow-tests")]
mod losses;
#[cfg(feature = "slow-tests")]
mod moves;
#[cfg(feature = "slow-tests")]
mod overload;
#[cfg(feature = "slow-tests")]
mod servers;
#[cfg(feature = "slow-tests")]
mod tasks;
mod threads;

/// Another state than [`Journal`].
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl State for Counter {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: LogId, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

impl Machines {
    /// Returns the builder of the host on server `n` of three.
    fn host(&self, n: u64) -> HostBuilder {
        self.host_builder(n)
            // The simulated disk would fill 64 MiB of memory at each start.
            .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
            .cluster((1..=3).map(address))
            .kind(Kind::new("journal", |_| Journal::default()))
            .kind(Kind::new("counter", |group: GroupId| Counter(group.0)).replicas(1))
    }

    async fn start_host(&self, n: u64) -> Host {
        let host = self.host(n).start().await.unwrap();
        host.ready(LIMIT).await.unwrap();
        host
    }

    async fn start_hosts(&self, servers: u64) -> Vec<Host> {
        join_all((1..=servers).map(|n| self.start_host(n))).await
    }

    /// Stops a server without warning, and waits until other ones lead its groups. Commands in
    /// between would have an unknown outcome.
    async fn kill_host(&self, n: u64, id: NodeId, others: &[Host]) {
        self.sim.kill(n);
        let has_leader = |leader: Option<NodeId>| leader.is_some_and(|leader| leader != id);
        let is_served = |host: &Host| {
            let mut groups = host.groups().into_iter();
            has_leader(host.raft().status().leader) && groups.all(|one| has_leader(one.leader))
        };
        self.until(|| others.iter().all(is_served)).await;
    }

    /// Waits until a condition is satisfied.
    #[track_caller]
    fn until(&self, condition: impl Fn() -> bool) -> impl Future<Output = ()> {
        let (process, caller) = (self.sim.process(0), std::panic::Location::caller());
        async move {
            let end = process.now() + LIMIT;
            while !condition() {
                assert!(process.now() < end, "{caller}: the condition was not satisfied in time");
                process.timer(process.now() + Duration::from_millis(100)).await;
            }
        }
    }
}

fn run<F>(test: impl FnOnce(Machines) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    run_with_seed(7, test);
}

fn status(host: &Host, group: u64) -> GroupStatus {
    host.groups().into_iter().find(|status| status.id == GroupId(group)).unwrap()
}

async fn write(host: &Host, group: u64, line: &str) -> usize {
    let journal = open(host, group).await;
    journal.propose(&line.to_owned()).await.unwrap()
}

/// Returns the node of a group, which this server may still be opening.
async fn open(host: &Host, group: u64) -> Node<Journal> {
    loop {
        match host.node(GroupId(group)) {
            Ok(node) => return node,
            Err(GroupError::NotOpen { .. } | GroupError::NotFound { .. }) => {}
            Err(error) => panic!("{error}"),
        }
        // Waits for a moment.
        let _ = host.raft().wait_until(Duration::from_millis(100), |_| false).await;
    }
}

#[test]
fn each_group_has_its_own_state_on_all_servers() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        try_join_all((1..=10).map(|n| hosts[0].create(GroupId(n), "journal"))).await.unwrap();
        for group in 1..=10 {
            for host in &hosts {
                write(host, group, &format!("line of {group}")).await;
            }
        }
        for group in 1..=10 {
            let journal = open(&hosts[1], group).await;
            let lines = journal.read(|journal| journal.0.clone()).await.unwrap();
            assert_eq!(lines, vec![format!("line of {group}"); 3]);
        }
        let leads = |host: &Host| {
            let own = Some(host.raft().id());
            host.groups().iter().filter(|status| status.preferred_leader == own).count()
        };
        let mut leaders: Vec<usize> = hosts.iter().map(leads).collect();
        leaders.sort_unstable();
        assert_eq!(leaders, [3, 3, 4], "the leaders are spread over the servers");
    });
}

#[test]
fn restarted_host_continues_with_its_groups() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        try_join_all((1..=5).map(|n| hosts[0].create(GroupId(n), "journal"))).await.unwrap();
        for group in 1..=5 {
            write(&hosts[0], group, "before").await;
        }
        machines.kill_host(1, hosts[0].raft().id(), &hosts[1..]).await;
        for group in 1..=5 {
            assert_eq!(write(&hosts[1], group, "meanwhile").await, 2);
        }
        let restarted = machines.start_host(1).await;
        for group in 1..=5 {
            let journal = open(&restarted, group).await;
            journal.ready(LIMIT).await.unwrap();
            let lines = journal.read(|journal| journal.0.clone()).await.unwrap();
            assert_eq!(lines, ["before", "meanwhile"]);
        }
        // The leaders return to the server.
        let own = restarted.raft().id();
        machines
            .until(|| {
                let groups = restarted.groups();
                let preferred = groups.iter().filter(|one| one.preferred_leader == Some(own));
                let mut leaders = preferred.map(|one| one.leader);
                leaders.all(|leader| leader == Some(own))
            })
            .await;
    });
}

#[test]
fn server_that_was_off_learns_of_a_removal() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        hosts[0].create(GroupId(1), "journal").await.unwrap();
        assert_eq!(write(&hosts[2], 1, "old").await, 1);
        machines.kill_host(3, hosts[2].raft().id(), &hosts[..2]).await;
        hosts[0].remove(GroupId(1)).await.unwrap();
        let error = hosts[0].node::<Journal>(GroupId(1)).unwrap_err();
        assert!(matches!(error, GroupError::NotFound { .. }), "{error}");
        // The new group has the same number, but nothing of the old state.
        hosts[1].create(GroupId(1), "journal").await.unwrap();
        assert_eq!(write(&hosts[0], 1, "new").await, 1);
        let restarted = machines.start_host(3).await;
        let journal = open(&restarted, 1).await;
        journal.ready(LIMIT).await.unwrap();
        assert_eq!(journal.read(|journal| journal.0.clone()).await.unwrap(), ["new"]);
    });
}

/// An HTTP server would respond with 404. The second group is created while the server is off.
#[test]
fn starting_host_does_not_deny_existing_groups() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        hosts[0].create(GroupId(1), "journal").await.unwrap();
        machines.kill_host(3, hosts[2].raft().id(), &hosts[..2]).await;
        hosts[0].create(GroupId(2), "journal").await.unwrap();
        let host = machines.host(3).start().await.unwrap();
        for group in [1, 2].map(GroupId) {
            while let Err(error) = host.node::<Journal>(group) {
                assert!(matches!(error, GroupError::NotOpen { .. }), "{error}");
                machines.pause(Duration::from_millis(1)).await;
            }
        }
        host.ready(LIMIT).await.unwrap();
        let error = host.node::<Journal>(GroupId(3)).unwrap_err();
        assert!(matches!(error, GroupError::NotFound { .. }), "{error}");
    });
}

/// At its start, a server knows an earlier state of the catalog.
#[test]
fn restarted_host_does_not_open_deleted_replicas() {
    run(|machines| async move {
        let opened = Arc::new(AtomicUsize::new(0));
        let builder = || {
            let opened = Arc::clone(&opened);
            let kind = Kind::new("counted", move |_| {
                opened.fetch_add(1, Ordering::Relaxed);
                Counter::default()
            });
            machines.host(4).cluster([""; 0]).single_server().kind(kind)
        };
        let host = builder().start().await.unwrap();
        host.ready(LIMIT).await.unwrap();
        host.create(GroupId(1), "counted").await.unwrap();
        host.raft().snapshot().await.unwrap();
        host.remove(GroupId(1)).await.unwrap();
        // The data is deleted a moment later.
        let _ = host.raft().wait_until(Duration::from_secs(2), |_| false).await;
        host.shutdown().await.unwrap();
        let restarted = builder().start().await.unwrap();
        restarted.ready(LIMIT).await.unwrap();
        machines.until(|| restarted.groups().is_empty()).await;
        assert_eq!(opened.load(Ordering::Relaxed), 1);
    });
}

#[test]
fn group_moves_to_another_server() {
    run(|machines| async move {
        let hosts = machines.start_hosts(4).await;
        let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
        hosts[0].create_on(GroupId(9), "journal", &ids[..3]).await.unwrap();
        assert_eq!(write(&hosts[0], 9, "first").await, 1);
        let error = hosts[3].node::<Journal>(GroupId(9)).unwrap_err();
        let GroupError::Elsewhere { servers, .. } = error else { panic!("{error}") };
        let names: Vec<String> = servers.into_iter().map(|server| server.address).collect();
        assert_eq!(names, [address(1), address(2), address(3)]);

        hosts[1].place(GroupId(9), &ids[1..]).await.unwrap();
        assert_eq!(write(&hosts[3], 9, "second").await, 2);
        machines.until(|| status(&hosts[0], 9).replica == ReplicaState::Elsewhere).await;
        // The server can get a replica again.
        hosts[1].place(GroupId(9), &ids[..3]).await.unwrap();
        assert_eq!(write(&hosts[0], 9, "third").await, 3);
    });
}

#[test]
fn removed_server_leaves_all_groups() {
    run(|machines| async move {
        let hosts = machines.start_hosts(4).await;
        let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
        let create = |n| hosts[0].create_on(GroupId(n), "journal", &ids[..3]);
        try_join_all((1..=4).map(create)).await.unwrap();
        machines.kill_host(1, ids[0], &hosts[1..3]).await;
        hosts[1].raft().change_membership(Change::Remove(ids[0])).await.unwrap();
        // This server may not know the change yet.
        machines.until(|| hosts[1].raft().status().membership.member(ids[0]).is_none()).await;
        machines
            .until(|| {
                // No server of a settled group was removed.
                hosts[1].groups().iter().all(|one| one.is_settled)
            })
            .await;
        for group in 1..=4 {
            assert_eq!(status(&hosts[1], group).servers.len(), 3);
            assert_eq!(write(&hosts[3], group, "x").await, 1);
        }
    });
}

#[test]
fn idle_groups_sleep_until_a_request() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        try_join_all((1..=3).map(|n| hosts[0].create(GroupId(n), "journal"))).await.unwrap();
        assert_eq!(write(&hosts[0], 2, "a").await, 1);
        let all_sleep = |hosts: &[Host]| {
            let mut groups = hosts.iter().flat_map(Host::groups);
            groups.all(|status| status.replica == ReplicaState::Sleeping)
        };
        machines.until(|| all_sleep(&hosts)).await;
        for host in &hosts {
            let journal = open(host, 2).await;
            assert_eq!(journal.read(|journal| journal.0.len()).await.unwrap(), 1);
        }
        assert_eq!(write(&hosts[1], 2, "b").await, 2);
        let running = ReplicaState::Running(Health::Ready);
        assert_eq!(status(&hosts[1], 2).replica, running);
        machines.until(|| all_sleep(&hosts)).await;
        // Groups elect other leaders, and sleep again although a server is off.
        machines.kill_host(1, hosts[0].raft().id(), &hosts[1..]).await;
        for group in 1..=3 {
            write(&hosts[1], group, "c").await;
        }
        machines.until(|| all_sleep(&hosts[1..])).await;
    });
}

#[test]
fn invalid_operations_return_errors() {
    run(|machines| async move {
        let host = machines.host(4).cluster([""; 0]).single_server().start().await.unwrap();
        host.ready(LIMIT).await.unwrap();
        let group = GroupId(1);
        host.create(group, "counter").await.unwrap();
        let error = host.create(group, "counter").await.unwrap_err();
        assert!(matches!(error, GroupError::Exists { .. }), "{error}");
        let error = host.create(GroupId(0), "counter").await.unwrap_err();
        assert!(matches!(error, GroupError::Invalid { .. }), "{error}");
        let error = host.create(GroupId(2), "queue").await.unwrap_err();
        assert!(matches!(error, GroupError::UnknownKind { .. }), "{error}");
        let error = host.place(group, &[NodeId::from(5)]).await.unwrap_err();
        assert!(matches!(error, GroupError::UnknownServer { .. }), "{error}");
        let error = host.place(group, &[]).await.unwrap_err();
        assert!(matches!(error, GroupError::Invalid { .. }), "{error}");
        let error = host.remove(GroupId(3)).await.unwrap_err();
        assert!(matches!(error, GroupError::NotFound { .. }), "{error}");
        let error = host.node::<Journal>(group).unwrap_err();
        assert!(matches!(error, GroupError::WrongState { .. }), "{error}");
        assert_eq!(host.node::<Counter>(group).unwrap().propose(&4).await.unwrap(), 5);
    });
}

#[test]
fn shutdown_releases_the_directory_and_the_transport() {
    run(|machines| async move {
        let start = || machines.host(4).cluster([""; 0]).single_server().start();
        let host = start().await.unwrap();
        host.ready(LIMIT).await.unwrap();
        host.create(GroupId(1), "journal").await.unwrap();
        assert_eq!(write(&host, 1, "a").await, 1);
        host.shutdown().await.unwrap();
        let restarted = start().await.unwrap();
        assert_eq!(write(&restarted, 1, "b").await, 2);
        // Dropping the last handle stops the host, too.
        drop(restarted);
        assert_eq!(write(&start().await.unwrap(), 1, "c").await, 3);
    });
}

#[test]
fn directories_of_a_host_and_of_one_group_are_not_mixed_up() {
    run(|machines| async move {
        let host = machines.host(4).cluster([""; 0]).single_server().start().await.unwrap();
        host.shutdown().await.unwrap();
        let node = || {
            let node = Node::builder(machines.sim.process(4), Journal::default());
            node.transport(machines.transport(4)).single_server()
        };
        let error = node().data_dir("data").start().await.unwrap_err();
        assert!(matches!(error, StartError::DataDir { source: StorageError::DataOfHost, .. }));
        node().data_dir("single").start().await.unwrap().shutdown().await.unwrap();
        let host = machines.host(4).cluster([""; 0]).single_server().data_dir("single");
        let error = host.start().await.unwrap_err();
        assert!(matches!(error, StartError::DataDir { source: StorageError::DataOfNode, .. }));
        // Both directories are still usable.
        node().data_dir("single").start().await.unwrap().shutdown().await.unwrap();
        machines.host(4).cluster([""; 0]).single_server().start().await.unwrap();
    });
}

/// Without the setting, the outcome of this command would be unknown.
#[test]
fn command_is_applied_once_although_its_leader_fails() {
    run(|machines| async move {
        let hosts = (1..=3).map(|n| machines.host(n).exactly_once().start());
        let hosts = try_join_all(hosts).await.unwrap();
        try_join_all(hosts.iter().map(|host| host.ready(LIMIT))).await.unwrap();
        let servers: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
        hosts[1].create_on(GroupId(1), "journal", &servers).await.unwrap();
        machines.until(|| status(&hosts[1], 1).leader == Some(servers[0])).await;
        assert_eq!(write(&hosts[1], 1, "first").await, 1);
        machines.sim.kill(1);
        assert_eq!(write(&hosts[1], 1, "second").await, 2);
    });
}
