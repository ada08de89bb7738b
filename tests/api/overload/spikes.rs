//! Clients offer more than the capacity for a while.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join;
use kontiki::{Change, LogTime};

use super::{CLIENTS, Clients, MS, SECOND, Servers, run};
use crate::harness::id;

/// Checks that the cluster works at its capacity, knows each outcome, and recovers in one timeout.
fn survives_spike(clients: Clients) {
    println!("{} times the capacity, {:?} at {:?}", clients.load, clients.cost, clients.servers);
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        let spike = servers.offer(clients, 20).await;
        let work = clients.cost * spike.now().successes() as u32;
        assert!(work >= 18 * SECOND, "{:?}", spike.now());
        assert!(servers.rafts.iter().all(|raft| raft.status().is_overloaded));

        let normal = Clients { load: 0.7, ..clients };
        let recovery = servers.offer(normal, 10).await;
        let after = servers.offer(normal, 2).await;
        servers.cluster.pause(10_000).await;
        assert!(after.now().slowest < 2 * clients.cost + 50 * MS, "{:?}", after.now());
        assert_eq!(after.now().failures(), 0);
        assert!(servers.rafts.iter().all(|raft| !raft.status().is_overloaded));

        let all = [spike.now(), recovery.now(), after.now()];
        assert!(all.iter().all(|tally| tally.other_errors.is_empty()), "{all:?}");
        let successes: usize = all.iter().map(super::Tally::successes).sum();
        assert_eq!(servers.applied(), successes, "no refused command is applied");
    });
}

#[test]
fn overload_ends_with_its_cause() {
    survives_spike(Clients { cost: 40 * MS, ..CLIENTS });
}

#[cfg(feature = "slow-tests")]
#[test]
fn overload_ends_with_its_cause_at_any_server_and_speed() {
    for (cost, load, servers) in [(4, 3.0, &[0][..]), (20, 2.0, &[1]), (20, 10.0, &[0, 1, 2])] {
        survives_spike(Clients { cost: cost * MS, load, servers, ..CLIENTS });
    }
    for servers in [&[0][..], &[1], &[0, 1, 2]] {
        survives_spike(Clients { cost: 100 * MS, load: 5.0, servers, ..CLIENTS });
    }
}

/// With `exactly_once`, the first refused command ends the session of those far behind it.
#[cfg(feature = "slow-tests")]
#[test]
fn queue_may_be_longer_than_the_memory_of_a_session() {
    survives_spike(Clients { cost: MS / 5, servers: &[0], ..CLIENTS });
}

#[test]
fn servers_get_equal_shares_however_much_they_offer() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        let clients = Clients { cost: 20 * MS, servers: &[0, 0, 0, 0, 1, 2], ..CLIENTS };
        let tally = servers.offer(clients, 20).await.now();
        assert!(tally.applied.iter().all(|&count| count >= 280), "{tally:?}");
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn impatient_clients_that_retry_do_not_sustain_an_overload() {
    for patience in [700, 1_000, 2_000] {
        run(|cluster| async move {
            let servers = Servers::start(cluster).await;
            let clients =
                Clients { cost: 25 * MS, patience: patience * MS, attempts: 6, ..CLIENTS };
            let spike = servers.offer(clients, 20).await.now();
            assert!(spike.successes() >= 600, "{patience} ms: {spike:?}");

            let normal = Clients { load: 0.6, ..clients };
            servers.offer(normal, 10).await;
            let after = servers.offer(normal, 5).await.now();
            assert!(after.failures() == 0 && after.slowest < 100 * MS, "{patience} ms: {after:?}");
        });
    }
}

#[test]
fn everything_but_commands_works_during_an_overload() {
    run(|cluster| async move {
        let deadline = Some(LogTime::ZERO + 12 * SECOND);
        let servers = Servers::start_with(cluster, |_, slow| slow.deadline = deadline).await;

        let operate = async {
            servers.cluster.pause(5_000).await;
            for raft in &servers.rafts[..2] {
                raft.ensure_linearizable().await.unwrap();
                raft.register_session().await.unwrap();
                raft.progress().await.unwrap();
            }
            servers.rafts[1].may_stop(Duration::ZERO).await.unwrap();
            servers.rafts[1].change_membership(Change::Demote(id(3))).await.unwrap();
            servers.rafts[0].transfer_leadership(id(2)).await.unwrap();
            assert!(servers.rafts[0].status().is_overloaded);
        };
        let (spike, ()) =
            join(servers.offer(Clients { cost: 40 * MS, ..CLIENTS }, 17), operate).await;

        assert_eq!(spike.now().other_errors, []);
        assert_eq!(servers.machines[0].expired.load(Ordering::Relaxed), 1);
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn slightly_slower_server_keeps_up_with_a_long_overload() {
    for slower in [0, 2] {
        run(|cluster| async move {
            let servers = Servers::start_with(cluster, |index, slow| {
                slow.slowdown = if index == slower { 1.1 } else { 1.0 };
            })
            .await;

            let watch = async {
                for _ in 0..120 {
                    servers.cluster.pause(1_000).await;
                    assert_eq!(servers.rafts[slower].status().health(), kontiki::Health::Ready);
                }
            };
            let (spike, ()) =
                join(servers.offer(Clients { cost: 30 * MS, load: 2.0, ..CLIENTS }, 120), watch)
                    .await;

            let tally = spike.now();
            assert!(tally.other_errors.is_empty() && tally.successes() > 3_400, "{tally:?}");
            assert!(tally.applied[slower] > 600, "{tally:?}");
        });
    }
}

#[test]
fn much_slower_follower_does_not_slow_the_others() {
    run(|cluster| async move {
        let servers = Servers::start_with(cluster, |index, slow| {
            slow.slowdown = if index == 2 { 10.0 } else { 1.0 };
        })
        .await;

        servers.burst(2, 1, MS).await;

        let clients = Clients { cost: 40 * MS, load: 0.9, servers: &[0, 1], ..CLIENTS };
        let tally = servers.offer(clients, 20).await.now();
        assert!(tally.failures() == 0 && tally.slowest < 2 * SECOND, "{tally:?}");
        assert_eq!(servers.burst(2, 1, MS).await.refused, 1, "it could not apply this in time");
    });
}
