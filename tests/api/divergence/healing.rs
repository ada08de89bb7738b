//! What the servers do after they have found a difference.

use std::time::Duration;

use futures::future::{join, join_all, join3};
use kontiki::{EventKind, Freshness, Health, ProposeError, ReadError};
use kontiki_transport_memory::Faults;

use super::{AUDITED, Bank, balance, banks, wait_for_difference, wait_for_health};
use crate::machines::{Machines, SECOND, run, start};

/// Stalls the file for the old state of server `n`, and so its healing.
fn hold_healing(machines: &Machines, n: u64, is_held: bool) {
    machines.sim.process(n).files("data/").set_stalled(is_held);
}

#[test]
fn outvoted_follower_keeps_its_state_in_a_file_and_heals() {
    run(|machines| async move {
        let nodes = banks(&machines, [0, 0, 5]).await;
        let mut events = nodes[0].raft().events();
        nodes[0].propose(&1).await.unwrap();
        wait_for_difference(nodes[0].raft(), true).await;
        assert_eq!(nodes[0].status().comparison.unwrap().outvoted, [nodes[2].raft().id()]);

        wait_for_difference(nodes[0].raft(), false).await;
        assert_eq!(balance(&nodes[2]).await, 10);
        assert_eq!(nodes[2].propose(&1).await, Ok(20));

        let files = machines.read_files(3, "data/").await;
        let mut kept = files.iter().filter(|(name, _)| name.starts_with("diverged-"));
        assert!(kept.next().unwrap().1.contains(&15) && kept.next().is_none());

        let kinds: Vec<_> = std::iter::from_fn(|| events.try_next()).map(|it| it.kind).collect();
        assert!(kinds.iter().any(|kind| matches!(kind, EventKind::StatesDiffer { .. })));
        assert!(kinds.iter().any(|kind| matches!(kind, EventKind::StatesAgree { .. })));
    });
}

#[test]
fn outvoted_leader_hands_over_and_heals() {
    run(|machines| async move {
        let nodes = banks(&machines, [5, 0, 0]).await;
        nodes[1].propose(&1).await.unwrap();
        wait_for_difference(nodes[1].raft(), true).await;
        wait_for_difference(nodes[1].raft(), false).await;

        assert!(!nodes[0].status().can_serve);
        for node in &nodes {
            assert_eq!(balance(node).await, 10);
        }
    });
}

#[test]
fn outvoted_server_serves_nobody_but_stays_in_the_quorum() {
    run(|machines| async move {
        let nodes = banks(&machines, [0, 0, 5]).await;
        let outvoted = &nodes[2];
        hold_healing(&machines, 3, true);
        nodes[0].propose(&1).await.unwrap();
        wait_for_health(outvoted.raft(), Health::Diverged).await;

        assert_eq!(outvoted.read(|_| ()).await, Err(ReadError::Diverged));
        let any_age = Freshness::MaxAge(Duration::from_secs(1_000));
        assert_eq!(outvoted.read_with(any_age, |_| ()).await, Err(ReadError::Diverged));
        assert_eq!(outvoted.propose(&1).await, Err(ProposeError::Diverged));
        outvoted.raft().backup(&mut Vec::new()).await.unwrap_err();

        // The leader fails, so the next one needs the vote and the log of the outvoted server.
        machines.sim.kill(1);
        machines.pause(10 * SECOND).await;
        assert_eq!(nodes[1].propose(&1).await, Ok(20));

        hold_healing(&machines, 3, false);
        wait_for_health(outvoted.raft(), Health::Ready).await;
        assert_eq!(balance(outvoted).await, 20);
    });
}

#[test]
fn outvoted_server_remembers_that_across_a_restart() {
    run(|machines| async move {
        let nodes = banks(&machines, [0, 0, 5]).await;
        hold_healing(&machines, 3, true);
        nodes[0].propose(&1).await.unwrap();
        wait_for_health(nodes[2].raft(), Health::Diverged).await;
        machines.pause(SECOND).await;
        (1..=3).for_each(|n| machines.sim.kill(n));
        hold_healing(&machines, 3, false);

        let alone = machines.member(3, Bank::<0>::default()).start().await.unwrap();
        assert_eq!(alone.read(|_| ()).await, Err(ReadError::Diverged));

        let _healthy = start(machines.member(1, Bank::<0>::default())).await;
        wait_for_health(alone.raft(), Health::Ready).await;
        assert_eq!(balance(&alone).await, 10);
    });
}

#[test]
fn outvoted_server_applies_no_command_to_its_state() {
    run(|machines| async move {
        let nodes = banks(&machines, [0, 0, 5]).await;
        hold_healing(&machines, 3, true);
        nodes[0].propose(&1).await.unwrap();
        wait_for_health(nodes[2].raft(), Health::Diverged).await;
        machines.pause(SECOND).await;

        nodes[0].propose(&AUDITED).await.unwrap();
        machines.pause(10 * SECOND).await;
        assert_eq!(nodes[2].status().stop_reason, None);

        // Its snapshot has the wrong state, and its log the command.
        machines.sim.kill(3);
        hold_healing(&machines, 3, false);
        let restarted = machines.member(3, Bank::<0>::default()).start().await.unwrap();
        wait_for_health(restarted.raft(), Health::Ready).await;
        assert_eq!(balance(&restarted).await, 10);
    });
}

#[test]
fn command_that_follows_the_finding_never_gets_the_wrong_response() {
    run(|machines| async move {
        let nodes = banks(&machines, [0, 0, 5]).await;
        hold_healing(&machines, 3, true);

        let delay = Duration::from_millis(10)..Duration::from_millis(20);
        machines.network.set_faults(Faults { delay, ..Faults::default() });

        // Some command is always on its way, so one is passed on before the finding arrives.
        let deposit_until_error = async || {
            for _ in 0..1_000 {
                if let Err(error) = nodes[2].propose(&1).await {
                    return error;
                }
            }
            panic!("the server is not outvoted");
        };
        let errors = join_all((0..20).map(|_| deposit_until_error())).await;
        assert!(errors.contains(&ProposeError::Unknown), "{errors:?}");
        assert!(
            errors.iter().all(|it| matches!(it, ProposeError::Diverged | ProposeError::Unknown))
        );
        hold_healing(&machines, 3, false);
    });
}

#[test]
fn all_servers_serve_if_no_quorum_agrees() {
    run(|machines| async move {
        let nodes = banks(&machines, [0, 1, 2]).await;
        nodes[0].propose(&1).await.unwrap();
        wait_for_difference(nodes[0].raft(), true).await;
        machines.pause(100 * SECOND).await;

        for (expected, node) in (10..).zip(&nodes) {
            let comparison = node.status().comparison.unwrap();
            assert_eq!((comparison.outvoted.len(), comparison.disputed.len()), (0, 3));
            assert_eq!(balance(node).await, expected);
        }
    });
}

#[test]
fn server_that_differs_again_serves_and_gets_no_further_state() {
    run(|machines| async move {
        let member = |n| start(machines.member(n, Bank::<0>::default()));
        let faulty = start(machines.member(3, Bank::<1>::default()));
        let (first, _second, faulty) = join3(member(1), member(2), faulty).await;
        let mut events = faulty.raft().events();

        let deposit = async {
            for _ in 0..300 {
                // A command may get lost while the faulty server hands the leadership over.
                let _ = first.propose(&1).await;
                machines.pause(SECOND / 10).await;
            }
        };
        join(deposit, wait_for_health(faulty.raft(), Health::Diverged)).await;

        assert_eq!(faulty.status().health(), Health::Ready);
        assert_eq!(first.status().comparison.unwrap().outvoted, [faulty.raft().id()]);
        let kinds = std::iter::from_fn(|| events.try_next()).map(|event| event.kind);
        let loads = kinds.filter(|kind| matches!(kind, EventKind::SnapshotInstalled { .. }));
        assert_eq!(loads.count(), 1);
        assert!(balance(&faulty).await + 200 < balance(&first).await);
    });
}
