use std::sync::Arc;

use kontiki::operator::{Permission, TokenList};
use kontiki::{Change, Member};

use super::{ApiResponse, Cluster, acls, address, id, with_cluster};

const TEXT: Option<&str> = Some("text/plain; charset=utf-8");
const JSON: Option<&str> = Some("application/json");

fn assert(response: &ApiResponse, status: u16, content_type: Option<&str>, body: &str) {
    let found = (response.status, response.content_type.as_deref(), response.body.as_str());
    assert_eq!(found, (status, content_type, body));
}

async fn assert_responses(cluster: &Cluster, rows: &[(&str, &str, u16, Option<&str>, &str)]) {
    // The leader and a follower must respond in the same way.
    for n in [1, 2] {
        for (method, uri, status, content_type, body) in rows {
            let response = cluster.request(n, method, uri).await;
            let found = (response.status, response.content_type.as_deref(), response.body.as_str());
            assert_eq!(found, (*status, *content_type, *body), "{method} {uri} on server {n}");
        }
    }
}

const CONFIGURATION: &str = "/v1/operator/raft/configuration";
const NO_ADDRESS: &str = "address must be in IP:port format: invalid socket address syntax";
const PEER: &str = "/v1/operator/raft/peer";
const TRANSFER: &str = "/v1/operator/raft/transfer-leadership";

#[test]
fn paths_and_methods_match_nomad() {
    with_cluster(|cluster| async move {
        assert_responses(
            &cluster,
            &[
                ("POST", CONFIGURATION, 405, None, ""),
                ("HEAD", CONFIGURATION, 405, None, ""),
                ("DELETE", CONFIGURATION, 405, None, ""),
                ("OPTIONS", CONFIGURATION, 405, None, ""),
                ("GET", PEER, 404, TEXT, "Invalid method"),
                ("PUT", "/v1/operator/raft/peer?id=x", 404, TEXT, "Invalid method"),
                ("POST", "/v1/operator/raft/peer?id=x", 404, TEXT, "Invalid method"),
                ("OPTIONS", PEER, 404, TEXT, "Invalid method"),
                ("GET", TRANSFER, 405, TEXT, "Invalid method"),
                ("DELETE", TRANSFER, 405, TEXT, "Invalid method"),
                ("HEAD", TRANSFER, 405, TEXT, "Invalid method"),
                ("OPTIONS", TRANSFER, 405, TEXT, "Invalid method"),
                ("PATCH", TRANSFER, 405, TEXT, "Invalid method"),
                ("TRACE", TRANSFER, 405, TEXT, "Invalid method"),
                // The method is checked before the parameters and the region.
                ("GET", "/v1/operator/raft/peer?region=x", 404, TEXT, "Invalid method"),
                ("GET", "/v1/operator/raft/transferX?id=x", 404, TEXT, "Invalid method"),
                ("GET", "/v1/operator/raft/other", 404, TEXT, "Invalid method"),
                ("GET", "/v1/other", 404, None, ""),
                ("GET", "/v1/status/leader/", 404, None, ""),
                ("PUT", "/v1/status/leader", 405, TEXT, "Invalid method"),
                ("DELETE", "/v1/operator/snapshot", 405, TEXT, "Invalid method"),
                (
                    "DELETE",
                    "/v1/operator/raft/peers",
                    400,
                    TEXT,
                    "Must specify the peer's ID to remove",
                ),
                ("GET", "/v1/operator/raft", 307, None, ""),
            ],
        )
        .await;
        let redirect = cluster.request(1, "GET", "/v1/operator/raft?a=b").await;
        assert_eq!(redirect.headers["location"], "/v1/operator/raft/?a=b");
        let found = cluster.request(1, "GET", "/v1/operator/raft/configuration/anything").await;
        assert_eq!(found.status, 200);
        assert_eq!(found.headers["vary"], "Accept-Encoding");
    });
}

#[test]
fn configuration_matches_nomad_byte_for_byte() {
    with_cluster(|cluster| async move {
        let index = cluster.rafts[0].status().membership.index();
        let server = |n: u64, leader: bool, node: &str, voter: bool| {
            format!(
                "{{\"Address\":\"{}\",\"ID\":\"{}\",\"Leader\":{leader},\"Node\":\"{node}\",\
                 \"RaftProtocol\":\"3\",\"Voter\":{voter}}}",
                address(n),
                id(n)
            )
        };
        let servers = [
            server(1, true, "n1.global", true),
            server(2, false, "n2.global", true),
            server(3, false, "n3.global", true),
            server(4, false, "(unknown)", false),
        ];
        let body = format!("{{\"Index\":{index},\"Servers\":[{}]}}", servers.join(","));
        let queries = [
            "",
            "X",
            "?stale",
            "?stale=",
            "?stale=1",
            "?stale=true",
            "?stale=True",
            "?stale=0",
            "?stale=False",
            "?stale=true&stale=no",
            "?pretty=0",
            "?pretty=0&pretty",
            "?wait=1m30s&index=7",
            "?wait=-1.5h.5ms&per_page=-3",
            "?foo=bar&namespace=x&consistent",
            "?region=",
        ];
        for uri in queries {
            let uri = format!("{CONFIGURATION}{uri}");
            assert_responses(&cluster, &[("GET", &uri, 200, JSON, &body)]).await;
        }
        let pretty = cluster.request(2, "GET", &format!("{CONFIGURATION}?pretty")).await.body;
        assert!(pretty.starts_with("{\n    \"Index\": ") && pretty.ends_with("]\n}\n"), "{pretty}");
        let leader = format!("\"{}\"", address(1));
        assert_responses(&cluster, &[("GET", "/v1/status/leader", 200, JSON, &leader)]).await;
        let peers: Vec<String> = (1..=4).map(|n| format!("\"{}\"", address(n))).collect();
        let peers = format!("[{}]", peers.join(","));
        assert_responses(&cluster, &[("GET", "/v1/status/peers", 200, JSON, &peers)]).await;
    });
}

#[test]
fn invalid_parameters_get_nomads_error_texts() {
    with_cluster(|cluster| async move {
        let stale = "Expect `true` or `false` for `stale` query string parameter";
        let page = "Expect a number for `per_page` query string parameter";
        for (query, text) in [
            ("stale=yes", stale),
            ("stale=tRUE", stale),
            ("per_page=x", page),
            ("wait=5", "Invalid wait time"),
            ("wait=5x", "Invalid wait time"),
            ("wait=60foo", "Invalid wait time"),
            ("wait=.s", "Invalid wait time"),
            ("wait=2562048h", "Invalid wait time"),
            ("per_page=2147483648", page),
            ("index=foo", "Invalid index"),
            ("index=%2B7", "Invalid index"),
            ("stale=%20true", stale),
            ("stale=no&stale=true", stale),
            ("per_page=x&wait=5x&index=x", page),
            ("wait=5x&index=x", "Invalid wait time"),
            ("index=-1", "Invalid index"),
            ("index=99999999999999999999", "Invalid index"),
            ("stale=yes&index=x", stale),
        ] {
            let uri = format!("{CONFIGURATION}?{query}");
            assert_responses(&cluster, &[("GET", &uri, 400, TEXT, text)]).await;
        }
        let dropped = format!("{CONFIGURATION}?stale=%zz&index=1;2");
        assert_eq!(
            cluster.request(1, "GET", &dropped).await.status,
            200,
            "invalid pairs are ignored"
        );
        let region = format!("{CONFIGURATION}?region=elsewhere");
        assert_responses(&cluster, &[("GET", &region, 500, TEXT, "No path to region")]).await;
        let region = cluster.request(1, "GET", &format!("{CONFIGURATION}?region=global")).await;
        assert_eq!(region.status, 200);
    });
}

#[test]
fn removal_checks_match_nomads_order() {
    with_cluster(|cluster| async move {
        let not_found = |what: &str| format!("{what} was not found in the Raft configuration");
        let rows = [
            ("", 400, "Must specify the peer's ID to remove".to_owned()),
            ("?id=a&address=b", 400, "must specify either id or address".to_owned()),
            ("?id&address", 400, "must specify either id or address".to_owned()),
            ("?address=", 400, "address must be non-empty".to_owned()),
            ("?address=a&address=b", 400, "must specify only one address".to_owned()),
            ("?id=nope", 500, not_found("id \"nope\"")),
            ("?id", 500, not_found("id \"\"")),
            ("?id=no%22pe%0a", 500, not_found("id \"no\\\"pe\\n\"")),
            ("?address=1.2.3.4:5", 500, not_found("address \"1.2.3.4:5\"")),
            // Only the first of several ids counts, and other parameters are not checked.
            ("?id=nope&id=00000000-0000-0003-0000-000000000000", 500, not_found("id \"nope\"")),
            ("?id=x&stale=banana&index=x", 500, not_found("id \"x\"")),
            ("?id=a+b", 500, not_found("id \"a b\"")),
            ("?id=a%7f%c2%85%e2%80%8b", 500, not_found("id \"a\\u{7f}\\u{85}\\u{200b}\"")),
            ("?region=elsewhere", 400, "Must specify the peer's ID to remove".to_owned()),
            ("?id=x&region=elsewhere", 500, "No path to region".to_owned()),
        ];
        for (query, status, text) in &rows {
            let uri = format!("{PEER}{query}");
            assert_responses(&cluster, &[("DELETE", &uri, *status, TEXT, text)]).await;
        }
        let by_address =
            cluster.request(2, "DELETE", &format!("{PEER}?address={}", address(4))).await;
        assert(&by_address, 200, None, "");
        let by_id = cluster.request(2, "DELETE", &format!("{PEER}?id={}", id(3))).await;
        assert(&by_id, 200, None, "");
        let again = cluster.request(1, "DELETE", &format!("{PEER}?id={}", id(3))).await;
        assert(&again, 500, TEXT, &not_found(&format!("id \"{}\"", id(3))));
        // The leader can be removed too, but not the last voter.
        let leader = cluster.request(1, "DELETE", &format!("{PEER}?id={}", id(1))).await;
        assert(&leader, 200, None, "");
        cluster.pause(3_000).await;
        let last = cluster.request(2, "DELETE", &format!("{PEER}?id={}", id(2))).await;
        assert(&last, 500, TEXT, "need at least one voter in configuration: {[]}");
    });
}

/// Asserts that these transfers are rejected with status 400 and this text, for both methods.
async fn assert_rejected(cluster: &Cluster, rows: &[(&str, &str)]) {
    for (query, text) in rows {
        let uri = format!("{TRANSFER}?{query}");
        assert_responses(
            cluster,
            &[("PUT", &uri, 400, TEXT, text), ("POST", &uri, 400, TEXT, text)],
        )
        .await;
    }
}

#[test]
fn transfer_checks_match_nomads_order() {
    with_cluster(|cluster| async move {
        let rows = [
            ("", "must specify id or address"),
            ("id=&address=", "must specify either id or address"),
            ("id=", "id must be non-empty"),
            ("id=&id=b", "id must be non-empty"),
            ("id=a&id=b", "must specify only one id"),
            ("address=", "address must be non-empty"),
            ("address=a&address=b", "must specify only one address"),
            // The format of the address is checked before the region.
            ("address=nope&region=elsewhere", NO_ADDRESS),
        ];
        assert_rejected(&cluster, &rows).await;
        let region = format!("{TRANSFER}?id={}&region=elsewhere", id(1));
        assert_responses(&cluster, &[("PUT", &region, 500, TEXT, "No path to region")]).await;
    });
}

#[test]
fn ids_and_addresses_are_validated_as_in_go() {
    with_cluster(|cluster| async move {
        let malformed = "an id consists of hexadecimal digits in groups of 8-4-4-4-12";
        let ids = [
            ("7", "an id has 36 characters, not 1"),
            ("000000000000000000000000000000000000", malformed),
            ("gggggggg-0000-0000-0000-000000000000", malformed),
            ("%c3%a9gggggg-0000-0000-0000-000000000000", malformed),
            ("%00ggggggg-0000-0000-0000-000000000000", malformed),
        ];
        for (id, text) in ids {
            let text = format!("id must be a uuid: {text}");
            assert_rejected(&cluster, &[(&format!("id={id}"), &text)]).await;
        }

        let addresses = [
            "nope",
            ":1",
            "1.2.3.4:",
            "[::1:9",
            "1.2.3.4:99999",
            "1.2.3.4:%2B5",
            "localhost:1",
            "[fe80::1%25]:9",
            "::1:4647",
            "[1.2.3.4]:9",
        ];
        for address in addresses {
            assert_rejected(&cluster, &[(&format!("address={address}"), NO_ADDRESS)]).await;
        }
    });
}

#[test]
fn transfer_target_must_be_a_voter() {
    with_cluster(|cluster| async move {
        let hex_id = id(0x00ab_cdef);
        let learner = Change::Add(Member::learner(hex_id, "node-x"));
        cluster.rafts[0].change_membership(learner).await.unwrap();
        let missing = "0e0e0e0e-0000-0000-0000-000000000000";
        // Ids are compared as text, and kontiki's are in lower case.
        let upper = hex_id.to_string().to_uppercase();
        let ids = [missing, upper.as_str()].map(|id| (format!("id={id}"), format!("id \"{id}\"")));
        let addresses = ["9.9.9.9:0", "[::1]:9", "1.2.3.4:08", "[fe80::1%eth0]:9"].map(|address| {
            (format!("address={}", address.replace('%', "%25")), format!("address \"{address}\""))
        });
        for (query, name) in ids.into_iter().chain(addresses) {
            let text = format!("{name} was not found in the Raft configuration");
            assert_rejected(&cluster, &[(&query, &text)]).await;
        }
        // The address of a member is accepted in any format.
        for (query, name) in [
            (format!("id={}", id(4)), id(4)),
            (format!("address={}", address(4)), id(4)),
            ("address=node-x".to_owned(), hex_id),
        ] {
            assert_rejected(&cluster, &[(&query, &format!("server \"{name}\" is not a voter"))])
                .await;
        }
    });
}

#[test]
fn transfer_returns_its_outcome() {
    with_cluster(|cluster| async move {
        let place = |n: u64| format!("{{\"Address\":\"{}\",\"ID\":\"{}\"}}", address(n), id(n));
        let body = |from: u64, to: u64, noop: bool| {
            format!(
                "{{\"Err\":null,\"From\":{},\"Noop\":{noop},\"To\":{}}}",
                place(from),
                place(to)
            )
        };
        let noop = cluster.request(2, "PUT", &format!("{TRANSFER}?id={}", id(1))).await;
        assert(&noop, 200, JSON, &body(1, 1, true));
        let by_id = cluster.request(2, "PUT", &format!("{TRANSFER}?id={}", id(3))).await;
        assert(&by_id, 200, JSON, &body(1, 3, false));
        assert!(cluster.rafts[2].status().leader == Some(id(3)));
        let by_address =
            cluster.request(2, "POST", &format!("{TRANSFER}?address={}", address(1))).await;
        assert(&by_address, 200, JSON, &body(3, 1, false));
        // The target cannot take over. The old leader continues to serve and reports the error.
        cluster.network.isolate(&address(3));
        let failed = cluster.request(1, "PUT", &format!("{TRANSFER}?id={}", id(3))).await;
        let text = "failed to transfer leadership in 2 attempts. last error: ";
        assert!(failed.status == 500 && failed.body.starts_with(text), "{}", failed.body);
        assert_eq!(cluster.request(2, "GET", CONFIGURATION).await.status, 200);
    });
}

#[test]
fn only_stale_reads_succeed_without_a_leader() {
    with_cluster(|cluster| async move {
        for n in 1..=3 {
            cluster.network.isolate(&address(n));
        }
        cluster.pause(10_000).await;
        for (method, uri) in [
            ("GET", CONFIGURATION.to_owned()),
            ("DELETE", format!("{PEER}?id=nope")),
            ("PUT", format!("{TRANSFER}?id={}", id(2))),
            ("GET", "/v1/status/leader".to_owned()),
        ] {
            let began = kontiki::runtime::Runtime::now(&*cluster.process);
            let response = cluster.request_as(1, method, &uri, acls(), &[]).await;
            assert(&response, 500, TEXT, "No cluster leader");
            let waited = kontiki::runtime::Runtime::now(&*cluster.process) - began;
            assert!((4_900..6_000).contains(&waited.as_millis()), "{uri} took {waited:?}");
        }
        let stale = cluster.request(1, "GET", &format!("{CONFIGURATION}?stale")).await;
        assert!(stale.status == 200 && !stale.body.contains("\"Leader\":true"), "{}", stale.body);
        let leader = cluster.request(1, "GET", "/v1/status/leader?stale").await;
        assert(&leader, 200, JSON, "\"\"");
        // Parameters are checked before the server waits for a leader.
        assert_eq!(cluster.request(1, "PUT", TRANSFER).await.status, 400);
    });
}

/// For about an election timeout after the quorum is lost, the servers still know a leader.
#[test]
fn request_without_quorum_has_one_deadline() {
    with_cluster(|cluster| async move {
        for n in 1..=3 {
            cluster.network.isolate(&address(n));
        }
        let began = kontiki::runtime::Runtime::now(&*cluster.process);
        let leader = cluster.request(1, "GET", CONFIGURATION);
        let remove = format!("{PEER}?id=nope");
        let follower = cluster.request(2, "DELETE", &remove);
        for response in <[_; 2]>::from(futures::future::join(leader, follower).await) {
            assert(&response, 500, TEXT, "No cluster leader");
        }
        let waited = kontiki::runtime::Runtime::now(&*cluster.process) - began;
        assert!((4_900..5_100).contains(&waited.as_millis()), "{waited:?}");
    });
}

#[test]
fn raft_endpoints_require_a_management_token() {
    with_cluster(|cluster| async move {
        let denied: [&[(&str, &str)]; 4] = [
            &[],
            &[("x-nomad-token", "wrong")],
            &[("authorization", "Basic management")],
            &[("x-nomad-token", "wrong"), ("authorization", "Bearer management")],
        ];
        let remove = format!("{PEER}?id=nope");
        let transfer = format!("{TRANSFER}?id={}", id(1));
        let calls = [("GET", CONFIGURATION), ("DELETE", &remove), ("PUT", &transfer)];
        for n in [1, 2] {
            for (method, uri) in calls {
                for headers in denied {
                    let response = cluster.request_as(n, method, uri, acls(), headers).await;
                    assert(&response, 403, TEXT, "Permission denied");
                }
            }
            for headers in
                [("x-nomad-token", " management "), ("authorization", "bearer management")]
            {
                let response =
                    cluster.request_as(n, "GET", CONFIGURATION, acls(), &[headers]).await;
                assert_eq!(response.status, 200);
            }
            let stale = format!("{CONFIGURATION}?stale");
            assert_eq!(cluster.request_as(n, "GET", &stale, acls(), &[]).await.status, 403);
            let open = cluster.request_as(n, "GET", "/v1/status/leader", acls(), &[]).await;
            assert_eq!(open.status, 200, "no token required");
            let wrong = cluster.request_as(n, "PUT", TRANSFER, acls(), &[]).await;
            assert_eq!(wrong.status, 400, "parameters are checked before the token");
        }
    });
}

/// The program that writes backups every night must not be able to replace the state.
#[test]
fn token_for_backups_does_not_permit_a_restoration() {
    with_cluster(|cluster| async move {
        let list = Arc::new(TokenList::new(["root"]));
        list.replace([("backup", Permission::SnapshotSave), ("write", Permission::OperatorWrite)]);
        let uri = "/v1/operator/snapshot";
        for (token, saved) in [("none", 403), ("backup", 200), ("write", 200)] {
            let headers = [("x-nomad-token", token)];
            for (method, expected) in [("GET", saved), ("PUT", 403), ("POST", 403)] {
                let found = cluster.request_as(2, method, uri, list.clone(), &headers).await;
                assert_eq!(found.status, expected, "{method} with the token {token}");
            }
        }
    });
}
