//! The first leader, the tasks and the deadlines of groups.

use futures::future::try_join_all;
use kontiki::host::Kind;
use kontiki::{GroupId, Node, StartError};

use super::{Counter, LIMIT, run};
use crate::harness::Journal;
use crate::machines::SECOND;
use crate::tasks::Notes;
use crate::time::{Keys, expired, set};

#[test]
fn new_group_needs_no_election_timeout() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        machines.pause(5 * SECOND).await;
        for (group, kind) in [(1, "journal"), (2, "counter")] {
            let began = machines.sim.elapsed();
            hosts[0].create(GroupId(group), kind).await.unwrap();
            let took = machines.sim.elapsed() - began;
            assert!(took < SECOND * 3 / 4, "{kind}: {took:?}");
        }
    });
}

#[test]
fn tasks_end_with_their_replica() {
    run(|machines| async move {
        let notes = Notes::default();
        let start = |n| {
            let notes = notes.clone();
            let kind = Kind::new("watched", |_| Journal::default());
            let kind = kind.on_start(move |group, node: &Node<Journal>| {
                let (all, leader) = (notes.clone(), notes.clone());
                node.spawn(move |_| all.work(format!("{group}")));
                node.spawn_while_leading(move |_, _| leader.clone().work("leader".into()));
            });
            machines.host(n).kind(kind).start()
        };
        let hosts = try_join_all((1..=3).map(start)).await.unwrap();
        hosts[0].ready(LIMIT).await.unwrap();
        hosts[0].create(GroupId(7), "watched").await.unwrap();
        machines.until(|| hosts[0].group(GroupId(7)).unwrap().status().is_asleep).await;
        let sorted = || {
            let mut lines = notes.take();
            lines.sort();
            lines
        };
        assert_eq!(sorted(), ["7 starts", "7 starts", "7 starts", "leader starts"]);
        hosts[0].remove(GroupId(7)).await.unwrap();
        machines.pause(10 * SECOND).await;
        assert!(
            sorted().starts_with(&["7 ends", "7 ends", "7 ends", "leader ends"].map(Into::into))
        );
    });
}

#[test]
fn task_for_another_state_prevents_the_start() {
    run(|machines| async move {
        let kind = Kind::new("other", |_| Journal::default()).on_start(|_, _: &Node<Counter>| {});
        let error = machines.host(1).kind(kind).start().await.unwrap_err();
        assert!(matches!(error, StartError::Config(error) if error.field == "on_start"));
    });
}

#[test]
fn sleeping_group_wakes_for_its_deadline() {
    run(|machines| async move {
        let kind = || Kind::new("keys", |_| Keys::default());
        let hosts = try_join_all((1..=3).map(|n| machines.host(n).kind(kind()).start())).await;
        let host = &hosts.as_ref().unwrap()[0];
        host.ready(LIMIT).await.unwrap();
        host.create(GroupId(1), "keys").await.unwrap();
        let (node, began) = (host.node::<Keys>(GroupId(1)).unwrap(), machines.sim.elapsed());
        set(&node, "key", 2 * LIMIT).await;
        machines.until(|| node.status().is_asleep).await;
        expired(&node, "key").await;
        let lasted = machines.sim.elapsed() - began;
        assert!((2 * LIMIT..2 * LIMIT + SECOND).contains(&lasted), "{lasted:?}");
    });
}

#[test]
fn groups_keep_their_version_while_a_server_is_older() {
    run(|machines| async move {
        let start = |n, version| {
            machines.host(n).configure(move |config| config.kontiki_version = version).start()
        };
        let hosts = try_join_all([start(1, 3), start(2, 3), start(3, 2)]).await.unwrap();
        hosts[0].ready(LIMIT).await.unwrap();
        machines.pause(5 * SECOND).await;
        hosts[0].create_on(GroupId(1), "counter", &[hosts[0].raft().id()]).await.unwrap();
        let version = || hosts[0].group(GroupId(1)).unwrap().status().membership.version().kontiki;
        machines.pause(10 * SECOND).await;
        assert!(version() < 3);
        machines.sim.kill(3);
        let _upgraded = start(3, 3).await.unwrap();
        machines.until(|| version() == 3).await;
    });
}
