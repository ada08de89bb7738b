//! Old copies of the object, and split brain.

use kontiki::{ClusterId, StopReason};

use super::recovery::stopped;
use super::*;
use crate::logs;

fn outdated() -> WitnessStatus {
    let reason = "its object is an old copy; check that the right store is mounted".to_owned();
    WitnessStatus::Lost { reason }
}

/// Returns a pair, and a store with the record with which its object was created. Earlier releases
/// have left such a copy below a mount point.
async fn pair_and_first_record(machines: &Machines) -> (Store, Store, Vec<Node<Journal>>) {
    let store = Store::default();
    let nodes = join_all([1, 2].map(|n| machines.with_witness(n, &store))).await;
    while store.names().is_empty() {
        machines.pause(SECOND / 1_000).await;
    }
    let copy = store.copy().await;
    join_all(nodes.iter().map(|node| until(node, WitnessStatus::Ready))).await;
    (store, copy, nodes)
}

#[test]
fn copy_below_a_mount_point_grants_no_vote_after_a_restart() {
    for n in [1, 2] {
        run(|machines| async move {
            let (store, copy, nodes) = pair_and_first_record(&machines).await;
            machines.sim.kill(n);
            let other = &nodes[n as usize % 2];
            write(other).await;
            machines.network.partition(&address(1), &address(2));
            let hidden = machines.with_witness(n, &copy).await;
            assert!(hidden.raft().wait_until(LIMIT, |one| one.can_serve).await.is_err());
            assert_eq!(hidden.status().witness, Some(outdated()));

            machines.network.heal();
            copy.mount(&store);
            until(&hidden, WitnessStatus::Ready).await;
            assert_eq!(write(&hidden).await, 2);
        });
    }
}

/// The other server elects the one without the share, which must not make its copy valid.
#[test]
fn leader_does_not_work_alone_with_an_old_copy() {
    run(|machines| async move {
        let (_store, copy, nodes) = pair_and_first_record(&machines).await;
        machines.sim.kill(1);
        write(&nodes[1]).await;
        let hidden = machines.with_witness(1, &copy).await;
        machines.pause(10 * SECOND).await;
        hidden.raft().transfer_leadership(hidden.raft().id()).await.unwrap();
        machines.pause(LIMIT).await;
        assert_eq!(hidden.status().witness, Some(outdated()));

        machines.network.partition(&address(1), &address(2));
        assert!(hidden.propose(&"x".to_owned()).await.is_err());
        assert_eq!(hidden.status().alone_since, None);
    });
}

/// The follower knows only the record in the copy, so the leader has to make the copy invalid.
#[test]
fn restored_object_grants_no_vote_and_is_exchanged() {
    run(|machines| async move {
        let (store, [(a, first), (b, _)]) = machines.pair().await;
        let copy = store.copy().await;
        machines.sim.kill(b);
        write(&first).await;
        store.mount(&copy);
        until(&first, outdated()).await;

        machines.network.partition(&address(a), &address(b));
        let second = machines.with_witness(b, &store).await;
        assert!(second.raft().wait_until(LIMIT, |one| one.can_serve).await.is_err());
        assert_eq!(write(&first).await, 3);

        machines.network.heal();
        until(&second, WitnessStatus::Ready).await;
        assert_eq!(store.names().len(), 2);
        machines.sim.kill(a);
        assert_eq!(write(&second).await, 4);
    });
}

/// A synchronized folder gives each server a current copy, and both get the vote in the same term.
#[test]
fn second_leader_of_a_term_stops_until_its_data_is_recovered() {
    run(|machines| async move {
        let (store, _pair) = machines.pair().await;
        [1, 2].into_iter().for_each(|n| machines.sim.kill(n));
        let stores = [store.copy().await, store];
        machines.network.partition(&address(1), &address(2));
        let nodes =
            join_all([1, 2].map(|n| machines.with_witness(n, &stores[n as usize - 1]))).await;
        assert_eq!(join_all(nodes.iter().map(write)).await, [2, 2]);
        assert_eq!(nodes[0].status().term, nodes[1].status().term);

        machines.network.heal();
        machines.pause(SECOND).await;
        let n = (1..).zip(&nodes).find(|(_, node)| node.status().stop_reason.is_some()).unwrap().0;
        let reason = nodes[n as usize - 1].raft().stopped().await;
        assert!(matches!(&reason, StopReason::DataLoss(text) if text.contains("split brain")));
        assert!(machines.sim.exists(n, "data/keep"));
        for _ in 0..2 {
            machines.sim.kill(n);
            let error = machines.of_pair(n).start().await.unwrap_err().to_string();
            assert!(error.contains("split brain") && error.contains("data recover"), "{error}");
        }

        machines.sim.kill(n);
        let mut server = stopped(&machines, n).await;
        server.skip_witness();
        server.recover(ClusterId::from_random(1, 2)).await.unwrap();
        assert_eq!(write(&start(machines.of_pair(n)).await).await, 3);
    });
}

#[test]
fn image_from_before_the_removal_of_the_witness_gets_no_vote() {
    run(|machines| async move {
        let (store, [(a, first), (b, _second)]) = machines.pair().await;
        machines.take_image(b).await;
        first.raft().change_membership(Change::RemoveWitness).await.unwrap();
        write(&first).await;
        machines.pause(SECOND).await;
        machines.sim.kill(a);
        machines.restore_image(b);
        let old = machines.with_witness(b, &store).await;
        let _ = old.raft().wait_until(LIMIT, |one| one.can_serve).await;
        assert_eq!(old.status().stop_reason, Some(StopReason::Recovered));
    });
}

#[test]
fn witness_without_a_data_directory_causes_a_warning() {
    logs::install();
    run(|machines| async move {
        let _first = machines.with_witness(1, &Store::default()).await;
        assert!(!logs::take_warnings().contains("no data directory"));
        let builder = Node::builder(machines.sim.process(2), Journal::default()).in_memory();
        builder.transport(machines.transport(2)).witness(Store::default()).start().await.unwrap();
        assert!(logs::take_warnings().contains("no data directory"));
    });
}
