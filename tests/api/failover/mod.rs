//! How long requests wait when the leader fails, over TCP in virtual time.

use std::time::Duration;

use futures::future::{join, join_all};
use kontiki::host::{Host, Kind, ReplicaState};
use kontiki::runtime::sim::Link;
use kontiki::storage::FileStoreConfig;
use kontiki::{Builder, Config, GroupId, Node, ProposeError};
use kontiki_transport_tcp::Tcp;

mod proxy;
#[cfg(feature = "slow-tests")]
mod vanished;

use self::proxy::proxied;
use crate::harness::Journal;
use crate::machines::{LIMIT, Machines, SECOND, leader, other_than, run, run_with_seed, start};

type Server = Node<Journal>;

const MS: Duration = Duration::from_millis(1);
/// What is faster than this has waited for no tick.
const TICK: Duration = Duration::from_millis(50);

fn port(n: u64) -> String {
    format!("host-{n}:1")
}

impl Machines {
    fn on_tcp(&self, n: u64, servers: u64) -> Builder<Server> {
        let builder = self.builder(n, Journal::default()).transport(Tcp::listen(port(n)));
        builder.cluster((1..=servers).map(port))
    }

    async fn all_on_tcp(&self, servers: u64, configure: fn(&mut Config)) -> Vec<Server> {
        let nodes = (1..=servers).map(|n| start(self.on_tcp(n, servers).configure(configure)));
        let nodes = join_all(nodes).await;
        self.pause(2 * SECOND).await;
        nodes
    }

    async fn time(&self, work: impl Future) -> Duration {
        let began = self.sim.elapsed();
        work.await;
        self.sim.elapsed() - began
    }
}

async fn write(node: &Server) -> usize {
    node.propose(&"x".to_owned()).await.unwrap()
}

async fn read(node: &Server) -> usize {
    node.read(|journal| journal.0.len()).await.unwrap()
}

#[cfg(feature = "slow-tests")]
#[test]
fn crash_at_any_moment_of_a_write_costs_less_than_a_tick() {
    for seed in 0..24 {
        run_with_seed(seed, |machines| async move {
            let nodes = machines.all_on_tcp(3 + seed % 2 * 2, |_| ()).await;
            let old = leader(&nodes);
            let follower = other_than(&nodes, old);
            let term = follower.status().term;
            let crash = async {
                machines.pause(Duration::from_micros(300 * seed)).await;
                machines.sim.kill(old);
                read(follower).await;
            };
            let outage = machines.time(join(write(follower), crash)).await;
            assert!(outage < TICK, "seed {seed}: {outage:?}");
            assert_eq!((read(follower).await, follower.status().term), (1, term + 1));
        });
    }
}

#[test]
fn setting_and_leases_keep_the_election_timeout() {
    let settings: [fn(&mut Config); 2] =
        [|it| it.fast_elections = false, |it| it.lease_reads = true];
    for configure in settings {
        run(|machines| async move {
            let nodes = machines.all_on_tcp(3, configure).await;
            let old = leader(&nodes);
            read(&nodes[old as usize - 1]).await;
            machines.sim.kill(old);
            assert!(machines.time(write(other_than(&nodes, old))).await > 900 * MS);
        });
    }
}

#[test]
fn requests_to_a_frozen_leader_follow_its_successor_at_once() {
    run(|machines| async move {
        let nodes = machines.all_on_tcp(3, |_| ()).await;
        let old = leader(&nodes);
        let follower = other_than(&nodes, old);
        write(follower).await;
        let term = follower.status().term;
        machines.sim.pause(old);
        let elected = follower.raft().wait_until(LIMIT, |it| it.term > term && it.leader.is_some());
        let requests = machines.time(join(write(follower), read(follower)));
        let (outage, slowest) = join(machines.time(elected), requests).await;
        assert!(outage > 900 * MS && slowest < outage + TICK / 2, "{outage:?} {slowest:?}");
        machines.sim.resume(old);
        machines.pause(SECOND).await;
        assert_eq!(read(follower).await, 2);
    });
}

#[test]
fn command_without_a_session_is_sent_only_once() {
    run(|machines| async move {
        let nodes = machines.all_on_tcp(3, |it| it.exactly_once = false).await;
        let old = leader(&nodes);
        let follower = other_than(&nodes, old);
        machines.sim.pause(old);
        let crash = async {
            machines.pause(10 * MS).await;
            machines.sim.kill(old);
        };
        let (result, ()) = join(follower.propose(&"x".to_owned()), crash).await;
        assert_eq!((result, read(follower).await), (Err(ProposeError::Unknown), 0));
    });
}

#[test]
fn lost_commands_behind_the_log_of_an_idle_successor_fail_at_once() {
    run(|machines| async move {
        let nodes = machines.all_on_tcp(3, |it| it.exactly_once = false).await;
        let old = leader(&nodes);
        (1..=3).for_each(|n| machines.sim.partition(old, n));
        let propose = async |n| {
            machines.pause(n * TICK).await;
            nodes[old as usize - 1].propose(&"x".to_owned()).await
        };
        let heal = async {
            machines.pause(3 * SECOND).await;
            machines.sim.heal();
        };
        let (results, ()) = join(join_all((0..4).map(propose)), heal).await;
        assert_eq!(results, vec![Err(ProposeError::Superseded); 4]);
    });
}

#[test]
fn restarted_cluster_serves_as_soon_as_its_last_voter_runs() {
    run(|machines| async move {
        let mut nodes = machines.all_on_tcp(3, |_| ()).await;
        write(&nodes[0]).await;
        (1..=3).for_each(|n| machines.sim.kill(n));
        // The first one waits so long that it has stopped announcing, and pauses between attempts.
        for (n, pause) in [(1, 0), (2, 20_000), (3, 0)] {
            machines.pause(pause * MS).await;
            nodes[n as usize - 1] = machines.on_tcp(n, 3).start().await.unwrap();
        }
        let outage = machines.time(write(&nodes[0])).await;
        assert!(outage < TICK, "{outage:?}");
    });
}

#[test]
fn restarted_voters_wait_if_their_list_names_a_further_server() {
    run(|machines| async move {
        machines.all_on_tcp(2, |_| ()).await;
        (1..=2).for_each(|n| machines.sim.kill(n));
        let restart = join_all((1..=2).map(|n| start(machines.on_tcp(n, 5))));
        assert!(machines.time(restart).await >= SECOND);
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn thousand_resets_of_all_connections_cause_no_election() {
    run(|machines| async move {
        proxy::reload(&machines.sim).await;
        let nodes = (1..=3).map(|n| {
            let transport = Tcp::listen(port(n)).advertise(proxied(n));
            let builder = machines.builder(n, Journal::default()).transport(transport);
            start(builder.cluster((1..=3).map(proxied)))
        });
        let nodes = join_all(nodes).await;
        let elections = || nodes.iter().map(|node| node.status().counters.elections).sum::<u64>();
        let before = elections();
        for reset in 0..1_000 {
            machines.pause((60 + reset % 150) * MS).await;
            write(&nodes[reset as usize % 3]).await;
            proxy::reload(&machines.sim).await;
        }
        assert_eq!(elections(), before);
        assert!(nodes.iter().all(|node| node.raft().transport_stats().counters.connected > 990));
    });
}

#[test]
fn read_at_a_follower_takes_one_round_trip_with_three_voters() {
    for (servers, round_trips) in [(3, 1), (5, 2)] {
        run(|machines| async move {
            for (from, to) in (1..=servers).flat_map(|a| (1..=servers).map(move |b| (a, b))) {
                machines.sim.set_link(
                    from,
                    to,
                    Link { latency: 10 * MS..11 * MS, ..Link::default() },
                );
            }
            let nodes = machines.all_on_tcp(servers, |_| ()).await;
            let time = machines.time(read(other_than(&nodes, leader(&nodes)))).await;
            assert_eq!(time.as_millis() / 20, round_trips);
        });
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn sleeping_groups_fail_over_without_a_request() {
    run(|machines| async move {
        let hosts = (1..=3).map(|n| {
            Host::builder(machines.sim.process(n))
                .data_dir("data")
                .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
                .transport(Tcp::listen(port(n)))
                .cluster((1..=3).map(port))
                .kind(Kind::new("journal", |_| Journal::default()))
                .start()
        });
        let hosts = Vec::from_iter(join_all(hosts).await.into_iter().map(Result::unwrap));
        hosts[0].ready(LIMIT).await.unwrap();
        for id in 1..=12 {
            hosts[0].create(GroupId(id), "journal").await.unwrap();
        }
        machines.pause(40 * SECOND).await;
        let (groups, crashed) = (hosts[0].groups(), Some(hosts[2].raft().id()));
        assert!(groups.iter().all(|group| group.replica == ReplicaState::Sleeping));
        assert!(groups.iter().any(|group| group.leader == crashed));
        machines.sim.kill(3);
        machines.pause(TICK).await;
        for (before, after) in groups.iter().zip(hosts[0].groups()) {
            assert!(after.leader.is_some() && after.leader != crashed, "{after:?}");
            assert_eq!(after.replica == ReplicaState::Sleeping, before.leader != crashed);
        }
    });
}
