//! Nothing remains of removed groups and servers, of dropped calls, and of a host that has stopped.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select;

mod remains;

use self::remains::assert_no_remains;
use super::catalog::Catalog;
use super::link::tests::{lone_transport, transports};
use super::{Host, HostBuilder, Kind};
use crate::common::id::GroupId;
use crate::common::lock::lock;
use crate::membership::Change;
use crate::runtime::sim::Sim;
use crate::runtime::{Files as _, Runtime as _};
use crate::storage::FileStoreConfig;
use crate::transport::{Bound, Transport};

const LIMIT: Duration = Duration::from_secs(1_000);

fn builder(sim: &Sim, n: u64, transport: Arc<dyn Transport>) -> HostBuilder {
    // Nodes claim space only on a disk whose size is known.
    sim.set_free_disk_bytes(n, Some(100 << 20));
    Host::builder(sim.process(n))
        .data_dir("data")
        .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
        .transport(Bound::new(transport, format!("a{n}")))
        .kind(Kind::new("works", |_| ()))
        .kind(Kind::state_machine("fails", |_, _| std::panic::resume_unwind(Box::new("no data"))))
}

async fn start(sim: &Sim) -> Host {
    let builder = builder(sim, 1, lone_transport(sim.process(1)));
    let host = builder.single_server().start().await.unwrap();
    host.ready(LIMIT).await.unwrap();
    host
}

/// Gives a replica a snapshot and later entries, and drops calls that have begun.
async fn use_group(host: &Host, group: GroupId) {
    let node = host.node::<()>(group).unwrap();
    node.propose(&()).await.unwrap();
    node.raft().snapshot().await.unwrap();
    node.propose(&()).await.unwrap();

    assert!(node.propose(&()).now_or_never().is_none());
    assert!(node.raft().snapshot().now_or_never().is_none());
}

/// Waits until the hosts are idle, and checks their bookkeeping.
async fn settle(sim: &Sim, hosts: &[Host]) {
    pause(sim, Duration::from_secs(30)).await;
    for host in hosts {
        assert_no_remains(host);
    }
}

async fn pause(sim: &Sim, time: Duration) {
    let process = sim.process(0);
    process.timer(process.now() + time).await;
}

/// Returns the length of each list of a host, and the numbers of its tasks and files.
async fn contents(sim: &Sim, host: &Host) -> [(&'static str, usize); 10] {
    let snapshots = sim.process(1).files("data/snapshots").list().await.unwrap();
    let shared = host.shared();
    let catalog = |catalog: &Catalog| catalog.groups.len() + catalog.discarded.len();
    [
        ("catalog", shared.catalog.read_stale(catalog)),
        ("replicas", shared.replicas().len()),
        ("settling", lock(&shared.settling).len()),
        ("creating", lock(&shared.creating).len()),
        ("waiting", shared.awaited_groups()),
        ("link", shared.link().unwrap().known_replicas()),
        ("logs", shared.stores.keys().len()),
        ("snapshots", snapshots.len()),
        ("open files", sim.open_files(1)),
        ("tasks", sim.tasks(1)),
    ]
}

#[test]
fn removed_groups_and_dropped_calls_leave_nothing() {
    let runner = Sim::new(1);
    let sim = runner.clone();
    let test = async move {
        let host = start(&sim).await;
        pause(&sim, Duration::from_secs(10)).await;
        let before = contents(&sim, &host).await;
        for number in 1..=12 {
            let kind = if number % 4 == 0 { "fails" } else { "works" };
            let limit = pause(&sim, Duration::from_millis(1 << number));
            select(Box::pin(host.create(GroupId(number), kind)), Box::pin(limit)).await;
        }
        use_group(&host, GroupId(10)).await;
        // This replica is opened again later, unless it is removed.
        host.group(GroupId(11)).unwrap().shutdown().await.unwrap();
        for group in host.groups() {
            host.remove(group.id).await.unwrap();
        }
        pause(&sim, Duration::from_secs(30)).await;
        assert_eq!(contents(&sim, &host).await, before);
        assert_no_remains(&host);
    };
    runner.run_until(LIMIT, test).unwrap();
}

#[test]
fn moves_restarts_and_removed_servers_leave_nothing() {
    let runner = Sim::new(1);
    let sim = runner.clone();
    let test = async move {
        let connect = transports();
        let member = |n| builder(&sim, n, connect(sim.process(n))).cluster(["a1", "a2", "a3"]);
        let mut hosts = Vec::new();
        let mut ids = Vec::new();
        for n in 1..=4 {
            let host = member(n).start().await.unwrap();
            ids.push(host.raft().id());
            hosts.push(host);
        }
        settle(&sim, &hosts).await;

        // Handles of the application outlive the replicas.
        let mut handles = Vec::new();
        for group in [1, 2, 3].map(GroupId) {
            hosts[0].create_on(group, "works", &ids[..3]).await.unwrap();
            use_group(&hosts[0], group).await;
            handles.push(hosts[0].group(group).unwrap());
        }
        hosts[0].remove(GroupId(3)).await.unwrap();
        hosts[0].place(GroupId(2), &ids[1..]).await.unwrap();
        hosts[1].group(GroupId(1)).unwrap().shutdown().await.unwrap();
        settle(&sim, &hosts).await;

        // A server misses the removal of a group.
        hosts[3].may_stop_server(ids[2], LIMIT).await.unwrap();
        sim.kill(3);
        pause(&sim, Duration::from_secs(5)).await;
        hosts[0].remove(GroupId(1)).await.unwrap();
        hosts[2] = member(3).start().await.unwrap();
        settle(&sim, &hosts).await;

        // A failed server is removed, so its group returns to the first server.
        sim.kill(4);
        pause(&sim, Duration::from_secs(5)).await;
        hosts[0].raft().change_membership(Change::Remove(ids[3])).await.unwrap();
        settle(&sim, &hosts[..3]).await;
        use_group(&hosts[0], GroupId(2)).await;
        drop(handles);
    };
    runner.run_until(LIMIT, test).unwrap();
}

/// The next attempt to open the replica is due in a minute.
#[test]
fn stopped_host_leaves_no_task() {
    let runner = Sim::new(1);
    let sim = runner.clone();
    let test = async move {
        let host = start(&sim).await;
        host.create(GroupId(1), "works").await.unwrap();
        host.create(GroupId(2), "fails").await.unwrap_err();
        pause(&sim, Duration::from_secs(10)).await;
        host.clone().shutdown().await.unwrap();
        pause(&sim, Duration::from_secs(10)).await;
        assert_eq!(sim.tasks(1), 0);
        host.shared().limits.assert_unused();
    };
    runner.run_until(LIMIT, test).unwrap();
}
