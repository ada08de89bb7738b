//! Changes of the members, and other features, in a cluster with a witness.

use kontiki::membership::AutopilotConfig;
use kontiki::{LostDiskStep, Member, MembershipError, Role};

use super::*;

/// Starts a third server, and returns it with its entry as a voter.
pub(super) async fn third(machines: &Machines, store: &Store) -> (Node<Journal>, Member) {
    let node = machines.with_witness(3, store).await;
    node.ready(LIMIT).await.unwrap();
    machines.pause(10 * SECOND).await;
    let member = node.status().member().unwrap().clone();
    assert_eq!(member.role, Role::Learner);
    (node, Member { role: Role::Voter, ..member })
}

#[test]
fn witness_needs_exactly_two_servers() {
    run(|machines| async move {
        let (store, [(_, first), (_, second)]) = machines.pair().await;
        let (_third, new) = third(&machines, &store).await;
        let (members, id) = (first.status().membership, second.raft().id());
        assert_eq!((members.has_witness(), members.tolerated_failures()), (true, 1));
        let all = members.voters().cloned().chain([new.clone()]).collect();
        let changes = [
            Change::Demote(id),
            Change::Promote(new.id),
            Change::Remove(id),
            Change::SetTarget(all),
            Change::SetTarget(vec![new]),
        ];
        for change in changes {
            let result = second.raft().change_membership(change.clone()).await;
            assert_eq!(result, Err(MembershipError::WitnessNeedsPair), "{change:?}");
        }
    });
}

#[test]
fn removed_witness_returns_only_on_request() {
    run(|machines| async move {
        let (store, [(a, first), (b, _)]) = machines.pair().await;
        machines.sim.kill(b);
        machines.pause(2 * SECOND).await;
        let refused = first.raft().change_membership(Change::RemoveWitness).await;
        assert!(matches!(refused, Err(MembershipError::WouldLoseQuorum { .. })), "{refused:?}");
        let second = machines.with_witness(b, &store).await;
        until(&second, WitnessStatus::Ready).await;
        second.raft().change_membership(Change::RemoveWitness).await.unwrap();

        machines.sim.kill(a);
        let first = machines.with_witness(a, &store).await;
        machines.pause(LIMIT).await;
        assert_eq!(
            (first.status().membership.has_witness(), first.status().witness),
            (false, Some(WitnessStatus::Removed))
        );
        first.raft().add_witness().await.unwrap();
        until(&first, WitnessStatus::Ready).await;
        machines.sim.kill(b);
        assert_eq!(write(&first).await, 2);
    });
}

#[test]
fn failed_server_is_replaced_in_one_step() {
    for is_by_autopilot in [false, true] {
        run(|machines| async move {
            let (store, [(a, first), (b, second)]) = machines.pair().await;
            let config = AutopilotConfig { cleanup_dead_servers: true, ..Default::default() };
            first.raft().change_membership(Change::SetAutopilot(config)).await.unwrap();
            machines.sim.kill(b);
            machines.pause(if is_by_autopilot { CHECK - LIMIT } else { 2 * CHECK }).await;
            assert_eq!(first.status().membership.voters().count(), 2);
            let third = match is_by_autopilot {
                true => third(&machines, &store).await.0,
                false => {
                    let off = Change::SetAutopilot(AutopilotConfig::default());
                    first.raft().change_membership(off).await.unwrap();
                    let (third, new) = third(&machines, &store).await;
                    let change = Change::Replace { old: second.raft().id(), new };
                    first.raft().change_membership(change).await.unwrap();
                    third
                }
            };
            until(&third, WitnessStatus::Ready).await;
            machines.sim.kill(a);
            assert_eq!(write(&third).await, 2);
        });
    }
}

#[test]
fn third_server_replaces_the_witness_while_one_server_is_off() {
    run(|machines| async move {
        let (store, [(a, first), (b, _)]) = machines.pair().await;
        let (third, new) = third(&machines, &store).await;
        machines.sim.kill(b);
        let after = first.raft().change_membership(Change::ReplaceWitness(new.id)).await.unwrap();
        assert_eq!((after.voters().count(), after.has_witness()), (3, false));
        let refused = first.raft().add_witness().await;
        assert_eq!(refused, Err(MembershipError::WitnessNeedsPair));
        machines.sim.kill(a);
        let _second = machines.with_witness(b, &store).await;
        assert_eq!(write(&third).await, 2);
    });
}

#[test]
fn server_without_its_disk_returns_after_its_removal_with_the_witness() {
    run(|machines| async move {
        let (store, [(a, first), (b, old)]) = machines.pair().await;
        machines.sim.kill(b);
        machines.sim.remove_directory(b, "data");
        let new = machines.with_witness(b, &store).await;
        machines.pause(CHECK).await;
        assert_eq!(first.status().lost_disks[0].step, LostDiskStep::HasWitness);
        first.raft().change_membership(Change::RemoveWithWitness(old.raft().id())).await.unwrap();
        until(&new, WitnessStatus::Ready).await;
        first.raft().add_witness().await.unwrap();
        machines.sim.kill(a);
        assert_eq!(write(&new).await, 2);
    });
}

#[test]
fn pair_without_the_setting_grows_after_a_removal_with_the_witness() {
    run(|machines| async move {
        let (_store, [(a, first), (b, old)]) = machines.pair().await;
        machines.sim.kill(b);
        first.raft().change_membership(Change::RemoveWithWitness(old.raft().id())).await.unwrap();
        first.raft().add_witness().await.unwrap();
        machines.sim.kill(a);
        machines.sim.remove_directory(b, "data");
        let nodes = machines.three::<Journal>().await;
        let has_grown = |one: &Status| one.membership.voters().count() == 3;
        nodes[0].raft().wait_until(LIMIT, has_grown).await.unwrap();
    });
}

#[test]
fn learners_report_the_status_of_the_pair_with_or_without_the_setting() {
    run(|machines| async move {
        let (store, [(_, _first), (b, _second)]) = machines.pair().await;
        let learners = [third(&machines, &store).await.0, start(machines.of_pair(4)).await];
        join_all(learners.iter().map(|node| until(node, WitnessStatus::Ready))).await;
        machines.sim.kill(b);
        join_all(learners.iter().map(|node| until(node, WitnessStatus::NotReady))).await;
    });
}

/// The voter that is off still has the witness in its membership, and requests its vote.
#[test]
fn removed_witness_is_retired_only_when_all_voters_know() {
    run(|machines| async move {
        let (store, [(a, first), (b, _)]) = machines.pair().await;
        let (_third, new) = third(&machines, &store).await;
        machines.sim.kill(b);
        first.raft().change_membership(Change::ReplaceWitness(new.id)).await.unwrap();
        machines.network.isolate(&address(b));
        let second = machines.with_witness(b, &store).await;
        until(&second, WitnessStatus::Waits { server: address(a) }).await;
        let name = store.names().remove(0);
        let before = store.read(&name).await.unwrap();

        machines.network.heal();
        machines.pause(LIMIT).await;
        assert_eq!(write(&second).await, 2);
        assert_ne!(store.read(&name).await.unwrap(), before);
    });
}

#[test]
fn removed_witness_is_retired_when_its_share_is_mounted_again() {
    run(|machines| async move {
        let (store, [(_, first), _second]) = machines.pair().await;
        let (name, share) = (store.names().remove(0), Store::default());
        let before = store.read(&name).await.unwrap();
        share.mount(&store);
        store.erase();
        first.raft().change_membership(Change::RemoveWitness).await.unwrap();
        machines.pause(5 * SECOND).await;
        assert_eq!(share.read(&name).await.unwrap(), before);

        store.mount(&share);
        machines.pause(LIMIT).await;
        assert_ne!(share.read(&name).await.unwrap(), before);
    });
}

/// The membership has forgotten the removed witness by then.
#[test]
fn removed_witness_is_retired_after_its_successor_and_a_restart() {
    run(|machines| async move {
        let (store, [(a, first), (b, _second)]) = machines.pair().await;
        let name = store.names().remove(0);
        let (before, _) = store.read(&name).await.unwrap().unwrap();
        store.erase();
        first.raft().change_membership(Change::RemoveWitness).await.unwrap();
        first.raft().change_membership(Change::AddWitness).await.unwrap();
        until(&first, WitnessStatus::Ready).await;

        [a, b].into_iter().for_each(|n| machines.sim.kill(n));
        assert!(store.replace(&name, None, before.clone()).await.unwrap());
        let _nodes =
            [machines.with_witness(a, &store).await, machines.with_witness(b, &store).await];
        machines.pause(LIMIT).await;

        let (after, _) = store.read(&name).await.unwrap().unwrap();
        assert_ne!(after, before);
    });
}

/// The witness has acknowledged the most entries, but cannot lead.
#[test]
fn leadership_goes_to_the_other_server() {
    for is_stalled in [false, true] {
        run(|machines| async move {
            let (_store, [(a, first), (_, second)]) = machines.pair().await;
            match is_stalled {
                true => machines.sim.process(a).files("data/log").set_stalled(true),
                false => first.shutdown().await.unwrap(),
            }
            assert_eq!(write(&second).await, 2);
            until(&second, WitnessStatus::Alone).await;
        });
    }
}

#[test]
fn log_is_compacted_although_the_witness_acknowledges_nothing() {
    run(|machines| async move {
        let store = Store::default();
        let builder = |n| machines.of_pair(n).witness(store.clone());
        let short = |config: &mut Config| config.trailing_entries = 0;
        let nodes = join_all([1, 2].map(|n| start(builder(n).configure(short)))).await;
        let first = &nodes[leader(&nodes) as usize - 1];
        until(first, WitnessStatus::Ready).await;
        write(first).await;
        machines.pause(SECOND).await;
        first.raft().snapshot().await.unwrap();
        machines.pause(SECOND).await;
        let status = first.status();
        assert_eq!((status.base, status.progress.len()), (status.snapshot, 2));
    });
}

#[test]
fn third_server_stays_a_learner_while_a_lost_witness_is_exchanged() {
    run(|machines| async move {
        let (store, [(_, first), _second]) = machines.pair().await;
        let _third = third(&machines, &store).await;
        store.erase();
        machines.pause(CHECK).await;
        assert_eq!(until(&first, WitnessStatus::Ready).await.membership.voters().count(), 2);
        let is_lost =
            |one: &EventKind| matches!(one, EventKind::Witness(WitnessStatus::Lost { .. }));
        assert!(events(&first).iter().any(is_lost));
    });
}

#[test]
fn waiting_server_reports_that_the_other_one_has_lost_its_disk() {
    run(|machines| async move {
        let (store, [(a, first), (b, _)]) = machines.pair().await;
        machines.sim.kill(b);
        write(&first).await;
        machines.sim.kill(a);
        machines.sim.remove_directory(a, "data");
        let nodes = join_all([b, a].map(|n| machines.with_witness(n, &store))).await;
        let status = nodes[0].raft().wait_until(LIMIT, |one| !one.lost_disks.is_empty()).await;
        let text = status.unwrap().lost_disks[0].to_string();
        assert!(text.starts_with(&format!("{} has no data", address(a))), "{text}");
        assert!(text.contains("kontiki data recover"), "{text}");
    });
}

#[test]
fn server_that_was_removed_while_cut_off_waits_for_its_removal() {
    run(|machines| async move {
        let (_store, [(a, first), (b, second)]) = machines.pair().await;
        machines.network.partition(&address(a), &address(b));
        machines.sim.pause(b);
        write(&first).await;
        let removal = Change::RemoveWithWitness(second.raft().id());
        first.raft().change_membership(removal).await.unwrap();
        machines.sim.resume(b);
        assert!(second.raft().wait_until(LIMIT, |one| one.can_serve).await.is_err());
        assert_eq!(second.status().stop_reason, None);
        assert!(matches!(second.status().witness, Some(WitnessStatus::Lost { .. })));

        machines.network.heal();
        second.raft().wait_until(LIMIT, |one| one.removed.is_some()).await.unwrap();
    });
}
