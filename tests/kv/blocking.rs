//! Requests that wait for a change of a key.

use std::time::Duration;

use futures::future::join;
use kontiki::runtime::Runtime as _;

use crate::{Cluster, TestResponse, address, on_cluster, on_cluster_with};

/// Requests a key with the index of the last response.
async fn next(cluster: &Cluster, n: usize, last: &TestResponse, wait: &str) -> TestResponse {
    let index = last.headers["x-kv-index"].to_str().unwrap();
    cluster.request(n, "GET", &format!("/kv/a?index={index}{wait}"), "").await
}

#[test]
fn request_waits_for_each_change_of_its_key() {
    on_cluster(|cluster| async move {
        let mut last = cluster.request(3, "GET", "/kv/a", "").await;
        assert_eq!(last.status, 404);
        for (method, value, status) in [("PUT", "1", 200), ("PUT", "2", 200), ("DELETE", "", 404)] {
            let change = async {
                cluster.request(1, "PUT", "/kv/b", "x").await;
                cluster.pause(1_000).await;
                cluster.request(2, method, "/kv/a", value).await;
                cluster.process.now()
            };
            let waiting = async {
                let next = next(&cluster, 3, &last, "").await;
                (next, cluster.process.now())
            };
            let (changed, (next, responded)) = join(change, waiting).await;
            assert_eq!(next.status, status, "{method} {}", next.text());
            assert!(status == 404 || next.text() == value);
            let delay = responded.saturating_duration_since(changed);
            assert!(delay < Duration::from_millis(500), "{delay:?}");
            last = next;
        }
    });
}

#[test]
fn request_returns_the_current_value_at_its_timeout() {
    on_cluster_with(Duration::from_secs(8), |cluster| async move {
        cluster.request(1, "PUT", "/kv/a", "1").await;
        let last = cluster.request(2, "GET", "/kv/a?index=0", "").await;
        for (wait, seconds) in [("&wait=1500ms", 1), ("&wait=2m", 120), ("", 300)] {
            let began = cluster.process.now();
            let next = next(&cluster, 2, &last, wait).await;
            assert_eq!((next.status, next.text()), (200, "1"));
            assert_eq!(next.headers["x-kv-index"], last.headers["x-kv-index"]);
            assert_eq!((cluster.process.now() - began).as_secs(), seconds);
        }
    });
}

/// The restored key has a lower index than the one that the client knows.
#[test]
fn restored_backup_ends_a_request() {
    on_cluster(|cluster| async move {
        cluster.request(1, "PUT", "/kv/a", "1").await;
        let backup = cluster.request(1, "GET", "/v1/operator/snapshot", "").await.body;
        cluster.request(1, "PUT", "/kv/a", "2").await;
        let last = cluster.request(2, "GET", "/kv/a", "").await;
        let began = cluster.process.now();
        let restoring = cluster.request(1, "PUT", "/v1/operator/snapshot", backup);
        let (next, restored) = join(next(&cluster, 2, &last, ""), restoring).await;
        assert_eq!((restored.status, next.text()), (200, "1"));
        assert!(cluster.process.now() - began < Duration::from_secs(60));
    });
}

#[test]
fn only_a_stale_request_waits_without_a_leader() {
    on_cluster(|cluster| async move {
        cluster.request(1, "PUT", "/kv/a", "1").await;
        let last = cluster.request(3, "GET", "/kv/a", "").await;
        (1..=3).for_each(|n| cluster.network.isolate(&address(n)));
        cluster.pause(10_000).await;
        assert_eq!(next(&cluster, 3, &last, "&wait=1s").await.status, 503);
        let stale = next(&cluster, 3, &last, "&wait=1s&consistency=stale").await;
        assert_eq!((stale.status, stale.text()), (200, "1"));
    });
}
