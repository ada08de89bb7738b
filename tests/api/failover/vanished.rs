//! The machine of the leader vanishes, or only seems to, and DNS fails.

use std::time::Duration;

use kontiki::Config;
use kontiki::runtime::sim::Link;

use super::{MS, Server, TICK, read, write};
use crate::machines::{Machines, SECOND, leader, other_than, run, run_with_seed};

impl Machines {
    fn isolate_machine(&self, n: u64) {
        for other in 1..=5 {
            self.sim.partition(n, other);
        }
    }

    /// Returns how long a write at a follower takes after `fault` has hit the leader.
    async fn outage(&self, nodes: &[Server], fault: impl FnOnce(u64)) -> Duration {
        let old = leader(nodes);
        let follower = other_than(nodes, old);
        write(follower).await;
        read(&nodes[old as usize - 1]).await;
        fault(old);
        self.time(write(follower)).await
    }
}

fn terms(nodes: &[Server]) -> Vec<u64> {
    nodes.iter().map(|node| node.status().term).collect()
}

#[test]
fn vanished_machine_costs_a_third_of_the_timeout() {
    for servers in [3, 5] {
        run(|machines| async move {
            let nodes = machines.all_on_tcp(servers, |_| ()).await;
            machines.sim.fail_lookups(true);
            let outage = machines.outage(&nodes, |n| machines.isolate_machine(n)).await;
            assert!((200 * MS..330 * MS).contains(&outage), "{outage:?}");
        });
    }
}

#[test]
fn closed_connection_begins_the_test_at_once() {
    run(|machines| async move {
        let nodes = machines.all_on_tcp(3, |_| ()).await;
        let end_container = |n| {
            machines.sim.lose_packets_to(&format!("host-{n}"), true);
            machines.sim.kill(n);
        };
        let outage = machines.outage(&nodes, end_container).await;
        assert!(outage < 200 * MS, "{outage:?}");
    });
}

#[test]
fn setting_and_leases_ignore_a_vanished_machine() {
    let settings: [fn(&mut Config); 2] =
        [|config| config.fast_elections = false, |config| config.lease_reads = true];
    for configure in settings {
        run(|machines| async move {
            let nodes = machines.all_on_tcp(3, configure).await;
            assert!(machines.outage(&nodes, |n| machines.isolate_machine(n)).await > 900 * MS);
        });
    }
}

#[test]
fn frozen_leader_costs_one_timeout() {
    for seed in 0..4 {
        run_with_seed(seed, |machines| async move {
            let nodes = machines.all_on_tcp(3 + seed % 2 * 2, |_| ()).await;
            let outage = machines.outage(&nodes, |n| machines.sim.pause(n)).await;
            assert!((990 * MS..1_200 * MS).contains(&outage), "seed {seed}: {outage:?}");
        });
    }
}

#[test]
fn old_cluster_elects_without_lookups_and_descriptors() {
    for has_descriptors in [true, false] {
        run(|machines| async move {
            let nodes = machines.all_on_tcp(3, |_| ()).await;
            machines.pause(70 * SECOND).await;
            machines.sim.fail_lookups(true);
            for n in (1..=3).filter(|_| !has_descriptors) {
                machines.sim.set_max_descriptors(n, 0);
            }

            let outage = machines.outage(&nodes, |n| machines.sim.kill(n)).await;
            assert!(outage < if has_descriptors { TICK } else { 1_200 * MS }, "{outage:?}");
        });
    }
}

#[test]
fn crash_is_noticed_despite_silent_lookups_and_a_lost_address() {
    run(|machines| async move {
        machines.sim.lose_packets_to("[2001:db8::1]", true);
        for n in 1..=3 {
            machines
                .sim
                .set_addresses(&format!("host-{n}"), &[&format!("10.0.0.{n}"), "[2001:db8::1]"]);
        }
        let nodes = machines.all_on_tcp(3, |_| ()).await;
        machines.sim.set_lookup_time(60 * SECOND);

        let outage = machines.outage(&nodes, |n| machines.sim.kill(n)).await;
        assert!(outage < TICK, "{outage:?}");
    });
}

#[test]
fn network_that_returns_for_all_keeps_its_leader() {
    for ms in [300, 520, 740] {
        run(|machines| async move {
            let nodes = machines.all_on_tcp(3, |_| ()).await;
            let before = terms(&nodes);
            let old = leader(&nodes);
            for n in 1..=3 {
                machines.isolate_machine(n);
            }
            machines.pause(ms * MS).await;

            // The followers hear from each other a little earlier.
            machines.sim.heal();
            machines.isolate_machine(old);
            machines.pause(20 * MS).await;
            machines.sim.heal();
            machines.pause(3 * SECOND).await;
            assert_eq!(terms(&nodes), before, "{ms} ms");
        });
    }
}

#[test]
fn pauses_and_one_dead_link_cause_no_election() {
    for latency in [MS..2 * MS, 25 * MS..75 * MS] {
        run(|machines| async move {
            for (from, to) in (1..=3).flat_map(|a| (1..=3).map(move |b| (a, b))) {
                machines.sim.set_link(
                    from,
                    to,
                    Link { latency: latency.clone(), ..Link::default() },
                );
            }
            let nodes = machines.all_on_tcp(3, |_| ()).await;
            let before = terms(&nodes);
            let old = leader(&nodes);
            machines.sim.partition(old, old % 3 + 1);

            for round in 0..12 {
                let paused = round % 3 + 1;
                machines.sim.pause(paused);
                machines.pause(700 * MS).await;
                machines.sim.resume(paused);
                machines.pause(SECOND).await;
            }
            assert_eq!(terms(&nodes), before);
        });
    }
}
