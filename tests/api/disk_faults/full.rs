//! Disks that are small, or that something else has filled.

use futures::future::join_all;
use futures::io::Cursor;
use kontiki::{DiskSpace, EventKind, GroupId, ProposeError};

use super::{Server, events, group, read, write};
use crate::machines::{LIMIT, Machines, SECOND, run, start};

pub(super) fn set_free(machines: &Machines, bytes: u64) {
    (1..=3).for_each(|n| machines.sim.set_free_disk_bytes(n, Some(bytes)));
}

/// Lets the state grow until it does not fit. Returns what was acknowledged.
pub(super) async fn fill(machines: &Machines, node: &Server) -> String {
    let (command, mut all) = ("+".repeat(2_000), String::new());
    loop {
        match node.propose(&command).await {
            Err(ProposeError::StorageFull) => return all,
            result => result.unwrap(),
        }
        all += &command;
        machines.pause(SECOND / 20).await;
    }
}

#[test]
fn log_leaves_space_for_the_next_snapshot() {
    run(|machines| async move {
        set_free(&machines, 600_000);
        let nodes = machines.three_notes(|_| {}).await;
        write(&nodes[0], "200000").await;
        machines.load(&nodes[0], 1_000).await.unwrap();
        for status in nodes.iter().map(Server::status) {
            assert_eq!((status.disk_space, status.counters.snapshot_failures), (DiskSpace::Low, 0));
        }
    });
}

#[test]
fn state_that_grows_during_a_slow_snapshot_fits_in_the_next_one() {
    run(|machines| async move {
        set_free(&machines, 600_000);
        let node = start(machines.notes(1).single_server()).await;
        let snapshots = machines.sim.process(1).files("data/snapshots");
        snapshots.set_stalled(true);
        let (command, mut acknowledged) = ("+".repeat(2_000), String::new());
        while machines.load(&node, 1).await.is_ok() && node.propose(&command).await.is_ok() {
            acknowledged += &command;
        }
        snapshots.set_stalled(false);
        machines.pause(LIMIT).await;
        assert!(node.raft().snapshot().await.unwrap().size_bytes > acknowledged.len() as u64);
    });
}

#[test]
fn burst_that_is_larger_than_the_disk_waits_for_compactions() {
    run(|machines| async move {
        set_free(&machines, 900_000);
        let nodes = machines.three_notes(|_| {}).await;
        let commands = ["+", "x", "x", "x", "x"].map(|byte| byte.repeat(4_000));
        let burst = commands.iter().cycle().take(300).map(|command| nodes[0].propose(command));
        assert_eq!(join_all(burst).await, vec![Ok(()); 300]);
        assert_eq!(read(&nodes[1]).await.len(), 240_000);
        // This command fits in the log, but its snapshot would not.
        assert_eq!(nodes[0].propose(&"+".repeat(300_000)).await, Err(ProposeError::StorageFull));
        write(&nodes[0], "+y").await;
    });
}

#[test]
fn full_cluster_restarts_serves_reads_and_continues_with_space() {
    run(|machines| async move {
        set_free(&machines, 600_000);
        let mut nodes = machines.three_notes(|_| {}).await;
        let acknowledged = fill(&machines, &nodes[1]).await;
        assert!(acknowledged.len() > 200_000, "{}", acknowledged.len());
        let mut events = events(nodes[0].raft()).into_iter();
        let first = events.find(|event| matches!(event, EventKind::DiskSpace(_)));
        assert!(matches!(first, Some(EventKind::DiskSpace(DiskSpace::Low))), "{first:?}");
        for _ in 0..5 {
            (1..=3).for_each(|n| machines.sim.kill(n));
            set_free(&machines, 0);
            nodes = machines.three_notes(|_| {}).await;
            for node in &nodes {
                // All but one wait for the registration of the session.
                let command = "+x".to_owned();
                let results = join_all((0..20).map(|_| node.propose(&command))).await;
                assert_eq!(results, vec![Err(ProposeError::StorageFull); 20]);
                assert!(read(node).await == acknowledged);
            }
        }
        set_free(&machines, 5_000_000);
        machines.pause(SECOND).await;
        for node in &nodes {
            write(node, "+y").await;
            node.raft().wait_until(LIMIT, |one| one.disk_space == DiskSpace::Enough).await.unwrap();
        }
        assert!(read(&nodes[2]).await == acknowledged + "+y+y+y");
    });
}

#[test]
fn full_leader_hands_over_and_catches_up_later() {
    run(|machines| async move {
        let [a, b, _c] = machines.three_notes(|_| {}).await;
        write(&a, "200000").await;
        a.raft().snapshot().await.unwrap();
        machines.sim.set_free_disk_bytes(1, Some(0));
        machines.load(&b, 200).await.unwrap();
        write(&b, "+meanwhile").await;
        let status = a.status();
        assert!(status.disk_space == DiskSpace::Full && !status.can_serve, "{status:?}");
        machines.sim.set_free_disk_bytes(1, None);
        assert_eq!(read(&a).await, "+meanwhile");
    });
}

#[test]
fn leader_with_space_rejects_what_no_quorum_can_store() {
    run(|machines| async move {
        let nodes = machines.three_notes(|_| {}).await;
        [2, 3].into_iter().for_each(|n| machines.sim.set_free_disk_bytes(n, Some(300_000)));
        let acknowledged = fill(&machines, &nodes[0]).await;
        assert!(read(&nodes[0]).await == acknowledged);
        machines.sim.set_free_disk_bytes(2, None);
        write(&nodes[0], "+y").await;
        assert!(read(&nodes[1]).await == acknowledged + "+y");
    });
}

#[test]
fn leader_whose_last_command_no_follower_can_store_lets_another_one_serve_reads() {
    run(|machines| async move {
        let [a, b, _c] = machines.three_notes(|_| {}).await;
        write(&a, "+first").await;
        for n in [2, 3] {
            machines.sim.process(n).files("data/log").set_max_bytes(Some(0));
        }
        let outcome = a.propose(&"x".repeat(200_000)).await;
        assert_eq!(outcome, Err(ProposeError::Unknown));
        // Only the old leader campaigns, and it has the longest log.
        [2, 3].into_iter().for_each(|n| machines.sim.kill(n));
        drop(b);
        let mut nodes = Vec::new();
        machines.pause(5 * SECOND).await;
        for n in [2, 3] {
            nodes.push(machines.notes_of_three(n).start().await.unwrap());
            machines.pause(3 * SECOND).await;
        }
        machines.pause(10 * SECOND).await;
        assert_eq!(read(&nodes[0]).await, "+first");
    });
}

#[test]
fn needed_follower_whose_segment_could_not_end_frees_it_later() {
    for free_bytes in (500_000..560_000).step_by(20_000) {
        run(|machines| async move {
            let [a, b, _c] = machines.three_notes(|_| {}).await;
            write(&b, "200000").await;
            b.raft().snapshot().await.unwrap();
            machines.sim.kill(3);
            machines.sim.set_free_disk_bytes(2, Some(free_bytes));
            let log = machines.sim.process(2).files("data/log");
            log.set_files_in_use(Some(""));
            let command = "x".repeat(80_000);
            while a.propose(&command).await.is_ok() {}
            assert_eq!(b.status().disk_space, DiskSpace::Full);
            log.set_files_in_use(None);
            machines.pause(LIMIT).await;
            write(&a, "+after").await;
        });
    }
}

/// The follower can take no snapshot until it has the entry that ends the restore.
#[test]
fn restore_that_fills_a_needed_follower_ends() {
    for free_bytes in (250_000..330_000).step_by(20_000) {
        run(|machines| async move {
            let [a, b, _c] = machines.three_notes(|it| it.max_command_bytes = 80_000).await;
            write(&a, "400000").await;
            let mut backup = Vec::new();
            a.raft().backup(&mut backup).await.unwrap();
            write(&b, "0").await;
            b.raft().snapshot().await.unwrap();
            machines.sim.kill(3);
            machines.sim.set_free_disk_bytes(2, Some(free_bytes));
            a.raft().restore(Box::pin(Cursor::new(backup))).await.unwrap_err();
            machines.pause(LIMIT).await;
            write(&a, "+after").await;
        });
    }
}

#[test]
fn disk_is_low_before_it_is_full_without_automatic_snapshots() {
    run(|machines| async move {
        set_free(&machines, 1_000_000);
        let builder = machines.notes(1).single_server();
        let node = start(builder.configure(|it| it.snapshot_after_entries = 0)).await;
        assert_eq!(node.status().disk_space, DiskSpace::Enough);
        while node.status().disk_space == DiskSpace::Enough {
            machines.load(&node, 1).await.unwrap();
        }
        assert_eq!(node.status().disk_space, DiskSpace::Low);
    });
}

#[test]
fn groups_of_a_host_share_a_small_disk() {
    run(|machines| async move {
        set_free(&machines, 600_000);
        let hosts = machines.three_hosts(|_| {}).await;
        write(&group(&hosts[0], 2), "+idle").await;
        machines.load(&group(&hosts[0], 1), 1_000).await.unwrap();
        let acknowledged = fill(&machines, &group(&hosts[0], 1)).await;
        let hosts = machines.three_hosts(|_| {}).await;
        assert!(read(&group(&hosts[1], 1)).await == acknowledged);
        set_free(&machines, 5_000_000);
        write(&group(&hosts[2], 2), "+y").await;
        assert_eq!(read(&group(&hosts[1], 2)).await, "+idle+y");
    });
}

/// The commands are larger than the disk, and a fifth of them stays in the states.
#[test]
fn burst_of_many_groups_leaves_space_for_their_compaction() {
    run(|machines| async move {
        set_free(&machines, 900_000);
        let hosts = machines.three_hosts(|_| {}).await;
        for id in 3..=24 {
            hosts[0].create(GroupId(id), "notes").await.unwrap();
        }
        let groups: Vec<_> = (1..=24).map(|id| group(&hosts[0], id)).collect();
        let commands = ["+", "x", "x", "x", "x"].map(|byte| byte.repeat(4_000));
        let burst = groups.iter().cycle().zip(commands.iter().cycle()).take(300);
        // Some of them may not fit.
        join_all(burst.map(|(group, command)| group.propose(command))).await;
        machines.pause(20 * SECOND).await;
        for (id, host) in (1..=24).zip(hosts.iter().cycle()) {
            write(&group(host, id), "+y").await;
        }
    });
}
