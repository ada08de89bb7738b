//! Whether a server may be stopped, and what the API says after a restart and about a pair.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use http::Request;
use kontiki::host::{Host, Kind};
use kontiki::http::Body;
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::Sim;
use kontiki::storage::FileStoreConfig;
use kontiki::witness::MemoryWitness;
use kontiki::{Builder, Change, GroupId, Node, Raft, WitnessStatus};
use kontiki_transport_tcp::Tcp;
use serde_json::{Value, json};

use super::{Nothing, acls, address, get, id, response, with_cluster};

const LIMIT: Duration = Duration::from_secs(100);
const MAY_STOP: &str = "/v1/kontiki/may-stop";
const STORE: FileStoreConfig = FileStoreConfig { segment_bytes: 1 << 20 };

pub(super) fn api(raft: &Raft) -> OperatorApi {
    OperatorApi::new(raft.clone(), Arc::new(AllowAll::new()), ApiConfig::default())
}

pub(super) async fn json(api: &OperatorApi, uri: &str) -> (u16, Value) {
    let found = response(api, get(uri)).await;
    (found.status, serde_json::from_str(&found.body).unwrap())
}

pub(super) fn run<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Sim) -> F) {
    let sim = Sim::new(5);
    sim.run_until(10 * LIMIT, test(sim.clone())).unwrap();
}

pub(super) async fn pause(sim: &Sim, ms: u64) {
    let process = sim.process(0);
    process.timer(process.now() + Duration::from_millis(ms)).await;
}

#[test]
fn status_says_whether_waiting_can_help() {
    with_cluster(|cluster| async move {
        let verdict = async |query: &str| {
            let (status, body) = json(&api(&cluster.rafts[1]), &format!("{MAY_STOP}{query}")).await;
            assert_eq!(body["MayStop"], status == 200);
            (status, body["Reason"].clone())
        };
        assert_eq!(verdict("").await, (200, Value::Null));
        assert_eq!(cluster.request_as(2, "GET", MAY_STOP, acls(), &[]).await.status, 403);
        for wait in ["soon", "-1s"] {
            let uri = format!("{MAY_STOP}?wait={wait}");
            assert_eq!(cluster.request(2, "GET", &uri).await.status, 400);
        }
        cluster.network.isolate(&address(3));
        let began = cluster.process.now();
        assert_eq!(verdict("?wait=20s").await, (503, json!("silent")));
        assert!(cluster.process.now() >= began + Duration::from_secs(20));
        cluster.rafts[0].change_membership(Change::Remove(id(3))).await.unwrap();
        assert_eq!(verdict("?wait=1h").await, (409, json!("no-redundancy")));
    });
}

fn of_pair(sim: &Sim, n: u64, store: &MemoryWitness) -> Builder<Node<Nothing>> {
    let builder = Node::builder(sim.process(n), Nothing).data_dir("data").store_config(STORE);
    let builder = builder.transport(Tcp::listen(address(n))).cluster([1, 2].map(address));
    builder.name(format!("n{n}")).witness(store.clone()).exactly_once()
}

#[test]
fn pair_names_the_right_command_and_hides_no_missing_entries() {
    run(|sim| async move {
        let store = MemoryWitness::new();
        let nodes = join_all([1, 2].map(|n| of_pair(&sim, n, &store).start())).await;
        let first = nodes[0].as_ref().unwrap();
        first.ready(LIMIT).await.unwrap();
        first.may_stop(LIMIT).await.unwrap();
        let remove = Request::delete(format!("/v1/operator/raft/peer?address={}", address(2)));
        let refused = response(&api(first.raft()), remove.body(Body::empty()).unwrap()).await;
        let command = format!("--with-peer {}`", nodes[1].as_ref().unwrap().raft().id());
        assert!(refused.status == 409 && refused.body.ends_with(&command), "{}", refused.body);

        first.raft().transfer_leadership(first.raft().id()).await.unwrap();
        sim.kill(2);
        pause(&sim, 5_000).await;
        first.propose(&()).await.unwrap();
        let (_, status) = json(&api(first.raft()), "/v1/kontiki/status").await;
        assert_eq!((&status["HasWitness"], &status["Ready"]), (&json!(true), &json!(true)));
        for text in ["(added the witness)\"", "\"the server n2 does not respond\""] {
            assert!(status["Events"].to_string().contains(text), "{}", status["Events"]);
        }

        sim.kill(1);
        let second = of_pair(&sim, 2, &store).start().await.unwrap();
        pause(&sim, 10_000).await;
        assert!(matches!(second.status().witness, Some(WitnessStatus::Waits { .. })));
        let (_, status) = json(&api(second.raft()), "/v1/kontiki/status").await;
        let servers = status["Servers"].as_array().unwrap();
        assert!(servers.iter().all(|server| server["MissingEntries"].is_null()), "{servers:?}");
    });
}

async fn start_host(sim: &Sim, n: u64) -> Host {
    let builder = Host::builder(sim.process(n)).data_dir("data").store_config(STORE);
    let builder = builder.transport(Tcp::listen(address(n))).cluster((1..=3).map(address));
    builder.kind(Kind::new("empty", |_| Nothing)).exactly_once().start().await.unwrap()
}

#[test]
fn restarted_host_waits_for_its_groups_except_those_without_a_quorum() {
    run(|sim| async move {
        let hosts = join_all((1..=3).map(|n| start_host(&sim, n))).await;
        hosts[0].ready(LIMIT).await.unwrap();
        let ids: Vec<_> = hosts.iter().map(|host| host.raft().id()).collect();
        hosts[0].create_on(GroupId(7), "empty", &ids).await.unwrap();
        hosts[0].create_on(GroupId(8), "empty", &ids[1..]).await.unwrap();
        pause(&sim, 5_000).await;
        sim.kill(3);
        let group = hosts[0].node::<Nothing>(GroupId(7)).unwrap();
        for _ in 0..20 {
            group.propose(&()).await.unwrap();
        }
        // Group 8 loses its quorum for good.
        sim.kill(2);
        let commit = group.status().commit;

        let third = start_host(&sim, 3).await;
        let tokens = Arc::new(AllowAll::new());
        let api = OperatorApi::for_host(third.clone(), tokens, ApiConfig::default());
        let mut reasons = Vec::new();
        while reasons.last().is_none_or(|last| last != "ready\n") {
            pause(&sim, 1).await;
            reasons.push(response(&api, get("/ready")).await.body);
            reasons.dedup();
        }
        assert!(third.group(GroupId(7)).unwrap().status().applied >= commit, "{reasons:?}");
        assert!(reasons.iter().any(|one| one.starts_with("group 8 is catching")), "{reasons:?}");
        let (status, body) = json(&api, MAY_STOP).await;
        assert_eq!((status, &body["Group"]), (409, &json!("8")), "{body}");
    });
}

#[test]
fn server_of_a_pair_can_be_asked_about_its_partner() {
    run(|sim| async move {
        let store = MemoryWitness::new();
        let nodes = join_all([1, 2].map(|n| of_pair(&sim, n, &store).start())).await;
        let first = nodes[0].as_ref().unwrap();
        first.ready(LIMIT).await.unwrap();
        let api = api(first.raft());
        let ask = async |query| response(&api, get(&format!("{MAY_STOP}-server?{query}"))).await;
        first.may_stop(LIMIT).await.unwrap();
        assert_eq!(ask("server=n2").await.status, 200);
        sim.kill(2);
        pause(&sim, 10_000).await;
        for (query, status) in
            [("server=n2", 200), ("server=n1", 503), ("server=n3", 400), ("", 400)]
        {
            assert_eq!(ask(query).await.status, status, "{query}");
        }
    });
}

/// Returns five hosts, of which the first three have a group.
async fn five_hosts(sim: &Sim) -> Vec<Host> {
    let hosts = join_all((1..=5).map(async |n| {
        let builder = Host::builder(sim.process(n)).data_dir("data").store_config(STORE);
        let builder = builder.transport(Tcp::listen(address(n))).cluster((1..=5).map(address));
        builder.name(format!("n{n}")).kind(Kind::new("empty", |_| Nothing)).start().await.unwrap()
    }));
    let hosts = hosts.await;
    pause(sim, 10_000).await;
    let ids: Vec<_> = hosts.iter().map(|host| host.raft().id()).collect();
    hosts[0].create_on(GroupId(7), "empty", &ids[..3]).await.unwrap();
    pause(sim, 10_000).await;
    hosts
}

#[test]
fn host_can_be_asked_about_another_one_also_without_a_replica_of_its_groups() {
    run(|sim| async move {
        let hosts = five_hosts(&sim).await;
        sim.kill(3);
        pause(&sim, 5_000).await;
        for host in [hosts[0].clone(), hosts[4].clone()] {
            let api = OperatorApi::for_host(host, Arc::new(AllowAll::new()), ApiConfig::default());
            let ask = async |name| json(&api, &format!("{MAY_STOP}-server?server={name}")).await;
            assert_eq!((ask("n3").await.0, ask("n4").await.0), (200, 200));
            let (status, body) = ask("n2").await;
            assert_eq!((status, &body["Group"]), (503, &json!("7")));
            assert!(body["Text"].as_str().unwrap().ends_with("do not respond: n3"), "{body}");
        }
    });
}

#[test]
fn host_is_not_ready_while_a_group_waits_for_its_disk() {
    run(|sim| async move {
        let hosts = five_hosts(&sim).await;
        sim.process(3).files("data/log").set_stalled(true);
        hosts[0].node::<Nothing>(GroupId(7)).unwrap().propose(&()).await.unwrap();
        pause(&sim, 5_000).await;
        assert_eq!(response(&api(hosts[2].raft()), get("/ready")).await.status, 503);
    });
}
