use crate::{Cluster, TestResponse, on_cluster};

fn index(response: &TestResponse) -> u64 {
    let json: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
    json["index"].as_u64().unwrap()
}

async fn assert(cluster: &Cluster, n: usize, method: &str, uri: &str, status: u16, text: &str) {
    let response = cluster.request(n, method, uri, "").await;
    assert_eq!((response.status, response.text()), (status, text), "{method} {uri} on {n}");
}

#[test]
fn any_server_accepts_any_request() {
    on_cluster(|cluster| async move {
        for n in 1..=3 {
            let uri = format!("/kv/key-{n}");
            let put = cluster.request(n, "PUT", &uri, "value").await;
            assert_eq!((put.status, &put.headers["content-type"]), (200, &json()));
            for reader in 1..=3 {
                let got = cluster.request(reader, "GET", &uri, "").await;
                assert_eq!((got.status, got.text()), (200, "value"));
                assert_eq!(got.headers["x-kv-index"], index(&put).to_string());
            }
            let deleted = cluster.request(n, "DELETE", &uri, "").await;
            assert!(deleted.status == 200 && index(&deleted) > index(&put));
            assert_eq!(cluster.request(1 + n % 3, "GET", &uri, "").await.status, 404);
            // Deleting a missing key succeeds too.
            assert_eq!(cluster.request(n, "DELETE", &uri, "").await.status, 200);
        }
        assert_eq!(
            cluster.request(2, "GET", "/v1/operator/raft/configuration", "").await.status,
            200
        );
    });
}

fn json() -> http::HeaderValue {
    http::HeaderValue::from_static("application/json")
}

#[test]
fn failed_comparison_returns_the_index() {
    on_cluster(|cluster| async move {
        let assert_conflict = |response: &TestResponse, at: u64| {
            assert_eq!(response.status, 409, "{}", response.text());
            assert_eq!(index(response), at);
            assert!(response.text().contains("\"error\":"));
        };
        // Index 0 requires that the key does not exist. A value requires that it does.
        let absent = cluster.request(2, "PUT", "/kv/a?cas=x", "1").await;
        assert_conflict(&absent, 0);
        assert_conflict(&cluster.request(2, "PUT", "/kv/a?cas_index=5", "1").await, 0);
        let first = index(&cluster.request(2, "PUT", "/kv/a?cas_index=0", "1").await);
        assert_conflict(&cluster.request(3, "PUT", "/kv/a?cas_index=0", "2").await, first);
        assert_conflict(&cluster.request(3, "PUT", "/kv/a?cas=2", "2").await, first);
        assert_conflict(
            &cluster.request(3, "PUT", &format!("/kv/a?cas_index={}", first + 1), "2").await,
            first,
        );
        assert(&cluster, 1, "GET", "/kv/a", 200, "1").await;
        let second = cluster.request(3, "PUT", &format!("/kv/a?cas_index={first}"), "2 +").await;
        assert!(second.status == 200 && index(&second) > first);
        // In a query, `+` means a space, as in HTML forms, and `%2B` means a plus sign.
        let third = cluster.request(3, "PUT", "/kv/a?cas=2+%2B", "").await;
        assert_eq!(third.status, 200, "{}", third.text());
        assert_eq!(
            cluster.request(3, "PUT", "/kv/a?cas=", "3").await.status,
            200,
            "an empty value"
        );
    });
}

#[test]
fn reads_have_the_requested_consistency() {
    on_cluster(|cluster| async move {
        cluster.request(1, "PUT", "/kv/a", "old").await;
        cluster.pause(1_000).await;
        cluster.network.isolate("kv-3");
        cluster.request(1, "PUT", "/kv/a", "new").await;
        assert(&cluster, 3, "GET", "/kv/a?consistency=stale", 200, "old").await;
        cluster.network.heal();
        for consistency in ["", "?consistency=linearizable", "?consistency=lease"] {
            assert(&cluster, 3, "GET", &format!("/kv/a{consistency}"), 200, "new").await;
        }
        assert(&cluster, 3, "GET", "/kv?prefix=a&consistency=stale", 200, "[\"a\"]").await;
        for bad in ["", "Stale", "quorum"] {
            let response = cluster.request(3, "GET", &format!("/kv/a?consistency={bad}"), "").await;
            assert_eq!(response.status, 400);
        }
    });
}

#[test]
fn keys_and_values_are_bytes() {
    on_cluster(|cluster| async move {
        let all: Vec<u8> = (0..=255).collect();
        let escaped: String = all.iter().map(|byte| format!("%{byte:02x}")).collect();
        let uri = format!("/kv/{escaped}");
        assert_eq!(cluster.request(2, "PUT", &uri, all.clone()).await.status, 200);
        assert_eq!(cluster.request(3, "GET", &uri, "").await.body, all);
        let prefix = format!("/kv?prefix={}", &escaped[..6]);
        assert!(cluster.request(1, "GET", &prefix, "").await.text().starts_with("[\"%00%01"));
        let cas = cluster.request(1, "PUT", &format!("{uri}?cas={escaped}"), "x").await;
        assert_eq!(cas.status, 200, "{}", cas.text());
        // In a path, `+` means a plus sign, and a slash is part of the key.
        cluster.request(1, "PUT", "/kv/a+b/c", "y").await;
        assert(&cluster, 2, "GET", "/kv/a%2Bb%2Fc", 200, "y").await;
    });
}

#[test]
fn list_returns_keys_with_prefix_in_order() {
    on_cluster(|cluster| async move {
        assert(&cluster, 2, "GET", "/kv?prefix=", 200, "[]").await;
        for key in ["b", "a/2", "a/1", "a", "a%20b", "%ff%41", "%fe"] {
            assert_eq!(cluster.request(1, "PUT", &format!("/kv/{key}"), "").await.status, 200);
        }
        // Keys that are not UTF-8 are listed with percent escapes, so that all keys differ.
        let all = "[\"a\",\"a b\",\"a/1\",\"a/2\",\"b\",\"%FE\",\"%FFA\"]";
        assert(&cluster, 2, "GET", "/kv?prefix=", 200, all).await;
        assert(&cluster, 3, "GET", "/kv", 200, all).await;
        assert(&cluster, 3, "GET", "/kv?prefix=a%2f", 200, "[\"a/1\",\"a/2\"]").await;
        assert(&cluster, 3, "GET", "/kv?prefix=a+", 200, "[\"a b\"]").await;
        assert(&cluster, 3, "GET", "/kv?prefix=%ff", 200, "[\"%FFA\"]").await;
        assert(&cluster, 3, "GET", "/kv?prefix=c", 200, "[]").await;
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn values_are_limited_to_one_mebibyte() {
    on_cluster(|cluster| async move {
        let most = vec![0xab; 1 << 20];
        let key = "%ff".repeat(4_000);
        let put = cluster.request(2, "PUT", &format!("/kv/{key}"), most.clone()).await;
        assert_eq!(put.status, 200, "{}", put.text());
        assert_eq!(cluster.request(3, "GET", &format!("/kv/{key}"), "").await.body, most);
        let over = cluster.request(2, "PUT", "/kv/a", vec![0; (1 << 20) + 1]).await;
        assert_eq!(over.status, 413);
        assert!(over.text().contains("\"error\":"), "{}", over.text());
        assert_eq!(cluster.request(3, "GET", "/kv/a", "").await.status, 404);
    });
}

#[test]
fn invalid_requests_are_rejected() {
    on_cluster(|cluster| async move {
        for (method, uri, status) in [
            ("PUT", "/kv/a?cas=x&cas_index=1", 400),
            ("PUT", "/kv/a?cas_index=", 400),
            ("PUT", "/kv/a?cas_index=-1", 400),
            ("PUT", "/kv/a?cas_index=x", 400),
            ("PUT", "/kv/a?cas_index=18446744073709551616", 400),
            ("GET", "/kv/a?index=", 400),
            ("GET", "/kv/a?index=-1", 400),
            ("GET", "/kv/a?index=1&wait=30", 400),
            ("GET", "/kv/a?wait=-30s", 400),
            ("GET", "/kv/a?wait=1x", 400),
            ("PUT", "/kv", 405),
            ("DELETE", "/kv?prefix=a", 405),
            ("POST", "/kv/a", 405),
            ("HEAD", "/kv/a", 405),
            ("GET", "/kvx", 404),
        ] {
            let response = cluster.request(1, method, uri, "x").await;
            assert_eq!(response.status, status, "{method} {uri}");
            assert_eq!(response.headers.contains_key("allow"), status == 405, "{method} {uri}");
        }
        assert(&cluster, 1, "GET", "/kv", 200, "[]").await;
    });
}
