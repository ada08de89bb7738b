//! Nothing remains of removed groups, of dropped calls, and of a host that has stopped.

use std::time::Duration;

use futures::future::select;

use super::catalog::Catalog;
use super::link::tests::lone_transport;
use super::{Host, Kind};
use crate::common::id::GroupId;
use crate::common::lock::lock;
use crate::runtime::sim::Sim;
use crate::runtime::{Files as _, Runtime as _};
use crate::storage::FileStoreConfig;
use crate::transport::Bound;

const LIMIT: Duration = Duration::from_secs(1_000);

async fn start(sim: &Sim) -> Host {
    let builder = Host::builder(sim.process(1))
        .data_dir("data")
        .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
        .transport(Bound::new(lone_transport(sim.process(1)), "a1"))
        .single_server()
        .kind(Kind::new("works", |_| Catalog::default()))
        .kind(Kind::state_machine("fails", |_, _| std::panic::resume_unwind(Box::new("no data"))));
    let host = builder.start().await.unwrap();
    host.ready(LIMIT).await.unwrap();
    host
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
        // This replica is opened again later, unless it is removed.
        host.group(GroupId(11)).unwrap().shutdown().await.unwrap();
        for group in host.groups() {
            host.remove(group.id).await.unwrap();
        }
        pause(&sim, Duration::from_secs(30)).await;
        assert_eq!(contents(&sim, &host).await, before);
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
    };
    runner.run_until(LIMIT, test).unwrap();
}
