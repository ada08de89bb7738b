use std::sync::Arc;
use std::time::Duration;

use http::Request;
use kontiki::http::Body;
use kontiki::operator::{AllowAll, ApiConfig};
use kontiki::runtime::Runtime as _;
use kontiki::{Change, Member, RaftRole};
use kontiki_transport_memory::Faults;

use super::{Cluster, acls, address, get, id, response, with_cluster};

const CONFIGURATION: &str = "/v1/operator/raft/configuration";

/// Adds member 5 while server 2 is isolated. Afterwards, server 2 is connected but has not applied
/// the change yet.
async fn add_member_unseen_by_server_2(cluster: &Cluster) {
    cluster.network.isolate(&address(2));
    let fifth = Change::Add(Member::learner(id(5), address(5)).with_name("n5"));
    cluster.rafts[0].change_membership(fifth).await.unwrap();
    let known = |n: usize| cluster.rafts[n].status().membership.member(id(5)).is_some();
    assert!(known(0) && !known(1), "server 2 lags behind");
    cluster.network.heal();
    assert_eq!(cluster.rafts[1].status().leader, Some(id(1)), "server 2 still knows the leader");
}

#[test]
fn lagging_server_reads_from_the_leader_first() {
    with_cluster(|cluster| async move {
        add_member_unseen_by_server_2(&cluster).await;
        let uri = format!("/v1/operator/raft/peer?id={}", id(5));
        let removed = cluster.request(2, "DELETE", &uri).await;
        assert_eq!((removed.status, &*removed.body), (200, ""));
    });
    with_cluster(|cluster| async move {
        add_member_unseen_by_server_2(&cluster).await;
        let uri = format!("/v1/operator/raft/transfer-leadership?address={}", address(5));
        let rejected = cluster.request(2, "PUT", &uri).await;
        assert_eq!(rejected.body, format!("server \"{}\" is not a voter", id(5)));
    });
    with_cluster(|cluster| async move {
        add_member_unseen_by_server_2(&cluster).await;
        assert!(cluster.request(2, "GET", "/v1/status/peers").await.body.contains(&address(5)));
        assert_caught_up(&cluster).await;
    });
}

async fn assert_caught_up(cluster: &Cluster) {
    let stale = cluster.request(2, "GET", "/v1/status/peers?stale").await;
    assert!(stale.body.contains(&address(5)), "{}", stale.body);
}

#[test]
fn request_waits_for_a_leader() {
    with_cluster(|cluster| async move {
        (1..=3).for_each(|n| cluster.network.isolate(&address(n)));
        cluster.pause(10_000).await;
        let began = cluster.process.now();
        let (network, process) = (cluster.network.clone(), cluster.process.clone());
        cluster.process.spawn(Box::pin(async move {
            process.timer(process.now() + Duration::from_secs(2)).await;
            network.heal();
        }));
        assert_eq!(cluster.request(2, "GET", CONFIGURATION).await.status, 200);
        let waited = cluster.process.now() - began;
        assert!((2_000..5_000).contains(&waited.as_millis()), "{waited:?}");
    });
}

#[test]
fn new_leader_reports_that_it_is_not_ready() {
    with_cluster(|cluster| async move {
        let delay = Duration::from_millis(200)..Duration::from_millis(201);
        cluster.network.set_faults(Faults { delay, ..Faults::default() });
        cluster.network.isolate(&address(1));
        let new = loop {
            let leads = |n: &usize| {
                let status = cluster.rafts[*n].status();
                status.role == RaftRole::Leader && !status.can_serve
            };
            match [1, 2].into_iter().find(leads) {
                Some(new) => break new,
                None => cluster.pause(10).await,
            }
        };
        let mut config = ApiConfig::default();
        config.leader_wait_timeout = Duration::from_millis(20);
        let api = cluster.api(new + 1, acls(), config);
        let rejected = response(&api, get(CONFIGURATION)).await;
        let text = "Not ready to serve consistent reads";
        assert_eq!((rejected.status, &*rejected.body), (500, text));
    });
}

#[test]
fn lagging_follower_reports_that_it_is_not_ready() {
    with_cluster(|cluster| async move {
        let delay = Duration::from_millis(200)..Duration::from_millis(201);
        cluster.network.set_faults(Faults { delay, ..Faults::default() });
        let mut config = ApiConfig::default();
        config.leader_wait_timeout = Duration::from_millis(100);
        let api = cluster.api(2, Arc::new(AllowAll::new()), config);
        let rejected = response(&api, get(CONFIGURATION)).await;
        let text = "Not ready to serve consistent reads";
        assert_eq!((rejected.status, &*rejected.body), (500, text));
    });
}

/// The transfer continues after the response and may still succeed.
#[test]
fn transfer_has_an_unknown_outcome_at_the_deadline() {
    with_cluster(|cluster| async move {
        let delay = Duration::from_millis(200)..Duration::from_millis(201);
        cluster.network.set_faults(Faults { delay, ..Faults::default() });
        let mut config = ApiConfig::default();
        config.leader_wait_timeout = Duration::from_millis(800);
        let api = cluster.api(1, Arc::new(AllowAll::new()), config);
        let uri = format!("/v1/operator/raft/transfer-leadership?id={}", id(3));
        let request = Request::put(uri).body(Body::empty()).unwrap();
        let response = response(&api, request).await;
        let text = "the outcome of the leadership transfer is unknown";
        assert!(response.status == 500 && response.body.ends_with(text), "{}", response.body);
        cluster.pause(2_000).await;
        assert_eq!(cluster.rafts[0].status().leader, Some(id(3)));
    });
}

#[test]
fn stopped_node_responds_at_once() {
    with_cluster(|cluster| async move {
        cluster.rafts[1].clone().shutdown().await.unwrap();
        let began = cluster.process.now();
        for (method, uri) in [
            ("GET", CONFIGURATION.to_owned()),
            ("DELETE", format!("/v1/operator/raft/peer?id={}", id(4))),
            ("PUT", format!("/v1/operator/raft/transfer-leadership?id={}", id(1))),
        ] {
            let rejected = cluster.request(2, method, &uri).await;
            assert_eq!((rejected.status, &*rejected.body), (500, "raft is already shutdown"));
        }
        assert_eq!(cluster.process.now(), began);
    });
}

#[test]
fn removed_server_responds_at_once() {
    with_cluster(|cluster| async move {
        let change = Change::Remove(id(3));
        cluster.rafts[0].change_membership(change).await.unwrap();
        while cluster.rafts[2].status().removed.is_none() {
            cluster.pause(10).await;
        }
        let began = cluster.process.now();
        for (method, uri) in [
            ("GET", CONFIGURATION.to_owned()),
            ("GET", format!("{CONFIGURATION}?stale")),
            ("DELETE", format!("/v1/operator/raft/peer?id={}", id(4))),
            ("PUT", format!("/v1/operator/raft/transfer-leadership?id={}", id(1))),
        ] {
            let rejected = cluster.request(3, method, &uri).await;
            assert_eq!(rejected.status, 500);
            let text = "this server was removed from the cluster by log entry ";
            assert!(rejected.body.starts_with(text), "{}", rejected.body);
        }
        assert_eq!(cluster.process.now(), began);
    });
}

#[test]
fn removal_that_only_the_leader_knows_is_an_error() {
    with_cluster(|cluster| async move {
        let delay = Duration::from_millis(100);
        cluster.network.set_faults(Faults { delay: delay..delay, ..Faults::default() });
        let uri = format!("/v1/operator/raft/peer?address={}", address(3));
        let lose_leader = async {
            while cluster.rafts[0].status().membership.member(id(3)).is_some() {
                cluster.pause(10).await;
            }
            cluster.network.isolate(&address(1));
        };
        let (response, ()) =
            futures::future::join(cluster.request(1, "DELETE", &uri), lose_leader).await;
        assert_eq!(response.status, 500);
        assert!(response.body.contains("do not delete a removed server yet"), "{}", response.body);
        cluster.network.heal();
        cluster.pause(10_000).await;
        let repeated = cluster.request(2, "DELETE", &uri).await;
        assert!(repeated.body.contains("was not found"), "{}", repeated.body);
    });
}
