//! The settings of autopilot, and the health of the servers.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request};
use kontiki::Change;
use kontiki::http::Body;
use kontiki::operator::{AllowAll, ApiConfig, Permission, TokenList};
use serde_json::{Value, json};

use super::{ApiResponse, Cluster, address, id, response, with_cluster};

const HEALTH: &str = "/v1/operator/autopilot/health";
const SETTINGS: &str = "/v1/operator/autopilot/configuration";

async fn put(cluster: &Cluster, n: usize, query: &str, body: &str) -> ApiResponse {
    let request = Request::builder().method(Method::PUT).uri(format!("{SETTINGS}{query}"));
    let api = cluster.api(n, Arc::new(AllowAll::new()), ApiConfig::default());
    response(&api, request.body(Body::from(body.to_owned())).unwrap()).await
}

async fn settings(cluster: &Cluster, n: usize) -> Value {
    serde_json::from_str(&cluster.request(n, "GET", SETTINGS).await.body).unwrap()
}

#[test]
fn settings_have_the_format_of_nomad() {
    with_cluster(|cluster| async move {
        let found = cluster.request(2, "GET", &format!("{SETTINGS}?pretty")).await;
        assert_eq!(found.content_type.as_deref(), Some("application/json"));
        let expected = "{\"LastContactThreshold\":\"200ms\",\"ServerStabilizationTime\":\"0s\",\
            \"CleanupDeadServers\":false,\"MaxTrailingLogs\":250,\"MinQuorum\":0,\
            \"EnableRedundancyZones\":false,\"DisableUpgradeMigration\":false,\
            \"EnableCustomUpgrades\":false,\"CreateIndex\":1,\"ModifyIndex\":1,\
            \"DeadServerTimeout\":\"10m0s\"}\n";
        assert_eq!(found.body, expected);
        for (method, path) in
            [("POST", SETTINGS), ("DELETE", SETTINGS), ("PUT", HEALTH), ("POST", HEALTH)]
        {
            let response = cluster.request(1, method, path).await;
            assert_eq!((response.status, response.body.as_str()), (404, "Invalid method"));
        }
    });
}

#[test]
fn missing_settings_become_zero() {
    with_cluster(|cluster| async move {
        let all = r#"{"cleanupdeadservers":true,"MaxTrailingLogs":7,"unknown":1,
            "ServerStabilizationTime":"1m30s","DeadServerTimeout":"30s","MinQuorum":3} ignored"#;
        assert_eq!(put(&cluster, 2, "", all).await.body, "true");
        let changed = settings(&cluster, 3).await;
        assert_eq!(changed["CleanupDeadServers"], true);
        assert_eq!(changed["ServerStabilizationTime"], "1m30s");
        assert_eq!((&changed["MaxTrailingLogs"], &changed["MinQuorum"]), (&json!(7), &json!(3)));
        assert_eq!(put(&cluster, 1, "", r#"{"CleanupDeadServers": false}"#).await.body, "true");
        let changed = settings(&cluster, 1).await;
        assert_eq!(changed["LastContactThreshold"], "0s");
        assert_eq!(changed["MaxTrailingLogs"], 0);
        assert_eq!(changed["DeadServerTimeout"], "30s", "Nomad's tools do not know this setting");
        let membership = cluster.rafts[0].status().membership;
        assert_eq!(membership.autopilot().dead_server_timeout, Duration::from_secs(30));
    });
}

#[test]
fn outdated_settings_are_not_replaced() {
    with_cluster(|cluster| async move {
        let body = r#"{"MinQuorum":3}"#;
        let old = settings(&cluster, 1).await["ModifyIndex"].clone();
        assert_eq!(put(&cluster, 2, "?cas=0", body).await.body, "false");
        // Other changes of the membership do not count.
        cluster.rafts[0].change_membership(Change::Remove(id(4))).await.unwrap();
        assert_eq!(put(&cluster, 2, &format!("?cas={old}"), body).await.body, "true");
        let again = put(&cluster, 2, &format!("?cas={old}"), r#"{"MinQuorum":4}"#).await;
        assert_eq!((again.status, again.body.as_str()), (200, "false"));
        let changed = settings(&cluster, 2).await;
        assert_eq!((&changed["MinQuorum"], &changed["CreateIndex"]), (&json!(3), &json!(1)));
        assert!(changed["ModifyIndex"].as_u64() > old.as_u64());
    });
}

#[test]
fn invalid_settings_are_rejected_with_the_status_of_nomad() {
    with_cluster(|cluster| async move {
        let config = "Error parsing autopilot config: ";
        let field = |name: &str| format!("{config}{name} has an invalid value");
        let cas = || "Error parsing cas value: it must be a number".to_owned();
        for (query, body, text) in [
            ("", "", format!("{config}Request body is empty")),
            ("", "  ", format!("{config}EOF")),
            ("", "{", format!("{config}EOF")),
            ("", "[]", format!("{config}the body must be a JSON object")),
            ("", r#"{"LastContactThreshold":200}"#, field("LastContactThreshold")),
            ("", r#"{"MinQuorum":-1}"#, field("MinQuorum")),
            ("", r#"{"CleanupDeadServers":"x"}"#, field("CleanupDeadServers")),
            (
                "",
                r#"{"LastContactThreshold":"10"}"#,
                format!("{config}LastContactThreshold must be a duration, not \"10\""),
            ),
            (
                "",
                r#"{"LastContactThreshold":"-1s"}"#,
                format!("{config}LastContactThreshold must not be negative"),
            ),
            (
                "",
                r#"{"DeadServerTimeout":"30ms"}"#,
                format!("{config}DeadServerTimeout must be at least 5s"),
            ),
            ("?cas=x", "{}", cas()),
            ("?cas=%2B1", "{}", cas()),
            ("?cas=99999999999999999999", "null", cas()),
        ] {
            let response = put(&cluster, 1, query, body).await;
            assert_eq!(response.status, 400, "{body}");
            assert!(response.body.starts_with(&text), "{body}: {}", response.body);
        }
        assert_eq!(settings(&cluster, 1).await["ModifyIndex"], 1);
    });
}

#[test]
fn tokens_for_operators_allow_these_requests() {
    with_cluster(|cluster| async move {
        let list = Arc::new(TokenList::new(["root"]));
        list.replace([("read", Permission::OperatorRead), ("write", Permission::OperatorWrite)]);
        for (token, read, write) in [("none", 403, 403), ("read", 200, 403), ("write", 200, 400)] {
            let headers = [("x-nomad-token", token)];
            let get = cluster.request_as(2, "GET", SETTINGS, list.clone(), &headers).await;
            assert_eq!(get.status, read, "{token}");
            // The request has no body, which is reported only to those who may change it.
            let put = cluster.request_as(2, "PUT", SETTINGS, list.clone(), &headers).await;
            assert_eq!(put.status, write, "{token}");
        }
    });
}

#[test]
fn health_report_shows_failed_servers() {
    with_cluster(|cluster| async move {
        let report = async |n: usize| -> (u16, Value) {
            let response = cluster.request(n, "GET", &format!("{HEALTH}?stale")).await;
            assert_eq!(response.content_type.as_deref(), Some("application/json"));
            (response.status, serde_json::from_str(&response.body).unwrap())
        };
        cluster.rafts[0].change_membership(Change::Remove(id(4))).await.unwrap();
        cluster.pause(1_000).await;
        let (status, healthy) = report(2).await;
        assert_eq!(status, 200, "{healthy}");
        assert_eq!((&healthy["Healthy"], &healthy["FailureTolerance"]), (&json!(true), &json!(1)));
        assert_eq!(healthy["Leader"], id(1).to_string());
        assert_eq!(healthy["Voters"][0], id(1).to_string(), "the leader comes first");
        let leader = &healthy["Servers"][0];
        assert_eq!((&leader["Leader"], &leader["LastContact"]), (&json!(true), &json!("0s")));
        assert_eq!(leader["Name"], "n1.global");
        let last = &healthy["Servers"][2];
        assert_eq!(last["LastIndex"], leader["LastIndex"]);
        assert_eq!(last["LastTerm"], leader["LastTerm"]);

        cluster.network.isolate(&address(3));
        cluster.pause(2_000).await;
        for n in [1, 2] {
            let (status, failed) = report(n).await;
            assert_eq!((status, &failed["FailureTolerance"]), (429, &json!(0)));
            let third = &failed["Servers"][2];
            assert_eq!(
                (&third["ID"], &third["Healthy"]),
                (&json!(id(3).to_string()), &json!(false))
            );
            assert_eq!(
                (&third["SerfStatus"], &third["Health"]),
                (&json!("failed"), &json!("silent"))
            );
        }
        let (before, after) = (&last["StableSince"], &report(1).await.1["Servers"][2]);
        assert!(after["StableSince"].as_str() > before.as_str(), "{after}");
        let alone = cluster.request(3, "GET", &format!("{HEALTH}?stale")).await;
        assert_eq!((alone.status, alone.body.as_str()), (500, "No cluster leader"));
    });
}
