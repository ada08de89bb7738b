use std::io::Read as _;
use std::sync::Arc;

use axum::Router;
use flate2::read::{DeflateDecoder, GzDecoder};
use http::Request;
use kontiki::http::{Body, Tower};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};

use tower_service::Service as _;

use super::{ApiResponse, Cluster, response, with_cluster};

const CONFIGURATION: &str = "/v1/operator/raft/configuration";

async fn request_encoded(
    cluster: &Cluster,
    method: &str,
    encoding: &str,
    upgrade: bool,
) -> ApiResponse {
    let api = cluster.api(2, Arc::new(AllowAll::new()), ApiConfig::default());
    let request = Request::builder().method(method).uri(CONFIGURATION);
    let mut request = request.header("accept-encoding", encoding);
    if upgrade {
        request = request.header("upgrade", "x");
    }
    response(&api, request.body(Body::empty()).unwrap()).await
}

#[test]
fn axum_can_nest_the_api_below_a_prefix() {
    with_cluster(|cluster| async move {
        let api = cluster.api(2, Arc::new(AllowAll::new()), ApiConfig::default());
        let service = Tower::new(Arc::new(api));
        let nested = |at: &str| Router::new().nest_service(at, service.clone());
        let status = async |mut router: Router, path: &str| {
            let request = Request::get(path).body(axum::body::Body::empty()).unwrap();
            router.call(request).await.unwrap().status().as_u16()
        };
        for path in ["/admin/ui/raft", "/admin/v1/kontiki/status"] {
            assert_eq!(status(nested("/admin"), path).await, 200, "{path}");
        }
        let other = Router::new().fallback_service(service.clone());
        assert_eq!(status(other, CONFIGURATION).await, 200);
    });
}

#[test]
fn fallback_serves_nothing_without_its_prefix() {
    const SHORT_PATHS: [&str; 5] = [
        "/configuration",
        "/kontiki/status",
        "/operator/raft/configuration",
        "/raft/configuration",
        "/status/peers",
    ];

    with_cluster(|cluster| async move {
        let new_api = || cluster.api(2, Arc::new(AllowAll::new()), ApiConfig::default());
        let status = async |api: OperatorApi, method: &str, path: &str| {
            let mut router = Router::new().fallback_service(Tower::new(Arc::new(api)));
            let request = Request::builder().method(method).uri(path);
            let request = request.body(axum::body::Body::empty()).unwrap();
            router.call(request).await.unwrap().status().as_u16()
        };

        for path in SHORT_PATHS {
            assert_eq!(status(new_api(), "GET", path).await, 404, "{path}");
        }
        assert_eq!(status(new_api(), "DELETE", "/peer").await, 404);

        for path in [CONFIGURATION, "/live", "/ready", "/ui/raft", "/v1/status/peers"] {
            assert_eq!(status(new_api(), "GET", path).await, 200, "{path}");
        }
    });
}

#[test]
fn responses_are_compressed_on_request() {
    with_cluster(|cluster| async move {
        let plain = cluster.request(2, "GET", CONFIGURATION).await;
        let mut text = String::new();
        let gzip = request_encoded(&cluster, "GET", "br, gzip, deflate", false).await;
        assert_eq!(gzip.headers["content-encoding"], "gzip");
        assert_eq!(gzip.content_type.as_deref(), Some("application/json"));
        GzDecoder::new(&gzip.bytes[..]).read_to_string(&mut text).unwrap();
        assert_eq!(text, plain.body);
        text.clear();
        let deflate = request_encoded(&cluster, "GET", "deflate,gzip", false).await;
        assert_eq!(deflate.headers["content-encoding"], "deflate");
        DeflateDecoder::new(&deflate.bytes[..]).read_to_string(&mut text).unwrap();
        assert_eq!(text, plain.body);
        // Empty responses and errors are compressed too.
        text.clear();
        let empty = request_encoded(&cluster, "POST", "gzip", false).await;
        assert_eq!((empty.status, empty.content_type.as_deref()), (405, None));
        GzDecoder::new(&empty.bytes[..]).read_to_string(&mut text).unwrap();
        assert!(!empty.bytes.is_empty() && text.is_empty());
    });
}

#[test]
fn unsupported_encodings_are_ignored() {
    with_cluster(|cluster| async move {
        let plain = cluster.request(2, "GET", CONFIGURATION).await;
        for (encoding, upgrade) in
            [("gzip;q=0.5", false), ("GZIP", false), ("br", false), ("*", false), ("gzip", true)]
        {
            let response = request_encoded(&cluster, "GET", encoding, upgrade).await;
            assert_eq!(response.body, plain.body, "{encoding}");
            assert!(!response.headers.contains_key("content-encoding"), "{encoding}");
        }
    });
}

#[test]
fn paths_are_normalized_as_in_go() {
    with_cluster(|cluster| async move {
        for (path, to) in [
            ("/v1/operator/raft", "/v1/operator/raft/"),
            ("/v1//operator/raft/configuration", "/v1/operator/raft/configuration"),
            ("/v1/x/../operator/./raft/peer", "/v1/operator/raft/peer"),
            ("/v1/operator/raft/peer/..", "/v1/operator/raft"),
            ("//", "/"),
            ("/../../v1/", "/v1/"),
        ] {
            for (query, method) in [("", "GET"), ("?a=b", "DELETE")] {
                let redirect = cluster.request(2, method, &format!("{path}{query}")).await;
                assert_eq!((redirect.status, redirect.content_type), (307, None), "{path}");
                assert_eq!(redirect.headers["location"], format!("{to}{query}"));
            }
        }
        let escaped = cluster.request(2, "GET", "/v1/operator/raft/%63onfiguration").await;
        assert_eq!(escaped.status, 200);
        let star = cluster.request(2, "OPTIONS", "*").await;
        assert_eq!((star.status, &*star.body, star.content_type), (200, "", None));
        assert_eq!(cluster.request(2, "GET", "*").await.status, 404);
    });
}

#[test]
fn empty_membership_is_null() {
    with_cluster(|mut cluster| async move {
        cluster.add_uninitialized().await;
        let uninitialized = cluster.request(4, "GET", &format!("{CONFIGURATION}?stale")).await;
        assert_eq!(
            (uninitialized.status, &*uninitialized.body),
            (200, "{\"Index\":0,\"Servers\":null}")
        );
        let peers = cluster.request(4, "GET", "/v1/status/peers?stale").await;
        assert_eq!(peers.body, "[]");
    });
}
