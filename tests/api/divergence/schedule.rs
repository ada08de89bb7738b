//! When the servers compare their states on their own.

use super::{Bank, banks};
use crate::machines::{SECOND, run, start};

#[test]
fn change_is_compared_within_two_minutes_and_an_idle_state_is_not() {
    run(|machines| async move {
        let nodes = banks(&machines, [0; 3]).await;
        let mut last_command = 0;
        for _ in 0..30 {
            nodes[0].propose(&1).await.unwrap();
            last_command = nodes[0].status().applied;
            machines.pause(5 * SECOND).await;
        }
        machines.pause(120 * SECOND).await;

        let status = nodes[1].status();
        assert!(status.comparison.as_ref().unwrap().at > last_command);
        assert!((5..=10).contains(&status.counters.state_comparisons), "{:?}", status.counters);

        machines.pause(150 * SECOND).await;
        assert_eq!(nodes[1].status().comparison, status.comparison);
    });
}

#[test]
fn restarted_server_is_compared_without_a_command() {
    run(|machines| async move {
        let mut nodes = banks(&machines, [0; 3]).await;
        nodes[0].propose(&1).await.unwrap();
        machines.pause(10 * SECOND).await;
        nodes.pop().unwrap().shutdown().await.unwrap();

        let restarted = start(machines.member(3, Bank::<0>::default())).await;
        machines.pause(5 * SECOND).await;
        assert_eq!(restarted.status().counters.state_comparisons, 1);
    });
}

#[test]
fn single_server_compares_nothing() {
    run(|machines| async move {
        let node = machines.single(Bank::<0>::default()).await;
        node.propose(&1).await.unwrap();
        machines.pause(200 * SECOND).await;
        assert_eq!(node.status().comparison, None);
    });
}
