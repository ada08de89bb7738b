//! A queue that drains in time must fail no command.

use std::time::Duration;

use futures::future::{join, join_all, select};

use super::{CLIENTS, Clients, MS, SECOND, Servers, command, run};

#[test]
fn burst_succeeds_as_far_as_its_deadline_permits() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        for server in [0, 1] {
            assert_eq!(servers.burst(server, 800, 10 * MS).await.successes(), 800);

            let tally = servers.burst(server, 2_000, 10 * MS).await;
            assert!(tally.successes() >= 800 && tally.other_errors.is_empty(), "{tally:?}");
        }
    });
}

#[test]
fn burst_may_be_much_slower_than_earlier_commands() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        assert_eq!(servers.burst(0, 2_000, Duration::ZERO).await.successes(), 2_000);
        servers.cluster.pause(10_000).await;

        assert_eq!(servers.burst(0, 1_000, 50 * MS).await.other_errors, []);
    });
}

#[test]
fn commands_behind_a_slow_one_succeed() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        for server in [0, 1] {
            let others = async {
                servers.cluster.pause(100).await;
                servers.burst(server, 500, MS).await
            };
            let (slow, others) = join(servers.burst(0, 1, 8 * SECOND), others).await;
            assert_eq!((slow.successes(), others.successes()), (1, 500), "{others:?}");
        }
    });
}

#[test]
fn command_without_a_backlog_is_admitted_however_slow() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        for server in [0, 0, 0, 1, 1] {
            assert_eq!(servers.burst(server, 1, 9 * SECOND).await.successes(), 1);
        }

        // Of several such commands, only the first one has enough time.
        let tally = servers.burst(1, 5, 9 * SECOND).await;
        assert_eq!((tally.successes(), tally.refused), (1, 4));
    });
}

#[test]
fn state_machine_with_slow_calls_still_gets_large_batches() {
    run(|cluster| async move {
        let servers = Servers::start_with(cluster, |_, slow| slow.call_cost = 700 * MS).await;
        servers.burst(0, 1, Duration::ZERO).await;

        assert_eq!(servers.burst(0, 50, Duration::ZERO).await.successes(), 50);
    });
}

#[test]
fn clients_in_a_closed_loop_are_not_refused() {
    run(|cluster| async move {
        let servers = &Servers::start(cluster).await;
        let clients = (0..150).map(|n| async move {
            for _ in 0..4 {
                servers.rafts[n % 3].propose(command(40 * MS)).await.unwrap();
            }
        });
        join_all(clients).await;
    });
}

#[test]
fn commands_whose_callers_have_left_cost_nothing() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        let runtime = &servers.cluster.runtime;
        for server in [0, 1, 1] {
            let before = servers.applied();
            let single = servers.burst(server, 400, 10 * MS);
            let lists =
                (0..40).map(|_| servers.rafts[server].propose_many(vec![command(10 * MS); 10]));
            let calls = Box::pin(join(single, join_all(lists)));
            drop(select(calls, runtime.timer(runtime.now() + 500 * MS)).await);

            assert_eq!(servers.burst(server, 500, 10 * MS).await.successes(), 500);
            servers.cluster.pause(10_000).await;
            let wasted = servers.applied() - before - 500;
            assert!(wasted <= 250, "{wasted} of 800");
        }
    });
}

#[test]
fn dropped_calls_are_applied_without_an_overload() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        for _ in 0..1_000 {
            let call = Box::pin(servers.rafts[1].propose(command(MS / 10)));
            drop(select(call, std::future::ready(())).await);
        }

        servers.cluster.pause(1_000).await;
        assert_eq!(servers.applied(), 1_000);
    });
}

#[test]
fn long_list_of_slow_commands_keeps_its_order_and_blocks_nobody() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        servers.burst(1, 1, 10 * MS).await;
        servers.cluster.pause(10).await;

        let list = servers.rafts[1].propose_many(vec![command(10 * MS); 2_000]);
        let other = async {
            servers.cluster.pause(1_000).await;
            servers.burst(0, 10, 10 * MS).await
        };
        let (results, other) = join(list, other).await;

        assert!(results.into_iter().map(|result| result.unwrap().log_id).is_sorted());
        assert_eq!(other.successes(), 10);
    });
}

#[test]
fn long_lists_at_the_leader_leave_room_for_followers() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        servers.burst(0, 1, 20 * MS).await;
        servers.cluster.pause(10).await;

        let lists = (0..3).map(|_| servers.rafts[0].propose_many(vec![command(20 * MS); 400]));
        let clients = Clients { load: 0.1, servers: &[1, 2], ..CLIENTS };
        let (lists, others) = join(join_all(lists), servers.offer(clients, 15)).await;

        assert!(lists.iter().flatten().all(Result::is_ok));
        assert_eq!(others.now().failures(), 0);
    });
}

#[test]
fn command_that_outlasts_the_timeout_fails_only_those_without_time() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        let clients = Clients { cost: MS / 2, load: 0.05, servers: &[0], ..CLIENTS };
        let (_, others) = join(servers.burst(0, 1, 12 * SECOND), servers.offer(clients, 14)).await;

        assert!(others.now().successes() >= 1_100, "{:?}", others.now());
    });
}

#[test]
fn bursts_succeed_again_after_an_overload() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        servers.offer(Clients { cost: 40 * MS, servers: &[0], ..CLIENTS }, 16).await;

        for round in 0..6 {
            let (tally, ()) =
                join(servers.burst(0, 36, 40 * MS), servers.cluster.pause(1_800)).await;
            assert!(round < 2 || tally.failures() == 0, "{tally:?}");
        }
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn slow_commits_are_no_overload() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        servers.burst(0, 1, MS).await;
        servers.cluster.delay_messages(400);

        let results = servers.offer(Clients { load: 0.9, servers: &[0], ..CLIENTS }, 60).await;
        assert!(
            results.now().failures() == 0 && results.now().slowest < 3 * SECOND,
            "{:?}",
            results.now()
        );
        assert!(!servers.rafts[0].status().is_overloaded);
    });
}

#[test]
fn two_slow_commands_are_not_mistaken_for_a_slow_link() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        servers.burst(0, 10, MS).await;

        let later = async |ms, count, cost| {
            servers.cluster.pause(ms).await;
            servers.burst(0, count, cost).await.failures()
        };
        let calls = [later(0, 1, 2_200 * MS), later(100, 1, 2_200 * MS), later(110, 300, MS)];
        assert_eq!(join_all(calls).await, [0; 3]);
    });
}
