//! While servers fail, the API shows no guess as a fact, and names servers by their names.

use std::sync::Arc;

use kontiki::http::OUTCOME_HEADER;
use kontiki::operator::{Permission, TokenList};
use kontiki::runtime::Runtime as _;
use serde_json::{Value, json};

use super::console::{STATUS, change, status};
use super::{address, id, with_cluster};

#[test]
fn lag_of_a_server_that_the_leader_has_not_heard_from_is_unknown() {
    with_cluster(|cluster| async move {
        cluster.network.isolate(&address(1));
        cluster.pause(7_000).await;

        for n in [2, 3] {
            let servers = status(&cluster, n).await["Servers"].take();
            assert_eq!(servers[0]["MissingEntries"], Value::Null);
            assert_eq!(servers[0]["MatchedIndex"], Value::Null);
            assert_eq!(servers[1]["MissingEntries"], 0);
        }
    });
}

#[test]
fn transfer_to_a_silent_server_fails_at_once() {
    with_cluster(|cluster| async move {
        cluster.network.isolate(&address(3));
        cluster.pause(1_200).await;

        let transfer = format!("/v1/operator/raft/transfer-leadership?id={}", id(3));
        for n in [1, 2] {
            let began = cluster.process.now();
            let response = cluster.request(n, "PUT", &transfer).await;
            assert!((cluster.process.now() - began).as_millis() < 100);
            assert_eq!(response.status, 500);
            assert!(response.body.ends_with("member n3 does not respond"), "{}", response.body);
            assert_eq!(response.headers[OUTCOME_HEADER], "not-applied");
        }
    });
}

#[test]
fn refusals_and_events_name_each_server_once() {
    with_cluster(|cluster| async move {
        cluster.network.isolate(&address(3));
        cluster.pause(7_000).await;

        let removal = json!({ "Change": { "Remove": id(2).to_string() } }).to_string();
        let own_route = change(&cluster, 1, removal).await;
        let nomad_route =
            cluster.request(1, "DELETE", &format!("/v1/operator/raft/peer?id={}", id(2))).await;
        for response in [own_route, nomad_route] {
            assert!(response.body.contains("member n3 does not respond"), "{}", response.body);
        }

        let events = status(&cluster, 3).await["Events"].to_string();
        assert!(events.contains("no response from n1, n2\""), "{events}");
        assert!(!events.contains("0000-"), "{events}");
    });
}

#[test]
fn status_says_what_its_token_permits() {
    with_cluster(|cluster| async move {
        let tokens = Arc::new(TokenList::new(None::<String>));
        tokens.replace([
            ("viewer", Permission::NodeRead),
            ("archivist", Permission::NodeRead),
            ("archivist", Permission::SnapshotSave),
            ("admin", Permission::Management),
        ]);

        for (token, manages, saves) in
            [("viewer", false, false), ("archivist", false, true), ("admin", true, true)]
        {
            let headers = [("x-nomad-token", token)];
            let response = cluster.request_as(1, "GET", STATUS, tokens.clone(), &headers).await;
            let status: Value = serde_json::from_str(&response.body).unwrap();
            assert_eq!(status["MayManage"], manages, "{token}");
            assert_eq!(status["MaySaveBackup"], saves, "{token}");
        }
    });
}
