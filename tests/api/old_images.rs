//! The only voter starts with a list of other servers. Its disk may be an old image.

use std::time::Duration;

use futures::future::join_all;
use kontiki::{Change, Node};

use crate::harness::{Journal, address};
use crate::machines::{LIMIT, Machines, SECOND, run, start};

async fn write(node: &Node<Journal>) -> usize {
    node.propose(&"x".to_owned()).await.unwrap()
}

/// Restarts server 1 with a list of these servers. Returns the time until it leads.
async fn time_to_lead(machines: &Machines, listed: &[u64]) -> Duration {
    machines.sim.kill(1);
    let builder = machines.builder(1, Journal::default());
    let began = machines.sim.elapsed();
    match listed {
        [] => start(builder.single_server()).await,
        _ => start(builder.cluster(listed.iter().copied().map(address))).await,
    };
    machines.sim.elapsed() - began
}

#[cfg(feature = "slow-tests")]
#[test]
fn old_image_of_a_single_server_does_not_elect_itself() {
    run(|machines| async move {
        let first = machines.growing(Journal::default()).await;
        write(&first).await;
        machines.take_image(1).await;
        let others = join_all([2, 3].map(|n| start(machines.member(n, Journal::default())))).await;
        first.raft().wait_until(LIMIT, |one| one.membership.voters().count() == 3).await.unwrap();
        write(&first).await;
        machines.restore_image(1);

        // No leader exists that could contact the image.
        machines.sim.kill(3);
        let old = machines.member(1, Journal::default()).start().await.unwrap();
        let elected = old.raft().wait_until(LIMIT, |one| one.leader == Some(one.id)).await;
        assert!(elected.is_err(), "{:?}", old.status());

        let _third = machines.member(3, Journal::default()).start().await.unwrap();
        assert_eq!(write(&others[0]).await, 3);
        old.ready(LIMIT).await.unwrap();
        assert_eq!(write(&old).await, 4);
    });
}

/// The time is virtual, so the limits do not depend on the machine.
#[test]
fn silence_delays_the_only_voter_and_other_clusters_do_not() {
    run(|machines| async move {
        let _first = machines.single(Journal::default()).await;
        let other = start(machines.builder(2, Journal::default()).single_server()).await;
        for is_held in [true, false, true, false] {
            other.raft().change_membership(Change::HoldVersion(is_held)).await.unwrap();
        }
        assert!(time_to_lead(&machines, &[]).await < SECOND / 2);
        assert!(time_to_lead(&machines, &[1, 2]).await < SECOND / 2);
        let silent = time_to_lead(&machines, &[1, 2, 3]).await;
        assert!((3 * SECOND..SECOND * 7 / 2).contains(&silent), "{silent:?}");
    });
}

/// The learner may know a commit that the voter has not stored when it loses its power.
#[test]
fn learner_does_not_hold_back_its_only_voter() {
    run(|machines| async move {
        let mut first = machines.growing(Journal::default()).await;
        let learner = machines.builder(2, Journal::default()).cluster([address(1)]);
        let learner = start(learner.configure(|config| config.role = kontiki::Role::Learner)).await;
        for round in 0..10 {
            let known = learner.status().membership.index();
            machines.sim.process(1).files("data/log").set_slowness(100);
            let change = first.raft().change_membership(Change::HoldVersion(round % 2 == 0));
            let applied = learner.raft().wait_until(LIMIT, |one| one.membership.index() > known);
            futures::future::select(Box::pin(change), Box::pin(applied)).await;
            machines.sim.kill(1);
            machines.sim.process(1).files("data/log").set_slowness(1);
            first =
                start(machines.builder(1, Journal::default()).cluster([1, 2].map(address))).await;
            write(&learner).await;
        }
    });
}
