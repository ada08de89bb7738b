//! Backups and recoveries while a group moves, and at a server that lags behind.

use std::path::Path;
use std::time::Duration;

use futures::future::{join_all, select};
use kontiki::host::{GroupError, Host, StoppedHost};
use kontiki::runtime::Runtime as _;
use kontiki::{ClusterId, GroupId, NodeId};

use super::{LIMIT, Machines, open, run, status, write};
use crate::harness::address;

const GROUP: GroupId = GroupId(1);

/// Moves a group with one line from server 1 to server 2, and returns `millis` after the beginning.
async fn begin_move(machines: &Machines, millis: u64) -> Vec<Host> {
    let hosts = machines.start_hosts(3).await;
    let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
    hosts[0].create_on(GROUP, "journal", &ids[..1]).await.unwrap();
    write(&hosts[0], 1, "acknowledged").await;
    let moving = Box::pin(async {
        hosts[0].place(GROUP, &ids[1..2]).await.unwrap();
        std::future::pending::<()>().await;
    });
    select(moving, Box::pin(machines.pause(Duration::from_millis(millis)))).await;
    hosts
}

/// Returns moments from the beginning of a move until after its end, in milliseconds.
fn moments() -> impl Iterator<Item = u64> {
    std::iter::successors(Some(2), |millis| Some(millis * 3 / 2)).take_while(|ms| *ms < 10_000)
}

#[test]
fn moving_group_can_be_recovered_at_every_moment() {
    for millis in moments() {
        run(|machines| async move {
            let _hosts = begin_move(&machines, millis).await;
            (1..=3).for_each(|n| machines.sim.kill(n));
            let mut all = Vec::new();
            for n in 1..=2 {
                let process = machines.sim.process(n);
                let files = |name| process.directory(Path::new(name)).unwrap();
                let (log, snapshots) = (files("data/log"), files("data/snapshots"));
                let data = StoppedHost::new(log, snapshots, process.clone()).await.unwrap();
                let last = data.groups().await.unwrap().first().and_then(|group| group.last);
                all.push((last, n, data));
            }
            let (last, n, mut data) = all.into_iter().max_by_key(|one| one.0).unwrap();
            assert!(last.is_some(), "no server has the data after {millis} ms");
            data.recover(ClusterId::from_random(7, 7)).await.unwrap();
            data.close().await;
            let host = machines.start_host(n).await;
            let lines = open(&host, 1).await.read(|journal| journal.0.clone()).await.unwrap();
            assert_eq!(lines, ["acknowledged"], "after {millis} ms");
            // A group cannot return to a server that it leaves, so the move needs another one.
            let new = machines.host(4).cluster([address(n)]).start().await.unwrap();
            new.ready(LIMIT).await.unwrap();
            machines.until(|| status(&host, 1).is_settled).await;
        });
    }
}

#[test]
fn moving_group_is_saved_or_reported() {
    for millis in moments().step_by(2) {
        run(|machines| async move {
            let hosts = begin_move(&machines, millis).await;
            for host in &hosts {
                let results = host.backup("backup").await.unwrap();
                let missing = results.missing.iter().map(|(group, _)| *group);
                assert_eq!(missing.chain(results.done.clone()).collect::<Vec<_>>(), [GROUP]);
            }
        });
    }
}

/// The server learns of the group only when it is connected again.
#[test]
fn backup_at_a_lagging_server_reports_new_groups() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        let others = [0, 2].map(|at| hosts[at].raft().id());
        machines.network.isolate(&address(2));
        let leader = || hosts[0].raft().status().leader;
        machines.until(|| leader().is_some_and(|leader| others.contains(&leader))).await;
        hosts[0].create_on(GROUP, "journal", &others).await.unwrap();
        hosts[1].backup("backup").await.unwrap_err();
        machines.network.heal();
        let saved = hosts[1].backup("backup").await.unwrap();
        let missing: Vec<GroupId> = saved.missing.iter().map(|(group, _)| *group).collect();
        assert_eq!(missing, [GROUP]);
    });
}

/// While groups grow, the leader of the catalog selects other preferred leaders for the rest.
#[test]
fn groups_grow_while_their_leaders_are_spread() {
    for millis in 0..12 {
        run(|machines| async move {
            let hosts = machines.start_hosts(3).await;
            let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
            for group in 1..=6 {
                let servers = [ids[group as usize % 2], ids[1 - group as usize % 2]];
                hosts[0].create_on(GroupId(group), "journal", &servers).await.unwrap();
            }
            let grow = async |group: u64| {
                machines.pause(Duration::from_millis(millis * group)).await;
                hosts[group as usize % 3].place(GroupId(group), &ids).await.unwrap();
            };
            join_all((1..=6).map(grow)).await;
            machines.pause(LIMIT).await;
            for group in 1..=6 {
                assert_eq!(status(&hosts[0], group).servers.len(), 3, "{millis} ms, group {group}");
            }
        });
    }
}

/// The calls are dropped once the catalog has their commands, so they cannot repeat them.
#[test]
fn leader_balancing_does_not_undo_a_placement() {
    for millis in 0..12 {
        run(|machines| async move {
            let hosts = machines.start_hosts(3).await;
            let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
            for group in 1..=6 {
                hosts[0].create_on(GroupId(group), "journal", &ids[..2]).await.unwrap();
            }
            let grow = async |group: u64| {
                let host = &hosts[group as usize % 3];
                machines.pause(Duration::from_millis(millis * group)).await;
                let is_placed = Box::pin(async {
                    while status(host, group).is_settled {
                        machines.pause(Duration::from_micros(200)).await;
                    }
                });
                select(Box::pin(host.place(GroupId(group), &ids)), is_placed).await;
            };
            join_all((1..=6).map(grow)).await;
            machines.pause(LIMIT / 10).await;
            for group in 1..=6 {
                assert_eq!(status(&hosts[0], group).servers.len(), 3, "{millis} ms, group {group}");
            }
        });
    }
}

#[test]
fn small_group_is_not_placed_on_a_silent_server() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
        hosts[0].create_on(GROUP, "journal", &ids).await.unwrap();
        machines.sim.kill(3);
        machines.pause(LIMIT / 10).await;
        let created = hosts[0].create_on(GroupId(2), "journal", &ids[2..]).await;
        for result in [created, hosts[0].place(GROUP, &ids[1..]).await] {
            assert!(matches!(result, Err(GroupError::Invalid { .. })), "{result:?}");
        }
        hosts[0].place(GROUP, &ids[..2]).await.unwrap();
    });
}

#[test]
fn dropped_backup_leaves_no_unfinished_file_and_can_be_repeated_at_once() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        hosts[0].create(GROUP, "journal").await.unwrap();
        for step in 0..80 {
            let directory = format!("backup-{step}");
            let pause = Box::pin(machines.pause(Duration::from_micros(250 * step)));
            select(Box::pin(hosts[0].backup(&directory)), pause).await;
            if step % 2 == 0 {
                assert_eq!(hosts[0].backup(&directory).await.unwrap().done, [GROUP]);
            }
            machines.pause(Duration::from_millis(100)).await;
            let files = machines.sim.process(1).directory(Path::new(&directory)).unwrap();
            let names = files.list().await.unwrap_or_default();
            assert!(names.iter().all(|(name, _)| name.starts_with("group")), "{names:?}");
        }
    });
}
