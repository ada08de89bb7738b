//! A new cluster is ready only with its usual version, unless that version cannot become active.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use http::StatusCode;
use kontiki::host::Kind;
use kontiki::http::{Body, Handler as _};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::{Change, GroupId, Health, Node, Status};

use crate::harness::address;
use crate::machines::{LIMIT, Machines, SECOND, other_than, run, run_with_seed};
use crate::time::{Keys, expired, set};

#[test]
fn ttl_survives_the_loss_of_any_server_right_after_ready() {
    for victim in 1..=3 {
        run_with_seed(victim, |machines| async move {
            let nodes = start_founders(&machines).await;
            nodes[0].ready(LIMIT).await.unwrap();
            machines.sim.kill(victim);

            let survivor = other_than(&nodes, victim);
            set(survivor, "key", SECOND).await;
            expired(survivor, "key").await;
            assert_eq!(survivor.status().pending_expiry, None);
        });
    }
}

#[test]
fn ttl_survives_the_loss_of_a_server_right_after_the_readiness_probe() {
    run(|machines| async move {
        let nodes = start_founders(&machines).await;
        while get(&nodes[0], "/ready").await.status() != StatusCode::OK {
            machines.pause(MILLISECOND).await;
        }
        machines.sim.kill(3);

        set(&nodes[0], "key", SECOND).await;
        expired(&nodes[0], "key").await;
    });
}

#[test]
fn ttl_of_a_group_survives_the_loss_of_a_server_right_after_ready() {
    run(|machines| async move {
        let start = async |n| {
            let builder = machines
                .host_builder(n)
                .kind(Kind::new("keys", |_| Keys::default()))
                .cluster((1..=3).map(address));
            builder.start().await.unwrap()
        };
        let hosts = join_all((1..=3).map(start)).await;
        hosts[0].ready(LIMIT).await.unwrap();
        hosts[0].create(GroupId(1), "keys").await.unwrap();
        machines.sim.kill(3);
        machines.pause(10 * SECOND).await;

        let node = hosts[0].node::<Keys>(GroupId(1)).unwrap();
        set(&node, "key", SECOND).await;
        expired(&node, "key").await;
    });
}

#[test]
fn dead_founder_delays_ready_once_and_is_named_until_it_returns() {
    run(|machines| async move {
        let nodes = lose_third_founder(&machines).await;
        let began = machines.sim.elapsed();
        nodes[0].ready(LIMIT).await.unwrap();
        let waited = machines.sim.elapsed() - began;
        assert!(waited < 6 * SECOND, "{waited:?}");

        let began = machines.sim.elapsed();
        nodes[0].ready(LIMIT).await.unwrap();
        assert!(machines.sim.elapsed() - began < SECOND / 10);
        assert_eq!(get(&nodes[0], "/ready").await.status(), StatusCode::OK);

        let reason = nodes[0].status().pending_expiry.unwrap();
        assert!(reason.ends_with("start or remove server-3"), "{reason}");
        let body = get(&nodes[0], "/v1/kontiki/status").await.into_body();
        let status = body.collect(1 << 20).await.unwrap();
        let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
        assert_eq!(status["PendingExpiry"], reason);

        set(&nodes[0], "key", SECOND).await;
        let _returned = machines.member(3, Keys::default()).start().await.unwrap();
        expired(&nodes[0], "key").await;
        assert_eq!(nodes[0].status().pending_expiry, None);
    });
}

#[test]
fn timeout_of_ready_during_the_wait_for_a_dead_founder_is_no_error() {
    run(|machines| async move {
        let nodes = lose_third_founder(&machines).await;
        nodes[0].read(|_| ()).await.unwrap();

        let began = machines.sim.elapsed();
        nodes[0].ready(SECOND / 2).await.unwrap();
        assert_eq!(machines.sim.elapsed() - began, SECOND / 2);
    });
}

#[test]
fn ready_fails_if_the_quorum_is_lost_during_the_wait_for_a_dead_founder() {
    run(|machines| async move {
        let nodes = lose_third_founder(&machines).await;
        nodes[0].read(|_| ()).await.unwrap();

        let lose_quorum = async {
            machines.pause(SECOND / 10).await;
            machines.sim.kill(2);
        };
        let (ready, ()) = join(nodes[0].ready(10 * SECOND), lose_quorum).await;
        let health = ready.unwrap_err().health;
        assert!(matches!(health, Health::NoLeader { .. }), "{health:?}");
    });
}

#[test]
fn pinned_version_does_not_delay_ready_and_is_named_until_its_release() {
    run(|machines| async move {
        let nodes = lose_third_founder(&machines).await;
        nodes[0].read(|_| ()).await.unwrap();
        nodes[0].raft().change_membership(Change::HoldVersion(true)).await.unwrap();

        let returned = machines.member(3, Keys::default()).start().await.unwrap();
        let is_pinned = |status: &Status| status.membership.is_version_held();
        returned.raft().wait_until(LIMIT, is_pinned).await.unwrap();
        let began = machines.sim.elapsed();
        returned.ready(LIMIT).await.unwrap();
        assert!(machines.sim.elapsed() - began < SECOND);
        let reason = returned.status().pending_expiry.unwrap();
        assert!(reason.contains("pinned to data version 1"), "{reason}");

        set(&nodes[0], "key", SECOND).await;
        nodes[0].raft().change_membership(Change::HoldVersion(false)).await.unwrap();
        expired(&nodes[0], "key").await;
    });
}

#[test]
fn older_founder_does_not_delay_ready_and_is_named() {
    for old_version in [1, 2] {
        run(|machines| async move {
            let mut nodes = Vec::new();
            for n in 1..=2 {
                nodes.push(machines.member(n, Keys::default()).start().await.unwrap());
            }
            let old = machines.member(3, Keys::default());
            let old = old.configure(|config| config.kontiki_version = old_version);
            let _old = old.start().await.unwrap();

            nodes[0].read(|_| ()).await.unwrap();
            let began = machines.sim.elapsed();
            nodes[0].ready(LIMIT).await.unwrap();
            assert!(machines.sim.elapsed() - began < SECOND);
            let reason = nodes[0].status().pending_expiry.unwrap();
            assert!(reason.ends_with("upgrade server-3"), "{reason}");
        });
    }
}

/// Starts three servers, and does not wait for their cluster.
async fn start_founders(machines: &Machines) -> Vec<Node<Keys>> {
    let start = async |n| machines.member(n, Keys::default()).start().await.unwrap();
    join_all((1..=3).map(start)).await
}

/// Forms a cluster, and kills its third server before that server has announced its version.
/// Returns the other two.
async fn lose_third_founder(machines: &Machines) -> Vec<Node<Keys>> {
    let mut nodes = start_founders(machines).await;
    while nodes.iter().any(|node| node.status().cluster.is_nil()) {
        machines.pause(MILLISECOND).await;
    }
    machines.sim.kill(3);
    nodes.truncate(2);
    nodes
}

async fn get(node: &Node<Keys>, path: &str) -> http::Response<Body> {
    let everyone = Arc::new(AllowAll::new());
    let api = OperatorApi::new(node.raft().clone(), everyone, ApiConfig::default());
    api.handle(http::Request::get(path).body(Body::empty()).unwrap()).await
}

const MILLISECOND: Duration = Duration::from_millis(1);
