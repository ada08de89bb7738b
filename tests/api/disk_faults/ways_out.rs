//! The ways out of a full disk that need no larger one.

use std::time::Duration;

use futures::future::{join, join_all};
use futures::io::Cursor;
use kontiki::host::{GroupError, Host};
use kontiki::runtime::Files as _;
use kontiki::{Change, DiskSpace, GroupId, ProposeError, Status};

use super::{Server, group, read, write};
use crate::machines::{Machines, SECOND, run, start};

const DISK_BYTES: u64 = 600_000;
/// The time in which servers notice a smaller state, with a reserve.
const RECOVERY: Duration = Duration::from_secs(90);
const FULL: Result<(), ProposeError> = Err(ProposeError::StorageFull);

fn limit_disks(machines: &Machines, numbers: &[u64], free_bytes: u64) {
    for &n in numbers {
        machines.sim.set_free_disk_bytes(n, Some(free_bytes));
    }
}

/// Lets the padding of the state grow by `step` with each command of 2 kB, until it is larger than
/// a disk or a command is refused. The command "0" deletes it.
async fn grow(machines: &Machines, node: &Server, step: usize) -> Result<(), ProposeError> {
    for len in (0..DISK_BYTES).step_by(step) {
        node.propose(&format!("{len:02000}")).await?;
        machines.pause(SECOND / 20).await;
    }
    machines.load(node, 300).await
}

/// Fills the disks, so that no command fits even after the last compaction.
async fn fill(machines: &Machines, node: &Server, step: usize) {
    let mut len = 0;
    loop {
        let len_before = len;
        while node.propose(&format!("{:02000}", len + step)).await != FULL {
            len += step;
            machines.pause(SECOND / 20).await;
        }
        if len == len_before {
            return;
        }
        machines.pause(RECOVERY).await;
    }
}

async fn full_cluster(machines: &Machines, step: usize) -> [Server; 3] {
    limit_disks(machines, &[1, 2, 3], DISK_BYTES);
    let nodes = machines.three_notes(|_| {}).await;
    write(&nodes[0], "+kept").await;
    fill(machines, &nodes[0], step).await;
    nodes
}

async fn snapshot_bytes(machines: &Machines, n: u64) -> u64 {
    let files = machines.sim.process(n).files("data/snapshots").list().await.unwrap();
    files.iter().map(|(_, bytes)| bytes).sum()
}

/// With the larger step, the state grows faster than predicted, and its snapshot no longer fits.
#[test]
fn full_cluster_deletes_its_data_in_a_cleanup_again_and_again() {
    for (step, small_disks) in [(2_000, &[1, 2, 3][..]), (30_000, &[1, 2, 3]), (2_000, &[2, 3])] {
        run(|machines| async move {
            limit_disks(&machines, small_disks, DISK_BYTES);
            let nodes = machines.three_notes(|_| {}).await;
            for node in &nodes {
                fill(&machines, &nodes[0], step).await;
                assert_eq!(node.propose(&"0".to_owned()).await, FULL);

                assert_eq!(node.raft().allow_cleanup(1_000, RECOVERY).await, Ok(1_000));
                write(node, "0").await;
                machines.pause(RECOVERY).await;
                machines.load(node, 50).await.unwrap();
                assert!(nodes.iter().all(|node| node.status().disk_space != DiskSpace::Full));
            }
        });
    }
}

#[test]
fn cleanup_ends_with_its_bytes_its_time_or_its_withdrawal() {
    run(|machines| async move {
        let [_a, b, _c] = full_cluster(&machines, 2_000).await;
        let command = "x".repeat(600);

        b.raft().allow_cleanup(1_000, RECOVERY).await.unwrap();
        assert_eq!(b.propose(&command).await, Ok(()));
        assert_eq!(b.propose(&command).await, FULL);

        b.raft().allow_cleanup(1_000, SECOND).await.unwrap();
        machines.pause(SECOND).await;
        assert_eq!(b.propose(&command).await, FULL);

        assert_eq!(b.raft().allow_cleanup(u64::MAX, Duration::MAX).await, Ok(2_048));
        assert_eq!(b.raft().allow_cleanup(0, RECOVERY).await, Ok(0));
        assert_eq!(b.propose(&command).await, FULL);
    });
}

#[test]
fn wasted_cleanups_leave_the_reserve_for_restarts_and_votes() {
    run(|machines| async move {
        let nodes = full_cluster(&machines, 2_000).await;
        let mut expected = "+kept".to_owned();
        let waste = "+".repeat(1_500);
        while nodes[0].raft().allow_cleanup(u64::MAX, RECOVERY).await.unwrap() > 1_800 {
            if nodes[0].propose(&waste).await != FULL {
                expected += &waste;
            }
        }

        for _ in 0..3 {
            let nodes = machines.three_notes(|_| {}).await;
            assert!(read(&nodes[0]).await == expected);
        }
    });
}

#[test]
fn full_follower_gets_the_snapshot_of_a_state_that_has_shrunk() {
    run(|machines| async move {
        limit_disks(&machines, &[3], DISK_BYTES);
        let [a, _b, c] = machines.three_notes(|_| {}).await;
        for round in 1..=2 {
            grow(&machines, &a, 2_000).await.unwrap();
            machines.pause(RECOVERY).await;
            assert_eq!(c.status().disk_space, DiskSpace::Full);
            let installed = c.status().counters.snapshots_installed;

            write(&a, "0").await;
            machines.pause(RECOVERY).await;
            write(&c, "+").await;
            assert_eq!(read(&c).await.len(), round);
            assert_eq!(c.status().counters.snapshots_installed, installed + 1);
        }
    });
}

#[test]
fn full_follower_that_lacks_few_entries_gets_a_smaller_state_too() {
    run(|machines| async move {
        limit_disks(&machines, &[3], DISK_BYTES);
        let [a, _b, c] = machines.three_notes(|_| {}).await;
        write(&a, "350000").await;
        read(&c).await;
        c.raft().snapshot().await.unwrap();
        machines.pause(5 * SECOND).await;
        assert_eq!(c.status().disk_space, DiskSpace::Full);

        write(&a, "100000").await;
        machines.pause(RECOVERY).await;
        write(&c, "+after").await;
    });
}

/// Its newest snapshot is from before the growth, and so even smaller than that of the leader.
#[test]
fn full_follower_whose_large_state_never_fitted_gets_a_smaller_one() {
    run(|machines| async move {
        limit_disks(&machines, &[3], DISK_BYTES);
        let [a, _b, c] = machines.three_notes(|_| {}).await;
        write(&a, "700000").await;
        read(&c).await;
        c.raft().snapshot().await.unwrap_err();
        machines.pause(5 * SECOND).await;
        assert_eq!(c.status().disk_space, DiskSpace::Full);

        write(&a, "100000").await;
        machines.pause(RECOVERY).await;
        write(&c, "+after").await;
    });
}

#[test]
fn follower_that_cannot_store_the_snapshot_is_full_until_the_state_shrinks() {
    run(|machines| async move {
        limit_disks(&machines, &[3], DISK_BYTES / 3);
        let [a, _b, _c] = machines.three_notes(|config| config.trailing_entries = 0).await;
        machines.sim.kill(3);
        write(&a, "300000").await;
        a.raft().snapshot().await.unwrap();
        let c = machines.notes_of_three(3).start().await.unwrap();
        machines.pause(5 * SECOND).await;
        assert_eq!(c.status().disk_space, DiskSpace::Full);

        write(&a, "0").await;
        machines.pause(RECOVERY).await;
        write(&c, "+after").await;
    });
}

/// The command enters the log before the server has measured that its space is gone.
#[test]
fn older_snapshot_gives_its_space_to_a_write_that_does_not_fit() {
    run(|machines| async move {
        let builder = machines.notes(1).single_server();
        let node = start(builder.configure(|config| config.snapshots_to_keep = 2)).await;
        for padding in ["300000", "300001"] {
            write(&node, padding).await;
            node.raft().snapshot().await.unwrap();
        }

        // A shortage makes the log return the space that it has allocated in advance.
        limit_disks(&machines, &[1], 300_000);
        machines.pause(5 * SECOND).await;
        limit_disks(&machines, &[1], 1_000_000);
        machines.pause(2 * SECOND).await;
        assert!(snapshot_bytes(&machines, 1).await > 600_000);

        limit_disks(&machines, &[1], 0);
        write(&node, &"x".repeat(200_000)).await;
        assert!(snapshot_bytes(&machines, 1).await < 600_000);
    });
}

#[test]
fn cleanup_passes_the_limit_of_a_log_whose_snapshot_does_not_fit() {
    run(|machines| async move {
        machines.sim.process(1).files("data/snapshots").set_max_bytes(Some(100_000));
        let builder = machines.notes(1).single_server().configure(|config| {
            config.snapshot_after_bytes = 20_000;
            config.max_log_bytes = 100_000;
        });
        let node = start(builder).await;
        write(&node, "200000").await;
        let refused = machines.load(&node, 2_000).await;
        assert!(matches!(refused, Err(ProposeError::LogFull { .. })), "{refused:?}");

        node.raft().allow_cleanup(1_000, RECOVERY).await.unwrap();
        write(&node, "0").await;
        machines.pause(RECOVERY).await;
        machines.load(&node, 50).await.unwrap();
    });
}

#[test]
fn larger_servers_replace_those_that_have_no_space_for_a_snapshot() {
    run(|machines| async move {
        let old = full_cluster(&machines, 30_000).await;
        let snapshots_before = old.each_ref().map(|node| node.status().snapshot);
        let new = join_all((4..=6).map(|n| start(machines.notes_of_three(n)))).await;

        // The senders must still have everything that they need for a start.
        assert_eq!(old.each_ref().map(|node| node.status().snapshot), snapshots_before);
        let old = machines.three_notes(|_| {}).await;
        for node in &old {
            new[0].raft().change_membership(Change::Remove(node.raft().id())).await.unwrap();
        }

        write(&new[1], "+new").await;
        assert_eq!(read(&new[2]).await, "+kept+new");
    });
}

#[test]
fn new_leader_with_space_accepts_no_command_that_its_full_followers_cannot_store() {
    for has_session in [false, true] {
        run(|machines| async move {
            limit_disks(&machines, &[1, 2, 3], DISK_BYTES);
            let old = machines.three_notes(|_| {}).await;
            let new = start(machines.notes_of_three(4)).await;
            let raft = new.raft();
            let votes = |status: &Status| status.membership.voters().count() == 4;
            raft.wait_until(RECOVERY, votes).await.unwrap();

            // The first command of a server registers its session.
            if has_session {
                write(&new, "+kept").await;
            }
            fill(&machines, &old[0], 30_000).await;
            assert_ne!(raft.status().leader, Some(raft.id()));

            // The command waits for the election.
            let large = "x".repeat(DISK_BYTES as usize);
            let (refused, transferred) =
                join(new.propose(&large), old[0].raft().transfer_leadership(raft.id())).await;
            transferred.unwrap();
            assert_eq!(refused, FULL);

            // No command blocks the membership change that lets a further large server join.
            let next = start(machines.notes_of_three(5)).await;
            assert!(raft.status().membership.member(next.raft().id()).is_some());
        });
    }
}

#[test]
fn backup_needs_no_space_for_a_snapshot() {
    run(|machines| async move {
        let [a, _b, _c] = full_cluster(&machines, 30_000).await;
        a.raft().snapshot().await.unwrap_err();
        let mut backup = Vec::new();
        a.raft().backup(&mut backup).await.unwrap();

        let other = start(machines.notes(4).single_server()).await;
        other.raft().restore(Box::pin(Cursor::new(backup))).await.unwrap();
        let sizes = |notes: &super::Notes| (notes.text.len(), notes.padding.len());
        assert_eq!(other.read(sizes).await.unwrap(), a.read(sizes).await.unwrap());
    });
}

#[test]
fn state_may_be_larger_than_the_volume_of_the_log() {
    for is_host in [false, true] {
        run(|machines| async move {
            for n in 1..=3 {
                machines.sim.process(n).files("data/log").set_max_bytes(Some(DISK_BYTES / 2));
            }
            if is_host {
                let hosts = machines.three_hosts(|_| {}).await;
                grow(&machines, &group(&hosts[0], 1), 2_000).await.unwrap();
            } else {
                let nodes = machines.three_notes(|_| {}).await;
                grow(&machines, &nodes[0], 2_000).await.unwrap();
            }
        });
    }
}

/// Starts four hosts. The groups 1 and 2 are on the first three, and group 1 fills `small_disks`.
async fn full_hosts(machines: &Machines, small_disks: &[u64]) -> Vec<Host> {
    limit_disks(machines, small_disks, DISK_BYTES);
    let mut hosts = machines.three_hosts(|_| {}).await;
    hosts.push(machines.notes_host(4).start().await.unwrap());
    hosts[3].ready(RECOVERY).await.unwrap();

    if small_disks.len() == 1 {
        grow(machines, &group(&hosts[0], 1), 2_000).await.unwrap();
    } else {
        fill(machines, &group(&hosts[0], 1), 2_000).await;
    }
    assert_eq!(hosts[2].raft().status().disk_space, DiskSpace::Full);
    hosts
}

#[test]
fn full_hosts_delete_a_group_that_is_removed_or_moved() {
    for small_disks in [&[3][..], &[1, 2, 3]] {
        for (moves, has_other_files) in [(false, false), (false, true), (true, false), (true, true)]
        {
            run(|machines| async move {
                let hosts = full_hosts(&machines, small_disks).await;
                if has_other_files {
                    limit_disks(&machines, small_disks, 0);
                    machines.pause(5 * SECOND).await;
                }

                if moves {
                    let target = [hosts[3].raft().id()];
                    hosts[2].place(GroupId(1), &target).await.unwrap();
                } else {
                    hosts[2].remove(GroupId(1)).await.unwrap();
                }
                machines.pause(RECOVERY).await;

                assert!(snapshot_bytes(&machines, 3).await < 20_000);
                machines.load(&group(&hosts[2], 2), 50).await.unwrap();
            });
        }
    }
}

#[test]
fn full_hosts_find_an_existing_group_and_refuse_a_new_one() {
    run(|machines| async move {
        let _hosts = full_hosts(&machines, &[1, 2, 3]).await;
        limit_disks(&machines, &[1, 2, 3], 0);
        machines.pause(5 * SECOND).await;
        let restarted = machines.notes_host(3).start().await.unwrap();
        restarted.ready(RECOVERY).await.unwrap();

        let existing = restarted.create(GroupId(2), "notes").await;
        assert!(matches!(existing, Err(GroupError::Exists { .. })), "{existing:?}");
        let new = restarted.create(GroupId(3), "notes").await;
        assert!(matches!(new, Err(GroupError::Propose(ProposeError::StorageFull))), "{new:?}");
    });
}

#[test]
fn full_host_opens_a_new_replica_only_when_it_has_space() {
    run(|machines| async move {
        let hosts = full_hosts(&machines, &[3]).await;
        let servers = [0, 1, 2].map(|n| hosts[n].raft().id());
        hosts[0].create_on(GroupId(3), "notes", &servers).await.unwrap();
        machines.pause(3 * RECOVERY).await;
        hosts[2].group(GroupId(3)).unwrap_err();

        hosts[0].remove(GroupId(1)).await.unwrap();
        machines.pause(10 * SECOND).await;
        write(&group(&hosts[2], 3), "+new").await;
    });
}

#[test]
fn host_without_space_for_the_catalog_deletes_a_removed_group() {
    run(|machines| async move {
        let hosts = full_hosts(&machines, &[3]).await;
        limit_disks(&machines, &[3], 0);
        for _ in 0..40 {
            hosts[0].create_on(GroupId(3), "notes", &[hosts[0].raft().id()]).await.unwrap();
            hosts[0].remove(GroupId(3)).await.unwrap();
            limit_disks(&machines, &[3], 0);
            machines.pause(SECOND / 4).await;
        }
        hosts[2].raft().ensure_linearizable().await.unwrap_err();

        hosts[0].remove(GroupId(1)).await.unwrap();
        machines.pause(RECOVERY).await;
        hosts[2].raft().ensure_linearizable().await.unwrap();
        machines.load(&group(&hosts[2], 2), 50).await.unwrap();
    });
}
