//! Backups of all groups, and recoveries after the loss of servers.

use std::path::Path;
use std::time::Duration;

use futures::future::{select, try_join_all};
use kontiki::host::{Host, StoppedHost};
use kontiki::recovery::RecoveryError;
use kontiki::runtime::{FileOp, Files as _, OpenMode, Runtime as _};
use kontiki::{Change, ClusterId, GroupId, NodeId};

use super::{LIMIT, Machines, open, run, status, write};
use crate::harness::address;

/// Stops a host, and opens its data.
async fn stop(machines: &Machines, n: u64, host: Host) -> StoppedHost {
    host.shutdown().await.unwrap();
    let process = machines.sim.process(n);
    let files = |name| process.directory(Path::new(name)).unwrap();
    let (log, snapshots) = (files("data/log"), files("data/snapshots"));
    StoppedHost::new(log, snapshots, process.clone()).await.unwrap()
}

async fn lines(host: &Host, group: u64) -> Vec<String> {
    open(host, group).await.read(|journal| journal.0.clone()).await.unwrap()
}

#[test]
fn remaining_server_recovers_all_groups() {
    run(|machines| async move {
        let mut hosts = machines.start_hosts(3).await;
        try_join_all((1..=5).map(|n| hosts[0].create(GroupId(n), "journal"))).await.unwrap();
        for group in 1..=5 {
            // This server responds only when the command is on its own disk.
            write(&hosts[0], group, "before").await;
        }
        machines.sim.kill(2);
        machines.sim.kill(3);
        let old = hosts[0].raft().status().cluster;
        let mut data = stop(&machines, 1, hosts.remove(0)).await;
        assert_eq!(data.server().await.unwrap().others().count(), 2);
        data.recover(ClusterId::from_random(7, 7)).await.unwrap();
        data.close().await;

        let host = machines.start_host(1).await;
        assert_ne!(host.raft().status().cluster, old);
        for group in 1..=5 {
            assert_eq!(write(&host, group, "after").await, 2);
        }
        // The other servers return with empty disks, and get replicas.
        for n in 2..=3 {
            let new = machines.host(n).data_dir("new").start().await.unwrap();
            new.ready(LIMIT).await.unwrap();
            hosts[n as usize - 2] = new;
        }
        let is_complete =
            |group| status(&host, group).is_settled && status(&host, group).servers.len() == 3;
        let voters = || host.raft().status().membership.voters().count();
        machines.until(|| voters() == 3 && (1..=5).all(is_complete)).await;
        machines.kill_host(1, host.raft().id(), &hosts).await;
        for group in 1..=5 {
            assert_eq!(lines(&hosts[0], group).await, ["before", "after"]);
        }
    });
}

#[test]
fn group_that_has_lost_its_majority_is_recovered_alone() {
    recover_one_group(&[0, 3, 4]);
}

/// The recovery removes the replica on the second server from the group. Its id cannot return.
#[test]
fn recovered_group_replaces_its_remaining_replicas() {
    recover_one_group(&[0, 1, 3, 4]);
}

/// Recovers a group that has replicas on these of five servers. The last two servers are lost.
fn recover_one_group(servers: &'static [usize]) {
    run(|machines| async move {
        let mut hosts = machines.start_hosts(5).await;
        let voters = |host: &Host| host.raft().status().membership.voters().count();
        machines.until(|| voters(&hosts[0]) == 5).await;
        let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
        let lost: Vec<NodeId> = servers.iter().map(|at| ids[*at]).collect();
        hosts[0].create_on(GroupId(8), "journal", &ids[..3]).await.unwrap();
        hosts[0].create_on(GroupId(9), "journal", &lost).await.unwrap();
        write(&hosts[0], 8, "before").await;
        write(&hosts[0], 9, "before").await;
        for n in [4, 5] {
            machines.sim.kill(n);
        }
        let leader = |host: &Host| host.raft().status().leader;
        machines.until(|| leader(&hosts[0]).is_some_and(|leader| ids[..3].contains(&leader))).await;
        for id in &ids[3..] {
            hosts[0].raft().change_membership(Change::Remove(*id)).await.unwrap();
        }
        let data = stop(&machines, 1, hosts.remove(0)).await;
        let new = ClusterId::from_random(7, 7);
        let rejected = data.group(GroupId(8)).await.unwrap().recover(new).await;
        assert!(matches!(rejected, Err(RecoveryError::HasMajority { .. })), "{rejected:?}");
        data.group(GroupId(9)).await.unwrap().recover(new).await.unwrap();
        data.close().await;

        let host = machines.start_host(1).await;
        for group in [8, 9] {
            assert_eq!(write(&host, group, "after").await, 2);
        }
        machines.until(|| status(&host, 9).is_settled && status(&host, 9).servers.len() == 3).await;
        let mut servers = status(&host, 9).servers;
        servers.sort_unstable();
        let mut expected = ids[..3].to_vec();
        expected.sort_unstable();
        assert_eq!(servers, expected);
        assert_eq!(lines(&hosts[0], 9).await, ["before", "after"]);
    });
}

/// The group moves from the servers 1, 4 and 5 to the servers 2 and 3, which have received its
/// state. Server 6 keeps the move from ending. The recovery removes both new replicas from the
/// group, and each remaining server still has one in the catalog.
#[test]
fn group_that_is_recovered_while_it_moves_settles_without_a_free_server() {
    run(|machines| async move {
        let mut hosts = machines.start_hosts(6).await;
        machines.until(|| hosts[0].raft().status().membership.voters().count() == 6).await;
        let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
        for id in &ids[3..] {
            hosts[0].raft().change_membership(Change::Demote(*id)).await.unwrap();
        }
        hosts[0].create_on(GroupId(8), "journal", &ids[..3]).await.unwrap();
        hosts[0].create_on(GroupId(9), "journal", &[ids[0], ids[3], ids[4]]).await.unwrap();
        write(&hosts[0], 9, "before").await;
        machines.sim.kill(6);
        hosts[0].place(GroupId(9), &[ids[1], ids[2], ids[5]]).await.unwrap_err();
        [4, 5].into_iter().for_each(|n| machines.sim.kill(n));
        for id in &ids[3..] {
            hosts[0].raft().change_membership(Change::Remove(*id)).await.unwrap();
        }
        let data = stop(&machines, 1, hosts.remove(0)).await;
        data.group(GroupId(9)).await.unwrap().recover(ClusterId::from_random(7, 7)).await.unwrap();
        data.close().await;

        let host = machines.start_host(1).await;
        assert_eq!(write(&host, 9, "after").await, 2);
        machines.until(|| status(&host, 9).is_settled && status(&host, 9).servers.len() == 3).await;
        assert_eq!(lines(&hosts[0], 9).await, ["before", "after"]);
        assert_eq!(write(&hosts[1], 8, "other").await, 1);
        hosts[0].create(GroupId(10), "journal").await.unwrap();
    });
}

#[test]
fn groups_return_if_their_new_server_is_removed_and_none_is_free() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
        for group in 1..=4 {
            let servers = if group < 3 { [ids[0], ids[1]] } else { [ids[1], ids[0]] };
            hosts[0].create_on(GroupId(group), "journal", &servers).await.unwrap();
            write(&hosts[0], group, "before").await;
        }
        hosts[0].raft().transfer_leadership(ids[0]).await.unwrap();
        // The moves begin before the others notice the failure.
        machines.sim.kill(3);
        let moves = (1..=4).map(|group| hosts[0].place(GroupId(group), &ids[2..]));
        for placed in futures::future::join_all(moves).await {
            assert!(matches!(placed, Err(kontiki::host::GroupError::Pending { .. })), "{placed:?}");
        }
        hosts[0].raft().change_membership(Change::Remove(ids[2])).await.unwrap();
        machines.until(|| (1..=4).all(|group| status(&hosts[0], group).is_settled)).await;
        for group in 1..=4 {
            assert_eq!(write(&hosts[1], group, "after").await, 2);
        }
    });
}

/// Copies a directory from the disk of one machine to that of another one.
async fn copy(machines: &Machines, from: u64, to: u64, directory: &str) {
    let files = |n| machines.sim.process(n).directory(Path::new(directory)).unwrap();
    let (from, to) = (files(from), files(to));
    for (name, len) in from.list().await.unwrap() {
        let source = from.open(&name, OpenMode::Read).await.unwrap();
        let bytes = from.read(source, 0, len as usize).await.unwrap();
        let file = to.open(&name, OpenMode::Create).await.unwrap();
        to.run(vec![FileOp::Write { file, at: 0, parts: vec![bytes] }]).await.unwrap();
    }
}

#[test]
fn all_groups_are_saved_and_restored_in_a_new_cluster() {
    run(|machines| async move {
        let hosts = machines.start_hosts(4).await;
        let ids: Vec<NodeId> = hosts.iter().map(|host| host.raft().id()).collect();
        for group in 1..=6 {
            let servers = if group < 4 { &ids[..3] } else { &ids[1..] };
            hosts[0].create_on(GroupId(group), "journal", servers).await.unwrap();
            write(&hosts[1], group, &format!("line of {group}")).await;
        }
        let all: Vec<GroupId> = (1..=6).map(GroupId).collect();
        let first = hosts[0].backup("backup").await.unwrap();
        assert_eq!(first.done, all[..3]);
        let missing: Vec<GroupId> = first.missing.iter().map(|(group, _)| *group).collect();
        assert_eq!(missing, all[3..]);
        let reason = first.missing[0].1.to_string();
        assert!(reason.contains(&address(2)), "{reason}");
        // The second call saves only the others.
        copy(&machines, 1, 4, "backup").await;
        write(&hosts[1], 1, "later").await;
        let second = hosts[3].backup("backup").await.unwrap();
        assert_eq!((second.done, second.missing.len()), (all.clone(), 0));
        for host in hosts {
            host.shutdown().await.unwrap();
        }

        let mut hosts = Vec::new();
        for n in 1..=4 {
            hosts.push(machines.host(n).data_dir("new").start().await.unwrap());
        }
        for host in &hosts {
            host.ready(LIMIT).await.unwrap();
        }
        // Repeated, as after an interruption.
        for _ in 0..2 {
            let restored = hosts[3].restore("backup").await.unwrap();
            assert_eq!(restored.done, all, "{:?}", restored.missing);
        }
        for group in 1..=6 {
            let servers = status(&hosts[0], group).servers;
            assert_eq!(servers.len(), 3);
            let host = hosts.iter().find(|host| host.raft().id() == servers[0]).unwrap();
            assert_eq!(lines(host, group).await, [format!("line of {group}")]);
        }
        let error = hosts[0].restore("nothing").await.unwrap_err();
        assert!(matches!(error, kontiki::backup::RestoreError::Archive(_)), "{error}");
    });
}

#[test]
fn restored_groups_skip_ahead_of_the_old_cluster() {
    run(|machines| async move {
        let position = async |host: &Host, group| {
            write(host, group, "a line").await;
            host.group(GroupId(group)).unwrap().status().last
        };
        let hosts = machines.start_hosts(3).await;
        let mut used = Vec::new();
        for group in [1, 2] {
            hosts[0].create(GroupId(group), "journal").await.unwrap();
            used.push(position(&hosts[0], group).await);
        }
        assert_eq!(hosts[0].backup("backup").await.unwrap().done.len(), 2);
        try_join_all(hosts.into_iter().map(Host::shutdown)).await.unwrap();

        let starts = (1..=3).map(|n| machines.host(n).data_dir("new").start());
        let hosts = try_join_all(starts).await.unwrap();
        hosts[0].ready(LIMIT).await.unwrap();
        // Applications often create their groups at each start.
        hosts[0].create(GroupId(2), "journal").await.unwrap();
        let restored = hosts[0].restore("backup").await.unwrap();
        assert!(restored.missing.is_empty(), "{:?}", restored.missing);

        for (group, old) in (1..).zip(used) {
            let new = position(&hosts[1], group).await;
            assert!(new.index > old.index + 1_000_000_000_000, "{new} after {old}");
            assert!(new.term >= old.term + 1_000_000, "{new} after {old}");
            assert_eq!(lines(&hosts[2], group).await.len(), 2);
        }
    });
}

#[test]
fn interrupted_restore_of_a_group_is_repeated() {
    for step in 0..40 {
        run(|machines| async move {
            let hosts = machines.start_hosts(3).await;
            hosts[0].create(GroupId(1), "journal").await.unwrap();
            write(&hosts[0], 1, "kept").await;
            assert_eq!(hosts[0].backup("backup").await.unwrap().done.len(), 1);
            hosts[0].remove(GroupId(1)).await.unwrap();
            hosts[0].create(GroupId(1), "journal").await.unwrap();

            let interruption = machines.pause(Duration::from_millis(step * step));
            drop(select(Box::pin(hosts[0].restore("backup")), Box::pin(interruption)).await);
            machines.pause(LIMIT).await;
            let restored = hosts[0].restore("backup").await.unwrap();

            assert!(restored.missing.is_empty(), "step {step}: {:?}", restored.missing);
            machines.until(|| status(&hosts[0], 1).servers.len() == 3).await;
            assert_eq!(lines(&hosts[1], 1).await, ["kept"], "step {step}");
            let last = hosts[1].group(GroupId(1)).unwrap().status().last;
            assert!(last.index > 1_000_000_000_000, "step {step}: {last}");
        });
    }
}

#[test]
fn failed_backup_leaves_no_unfinished_file() {
    run(|machines| async move {
        let hosts = machines.start_hosts(3).await;
        hosts[0].create(GroupId(1), "journal").await.unwrap();
        let files = machines.sim.process(1).files("backup");
        // Too little for the list, and then for the group.
        for (max_bytes, expected) in [(10, 0), (100, 1)] {
            files.set_max_bytes(Some(max_bytes));
            let results = hosts[0].backup("backup").await;
            assert!(!results.is_ok_and(|results| results.missing.is_empty()));
            assert_eq!(files.list().await.unwrap().len(), expected);
        }
        files.set_max_bytes(None);
        assert_eq!(hosts[0].backup("backup").await.unwrap().done, [GroupId(1)]);
    });
}
