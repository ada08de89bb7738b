//! Servers that do not respond, in the status and the events of the others. In virtual time.

use std::time::Duration;

use kontiki::host::{Host, Kind};
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::Sim;
use kontiki::{Change, EventKind, GroupId, Member, NodeId, Raft, Role};
use kontiki_transport_tcp::Tcp;

use crate::harness::{Cluster, Journal, address, id, on_sim, on_tcp};

/// Returns the events of a node about servers that fail or return.
fn events(raft: &Raft) -> Vec<EventKind> {
    use EventKind::{MajorityLost, MemberResponds, MemberSilent};
    let mut events = raft.events();
    let all = std::iter::from_fn(|| events.try_next()).map(|event| event.kind);
    let is_wanted = |kind: &EventKind| {
        matches!(kind, MajorityLost { .. } | MemberResponds { .. } | MemberSilent { .. })
    };
    all.filter(is_wanted).collect()
}

fn sorted(mut ids: Vec<NodeId>) -> Vec<NodeId> {
    ids.sort();
    ids
}

#[test]
fn failed_follower_is_reported_once() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            let leader = cluster.form(3).await;
            let [failed, other] = cluster.others(leader)[..] else { panic!() };
            cluster.pause(10_000).await;
            assert_eq!(events(&cluster.raft(leader)), []);
            cluster.network.isolate(&address(failed));
            cluster.pause(60_000).await;
            assert_eq!(cluster.raft(leader).status().silent, [id(failed)]);
            cluster.network.heal();
            cluster.pause(10_000).await;
            let id = id(failed);
            let expected = [EventKind::MemberSilent { id }, EventKind::MemberResponds { id }];
            assert_eq!(events(&cluster.raft(leader)), expected);
            assert_eq!(events(&cluster.raft(other)), []);
            assert!(cluster.servers.values().all(|one| one.raft.status().silent.is_empty()));
        })
    });
}

/// Followers do not talk to each other, so their silence means nothing.
#[test]
fn changes_of_the_leader_report_no_failure() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            cluster.form(5).await;
            for next in (1..=5).cycle().take(10) {
                cluster.raft(next).transfer_leadership(id(next)).await.unwrap();
                cluster.pause(5_000).await;
            }
            assert!(cluster.servers.values().all(|server| events(&server.raft).is_empty()));
        })
    });
}

/// The survivor is the leader, a follower, and a server that has started again.
#[test]
fn survivor_names_the_lost_majority() {
    async fn test(mut cluster: Cluster, was_leader: bool) {
        let leader = cluster.form(3).await;
        let survivor = if was_leader { leader } else { cluster.others(leader)[0] };
        let failed = cluster.others(survivor);
        failed.iter().for_each(|n| cluster.network.isolate(&address(*n)));
        let silent: Vec<NodeId> = failed.iter().copied().map(id).collect();
        for _ in 0..2 {
            // Ten election timeouts.
            cluster.pause(3_000).await;
            let raft = cluster.raft(survivor);
            assert_eq!(raft.status().silent, silent);
            let reported = events(&raft);
            assert_eq!(reported[2..], [EventKind::MajorityLost { silent: silent.clone() }]);
            cluster.pause(60_000).await;
            assert_eq!((events(&raft), raft.status().silent), (reported, silent.clone()));
            cluster.start(survivor).await;
        }
    }
    on_sim(|cluster| Box::pin(test(cluster, true)));
    on_sim(|cluster| Box::pin(test(cluster, false)));
}

#[test]
fn surviving_voters_do_not_name_each_other() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            cluster.form(5).await;
            (3..=5).for_each(|n| cluster.network.isolate(&address(n)));
            cluster.pause(60_000).await;
            for survivor in [1, 2].map(|n| cluster.raft(n)) {
                assert_eq!(survivor.status().silent, [3, 4, 5].map(id));
                assert_eq!(events(&survivor).len(), 4);
            }
        })
    });
}

/// A learner requests no votes, but its connections are refused.
#[test]
fn learner_names_servers_that_refuse_connections() {
    on_tcp(|mut cluster| {
        Box::pin(async move {
            let leader = cluster.form(3).await;
            cluster.config.role = Role::Learner;
            cluster.start(4).await;
            cluster.raft(4).join([address(leader)]).await.unwrap();
            for n in [1, 2] {
                cluster.raft(n).shutdown().await.unwrap();
            }
            cluster.pause(10_000).await;
            assert_eq!(cluster.raft(4).status().silent, [1, 2].map(id));
        })
    });
}

#[test]
fn removed_server_is_not_silent() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            let leader = cluster.form(3).await;
            let raft = cluster.raft(leader);
            let missing = Member::learner(id(4), address(4));
            raft.change_membership(Change::Add(missing)).await.unwrap();
            cluster.pause(3_000).await;
            assert_eq!(raft.status().silent, [id(4)]);
            raft.change_membership(Change::Remove(id(4))).await.unwrap();
            cluster.pause(3_000).await;
            assert_eq!(raft.status().silent, []);
            assert_eq!(events(&raft), [EventKind::MemberSilent { id: id(4) }]);
        })
    });
}

async fn start_host(sim: &Sim, n: u64) -> Host {
    let address = |n| format!("10.0.0.{n}:4647");
    let builder = Host::builder(sim.process(n)).in_memory().transport(Tcp::listen(address(n)));
    let kind = Kind::new("journal", |_| Journal::default());
    let host = builder.cluster((1..=3).map(address)).kind(kind).start().await.unwrap();
    host.ready(Duration::from_secs(60)).await.unwrap();
    host
}

#[test]
fn host_reports_a_failed_server_once_for_all_groups() {
    let simulation = Sim::new(3);
    let sim = simulation.clone();
    let test = async move {
        let process = sim.process(0);
        let pause = |seconds| process.timer(process.now() + Duration::from_secs(seconds));
        let hosts = futures::future::join_all((1..=3).map(|n| start_host(&sim, n))).await;
        for group in 1..=6 {
            hosts[0].create(GroupId(group), "journal").await.unwrap();
        }
        let leads = |host: &Host| host.raft().status().can_serve;
        let leader = hosts.iter().position(leads).unwrap();
        let [second, third] = [1, 2].map(|offset| (leader + offset) % 3);
        let servers = hosts[leader].raft();
        let groups = || (1..=6).map(|group| hosts[leader].group(GroupId(group)).unwrap());
        pause(60).await;
        assert!(groups().all(|one| one.status().is_asleep && one.status().silent.is_empty()));
        assert_eq!(events(servers), []);

        let failed = [second, third].map(|at| hosts[at].raft().id());
        sim.kill(second as u64 + 1);
        pause(60).await;
        assert!(groups().all(|group| group.status().is_asleep));
        assert_eq!(events(servers), [EventKind::MemberSilent { id: failed[0] }]);

        sim.kill(third as u64 + 1);
        pause(10).await;
        assert_eq!(sorted(servers.status().silent), sorted(failed.to_vec()));
        assert!(matches!(events(servers)[..], [_, _, EventKind::MajorityLost { .. }]));
        assert!(groups().all(|one| one.status().silent.len() == 2 && events(&one).is_empty()));
    };
    simulation.run_until(Duration::from_secs(600), test).unwrap();
}
