//! Whether a server may be stopped, and when a restarted one is ready, in virtual time.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{join, join_all};
use kontiki::host::{Host, Kind, ReplicaState};
use kontiki::storage::FileStoreConfig;
use kontiki::witness::{MemoryWitness, Witness};
use kontiki::{Bytes, Change, GroupId, Health, MayStopError, Member, Node, Status, WitnessStatus};

use crate::harness::{Cluster, Journal, address, id, member, on_sim};
use crate::machines::{LIMIT, Machines, SECOND, leader, run, start};

const NOW: Duration = Duration::ZERO;

/// The access of one server to the store of the witness.
#[derive(Clone)]
struct Access {
    objects: MemoryWitness,
    fault: Arc<Mutex<Option<Fault>>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Hangs,
    NextWriteHangs,
    Off,
    ReadOnly,
    Unmounted,
}

impl Access {
    fn set(&self, fault: Option<Fault>) {
        *self.fault.lock().unwrap() = fault;
    }

    async fn objects(&self, writes: bool) -> io::Result<MemoryWitness> {
        let fault = *self.fault.lock().unwrap();
        match fault {
            Some(Fault::Hangs) => std::future::pending().await,
            Some(Fault::NextWriteHangs) if writes => {
                self.set(None);
                std::future::pending().await
            }
            Some(Fault::Off) => Err(io::Error::other("no route")),
            Some(Fault::ReadOnly) if writes => Err(io::Error::other("read-only")),
            Some(Fault::Unmounted) => Ok(MemoryWitness::new()),
            Some(Fault::NextWriteHangs | Fault::ReadOnly) | None => Ok(self.objects.clone()),
        }
    }
}

#[async_trait]
impl Witness for Access {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        self.objects(false).await?.read(name).await
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        self.objects(true).await?.replace(name, tag, content).await
    }
}

async fn start_of_pair(machines: &Machines, n: u64, access: &Access) -> Node<Journal> {
    let builder = machines.builder(n, Journal::default()).cluster((1..=2).map(address));
    start(builder.witness(access.clone())).await
}

/// Returns the leader and the follower.
async fn pair(machines: &Machines) -> [(u64, Node<Journal>, Access); 2] {
    let objects = MemoryWitness::new();
    let access = [(); 2].map(|()| Access { objects: objects.clone(), fault: Arc::default() });
    let nodes = join_all((1..).zip(&access).map(|(n, one)| start_of_pair(machines, n, one))).await;
    // The witness is not added yet, which is no permanent error.
    for node in &nodes {
        node.may_stop(LIMIT).await.unwrap();
    }
    let first = leader(&nodes);
    [first, 3 - first].map(|n| (n, nodes[n as usize - 1].clone(), access[n as usize - 1].clone()))
}

async fn write(node: &Node<Journal>) {
    node.propose(&"x".to_owned()).await.unwrap();
}

#[test]
fn cluster_without_redundancy_says_so_at_once_also_without_a_leader() {
    for voters in [1, 2] {
        run(|machines| async move {
            let builder = |n| machines.builder(n, Journal::default());
            let nodes = match voters {
                1 => vec![machines.single(Journal::default()).await],
                _ => join_all([1, 2].map(|n| start(builder(n).cluster([1, 2].map(address))))).await,
            };
            for _ in ["with a leader", "without"] {
                let began = machines.sim.elapsed();
                let error = nodes[0].may_stop(LIMIT).await.unwrap_err();
                assert_eq!(error, MayStopError::NoRedundancy { voters });
                assert!(error.is_permanent() && machines.sim.elapsed() == began);
                machines.sim.kill(2);
                machines.pause(10 * SECOND).await;
            }
        });
    }
}

/// The status still reports the failed voter as active.
#[test]
fn voter_that_has_just_failed_does_not_count() {
    for asks_leader in [false, true] {
        run(|machines| async move {
            let nodes = machines.three_with_past::<Journal>().await;
            for result in join_all(nodes.iter().map(|node| node.may_stop(LIMIT))).await {
                result.unwrap();
            }
            let first = leader(&nodes);
            let (failed, other) = (first % 3 + 1, (first + 1) % 3 + 1);
            let node = &nodes[if asks_leader { first } else { other } as usize - 1];
            machines.pause(SECOND / 30).await;
            machines.sim.kill(failed);
            let silent = MayStopError::Silent { servers: vec![address(failed)] };
            assert_eq!(node.may_stop(NOW).await, Err(silent.clone()));
            assert_eq!(node.may_stop(5 * SECOND).await, Err(silent));
            let restart = async {
                machines.pause(20 * SECOND).await;
                start(machines.member(failed, Journal::default())).await
            };
            let (result, _restarted) = join(node.may_stop(LIMIT), restart).await;
            assert_eq!(result, Ok(()));
        });
    }
}

#[test]
fn voter_that_lacks_entries_does_not_count_but_may_stop() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            cluster.form_with_past(3).await;
            cluster.logs.stalled.store(3, Relaxed);
            cluster.write(1, "x").await;
            let behind = MayStopError::Behind { servers: vec!["n3".to_owned()] };
            assert_eq!(cluster.raft(2).may_stop(NOW).await, Err(behind));
            assert_eq!(cluster.raft(3).may_stop(NOW).await, Ok(()));
            cluster.logs.stalled.store(0, Relaxed);
            assert_eq!(cluster.raft(2).may_stop(LIMIT).await, Ok(()));
        })
    });
}

#[test]
fn five_voters_tolerate_a_stop_after_one_failure() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            cluster.form_with_past(5).await;
            cluster.network.isolate(&address(5));
            assert_eq!(cluster.raft(2).may_stop(NOW).await, Ok(()));
            assert_eq!(cluster.raft(5).may_stop(NOW).await, Err(MayStopError::NoLeader));
            cluster.network.isolate(&address(4));
            let silent = MayStopError::Silent { servers: vec!["n4".to_owned(), "n5".to_owned()] };
            assert_eq!(cluster.raft(2).may_stop(NOW).await, Err(silent));
        })
    });
}

#[test]
fn learner_may_stop_and_does_not_replace_a_voter() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            cluster.form_with_past(3).await;
            cluster.add_learners(1, &[4]).await;
            cluster.network.isolate(&address(3));
            assert!(matches!(
                cluster.raft(1).may_stop(NOW).await,
                Err(MayStopError::Silent { .. })
            ));
            assert_eq!(cluster.raft(4).may_stop(NOW).await, Ok(()));
            cluster.network.isolate(&address(4));
            assert_eq!(cluster.raft(4).may_stop(NOW).await, Ok(()));
        })
    });
}

#[test]
fn pending_membership_change_is_awaited() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            cluster.form_with_past(3).await;
            // After the commit, server 2 would be one of two voters. Only the leader knows that.
            let (first, second) = (cluster.raft(1), cluster.raft(2));
            cluster.delay_messages(20);
            let removal = first.change_membership(Change::Remove(id(3)));
            let (removed, result) = join(removal, second.may_stop(LIMIT)).await;
            assert_eq!(result, Err(MayStopError::NoRedundancy { voters: 2 }));
            assert_eq!(cluster.raft(3).may_stop(LIMIT).await, Ok(()), "{removed:?}");

            cluster.change(1, Change::Add(Member::voter(id(4), address(4)))).await;
            assert_eq!(first.may_stop(SECOND).await, Err(MayStopError::ChangeInProgress));
        })
    });
}

/// The old voters alone would have a quorum without server 2.
#[test]
fn new_voters_of_a_joint_configuration_count() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            cluster.form_with_past(3).await;
            cluster.add_learners(1, &[4]).await;
            cluster.delay_messages(20);
            let replace = cluster.change(1, Change::Replace { old: id(3), new: member(4) });
            let check = async {
                let second = cluster.raft(2);
                second.wait_until(LIMIT, |status| status.membership.is_joint()).await.unwrap();
                cluster.network.isolate(&address(4));
                second.may_stop(SECOND).await
            };
            let silent = MayStopError::Silent { servers: vec!["n4".to_owned()] };
            assert_eq!(join(replace, check).await.1, Err(silent));
        })
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn vacant_place_is_awaited() {
    run(|machines| async move {
        let nodes = machines.three::<Journal>().await;
        machines.pause(10 * SECOND).await;
        let first = leader(&nodes);
        let (node, lost) = (&nodes[first as usize - 1], first % 3 + 1);
        machines.sim.kill(lost);
        let empty = || machines.member(lost, Journal::default()).data_dir("new");
        let _waiting = empty().start().await.unwrap();
        let is_vacant = |status: &Status| status.membership.vacant_place().is_some();
        node.raft().wait_until(3 * LIMIT, is_vacant).await.unwrap();
        machines.sim.kill(lost);
        let vacant = MayStopError::VacantPlace { server: address(lost) };
        assert_eq!(node.may_stop(SECOND).await, Err(vacant));
        let _new = empty().start().await.unwrap();
        assert_eq!(node.may_stop(LIMIT).await, Ok(()));
    });
}

/// The status of both servers is still `Ready`.
#[cfg(feature = "slow-tests")]
#[test]
fn fault_of_the_witness_is_found_at_once_on_either_server() {
    for fault in [Fault::Hangs, Fault::Off, Fault::ReadOnly, Fault::Unmounted] {
        for (asked, affected) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            run(|machines| async move {
                let pair = pair(&machines).await;
                let (node, (n, _, access)) = (&pair[asked].1, &pair[affected]);
                access.set(Some(fault));
                let result = node.may_stop(NOW).await;
                let Err(MayStopError::WitnessUnusable { server, .. }) = result else {
                    panic!("{fault:?} on {affected}, asked {asked}: {result:?}");
                };
                assert_eq!((server, node.status().health()), (address(*n), Health::Ready));
                access.set(None);
                assert_eq!(node.may_stop(LIMIT).await, Ok(()));
            });
        }
    }
}

/// If the write arrived after the stop, the witness would elect only the stopped server.
#[test]
fn leader_must_not_stop_while_its_solo_record_is_on_its_way() {
    run(|machines| async move {
        let [(_, leader, access), _follower] = pair(&machines).await;
        access.set(Some(Fault::NextWriteHangs));
        machines.network.partition(&address(1), &address(2));
        while access.fault.lock().unwrap().is_some() {
            machines.pause(SECOND / 100).await;
        }
        machines.network.heal();
        let not_ready = MayStopError::WitnessNotReady(WitnessStatus::NotReady);
        assert_eq!(leader.may_stop(NOW).await, Err(not_ready));
        assert_eq!(leader.may_stop(LIMIT).await, Ok(()));
    });
}

#[test]
fn pair_survives_each_stop_that_the_check_permits() {
    run(|machines| async move {
        let mut pair = pair(&machines).await;
        for round in 0..12 {
            pair.sort_by_key(|(_, node, _)| node.status().can_serve);
            let (stopped, other) = if round % 3 == 0 { (0, 1) } else { (1, 0) };
            pair[stopped].1.may_stop(LIMIT).await.unwrap();
            machines.sim.kill(pair[stopped].0);
            write(&pair[other].1).await;
            assert!(pair[other].1.may_stop(NOW).await.is_err());
            let status = pair[other].1.status();
            assert_eq!(
                (status.health(), status.witness),
                (Health::Ready, Some(WitnessStatus::Alone))
            );
            pair[stopped].1 = start_of_pair(&machines, pair[stopped].0, &pair[stopped].2).await;
        }
    });
}

async fn start_host(machines: &Machines, n: u64) -> Host {
    let host = start_without_waiting(machines, n).await;
    host.ready(LIMIT).await.unwrap();
    host
}

async fn start_without_waiting(machines: &Machines, n: u64) -> Host {
    let builder = machines
        .host_builder(n)
        .name(format!("n{n}"))
        .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
        .cluster((1..=5).map(address))
        .kind(Kind::new("journal", |_| Journal::default()));
    builder.start().await.unwrap()
}

#[test]
fn host_that_has_just_started_checks_the_groups_that_it_does_not_know_yet() {
    run(|machines| async move {
        let mut hosts = join_all((1..=5).map(|n| start_host(&machines, n))).await;
        machines.pause(10 * SECOND).await;
        let ids: Vec<_> = hosts.iter().map(|host| host.raft().id()).collect();
        hosts[0].create_on(GroupId(7), "journal", &ids[..3]).await.unwrap();
        machines.pause(10 * SECOND).await;
        machines.sim.kill(3);
        hosts.remove(0).shutdown().await.unwrap();

        let host = start_without_waiting(&machines, 1).await;
        assert_eq!(host.groups(), [], "the catalog has no snapshot");
        let error = host.may_stop(10 * SECOND).await.unwrap_err();
        assert!(matches!(error, MayStopError::Group { group: GroupId(7), .. }), "{error:?}");
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn host_checks_each_of_its_groups_also_sleeping_ones() {
    run(|machines| async move {
        let hosts = join_all((1..=5).map(|n| start_host(&machines, n))).await;
        machines.pause(10 * SECOND).await;
        let ids: Vec<_> = hosts.iter().map(|host| host.raft().id()).collect();
        hosts[0].create_on(GroupId(7), "journal", &ids[..3]).await.unwrap();
        machines.pause(LIMIT).await;
        assert_eq!(hosts[0].groups()[0].replica, ReplicaState::Sleeping);
        assert_eq!(hosts[1].may_stop(NOW).await, Ok(()));
        machines.pause(LIMIT).await;

        machines.sim.kill(3);
        let silent = MayStopError::Silent { servers: vec!["n3".to_owned()] };
        let needed = MayStopError::Group { group: GroupId(7), source: Box::new(silent) };
        assert_eq!(hosts[0].may_stop(NOW).await, Err(needed.clone()));
        assert_eq!(hosts[1].may_stop(10 * SECOND).await, Err(needed));
        assert_eq!(hosts[3].may_stop(NOW).await, Ok(()), "it has no replica");

        hosts[0].create_on(GroupId(8), "journal", &ids[..1]).await.unwrap();
        let began = machines.sim.elapsed();
        let error = hosts[0].may_stop(LIMIT).await.unwrap_err();
        assert!(error.is_permanent() && machines.sim.elapsed() == began, "{error:?}");
        let (result, _third) = join(hosts[1].may_stop(LIMIT), start_host(&machines, 3)).await;
        assert_eq!(result, Ok(()));
    });
}

/// Returns the commit index of the leader, after server 3 has restarted far behind it.
async fn restart_behind(cluster: &mut Cluster) -> u64 {
    cluster.form_with(3, |parts| parts).await;
    cluster.raft(3).shutdown().await.unwrap();
    cluster.fill(50, 100_000).await;
    cluster.logs.slow.store(3, Relaxed);
    cluster.start(3).await;
    cluster.raft(1).status().commit
}

/// Heartbeats tell the restarted server a commit index that it has already applied.
#[cfg(feature = "slow-tests")]
#[test]
fn restarted_server_is_ready_when_it_has_applied_the_first_commit_index() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            let commit = restart_behind(&mut cluster).await;
            let third = cluster.raft(3);
            let first = third.wait_until(LIMIT, |status| status.leader.is_some()).await.unwrap();
            assert_eq!(first.health(), Health::CatchingUp);
            // The leader stays ahead all the time.
            while third.status().health() != Health::Ready {
                cluster.fill(2, 100_000).await;
                cluster.pause(10).await;
                assert!(cluster.lines(1).len() < 400, "the server follows a target that moves");
            }
            let applied = third.status().applied;
            assert!((commit..cluster.raft(1).status().commit).contains(&applied));
        })
    });
}
