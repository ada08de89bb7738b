//! `/live`, `/ready` and `/metrics` of a node. `groups.rs` has those of a host.

use std::sync::Arc;

use kontiki::Change;
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};

use super::{Cluster, acls, address, get, id, response, with_cluster};

/// Returns the statuses of `/live` and `/ready`, and the text of `/ready`. It sends no token.
async fn probe(cluster: &Cluster, server: usize) -> (u16, u16, String) {
    let live = cluster.request_as(server, "GET", "/live", acls(), &[]).await;
    let ready = cluster.request_as(server, "GET", "/ready", acls(), &[]).await;
    (live.status, ready.status, ready.body)
}

#[test]
fn server_without_a_leader_is_live_but_not_ready() {
    with_cluster(|cluster| async move {
        assert_eq!(probe(&cluster, 3).await, (200, 200, "ready\n".to_owned()));
        cluster.network.isolate(&address(3));
        cluster.pause(7_000).await;
        assert_eq!(probe(&cluster, 3).await, (200, 503, "waiting for a leader\n".to_owned()));
        assert_eq!(probe(&cluster, 1).await, (200, 200, "ready\n".to_owned()));
    });
}

/// A restart would help neither of them.
#[test]
fn servers_outside_the_cluster_are_live_but_not_ready() {
    with_cluster(|mut cluster| async move {
        cluster.add_uninitialized().await;
        cluster.rafts[0].change_membership(Change::Remove(id(3))).await.unwrap();
        cluster.pause(1_000).await;
        for (server, reason) in [(3, "this server was removed"), (4, "not part of a cluster")] {
            let (live, ready, text) = probe(&cluster, server).await;
            assert_eq!((live, ready), (200, 503));
            assert!(text.starts_with(reason), "{text}");
        }
    });
}

#[test]
fn stopped_node_is_not_live() {
    with_cluster(|cluster| async move {
        cluster.rafts[1].clone().shutdown().await.unwrap();
        assert_eq!(probe(&cluster, 2).await, (503, 503, "the node was shut down\n".to_owned()));
    });
}

#[test]
fn metrics_need_an_exporter() {
    with_cluster(|cluster| async move {
        let missing = cluster.request(1, "GET", "/metrics").await;
        assert_eq!(missing.status, 404);
        assert!(missing.body.contains("with_prometheus"), "{}", missing.body);
        let api = cluster.api(1, acls(), ApiConfig::default());
        let api = api.with_prometheus(|| "raft_term 2\n".to_owned());
        let found = response(&api, get("/metrics")).await;
        assert_eq!(found.content_type.as_deref(), Some("text/plain; version=0.0.4"));
        assert_eq!((found.status, found.body.as_str()), (200, "raft_term 2\n"));
    });
}

#[test]
fn probes_accept_get_and_head() {
    with_cluster(|cluster| async move {
        for (method, status) in [("GET", 200), ("HEAD", 200), ("POST", 405)] {
            assert_eq!(cluster.request(1, method, "/ready?verbose").await.status, status);
        }
        let api = cluster.api(1, Arc::new(AllowAll::new()), ApiConfig::default());
        assert_eq!(response(&api, get("/ready/x")).await.status, 404);
    });
}

/// Released programs have their own routes with these paths behind this check.
#[test]
fn api_does_not_claim_the_paths_of_probes() {
    assert!(!OperatorApi::PROBE_PATHS.into_iter().any(OperatorApi::handles_path));
}
