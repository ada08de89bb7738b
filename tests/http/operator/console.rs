//! The web console, and the requests that only kontiki has.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Request;
use kontiki::http::Body;
use kontiki::operator::{AllowAll, ApiConfig};
use kontiki::{NodeId, Role};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{ApiResponse, Cluster, acls, address, id, response, with_cluster};

const CONSOLE: &str = "/ui/raft";
const MEMBERSHIP: &str = "/v1/kontiki/membership";
pub(super) const STATUS: &str = "/v1/kontiki/status";

pub(super) async fn change(cluster: &Cluster, n: usize, body: String) -> ApiResponse {
    let api = cluster.api(n, Arc::new(AllowAll::new()), ApiConfig::default());
    let request = Request::builder().method("PUT").uri(MEMBERSHIP);
    response(&api, request.body(Body::from(body)).unwrap()).await
}

pub(super) async fn status(cluster: &Cluster, n: usize) -> Value {
    let response = cluster.request(n, "GET", STATUS).await;
    assert_eq!(response.status, 200, "{}", response.body);
    serde_json::from_str(&response.body).unwrap()
}

/// Browsers would otherwise show an empty page.
#[test]
fn policy_permits_the_script_and_styles_of_the_page() {
    with_cluster(|cluster| async move {
        let page = cluster.request_as(2, "GET", CONSOLE, acls(), &[]).await;
        assert_eq!(
            (page.status, page.content_type.unwrap().as_str()),
            (200, "text/html; charset=utf-8")
        );
        let policy = page.headers["content-security-policy"].to_str().unwrap();
        assert!(policy.starts_with("default-src 'none'; ") && !policy.contains("unsafe"));
        for element in ["script", "style"] {
            let parts: Vec<&str> = page.body.split(&format!("<{element}>")).collect();
            assert_eq!(parts.len(), 2, "{element}");
            let (content, _) = parts[1].split_once(&format!("</{element}>")).unwrap();
            let hash = STANDARD.encode(Sha256::digest(content));
            assert!(policy.contains(&format!("{element}-src 'sha256-{hash}'")), "{policy}");
        }
        assert!(!page.body.contains("://"), "the page needs another server");
        assert_eq!(cluster.request(2, "POST", CONSOLE).await.status, 405);
    });
}

#[test]
fn similar_paths_lead_to_the_console() {
    with_cluster(|cluster| async move {
        for (path, location) in
            [("/ui", "ui/raft"), ("/ui/", "raft"), ("/ui/raft/?group=7", "../raft?group=7")]
        {
            let response = cluster.request(1, "GET", path).await;
            assert_eq!(response.status, 307, "{path}");
            assert_eq!(response.headers["location"], location);
        }
    });
}

/// The page requests a token only after this text, and shows all others.
#[test]
fn page_recognizes_a_rejected_token() {
    with_cluster(|cluster| async move {
        let page = cluster.request(1, "GET", CONSOLE).await.body;
        let denied = cluster.request_as(1, "GET", STATUS, acls(), &[]).await;
        assert_eq!(denied.status, 403);
        assert!(page.contains(&format!("const TOKEN_REJECTED = {:?};", denied.body)));
    });
}

#[test]
fn status_shows_how_many_more_servers_may_fail() {
    with_cluster(|cluster| async move {
        for n in [1, 2] {
            let status = status(&cluster, n).await;
            assert_eq!((&status["ToleratedFailures"], &status["Ready"]), (&json!(1), &json!(true)));
            assert!(n != 1 || status["Commits"].as_u64() > Some(0), "server 1 leads");
            assert!(status["LogWrites"].as_u64() > Some(0) && status["LogWriteMs"].is_f64());
            let (leader, learner) = (&status["Servers"][0], &status["Servers"][3]);
            assert_eq!((&leader["Leader"], &leader["Responds"]), (&json!(true), &json!(true)));
            assert_eq!(
                (&learner["Role"], &learner["Responds"]),
                (&json!("learner"), &json!(false))
            );
            assert_eq!(status["Servers"][n - 1]["MatchedIndex"], status["LastIndex"]);
        }
        cluster.network.isolate(&address(3));
        cluster.pause(7_000).await;
        let majority = status(&cluster, 2).await;
        assert_eq!(majority["ToleratedFailures"], 0);
        assert_eq!(majority["Servers"][2]["Responds"], false);
        let isolated = status(&cluster, 3).await;
        assert_eq!(isolated["ToleratedFailures"], Value::Null);
        assert_eq!(isolated["Servers"][0]["Responds"], false);
        assert_eq!(majority["MajorityLost"], false);
        assert_eq!(isolated["MajorityLost"], true);
        assert_eq!(isolated["Health"], "waiting for a leader");
    });
}

#[test]
fn previewed_change_has_no_effect() {
    with_cluster(|cluster| async move {
        let before = cluster.rafts[0].status().membership;
        let body = json!({ "Change": { "Remove": id(3).to_string() }, "DryRun": true });
        let preview = change(&cluster, 2, body.to_string()).await;
        let preview: Value = serde_json::from_str(&preview.body).unwrap();
        assert_eq!(preview["Servers"].as_array().unwrap().len(), 3);
        assert_eq!(preview["ToleratedFailures"], 0);
        cluster.pause(1_000).await;
        assert_eq!(cluster.rafts[0].status().membership, before);

        // The same change is rejected if it was planned for another membership.
        let change_at = |index: u64, dry_run: bool| {
            let change = json!({ "Remove": id(3).to_string() });
            json!({ "Change": change, "Index": index, "DryRun": dry_run }).to_string()
        };
        let index = preview["Index"].as_u64().unwrap();
        for dry_run in [true, false] {
            assert_eq!(change(&cluster, 2, change_at(index - 1, dry_run)).await.status, 409);
            assert_eq!(change(&cluster, 2, change_at(index, dry_run)).await.status, 200);
        }
        assert_eq!(cluster.rafts[0].status().membership.member(id(3)), None);
    });
}

#[test]
fn preview_considers_failed_servers() {
    with_cluster(|cluster| async move {
        let tolerated = async |requested: Value| -> Value {
            let body = json!({ "Change": requested, "DryRun": true }).to_string();
            let preview: Value =
                serde_json::from_str(&change(&cluster, 1, body).await.body).unwrap();
            preview["ToleratedFailures"].clone()
        };
        assert_eq!(tolerated(json!({ "HoldVersion": true })).await, 1);
        cluster.network.isolate(&address(3));
        cluster.pause(3_000).await;
        assert_eq!(tolerated(json!({ "HoldVersion": true })).await, 0);
        assert_eq!(tolerated(json!({ "Demote": id(3).to_string() })).await, 0);
    });
}

/// A browser would otherwise send them with the cookies and from the network of its user.
#[test]
fn changes_by_pages_of_other_sites_are_rejected() {
    with_cluster(|cluster| async move {
        let transfer = format!("/v1/operator/raft/transfer-leadership?id={}", id(2));
        for (site, method, path, expected) in [
            ("cross-site", "POST", transfer.as_str(), 403),
            ("same-site", "POST", "/v1/operator/snapshot", 403),
            ("cross-site", "GET", STATUS, 200),
            ("same-origin", "POST", &transfer, 200),
        ] {
            let headers = [("sec-fetch-site", site)];
            let authorizer = Arc::new(AllowAll::new());
            let response = cluster.request_as(1, method, path, authorizer, &headers).await;
            assert_eq!(response.status, expected, "{site} {method} {path}: {}", response.body);
        }
        for (origin, expected) in
            [("null", 403), ("http://other:4646", 403), ("http://10.0.0.1:4646", 200)]
        {
            let headers = [("origin", origin), ("host", "10.0.0.1:4646")];
            let authorizer = Arc::new(AllowAll::new());
            let response = cluster.request_as(1, "POST", &transfer, authorizer, &headers).await;
            assert_eq!(response.status, expected, "{origin}: {}", response.body);
        }
    });
}

#[test]
fn every_change_is_available() {
    with_cluster(|cluster| async move {
        let server = |n: u64| id(n).to_string();
        let voters = || -> Vec<NodeId> {
            cluster.rafts[0].status().membership.voters().map(|voter| voter.id).collect()
        };
        let make = async |requested: Value| {
            let response = change(&cluster, 1, json!({ "Change": requested }).to_string()).await;
            assert_eq!(response.status, 200, "{requested}: {}", response.body);
        };
        make(json!({ "Demote": server(3) })).await;
        assert_eq!(voters(), [id(1), id(2)]);
        make(json!({ "Promote": server(3) })).await;
        assert_eq!(voters(), [id(1), id(2), id(3)]);
        make(json!({ "SetAddress": { "Server": server(4), "Address": "10.0.0.9:1" } })).await;
        assert!(cluster.rafts[0].status().membership.member_at("10.0.0.9:1").is_some());
        // A voter stays a voter if it replaces a learner.
        make(json!({ "Replace": { "Old": server(4), "New": server(3) } })).await;
        assert_eq!(voters(), [id(1), id(2), id(3)]);
        make(json!({ "HoldVersion": true })).await;
        assert!(cluster.rafts[0].status().membership.is_version_held());
        let target = json!({ "Voters": [server(1), server(2)], "Learners": [server(3)] });
        make(json!({ "SetTarget": target })).await;
        cluster.pause(2_000).await;
        let membership = cluster.rafts[0].status().membership;
        assert_eq!((voters(), membership.members().count()), (vec![id(1), id(2)], 3));
        make(json!({ "Replace": { "Old": server(2), "New": server(3) } })).await;
        let membership = cluster.rafts[0].status().membership;
        assert_eq!(membership.member(id(3)).unwrap().role, Role::Voter);
        assert_eq!(membership.member(id(2)), None);
        assert_eq!(status(&cluster, 1).await["VersionHeld"], true);
    });
}

#[test]
fn invalid_changes_are_rejected_with_a_reason() {
    with_cluster(|cluster| async move {
        let unknown = json!({ "Change": { "Promote": id(9).to_string() } }).to_string();
        let same = json!({ "Change": { "Promote": id(2).to_string() } }).to_string();
        for (body, status, text) in [
            ("", 400, "invalid change: EOF"),
            (r#"{"Change":{"Remove":"x"}}"#, 400, "invalid change: "),
            (r#"{"Change":{"HoldVersion":true},"dry_run":true}"#, 400, "unknown field `dry_run`"),
            (&unknown, 404, "was not found"),
            (&same, 409, "is already a Voter"),
            (&" ".repeat(70_000), 400, "the body is longer than the limit of 65536 bytes"),
        ] {
            let response = change(&cluster, 2, body.to_owned()).await;
            assert_eq!(response.status, status, "{body}: {}", response.body);
            assert!(response.body.contains(text), "{}", response.body);
        }
        for (method, path, expected) in
            [("DELETE", MEMBERSHIP, 405), ("POST", MEMBERSHIP, 403), ("GET", STATUS, 403)]
        {
            let anonymous = cluster.request_as(1, method, path, acls(), &[]).await;
            assert_eq!(anonymous.status, expected, "{method} {path}");
        }
    });
}
