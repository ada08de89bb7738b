//! The servers of the cluster, and the health of one server.

use serde_json::Value;

use super::{acls, address, id, with_cluster};

const HEALTH: &str = "/v1/agent/health";
const MEMBERS: &str = "/v1/agent/members";

fn json(body: &str) -> Value {
    serde_json::from_str(body).unwrap()
}

#[test]
fn every_server_knows_which_server_is_down() {
    with_cluster(|cluster| async move {
        let states = |body: &str| -> Vec<(String, String)> {
            let members = json(body)["Members"].as_array().unwrap().clone();
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            members.iter().map(|one| (text(&one["Name"]), text(&one["Status"]))).collect()
        };
        cluster.network.isolate(&address(3));
        cluster.pause(3_000).await;
        for n in [1, 2] {
            let response = cluster.request(n, "GET", MEMBERS).await;
            let found = states(&response.body);
            // Server 4 has never started, and has no name.
            let expected = [
                ("n1.global", "alive"),
                ("n2.global", "alive"),
                ("n3.global", "failed"),
                (&format!("{}.global", id(4)), "failed"),
            ];
            let expected = expected.map(|(name, state)| (name.to_owned(), state.to_owned()));
            assert_eq!(found, expected, "server {n}");
        }
        // Without a leader, a server only knows of those that it has tried to reach for long.
        let alone = states(&cluster.request(3, "GET", MEMBERS).await.body);
        let alone: Vec<&str> = alone.iter().map(|(_, state)| state.as_str()).collect();
        assert_eq!(alone, ["failed", "none", "alive", "none"]);
    });
}

/// `nomad server members` finds the leader by comparing addresses.
#[test]
fn one_member_has_the_address_of_the_leader() {
    with_cluster(|cluster| async move {
        let leader = cluster.request(2, "GET", "/v1/status/leader").await.body;
        let members = json(&cluster.request(2, "GET", MEMBERS).await.body);
        let members = members["Members"].as_array().unwrap().clone();
        let address = |one: &Value| {
            let (host, port) = (one["Addr"].as_str().unwrap(), one["Tags"]["port"].as_str());
            format!("\"{host}:{}\"", port.unwrap())
        };
        assert_eq!(members.iter().filter(|one| address(one) == leader).count(), 1);
        assert_eq!(members[3]["Tags"]["nonvoter"], "1");
    });
}

#[test]
fn health_depends_on_the_leader() {
    with_cluster(|cluster| async move {
        for (query, status, body) in [
            ("", 200, r#"{"server":{"message":"ok","ok":true}}"#),
            ("?type=server", 200, r#"{"server":{"message":"ok","ok":true}}"#),
            ("?type=bogus", 200, "{}"),
            ("?type=client", 500, r#"{"client":{"ok":false,"message":"client not enabled"}}"#),
        ] {
            let response = cluster.request(2, "GET", &format!("{HEALTH}{query}")).await;
            assert_eq!((response.status, response.body.as_str()), (status, body), "{query}");
        }
        cluster.network.isolate(&address(3));
        cluster.pause(5_000).await;
        for (query, message) in [("", "No cluster leader"), ("?stale", "no leader")] {
            let response = cluster.request(3, "GET", &format!("{HEALTH}{query}")).await;
            let body = format!(r#"{{"server":{{"ok":false,"message":"{message}"}}}}"#);
            assert_eq!((response.status, response.body), (500, body));
        }
    });
}

#[test]
fn agent_endpoints_check_the_token() {
    with_cluster(|cluster| async move {
        for (path, expected) in [(HEALTH, 200), (MEMBERS, 403), ("/v1/agent/self", 403)] {
            let anonymous = cluster.request_as(1, "GET", path, acls(), &[]).await;
            assert_eq!(anonymous.status, expected, "{path}");
            let token = [("x-nomad-token", "management")];
            assert_eq!(cluster.request_as(1, "GET", path, acls(), &token).await.status, 200);
        }
        let own = json(&cluster.request(2, "GET", "/v1/agent/self").await.body);
        assert_eq!(own["member"]["Name"], "n2.global");
        assert_eq!(own["stats"]["raft"]["num_peers"], "2");
    });
}
