//! Metrics of a cluster, as an exporter shows them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki::runtime::Runtime;
use kontiki::runtime::sim::Sim;
use kontiki::{Change, Member};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

use crate::harness::{Cluster, address, id};
use crate::network::TestNetwork;

/// Returns the value of each metric, by its name and labels.
fn values(text: &str) -> BTreeMap<String, f64> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let pairs = lines.map(|line| line.rsplit_once(' ').unwrap());
    pairs.map(|(name, value)| (name.to_owned(), value.parse().unwrap())).collect()
}

/// Returns the metrics of a cluster that has lost its leader after a few writes.
async fn lose_the_leader(mut cluster: Cluster, metrics: PrometheusHandle) -> String {
    let first = cluster.form(3).await;
    for _ in 0..10 {
        cluster.write(first, "line").await;
    }
    cluster.raft(first).shutdown().await.unwrap();
    cluster.servers.remove(&first);
    let second = cluster.leader().await;
    cluster.write(second, "last").await;
    cluster.pause(1_000).await;
    metrics.render()
}

/// P15.
#[test]
fn metrics_show_elections_writes_and_positions() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let sim = Sim::new(42);
    let runtime: Arc<dyn Runtime> = sim.process(0);
    let cluster = Cluster::new(Arc::clone(&runtime), TestNetwork::memory(runtime));
    let test = lose_the_leader(cluster, recorder.handle());
    let run = || sim.run_until(Duration::from_secs(600), test).unwrap();
    let values = values(&metrics::with_local_recorder(&recorder, run));
    let of = |name: &str| -> Vec<f64> {
        let nodes = ["n1", "n2", "n3"];
        let key = |node| format!("{name}{{node=\"{node}\",group=\"0\"}}");
        nodes.iter().map(|node| values.get(&key(node)).copied().unwrap_or_default()).collect()
    };
    assert_eq!(of("raft_state_leader").iter().sum::<f64>(), 2.0);
    // `increase` in Prometheus ignores the first value of a counter.
    let has_counter = |node| values.contains_key(&format!("raft_state_leader{{{node}}}"));
    let labels = ["n1", "n2", "n3"].map(|node| format!("node=\"{node}\",group=\"0\""));
    assert!(labels.iter().all(has_counter), "{values:?}");
    // Only leaders know how long a commit takes.
    let has_led: Vec<bool> = of("raft_state_leader").iter().map(|count| *count > 0.0).collect();
    let committed = of("raft_commitTime_count");
    assert_eq!(committed.iter().map(|count| *count > 0.0).collect::<Vec<_>>(), has_led);
    assert!(committed.iter().sum::<f64>() >= 11.0, "{committed:?}");
    assert!(of("raft_queueTime_count").iter().sum::<f64>() >= 11.0);
    for name in ["raft_fsm_applyBatch_count", "raft_log_write_count"] {
        assert!(of(name).iter().all(|count| *count >= 10.0), "{name}: {:?}", of(name));
    }
    // One server was shut down.
    assert_eq!(of("raft_isReady").iter().sum::<f64>(), 2.0);
    let applied = of("raft_appliedIndex");
    assert_eq!(applied, of("raft_commitIndex"));
    assert_eq!(applied.iter().filter(|index| **index == applied[1].max(applied[2])).count(), 2);
}

/// The tests in `tests/kv` check the metrics of groups and of a witness.
#[test]
fn released_metrics_exist() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let sim = Sim::new(42);
    let runtime = sim.process(0);
    let mut cluster = Cluster::new(runtime.clone(), TestNetwork::tcp(runtime));
    let metrics = recorder.handle();
    let test = async move {
        let leader = cluster.form(3).await;
        cluster.write(leader, "line").await;
        let other = cluster.others(leader)[0];
        cluster.raft(leader).transfer_leadership(id(other)).await.unwrap();
        cluster.pause(3_000).await;
        metrics.render()
    };
    let run = || sim.run_until(Duration::from_secs(600), test).unwrap();
    let text = metrics::with_local_recorder(&recorder, run);
    let released = include_str!("../tools/released/metrics.txt").lines();
    for metric in released.filter(|line| !line.contains("_groups") && !line.contains("_witness")) {
        assert!(text.lines().any(|line| line == metric), "no {metric} in\n{text}");
    }
}

/// Returns the values of a gauge of server `n` by their label `peer`. NaN is no value.
fn of_peers(metrics: &PrometheusHandle, name: &str, n: u64) -> BTreeMap<String, f64> {
    let prefix = format!("{name}{{node=\"n{n}\",group=\"0\",peer=\"");
    let of_peer = |(key, value): (String, f64)| {
        Some((key.strip_prefix(&prefix)?.trim_end_matches("\"}").to_owned(), value))
    };
    let all = values(&metrics.render()).into_iter().filter_map(of_peer);
    all.filter(|(_, value)| !value.is_nan()).collect()
}

#[cfg(feature = "slow-tests")]
#[test]
fn gauges_of_peers_have_only_current_values() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let sim = Sim::new(42);
    let mut cluster = Cluster::new(sim.process(0), TestNetwork::tcp(sim.process(0)));
    let metrics = recorder.handle();
    let test = async move {
        let measured = |n| of_peers(&metrics, "raft_roundTrip", n).into_keys().collect::<Vec<_>>();
        let silent =
            || of_peers(&metrics, "raft_peer_isSilent", 1).into_values().collect::<Vec<_>>();
        // The members announce their names after they have formed the cluster.
        let members: Vec<Member> = (1..=3).map(|n| Member::voter(id(n), address(n))).collect();
        for n in 1..=3 {
            cluster.start(n).await;
            cluster.raft(n).bootstrap(members.clone(), "test").await.unwrap();
        }
        cluster.pause(3_000).await;
        for n in [2, 1] {
            cluster.raft(n).transfer_leadership(id(n)).await.unwrap();
            cluster.pause(10_000).await;
        }
        assert!(!metrics.render().contains("peer=\"0000"), "a peer has two labels");
        assert_eq!((measured(1), silent()), (vec!["n2".into(), "n3".into()], vec![0.0, 0.0]));
        assert_eq!(measured(2), ["n1", "n3"], "voters stay connected to each other");

        cluster.raft(3).shutdown().await.unwrap();
        cluster.pause(2_000).await;
        assert_eq!((measured(1), silent()), (vec!["n2".into()], vec![0.0, 1.0]));
        cluster.start(3).await;
        cluster.pause(5_000).await;
        assert_eq!((measured(1).len(), silent()), (2, vec![0.0, 0.0]));

        cluster.raft(1).change_membership(Change::Remove(id(3))).await.unwrap();
        cluster.pause(2_000).await;
        assert_eq!((measured(1), silent()), (vec!["n2".into()], vec![0.0]));
        cluster.raft(1).shutdown().await.unwrap();
        assert_eq!((measured(1), silent()), (vec![], vec![]));
    };
    let run = || sim.run_until(Duration::from_secs(600), test).unwrap();
    metrics::with_local_recorder(&recorder, run);
}
