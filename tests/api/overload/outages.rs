//! Calls while there is no leader, or while its responses are lost.

use futures::future::{join, join_all};
use kontiki::{Freshness, ProposeError, ReadError};
use kontiki_transport_memory::Faults;

use super::{MS, SECOND, Servers, command, run};
use crate::harness::{Cluster, address, member};

/// Makes 150 writes and 150 reads at once. Returns how many of them wait for a leader.
async fn waiting_calls(cluster: &Cluster, n: u64) -> usize {
    let began = cluster.runtime.now();
    let calls = (0..300).map(|call| async move {
        if call % 2 == 0 {
            let result = cluster.node(n).propose(&"lost".to_owned()).await;
            assert!(matches!(result, Err(ProposeError::NoLeader(_))), "{result:?}");
        } else {
            let result = cluster.raft(n).ensure_linearizable().await;
            assert!(matches!(result, Err(ReadError::NoLeader(_))), "{result:?}");
        }
        cluster.runtime.now() > began + 10 * MS
    });
    join_all(calls).await.into_iter().filter(|&has_waited| has_waited).count()
}

#[test]
fn only_some_calls_wait_during_a_long_outage() {
    run(|mut cluster| async move {
        let leader = cluster.form(3).await;
        cluster.write(leader, "before").await;
        cluster.network.isolate(&address(leader));
        cluster.pause(3_500).await;
        assert_eq!(waiting_calls(&cluster, leader).await, 300, "this could be a failover");
        assert_eq!(waiting_calls(&cluster, leader).await, 128);

        cluster.start(leader).await;
        cluster.pause(5_000).await;
        assert_eq!(waiting_calls(&cluster, leader).await, 128);

        cluster.network.heal();
        cluster.raft(leader).ready(10 * SECOND).await.unwrap();
        join_all((0..300).map(|_| cluster.write(leader, "after"))).await;
        assert_eq!(cluster.lines(leader).len(), 301);
    });
}

#[test]
fn stale_reads_and_operators_do_not_compete_with_waiting_calls() {
    run(|mut cluster| async move {
        let leader = cluster.form(3).await;
        cluster.network.isolate(&address(leader));
        cluster.pause(8_000).await;

        let raft = cluster.raft(leader);
        let clients = join_all((0..128).map(|_| cluster.write(leader, "waits")));
        let exempt = async {
            cluster.pause(100).await;
            raft.ensure_linearizable().await.unwrap_err();
            raft.ensure_fresh(Freshness::AtIndex(0)).await.unwrap();

            cluster.network.heal();
            raft.backup(&mut Vec::new()).await.unwrap();
        };
        join(clients, exempt).await;
    });
}

#[test]
fn all_calls_wait_while_a_cluster_forms() {
    run(|mut cluster| async move {
        cluster.start(1).await;
        cluster.pause(8_000).await;
        assert_eq!(waiting_calls(&cluster, 1).await, 300);

        cluster.raft(1).bootstrap((1..=3).map(member).collect(), "test").await.unwrap();
        cluster.pause(8_000).await;
        assert_eq!(waiting_calls(&cluster, 1).await, 300);
    });
}

/// Loses the messages that are sent when a request of this moment reaches the leader.
async fn lose_response(cluster: &Cluster) {
    cluster.pause(10).await;
    cluster.network.set_faults(Faults { loss: 1.0, ..Faults::default() });
    cluster.pause(20).await;
    cluster.delay_messages(20);
}

#[test]
fn command_with_a_lost_response_is_repeated_only_in_a_session() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        let cluster = &servers.cluster;
        let follower = &servers.rafts[1];
        let mut session = follower.session().await.unwrap();
        servers.burst(1, 1, MS).await;
        cluster.delay_messages(20);

        let began = cluster.runtime.now();
        join(session.propose(command(MS)), lose_response(cluster)).await.0.unwrap();
        assert!((400 * MS..SECOND).contains(&(cluster.runtime.now() - began)));

        let (result, ()) = join(follower.propose(command(MS)), lose_response(cluster)).await;
        let expected = (!cluster.config.exactly_once).then_some(ProposeError::Unknown);
        assert_eq!(result.err(), expected);
        assert_eq!(servers.applied(), 3);
    });
}

#[test]
fn lost_commands_do_not_hold_back_later_ones() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        servers.burst(1, 1, MS).await;
        servers.cluster.delay_messages(20);

        let later = async {
            lose_response(&servers.cluster).await;
            servers.burst(1, 100, MS).await
        };
        let (_, later) = join(servers.burst(1, 200, MS), later).await;
        assert_eq!(later.successes(), 100);
    });
}

#[test]
fn command_that_waits_at_a_busy_leader_is_not_repeated() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        let mut session = servers.rafts[1].session().await.unwrap();
        servers.burst(0, 1, 4 * SECOND).await;
        let entries = || servers.rafts[0].status().counters.entries_applied;
        servers.cluster.pause(100).await;
        let before = entries();

        join(servers.burst(0, 1, 4 * SECOND), session.propose(command(MS))).await.1.unwrap();
        servers.cluster.pause(1_000).await;
        assert_eq!(entries() - before, 2);
    });
}
