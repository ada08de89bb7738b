//! The groups of a host, and those that a request selects.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::select;
use http::Request;
use kontiki::host::{Host, Kind};
use kontiki::http::Body;
use kontiki::operator::{AllowAll, ApiConfig, Authorizer, OperatorApi, Permission, TokenList};
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{ByteReader, Runtime as _};
use kontiki::storage::{FileStoreConfig, SnapshotMeta};
use kontiki::{BoxError, Command, GroupId, Snapshot, StateMachine, Status, typed};
use kontiki_transport_tcp::Tcp;
use metrics_exporter_prometheus::PrometheusBuilder;
use serde_json::{Value, json};

use super::{ApiResponse, Nothing, acls, address, get, id, in_sim, response, with_cluster};

const CONFIGURATION: &str = "/v1/operator/raft/configuration";
const GROUPS: &str = "/v1/kontiki/groups";
const SNAPSHOT: &str = "/v1/operator/snapshot";
const STATUS: &str = "/v1/kontiki/status";

/// Four servers. Group 7 is on the first three.
struct Servers {
    sim: Sim,
    hosts: Vec<Host>,
}

impl Servers {
    async fn start(sim: Sim) -> Self {
        let mut hosts = Vec::new();
        for n in 1..=4 {
            let builder = Host::builder(sim.process(n)).in_memory().name(format!("n{n}"));
            let builder = builder.transport(Tcp::listen(address(n))).cluster((1..=4).map(address));
            let builder = builder.configure(|config| {
                config.metadata.insert("api".to_owned(), format!("n{n}:80"));
            });
            let kind = Kind::new("empty", |_| Nothing);
            hosts.push(builder.kind(kind).start().await.unwrap());
        }
        let servers = Self { sim, hosts };
        for host in &servers.hosts {
            // The servers add their names after they have formed the cluster.
            let is_complete = |status: &Status| {
                status.membership.members().filter(|server| !server.name.is_empty()).count() == 4
            };
            host.ready(Duration::from_secs(60)).await.unwrap();
            host.raft().wait_until(Duration::from_secs(60), is_complete).await.unwrap();
        }
        let create = json!({ "ID": "7", "Kind": "empty", "Servers": ["n1", "n2", address(3)] });
        let created = servers.change(4, json!({ "Create": create })).await;
        assert_eq!((created.status, created.body.as_str()), (200, r#"{"Done":true}"#));
        servers.pause(5).await;
        servers
    }

    /// Gives all servers the time to learn of the last change.
    async fn pause(&self, seconds: u64) {
        let process = self.sim.process(1);
        process.timer(process.now() + Duration::from_secs(seconds)).await;
    }

    fn api(&self, n: usize, authorizer: Arc<dyn Authorizer>) -> OperatorApi {
        // New replicas receive the state before a move ends.
        let leader_wait_timeout = Duration::from_secs(60);
        let config = ApiConfig { leader_wait_timeout, ..ApiConfig::default() };
        OperatorApi::for_host(self.hosts[n - 1].clone(), authorizer, config)
    }

    async fn request(&self, n: usize, request: Request<Body>) -> ApiResponse {
        response(&self.api(n, Arc::new(AllowAll::new())), request).await
    }

    async fn json(&self, n: usize, uri: &str) -> Value {
        let response = self.request(n, get(uri)).await;
        assert_eq!(response.status, 200, "{uri}: {}", response.body);
        serde_json::from_str(&response.body).unwrap()
    }

    async fn change(&self, n: usize, change: Value) -> ApiResponse {
        let body = json!({ "Change": change }).to_string();
        self.request(n, Request::put(GROUPS).body(body.into()).unwrap()).await
    }

    /// Returns the only group, as a server sees it, and the names of its servers.
    async fn group(&self, n: usize) -> (Value, Vec<String>) {
        let list = self.json(n, GROUPS).await;
        let all = list["Servers"].as_array().unwrap();
        let name = |id: &Value| {
            let server = all.iter().find(|server| server["ID"] == *id).unwrap();
            server["Name"].as_str().unwrap().to_owned()
        };
        let group = list["Groups"][0].clone();
        let names = group["Servers"].as_array().unwrap().iter().map(name).collect();
        (group, names)
    }
}

fn with_servers<F: Future<Output = ()> + Send + 'static>(test: fn(Servers) -> F) {
    in_sim(|sim| async move { test(Servers::start(sim).await).await });
}

#[test]
fn groups_are_listed_moved_and_removed() {
    with_servers(|servers| async move {
        let (group, names) = servers.group(1).await;
        assert_eq!(names, ["n1", "n2", "n3"]);
        assert_eq!((&group["ID"], &group["Kind"]), (&json!("7"), &json!("empty")));
        assert_eq!((&group["Problem"], &group["Settled"]), (&Value::Null, &json!(true)));
        assert!(["asleep", "ready"].contains(&group["State"].as_str().unwrap()), "{group}");
        assert!(group["Leader"].is_string(), "{group}");
        let (group, _) = servers.group(4).await;
        assert_eq!((&group["State"], &group["Leader"]), (&json!("elsewhere"), &Value::Null));

        let place = json!({ "ID": "7", "Servers": ["n2", "n3", "n4"] });
        let moved = servers.change(1, json!({ "Place": place })).await;
        assert_eq!((moved.status, moved.body.as_str()), (200, r#"{"Done":true}"#));
        servers.pause(5).await;
        let (group, names) = servers.group(1).await;
        assert_eq!(names, ["n2", "n3", "n4"]);
        assert_eq!(group["State"], "elsewhere");

        for (change, status, text) in [
            (json!({ "Create": { "ID": "7", "Kind": "empty" } }), 409, "group 7 exists already"),
            (json!({ "Create": { "ID": "8", "Kind": "x" } }), 400, "\"x\""),
            (json!({ "Place": { "ID": "8", "Servers": ["n1"] } }), 404, "there is no group 8"),
            (json!({ "Place": { "ID": "7", "Servers": ["n5"] } }), 400, "no server \"n5\""),
            (json!({ "Place": { "ID": "7", "Servers": [] } }), 400, "one or more"),
            (json!({ "Remove": "seven" }), 400, "invalid change: invalid digit"),
            (json!({ "Remove": "7" }), 200, r#"{"Done":true}"#),
            (json!({ "Remove": "7" }), 404, "there is no group 7"),
        ] {
            let response = servers.change(3, change.clone()).await;
            assert_eq!(response.status, status, "{change}: {}", response.body);
            assert!(response.body.contains(text), "{change}: {}", response.body);
        }
        assert_eq!(servers.json(3, GROUPS).await["Groups"], json!([]));
    });
}

/// The membership of a group contains only ids of servers.
#[test]
fn selected_group_shows_names_and_addresses() {
    with_servers(|servers| async move {
        let configuration = servers.json(2, &format!("{CONFIGURATION}?group=7")).await;
        let members = configuration["Servers"].as_array().unwrap();
        let mut found: Vec<(&str, &str)> = members
            .iter()
            .map(|one| (one["Node"].as_str().unwrap(), one["Address"].as_str().unwrap()))
            .collect();
        found.sort_unstable();
        let expected = [1, 2, 3].map(|n| (format!("n{n}.global"), address(n)));
        assert_eq!(found, expected.each_ref().map(|(name, at)| (name.as_str(), at.as_str())));
        let status = servers.json(2, &format!("{STATUS}?group=7")).await;
        assert_eq!((&status["Ready"], &status["ToleratedFailures"]), (&json!(true), &json!(1)));
        assert_eq!(status.get("HasGroups"), None);
        assert_eq!(servers.json(2, STATUS).await["HasGroups"], true);

        // The next leader can be selected by its address, and by its id in the cluster.
        let server = servers.hosts[2].raft().id().to_string();
        for target in [format!("address={}", address(2)), format!("id={server}")] {
            let uri = format!("/v1/operator/raft/transfer-leadership?group=7&{target}");
            let response = servers.request(1, Request::put(uri).body(Body::empty()).unwrap()).await;
            assert_eq!(response.status, 200, "{target}: {}", response.body);
        }
        let leader = servers.json(1, "/v1/status/leader?group=7").await;
        assert_eq!(leader, address(3));
    });
}

#[test]
fn requests_for_groups_are_rejected_with_a_reason() {
    with_servers(|servers| async move {
        let send = async |n: usize, method: &str, uri: &str| {
            let request = Request::builder().method(method).uri(uri).body(Body::empty()).unwrap();
            let response = servers.request(n, request).await;
            (response.status, response.body)
        };
        let elsewhere = "group 7 is on other servers: n1 (10.0.0.1:4647 api=n1:80), ";
        let placed = "the members of a group follow from its placement";
        let backup = "each group has its own backup";
        for (n, method, uri, status, text) in [
            (4, "GET", format!("{STATUS}?group=7"), 421, elsewhere),
            (1, "GET", format!("{STATUS}?group=8"), 404, "there is no group 8"),
            (1, "GET", format!("{STATUS}?group=x"), 400, "Expect a number for `group`"),
            (1, "GET", format!("{STATUS}?group=7&region=x"), 500, "No path to region"),
            (1, "DELETE", format!("/v1/operator/raft/peer?group=7&id={}", id(1)), 400, placed),
            (1, "PUT", "/v1/kontiki/membership?group=7".to_owned(), 400, placed),
            (1, "GET", SNAPSHOT.to_owned(), 400, backup),
            (1, "PUT", SNAPSHOT.to_owned(), 400, backup),
        ] {
            let (found, body) = send(n, method, &uri).await;
            assert_eq!(found, status, "{method} {uri}: {body}");
            assert!(body.contains(text), "{method} {uri}: {body}");
        }
        // These requests are public for a cluster with one group. The error would name the servers.
        for uri in [GROUPS, "/v1/status/leader?group=7", "/v1/metrics?group=7"] {
            let anonymous = response(&servers.api(4, acls()), get(uri)).await;
            assert_eq!((anonymous.status, anonymous.body.as_str()), (403, "Permission denied"));
        }
        // The console shows both lists with the same token.
        let viewer = TokenList::new(["management"]);
        viewer.replace([("viewer", Permission::NodeRead)]);
        let viewer = servers.api(4, Arc::new(viewer));
        for uri in [STATUS, GROUPS] {
            let request = Request::get(uri).header("X-Nomad-Token", "viewer");
            let found = response(&viewer, request.body(Body::empty()).unwrap()).await;
            assert_eq!(found.status, 200, "{uri}: {}", found.body);
        }
        let uri = format!("{SNAPSHOT}?group=7");
        let backup = servers.request(1, get(&uri)).await;
        assert_eq!(backup.status, 200, "{}", backup.body);
        let restore = Request::put(uri).body(backup.bytes.into()).unwrap();
        assert_eq!(servers.request(2, restore).await.status, 200);
    });
}

/// The servers tolerate a failure, but a group with two replicas does not.
#[test]
fn tolerated_failures_include_those_of_groups() {
    with_servers(|servers| async move {
        let tolerated = async || {
            let status = servers.json(1, STATUS).await["ToleratedFailures"].clone();
            let health = servers.json(1, "/v1/operator/autopilot/health").await;
            assert_eq!(health["FailureTolerance"], status);
            status
        };
        assert_eq!(tolerated().await, 1);
        let create = json!({ "ID": "3", "Kind": "empty", "Servers": ["n1", "n2"] });
        assert_eq!(servers.change(1, json!({ "Create": create })).await.status, 200);
        assert_eq!(tolerated().await, 0);
    });
}

#[test]
fn groups_with_problems_come_first() {
    with_servers(|servers| async move {
        let create = json!({ "ID": "3", "Kind": "empty", "Servers": ["n1"] });
        assert_eq!(servers.change(1, json!({ "Create": create })).await.status, 200);
        servers.sim.kill(2);
        servers.sim.kill(3);
        servers.pause(20).await;
        let list = servers.json(1, GROUPS).await;
        let groups = [0, 1].map(|at| &list["Groups"][at]);
        assert_eq!(groups.map(|group| group["ID"].as_str().unwrap()), ["7", "3"]);
        assert_eq!(groups[0]["Problem"], "waiting for a leader");
        assert_eq!(
            (&groups[1]["Problem"], &list["States"]["unavailable"]),
            (&Value::Null, &json!(1))
        );
    });
}

#[test]
fn survivor_names_the_failed_servers() {
    with_servers(|servers| async move {
        servers.sim.kill(2);
        servers.sim.kill(3);
        servers.pause(10).await;
        for uri in [STATUS.to_owned(), format!("{STATUS}?group=7")] {
            let status = servers.json(1, &uri).await;
            let all = status["Servers"].as_array().unwrap().iter();
            let failed = all.filter(|server| server["Responds"] == false);
            let failed = failed.inspect(|server| assert_eq!(server["RoundTripMs"], Value::Null));
            let mut names: Vec<_> = failed.map(|server| server["Name"].as_str().unwrap()).collect();
            names.sort_unstable();
            assert_eq!((names, &status["MajorityLost"]), (vec!["n2", "n3"], &json!(true)), "{uri}");
        }
    });
}

/// Otherwise, a request for one of many groups could change the only state of another service.
#[test]
fn server_with_one_group_has_no_others() {
    with_cluster(|cluster| async move {
        for (method, uri, status) in [
            ("GET", format!("{CONFIGURATION}?group=0"), 200),
            ("GET", format!("{CONFIGURATION}?group=7"), 404),
            ("PUT", format!("{SNAPSHOT}?group=7"), 404),
            ("GET", GROUPS.to_owned(), 404),
            ("DELETE", GROUPS.to_owned(), 405),
        ] {
            let found = cluster.request(1, method, &uri).await;
            assert_eq!(found.status, status, "{method} {uri}: {}", found.body);
        }
        assert!(!cluster.request(1, "GET", STATUS).await.body.contains("HasGroups"));
    });
}

/// An exporter would need a gigabyte for the durations of 1,000 groups.
#[test]
fn groups_share_their_metrics() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let run = || with_servers(|servers| async move { servers.pause(15).await });
    metrics::with_local_recorder(&recorder, run);
    let text = recorder.handle().render();
    assert!(text.contains("raft_groups{node=\"n1\"} 1\n"), "{text}");
    assert!(text.contains("raft_groups{node=\"n4\"} 0\n"), "{text}");
    assert!(text.contains("raft_isReady{node=\"n1\",group=\"0\"} "), "{text}");
    let has = |name: &str, group: &str| {
        let is_shown = |line: &str| line.starts_with(name) && line.contains(group);
        text.lines().any(is_shown)
    };
    assert!(has("raft_commitTime_count{", "group=\"all\""), "{text}");
    assert!(!has("raft_isReady{", "group=\"all\"") && !has("raft_", "group=\"7\""), "{text}");
}

#[test]
fn host_stays_ready_while_it_opens_a_new_group() {
    with_servers(|servers| async move {
        let (api, host) = (servers.api(1, acls()), &servers.hosts[0]);
        let (process, own) = (servers.sim.process(1), [host.raft().id()]);
        let probing = async {
            loop {
                assert_eq!(response(&api, get("/ready")).await.status, 200);
                process.timer(process.now() + Duration::from_micros(100)).await;
            }
        };
        select(pin!(probing), pin!(host.create_on(GroupId(8), "empty", &own))).await;
        host.clone().shutdown().await.unwrap();
        assert_eq!(response(&api, get("/live")).await.status, 503);
    });
}

struct SlowToLoad(Arc<SimProcess>);

#[async_trait]
impl StateMachine for SlowToLoad {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        typed::machine(Nothing).0.snapshot().await
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        self.0.timer(self.0.now() + Duration::from_secs(10)).await;
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

/// Otherwise, a rolling restart would stop the next server too early.
#[test]
fn host_is_ready_only_after_it_has_opened_its_groups() {
    in_sim(|sim| async move {
        let start = || {
            let builder = Host::builder(sim.process(1)).data_dir("data").single_server();
            let builder = builder.store_config(FileStoreConfig { segment_bytes: 1 << 20 });
            let process = sim.process(1);
            let open = move |_, _| Box::new(SlowToLoad(process.clone())) as Box<dyn StateMachine>;
            let kind = Kind::state_machine("empty", open).replicas(1);
            builder.transport(Tcp::listen(address(1))).kind(kind).start()
        };
        let killed = start().await.unwrap();
        killed.ready(Duration::from_secs(60)).await.unwrap();
        killed.create(GroupId(7), "empty").await.unwrap();
        sim.kill(1);
        let host = start().await.unwrap();
        let api = OperatorApi::for_host(host.clone(), acls(), ApiConfig::default());
        host.raft().ready(Duration::from_secs(60)).await.unwrap();
        let early = response(&api, get("/ready")).await;
        assert_eq!((early.status, &*early.body), (503, "opening the groups of this server\n"));
        host.raft().wait_until(Duration::from_secs(20), |_| false).await.unwrap_err();
        assert_eq!(response(&api, get("/ready")).await.status, 200);
    });
}
