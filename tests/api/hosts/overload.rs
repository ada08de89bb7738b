//! The groups of a host under overload, and during an outage.

use std::time::Duration;

use futures::future::{join, join_all};
use kontiki::GroupId;
use kontiki::host::Kind;
use kontiki::runtime::Runtime as _;

use super::{LIMIT, run, write};
use crate::harness::address;
use crate::overload::{MS, Slow, command};

#[test]
fn busy_group_does_not_delay_the_others() {
    run(|machines| async move {
        let starts = (1..=3).map(|n| {
            let slow = Slow::new(machines.sim.process(n));
            let kind = Kind::state_machine("slow", move |_, _| Box::new(slow.clone()));
            machines.host(n).kind(kind).configure(|config| config.limit_memory(1 << 20)).start()
        });
        let hosts: Vec<_> = join_all(starts).await.into_iter().map(Result::unwrap).collect();
        hosts[0].ready(LIMIT).await.unwrap();
        hosts[0].create(GroupId(1), "slow").await.unwrap();
        hosts[0].create(GroupId(2), "journal").await.unwrap();

        let busy = hosts[0].group(GroupId(1)).unwrap();
        let flood = join_all((0..10_000).map(|_| busy.propose(command(50 * MS))));
        let other = async {
            machines.until(|| busy.status().is_overloaded).await;
            let began = machines.sim.process(0).now();
            write(&hosts[0], 2, "quick").await;
            assert!(machines.sim.process(0).now() - began < 100 * MS);
        };
        let (results, ()) = join(flood, other).await;

        assert!(results.into_iter().filter_map(Result::err).all(|error| error.is_not_applied()));
        machines.until(|| busy.status().is_asleep).await;
        assert!(!busy.status().is_overloaded);
    });
}

#[test]
fn groups_share_the_limit_on_calls_that_wait_for_a_leader() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        let mut groups = Vec::new();
        for group in (1..=3).map(GroupId) {
            hosts[0].create(group, "journal").await.unwrap();
            groups.push(hosts[0].group(group).unwrap());
        }
        machines.network.isolate(&address(1));
        machines.pause(Duration::from_secs(15)).await;

        let clock = &machines.sim.process(0);
        let began = clock.now();
        let groups = &groups;
        let reads = (0..300).map(|n| async move {
            groups[n % 3].ensure_linearizable().await.unwrap_err();
            usize::from(clock.now() > began + 10 * MS)
        });
        assert_eq!(join_all(reads).await.into_iter().sum::<usize>(), 128);
    });
}
