//! Single failures that must neither stop a pair nor lose its commands.

use kontiki::{Member, MembershipError};
use kontiki_transport_memory::Faults;

use super::members::third;
use super::*;

fn delay(millis: u64) -> Faults {
    let delay = Duration::from_millis(millis);
    Faults { delay: delay..delay, ..Faults::default() }
}

/// Proposes a command until one is acknowledged.
async fn write_soon(machines: &Machines, node: &Node<Journal>) {
    let end = machines.sim.elapsed() + LIMIT;
    while node.propose(&"x".to_owned()).await.is_err() {
        assert!(machines.sim.elapsed() < end, "{:?}", node.status().witness);
        machines.pause(SECOND).await;
    }
}

/// The outgoing voter may win the election with the witness, and then leaves. In half of the runs,
/// its application shuts it down as soon as it is removed.
#[test]
fn leader_may_fail_during_a_replacement() {
    let elected = Arc::new(AtomicU64::new(0));
    for seed in 0..24 {
        let elected = Arc::clone(&elected);
        run_with_seed(seed, |machines| async move {
            let (store, [(a, first), (_, second)]) = machines.pair().await;
            let (third, new) = third(&machines, &store).await;
            machines.network.set_faults(delay(5));
            store.latency.get_or_init(|| (machines.sim.process(0), SECOND / 10));
            let change = Change::Replace { old: second.raft().id(), new };
            let call = async move { drop(first.raft().change_membership(change).await) };
            machines.sim.process(0).spawn(Box::pin(call));
            third.raft().wait_until(LIMIT, |one| one.membership.is_joint()).await.unwrap();
            machines.sim.kill(a);
            let removed = second.raft().wait_until(LIMIT, |one| one.removed.is_some()).await;
            let has_led = statuses(&second).contains(&WitnessStatus::Alone);
            elected.fetch_add(has_led.into(), Relaxed);
            if removed.is_ok() && seed % 2 == 0 {
                second.shutdown().await.unwrap();
            }
            write_soon(&machines, &third).await;
        });
    }
    assert!(elected.load(Relaxed) >= 4, "{elected:?}");
}

/// The store is off when the leader leaves, so only its next process can close the record.
#[test]
fn removed_leader_closes_the_record_after_a_restart() {
    run(|machines| async move {
        let (store, [(a, first), (b, _)]) = machines.pair().await;
        let (third, new) = third(&machines, &store).await;
        machines.sim.kill(b);
        write(&first).await;
        store.is_off.store(true, Relaxed);
        let change = Change::Replace { old: first.raft().id(), new };
        let _ =
            first.raft().force_membership_change(first.status().membership.index(), change).await;
        first.raft().wait_until(LIMIT, |one| one.removed.is_some()).await.unwrap();
        machines.sim.kill(a);
        store.is_off.store(false, Relaxed);
        let server = "the server that was removed last".to_owned();
        until(&third, WitnessStatus::Waits { server }).await;

        let _first = machines.with_witness(a, &store).await;
        write_soon(&machines, &third).await;
        assert_eq!(write(&third).await, 4);
    });
}

#[test]
fn leader_that_works_alone_does_not_leave() {
    run(|machines| async move {
        let (store, [(_, first), (b, second)]) = machines.pair().await;
        let (third, new) = third(&machines, &store).await;
        let other: Member = second.status().member().unwrap().clone();
        machines.sim.pause(3);
        write(&first).await;
        machines.pause(5 * SECOND).await;
        first.raft().change_membership(Change::SetTarget(vec![other, new.clone()])).await.unwrap();
        machines.sim.kill(b);
        until(&first, WitnessStatus::Alone).await;
        machines.sim.resume(3);
        machines.pause(LIMIT).await;
        let change = Change::Replace { old: first.raft().id(), new };
        let refused = first.raft().change_membership(change).await;
        assert!(matches!(refused, Err(MembershipError::WouldLoseQuorum { .. })), "{refused:?}");
        assert_eq!(write(&third).await, 3);

        let _second = machines.with_witness(b, &store).await;
        first.raft().wait_until(LIMIT, |one| one.removed.is_some()).await.unwrap();
        until(&third, WitnessStatus::Ready).await;
    });
}

#[test]
fn witness_stays_while_the_disk_of_the_other_server_hangs() {
    run(|machines| async move {
        let (store, [(_, first), (b, _second)]) = machines.pair().await;
        machines.sim.process(b).files("data/log").set_stalled(true);
        write(&first).await;
        let refused = first.raft().change_membership(Change::RemoveWitness).await;
        assert!(matches!(refused, Err(MembershipError::WouldLoseQuorum { .. })), "{refused:?}");
        store.erase();
        machines.pause(CHECK + LIMIT).await;
        assert_eq!(write(&first).await, 3);

        machines.sim.process(b).files("data/log").set_stalled(false);
        until(&first, WitnessStatus::Ready).await;
    });
}

/// Both servers lose their power, and one disk forgets the last commands. The intact server starts
/// at the same time, or almost two election timeouts later.
#[test]
fn intact_server_prevents_the_election_of_an_old_disk() {
    for seed in crate::harness::seeds(20) {
        run_with_seed(seed, |machines| async move {
            let (store, [(a, first), (b, _second)]) = machines.pair().await;
            machines.pause(SECOND).await;
            machines.take_image(b).await;
            write(&first).await;
            machines.sim.kill(a);
            machines.restore_image(b);
            let _old = machines.with_witness(b, &store).await;
            machines.pause(SECOND * 19 / 10 * (seed as u32 % 2)).await;
            let first = machines.with_witness(a, &store).await;
            assert_eq!(write(&first).await, 3, "seed {seed}");
        });
    }
}

#[test]
fn record_is_closed_again_on_a_distant_link_under_load() {
    run(|machines| async move {
        let (_store, [(a, first), (b, _second)]) = machines.pair().await;
        machines.network.set_faults(delay(200));
        let (process, leader) = (machines.sim.process(0), first.clone());
        machines.sim.process(0).spawn(Box::pin(async move {
            loop {
                let leader = leader.clone();
                process.spawn(Box::pin(async move { drop(leader.propose(&String::new()).await) }));
                process.timer(process.now() + SECOND / 50).await;
            }
        }));
        machines.pause(3 * SECOND).await;
        machines.network.partition(&address(a), &address(b));
        until(&first, WitnessStatus::Alone).await;
        machines.network.heal();
        until(&first, WitnessStatus::Ready).await;
    });
}

#[test]
fn new_leader_may_fail_directly_after_a_transfer_on_a_distant_link() {
    run(|machines| async move {
        let (_store, [(_, first), (b, second)]) = machines.pair().await;
        machines.network.set_faults(delay(150));
        machines.pause(3 * SECOND).await;
        second.raft().transfer_leadership(second.raft().id()).await.unwrap();
        machines.sim.kill(b);
        assert!(!statuses(&second).contains(&WitnessStatus::Alone));
        until(&first, WitnessStatus::Alone).await;
    });
}

#[test]
fn read_only_store_gives_a_steady_status_and_raises_no_terms() {
    run(|machines| async move {
        let (store, [(a, _), (_, second)]) = machines.pair().await;
        store.is_read_only.store(true, Relaxed);
        machines.sim.kill(a);
        machines.pause(10 * SECOND).await;
        let before = (second.status().term, statuses(&second).len());
        machines.pause(LIMIT).await;
        assert_eq!((second.status().term, statuses(&second).len()), before);
        let unreachable = WitnessStatus::Unreachable { reason: "read-only".to_owned() };
        assert_eq!(second.status().witness, Some(unreachable));

        store.is_read_only.store(false, Relaxed);
        assert_eq!(write(&second).await, 2);
    });
}

/// The object returns after the leader has created its successor, but before the other server has
/// found that one.
#[test]
fn object_that_returns_in_time_is_not_exchanged() {
    run(|machines| async move {
        let (store, [(a, first), (_, second)]) = machines.pair().await;
        machines.network.set_faults(delay(200));
        machines.pause(3 * SECOND).await;
        let (name, before) = (store.names().remove(0), first.status().membership);
        let (content, _) = store.read(&name).await.unwrap().unwrap();
        store.erase();
        while store.names().len() == 1 {
            machines.pause(SECOND / 100).await;
        }
        assert!(store.replace(&name, None, content).await.unwrap());
        machines.pause(LIMIT).await;
        assert_eq!(until(&first, WitnessStatus::Ready).await.membership, before);
        machines.sim.kill(a);
        assert_eq!(write(&second).await, 2);
    });
}

#[test]
fn one_failed_test_of_the_store_delays_a_failover_only_briefly() {
    run(|machines| async move {
        let (store, [_, (b, _)]) = machines.pair().await;
        [1, 2].into_iter().for_each(|n| machines.sim.kill(n));
        store.ignores_condition.store(true, Relaxed);
        let second = machines.with_witness(b, &store).await;
        second.raft().wait_until(10 * SECOND, |one| one.can_serve).await.unwrap();
        assert!(statuses(&second).iter().any(|one| matches!(one, WitnessStatus::Lost { .. })));
    });
}
