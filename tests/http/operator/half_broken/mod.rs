//! Servers that are half alive: what the checks permit, what the API reports, and who leads.

use std::time::Duration;

use http::Request;
use kontiki::http::Body;
use kontiki::{Change, Health, MayStopError, MembershipError};
use serde_json::{Value, json};

mod cluster;

use self::cluster::{Cluster, FOREVER, Faults, run};
use super::stops::api;
use super::{address, cleanup, id, response};

const NOW: Duration = Duration::ZERO;

/// Checks that no tool counts server 3, and that an operator can still deal with it.
async fn check_third_does_not_count(cluster: &Cluster, problem: &str) {
    for n in [1, 2] {
        let error = cluster.raft(n).may_stop(Duration::from_secs(3)).await.unwrap_err();
        assert!(error.to_string().contains("n3"), "{error}");
        let removed = cluster.raft(1).change_membership(Change::Remove(id(n))).await;
        assert_eq!(removed, Err(MembershipError::WouldLoseQuorum { unreachable: id(3) }));
        let status = cluster.get(n, "status").await;
        assert_eq!(status["Servers"][2]["Problem"], problem);
        assert_eq!((&status["ToleratedFailures"], &status["Outage"]), (&json!(0), &Value::Null));
        assert_eq!(cluster.get(n, "may-stop-server?server=n3").await["MayStop"], true);
    }
    cluster.raft(2).change_membership(Change::Remove(id(3))).await.unwrap();
    assert!(cluster.write(2).await);
}

#[test]
fn follower_that_receives_nothing_does_not_count() {
    run(3, async |cluster| {
        cluster.set(&[1, 2], |it| it.blocked = vec![3]);
        cluster.pause(5_000).await;
        assert_eq!(cluster.raft(1).status().silent, [id(3)]);
        check_third_does_not_count(&cluster, "does not respond").await;
    });
}

#[test]
fn follower_with_a_broken_disk_or_state_machine_does_not_count() {
    let check = |fault: fn(&mut Faults), problem: &'static str| {
        run(3, async move |cluster| {
            cluster.set(&[3], fault);
            cluster.load(1);
            cluster.pause(12_000).await;
            assert_eq!(cluster.ready_probes(3).await, 0, "{problem}");
            check_third_does_not_count(&cluster, problem).await;
        });
    };
    check(|it| it.fsync_ms = FOREVER, "has a disk that does not respond");
    check(|it| it.fsync_ms = 4_000, "has a disk that is much slower than the others");
    check(|it| it.is_full = true, "has a full disk");
    check(|it| it.apply_ms = FOREVER, "has a state machine that hangs or is catching up");
}

#[test]
fn each_check_finds_a_hung_disk_in_an_idle_cluster() {
    for check in ["may-stop", "remove", "status"] {
        run(3, async move |cluster| {
            cluster.set(&[3], |it| it.fsync_ms = FOREVER);
            let raft = cluster.raft(2);
            match check {
                "may-stop" => assert_eq!(cluster.get(2, check).await["Reason"], "not-working"),
                "status" => assert_eq!(cluster.get(2, check).await["ToleratedFailures"], 0),
                _ => assert_eq!(
                    raft.change_membership(Change::Remove(id(2))).await,
                    Err(MembershipError::WouldLoseQuorum { unreachable: id(3) })
                ),
            }
            cluster.pause(2_000).await;
            assert!(matches!(cluster.health(3), Health::DiskStalled { .. }));
            cluster.set(&[3], |it| it.fsync_ms = 0);
            cluster.pause(6_000).await;
            assert_eq!((cluster.health(3), raft.may_stop(NOW).await), (Health::Ready, Ok(())));
        });
    }
}

#[test]
fn status_names_the_cause_while_nothing_can_commit() {
    run(3, async |cluster| {
        cluster.set(&[3], |it| it.fsync_ms = FOREVER);
        cluster.sim.kill(2);
        let text = "nothing can commit: n2 does not respond; n3 has a disk that does not respond";
        assert_eq!(cluster.get(1, "status").await["Outage"], text, "without commands");
        assert!(!cluster.write(1).await);
        assert_eq!(cluster.get(1, "status").await["Outage"], text);
    });
}

#[test]
fn leader_must_stay_while_the_followers_do_not_reach_each_other() {
    run(3, async |cluster| {
        cluster.set(&[2], |it| it.blocked = vec![3]);
        let apart = MayStopError::NotConnected { servers: vec!["n3".to_owned()] };
        assert_eq!(cluster.raft(1).may_stop(NOW).await, Err(apart));
        assert_eq!(cluster.get(2, "may-stop-server?server=n1").await["Reason"], "not-connected");
        let removed = cluster.raft(1).change_membership(Change::Remove(id(1))).await;
        assert_eq!(removed, Err(MembershipError::WouldLoseQuorum { unreachable: id(3) }));
        assert!(cluster.raft(1).status().can_serve);
        assert_eq!(cluster.raft(2).may_stop(NOW).await, Ok(()));
        cluster.set(&[2], |it| it.blocked.clear());
        assert_eq!(cluster.raft(1).may_stop(NOW).await, Ok(()));
    });
}

#[test]
fn follower_that_cannot_send_stays_unready_under_a_new_leader() {
    run(3, async |cluster| {
        cluster.set(&[3], |it| it.blocked = vec![1, 2]);
        cluster.pause(3_000).await;
        assert_eq!(cluster.health(3), Health::LeaderUnreachable);
        assert!(cluster.get(3, "status").await["Outage"].is_string());
        cluster.raft(1).transfer_leadership(id(2)).await.unwrap();
        assert_eq!(cluster.ready_probes(3).await, 0);
        cluster.set(&[3], |it| it.blocked.clear());
        cluster.pause(5_000).await;
        assert_eq!(cluster.ready_probes(3).await, 200);
    });
}

#[test]
fn follower_does_not_call_its_leader_unreachable_after_a_long_partition() {
    run(3, async |cluster| {
        cluster.set(&[1, 2], |it| it.blocked = vec![3]);
        cluster.pause(30_000).await;
        cluster.set(&[1, 2], |it| it.blocked.clear());
        for _ in 0..100 {
            cluster.pause(50).await;
            assert_ne!(cluster.health(3), Health::LeaderUnreachable);
        }
        assert_eq!(cluster.health(3), Health::Ready);
    });
}

#[test]
fn follower_is_not_ready_before_it_has_caught_up_after_a_partition() {
    run(3, async |cluster| {
        cluster.set(&[1, 2], |it| it.blocked = vec![3]);
        cluster.set(&[3], |it| it.apply_ms = 25_000);
        assert!(cluster.write(1).await);
        cluster.pause(5_000).await;
        cluster.set(&[1, 2], |it| it.blocked.clear());
        assert_eq!(cluster.ready_probes(3).await, 0);
        cluster.pause(7_000).await;
        assert_eq!(cluster.health(3), Health::Ready);
    });
}

#[test]
fn cluster_that_is_slow_everywhere_serves_and_elects_a_successor() {
    for (voters, ms) in [(3, 1_200), (3, 3_000), (5, 3_000)] {
        run(voters, async move |cluster| {
            let term = cluster.raft(1).status().term;
            cluster.set(&Vec::from_iter(1..=voters), |it| it.fsync_ms = ms);
            cluster.load(3);
            for n in [1, 2] {
                assert!(cluster.write(n).await);
                assert_eq!(cluster.ready_probes(n).await, 200);
            }
            let status = cluster.get(2, "status").await;
            assert_eq!((&status["Term"], &status["Outage"]), (&json!(term), &Value::Null));
            assert_eq!(cluster.raft(1).may_stop(NOW).await, Ok(()));
            cluster.sim.kill(1);
            cluster.pause(40_000).await;
            assert!(cluster.write(2).await);
        });
    }
}

/// The candidate cannot tell from its own disk how long it must wait.
#[test]
fn election_completes_if_only_the_voter_is_slow() {
    run(3, async |cluster| {
        cluster.set(&[1], |it| it.blocked = vec![3]);
        cluster.set(&[3], |it| it.fsync_ms = 3_000);
        assert!(cluster.write(1).await);
        cluster.sim.kill(1);
        cluster.pause(30_000).await;
        assert!(cluster.write(2).await);
    });
}

#[test]
fn servers_stay_ready_and_can_be_replaced_while_all_disks_are_full() {
    run(3, async |mut cluster| {
        cluster.set(&[1, 2, 3], |it| it.is_full = true);
        assert!(cluster.write(1).await);
        assert_eq!(cluster.ready_probes(2).await, 200);
        let status = cluster.get(2, "status").await;
        assert!(status["Outage"].as_str().unwrap().contains("n1 has a full disk"), "{status}");
        for old in [3, 2] {
            cluster.start().await.join([address(1)]).await.unwrap();
            cluster.pause(3_000).await;
            cluster.raft(1).change_membership(Change::Remove(id(old))).await.unwrap();
        }
        cluster.pause(5_000).await;
        assert!(cluster.write(4).await);
    });
}

/// The leader sends heartbeats, but does not receive the request.
#[test]
fn cleanup_fails_with_advice_if_the_leader_ignores_it() {
    run(3, async |cluster| {
        cluster.set(&[2], |it| it.blocked = vec![1]);
        let request = Request::post(cleanup::PATH).body(Body::empty()).unwrap();
        let failure = response(&api(cluster.raft(2)), request).await;
        assert_eq!(failure.status, 500);
        assert!(failure.body.contains("the request for a cleanup; retry"), "{}", failure.body);
    });
}

#[test]
fn leader_whose_reads_hang_steps_down() {
    run(3, async |cluster| {
        cluster.set(&[1], |it| it.blocked = vec![3]);
        for _ in 0..50 {
            assert!(cluster.write(1).await);
        }
        cluster.set(&[1], |it| (it.blocked, it.read_ms) = (Vec::new(), FOREVER));
        cluster.pause(3_000).await;
        assert!(cluster.raft(2).status().can_serve && cluster.write(3).await);
    });
}

/// The leader has not applied the removal, and the others are no quorum of the old voters.
#[test]
fn leader_whose_disk_hangs_during_a_removal_steps_down() {
    run(4, async |cluster| {
        assert!(cluster.write(1).await);
        cluster.set(&[1], |it| it.fsync_ms = FOREVER);
        let stop = async {
            cluster.pause(300).await;
            assert!(cluster.raft(2).status().membership.member(id(4)).is_none());
            cluster.set(&[4], |it| it.blocked = vec![1, 2, 3]);
        };
        let removal = cluster.raft(1).change_membership(Change::Remove(id(4)));
        let _ = futures::future::join(removal, stop).await;
        assert!(cluster.write(2).await);
    });
}

#[test]
fn leader_does_not_hand_over_to_a_server_that_has_shut_down() {
    run(5, async |cluster| {
        cluster.raft(5).clone().shutdown().await.unwrap();
        let began = cluster.sim.elapsed();
        cluster.raft(1).clone().shutdown().await.unwrap();
        assert!(cluster.write(2).await);
        assert!(cluster.sim.elapsed() - began < Duration::from_millis(500));
    });
}

#[test]
fn voter_that_only_stores_is_needed_beside_a_full_one() {
    run(3, async |cluster| {
        cluster.set(&[2], |it| it.apply_ms = FOREVER);
        cluster.set(&[3], |it| it.is_full = true);
        assert!(cluster.write(1).await);
        cluster.pause(10_000).await;
        let removed = cluster.raft(1).change_membership(Change::Remove(id(2))).await;
        assert_eq!(removed, Err(MembershipError::WouldLoseQuorum { unreachable: id(3) }));
    });
}
