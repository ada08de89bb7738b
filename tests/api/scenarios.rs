//! Situations that have caused problems in practice, in virtual time.

use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::time::Duration;

use kontiki::{Change, Config, RaftRole, Role};
use kontiki_transport_memory::Faults;

use crate::harness::{Cluster, address, id, member, on_sim_with_seed, seeds};

fn set_round_trip(cluster: &Cluster, ms: u64) {
    let delay = Duration::from_millis(ms / 2)..Duration::from_millis(ms / 2 + 1);
    cluster.network.set_faults(Faults { loss: 0.0, duplication: 0.0, delay });
}

/// With default settings, slow links and idle times cause neither elections nor rejected commands.
#[test]
fn cluster_is_stable_on_slow_links() {
    for seed in seeds(3) {
        on_sim_with_seed(seed, |mut cluster| {
            Box::pin(async move {
                cluster.config = Config::default();
                let leader = cluster.form(3).await;
                for round_trip in [20, 60, 100, 200] {
                    set_round_trip(&cluster, round_trip);
                    let term = cluster.raft(leader).status().term;
                    let end = cluster.runtime.now() + Duration::from_secs(600);
                    while cluster.runtime.now() < end {
                        for n in 1..=3 {
                            cluster.write(n, "x").await;
                        }
                        cluster.pause(cluster.runtime.random() % 30_000).await;
                    }
                    assert_eq!(cluster.raft(leader).status().term, term, "{round_trip} ms");
                }
            })
        });
    }
}

/// No call is necessary to complete the change.
#[test]
fn joint_configuration_ends_after_leader_failure() {
    for seed in seeds(20) {
        on_sim_with_seed(seed, |mut cluster| {
            Box::pin(async move {
                set_round_trip(&cluster, 10);
                let leader = cluster.form(5).await;
                let others = cluster.others(leader);
                let raft = cluster.raft(leader);
                cluster.config.role = Role::Learner;
                cluster.start(6).await;
                cluster.raft(6).join(&[address(leader)]).await.unwrap();
                cluster.write(6, "x").await;
                cluster.pause(1_000).await;
                let change = Change::Replace { old: id(others[0]), new: member(6) };
                cluster.spawn(async move {
                    // The outcome is unknown, because the leader fails.
                    let _ = raft.change_membership(change).await;
                });
                let is_joint = |c: &Cluster| c.raft(leader).status().membership.is_joint();
                while !is_joint(&cluster) {
                    cluster.pause(1).await;
                }
                cluster.network.isolate(&address(leader));
                let has_left = |cluster: &Cluster| {
                    let mut status = others[1..].iter().map(|&n| cluster.raft(n).status());
                    status.all(|status| status.leader.is_some() && !status.membership.is_joint())
                };
                cluster.until("the others have left the joint configuration", has_left).await;
                cluster.write(others[1], "x").await;
            })
        });
    }
}

/// One of five servers reaches all others, which reach only this one. It can replace the old leader
/// only after that has stepped down.
#[test]
fn partially_isolated_leader_is_replaced() {
    static TIMEOUTS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    const SEEDS: RangeInclusive<u64> = 1..=51;
    for seed in SEEDS {
        on_sim_with_seed(seed, |mut cluster| {
            Box::pin(async move {
                set_round_trip(&cluster, 2);
                let old = cluster.form(5).await;
                let others = cluster.others(old);
                let isolated = [&others[1..], &[old]].concat();
                for (count, &a) in isolated.iter().enumerate() {
                    for &b in &isolated[..count] {
                        cluster.network.partition(&address(a), &address(b));
                    }
                }
                let began = cluster.runtime.now();
                let is_replaced = |cluster: &Cluster| {
                    let mut status = others.iter().map(|&n| cluster.raft(n).status());
                    status.any(|status| status.role == RaftRole::Leader && status.can_serve)
                };
                cluster.until("a new leader has committed an entry", is_replaced).await;
                let time = cluster.runtime.now() - began;
                let timeouts = time.as_millis() / cluster.config.election_timeout.as_millis();
                TIMEOUTS.lock().unwrap().push(timeouts as u32);
            })
        });
    }
    let mut timeouts = TIMEOUTS.lock().unwrap().clone();
    timeouts.sort_unstable();
    assert!(timeouts[timeouts.len() / 2] < 4 && timeouts.iter().all(|n| *n < 10), "{timeouts:?}");
}
