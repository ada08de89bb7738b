//! Opens the data of released multi-group servers, and checks the released routes and metrics with
//! it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki::host::{Host, Kind};
use kontiki::http::{Body, Handler as _};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::Sim;
use kontiki::storage::FileStoreConfig;
use kontiki::{GroupId, LogId, State};
use kontiki_transport_tcp::Tcp;
use metrics_exporter_prometheus::PrometheusBuilder;

use crate::released::{copy, copy_files, folder};

const OLDEST: &str = "276ef79-groups";
const NEWEST: &str = "882b85ef-groups";
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
struct Shard(BTreeMap<String, String>);

impl State for Shard {
    /// The key, the expected value, and the new value.
    type Command = (String, Option<String>, Option<String>);
    type Response = ();

    fn apply(&mut self, _: LogId, (key, expected, new): Self::Command) {
        if expected.is_none() || self.0.get(&key) == expected.as_ref() {
            match new {
                Some(value) => self.0.insert(key, value),
                None => self.0.remove(&key),
            };
        }
    }
}

fn group_of(key: &str) -> GroupId {
    let add = |hash: u64, byte: u8| hash.wrapping_mul(31).wrapping_add(byte.into());
    GroupId(1 + key.bytes().fold(7, add) % 8)
}

fn pair(n: u64) -> (String, String) {
    (format!("key{n}"), format!("value {n}"))
}

/// Returns three simulated servers with the released data on their disks.
fn servers(data: &'static str) -> Sim {
    let sim = Sim::new(1);
    for n in 1..=3 {
        let process = sim.process(n);
        sim.run_until(TIMEOUT, async move { copy(data, n, &process).await }).unwrap();
    }
    sim
}

/// Starts the servers, and runs a test when their groups are open.
fn with_hosts<F: Future<Output = ()> + Send + 'static>(sim: &Sim, test: fn(Vec<Host>) -> F) {
    let (processes, clock) = ([1, 2, 3].map(|n| (n, sim.process(n))), sim.process(0));
    let run = async move {
        let starts = processes.map(|(n, process)| {
            let host = Host::builder(process).data_dir("data").name(format!("n{n}"));
            let host = host.transport(Tcp::listen(format!("127.0.0.1:1710{n}")));
            let host = host.store_config(FileStoreConfig { segment_bytes: 64 << 10 });
            host.kind(Kind::new("shard", |_| Shard::default())).start()
        });
        let hosts: Vec<Host> = join_all(starts).await.into_iter().map(Result::unwrap).collect();
        for host in &hosts {
            host.ready(TIMEOUT).await.unwrap();
        }
        clock.timer(clock.now() + Duration::from_secs(15)).await;
        test(hosts).await;
    };
    sim.run_until(TIMEOUT, run).unwrap();
}

/// Checks that each replica contains its part of the `keys`, and no others.
async fn check(hosts: &[Host], keys: RangeInclusive<u64>) {
    for (host, group) in hosts.iter().flat_map(|host| (1..=8).map(move |n| (host, GroupId(n)))) {
        let expected = keys.clone().map(pair).filter(|(key, _)| group_of(key) == group).collect();
        let node = host.node::<Shard>(group).unwrap();
        assert_eq!(node.read(|shard| shard.0.clone()).await.unwrap(), expected, "group {group}");
        assert_eq!(node.raft().status().membership.voters().count(), 3, "group {group}");
    }
}

#[test]
fn groups_of_the_oldest_release_are_complete() {
    assert_complete(OLDEST);
}

#[test]
fn groups_of_the_newest_release_are_complete() {
    assert_complete(NEWEST);
}

fn assert_complete(data: &'static str) {
    let sim = servers(data);
    with_hosts(&sim, |hosts| async move {
        check(&hosts, 6..=40).await;
        for ((key, value), host) in (41..=60).map(pair).zip(hosts.iter().cycle()) {
            let node = host.node::<Shard>(group_of(&key)).unwrap();
            node.propose(&(key, None, Some(value))).await.unwrap();
        }
    });
    (1..=3).for_each(|n| sim.kill(n));
    with_hosts(&sim, |hosts| async move { check(&hosts, 6..=60).await });
}

#[test]
fn released_backup_of_groups_is_complete() {
    let sim = servers(NEWEST);
    let process = sim.process(1);
    let backups = folder(NEWEST).join("backup");
    sim.run_until(TIMEOUT, async move { copy_files(&backups, &process, "backup").await }).unwrap();

    with_hosts(&sim, |hosts| async move {
        let results = hosts[0].restore("backup").await.unwrap();
        assert!(results.missing.is_empty(), "{results:?}");
        check(&hosts, 1..=30).await;
    });
}

#[test]
fn released_routes_of_groups_exist() {
    with_hosts(&servers(NEWEST), |hosts| async move {
        let everyone = Arc::new(AllowAll::new());
        let api = OperatorApi::for_host(hosts[1].clone(), everyone, ApiConfig::default());
        let released = include_str!("../tools/released/routes.txt").lines();
        for route in released.filter(|route| route.contains("group")) {
            let (method, uri) = route.split_once(' ').unwrap();
            let request = http::Request::builder().method(method).uri(uri).body(Body::empty());
            let status = api.handle(request.unwrap()).await.status().as_u16();
            // Other requests have no valid body.
            let exists =
                if method == "GET" { status == 200 } else { ![404, 405].contains(&status) };
            assert!(exists, "{route}: {status}");
        }
    });
}

#[test]
fn released_metrics_of_groups_exist() {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || with_hosts(&servers(NEWEST), |_| async {}));
    let text = recorder.handle().render();
    let released = include_str!("../tools/released/metrics.txt").lines();
    for metric in released.filter(|line| line.contains("_groups")) {
        assert!(text.lines().any(|line| line == metric), "no {metric} in\n{text}");
    }
}
