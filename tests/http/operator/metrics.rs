//! The metrics of one server.

use std::sync::Arc;

use kontiki::operator::{AllowAll, ApiConfig};
use serde_json::{Value, json};

use super::{acls, address, get, response, with_cluster};

const METRICS: &str = "/v1/metrics";

#[test]
fn metrics_have_the_format_of_nomad() {
    with_cluster(|cluster| async move {
        cluster.network.isolate(&address(3));
        cluster.pause(7_000).await;
        for (server, is_ready) in [(2, 1.0), (3, 0.0)] {
            // No token is necessary.
            let found = cluster.request_as(server, "GET", METRICS, acls(), &[]).await;
            assert_eq!(
                (found.status, found.content_type.unwrap().as_str()),
                (200, "application/json")
            );
            let body: Value = serde_json::from_str(&found.body).unwrap();
            let gauges = body["Gauges"].as_array().unwrap();
            let gauge = |name| gauges.iter().find(|gauge| gauge["Name"] == name).unwrap();
            assert_eq!(gauge("raft.isReady")["Value"], is_ready);
            assert_eq!(gauge("raft.isReady")["Labels"], json!({ "node": format!("n{server}") }));
            let is_silent =
                |one: &&Value| one["Name"] == "raft.peer.isSilent" && one["Value"] == 1.0;
            let silent = gauges.iter().filter(is_silent).map(|one| &one["Labels"]["peer"]);
            let silent: Vec<_> = silent.filter(|peer| **peer != address(4)).collect();
            assert_eq!(silent, ["n1", "n2"][..if server == 3 { 2 } else { 0 }]);
            let applied = gauge("raft.appliedIndex")["Value"].as_f64().unwrap();
            assert!(applied > 0.0 && applied <= cluster.rafts[server - 1].status().applied as f64);
            assert!(gauge("raft.entriesApplied")["Value"].as_f64().unwrap() > 0.0);
            assert_eq!(body["Samples"], json!([]));
            assert!(body["Timestamp"].as_str().unwrap().ends_with(" +0000 UTC"), "{body}");
        }
        assert_eq!(cluster.request(1, "DELETE", METRICS).await.status, 405);
    });
}

#[test]
fn exported_metrics_are_served() {
    with_cluster(|cluster| async move {
        let uri = format!("{METRICS}?format=prometheus");
        let missing = cluster.request(1, "GET", &uri).await;
        assert_eq!((missing.status, missing.body.as_str()), (415, "Prometheus is not enabled"));
        let api = cluster.api(1, Arc::new(AllowAll::new()), ApiConfig::default());
        let found = response(&api.with_prometheus(|| "raft_term 2\n".to_owned()), get(&uri)).await;
        assert_eq!(found.content_type.as_deref(), Some("text/plain; version=0.0.4"));
        assert_eq!((found.status, found.body.as_str()), (200, "raft_term 2\n"));
    });
}

#[test]
fn gauges_of_peers_without_a_value_are_omitted() {
    with_cluster(|cluster| async move {
        let kept = "raft_roundTrip{node=\"a\",peer=\"b\"} 2\nof_the_program{peer=\"c\"} NaN\n";
        let render = move || format!("raft_roundTrip{{node=\"a\",peer=\"c\"}} NaN\n{kept}");
        let api = cluster.api(1, Arc::new(AllowAll::new()), ApiConfig::default());
        let request = get(&format!("{METRICS}?format=prometheus"));
        assert_eq!(response(&api.with_prometheus(render), request).await.body, kept);
    });
}
