//! A supervisor restarts a server that has stopped with `DataLoss`.

use kontiki::recovery::StoppedServer;
use kontiki::runtime::{FileOp, Files as _};
use kontiki::{ClusterId, GroupId, StopReason};

use super::{STORE, Server, group, read, refusal, write};
use crate::harness::address;
use crate::machines::{LIMIT, Machines, SECOND, run, start};

fn has_lost_data(node: &Server) -> bool {
    matches!(node.status().stop_reason, Some(StopReason::DataLoss(_)))
}

/// Starts servers from their images, and waits until they have noticed it.
async fn set_back(machines: &Machines, servers: &[u64]) {
    let mut nodes = Vec::new();
    for &n in servers {
        machines.restore_image(n);
        nodes.push(machines.notes_of_three(n).start().await.unwrap());
    }
    machines.pause(SECOND).await;
    assert!(nodes.iter().all(has_lost_data));
    servers.iter().for_each(|n| machines.sim.kill(*n));
}

async fn inspect(machines: &Machines, n: u64) -> StoppedServer {
    machines.sim.exit(n);
    machines.stopped(n, STORE).await
}

#[test]
fn marked_server_elects_no_leader_that_lacks_a_command() {
    run(|machines| async move {
        let [a, b, c] = machines.three_notes(|_| {}).await;
        machines.take_image(3).await;
        machines.network.isolate(&address(2));
        write(&a, "+acknowledged").await;
        set_back(&machines, &[3]).await;
        machines.sim.exit(1);
        machines.network.heal();
        let reason = refusal(machines.notes_of_three(3)).await;
        assert!(reason.contains(&c.raft().id().to_string()), "{reason}");
        assert!(reason.contains("this server has lost commands"), "{reason}");
        machines.pause(10 * SECOND).await;
        let _a = start(machines.notes_of_three(1)).await;
        assert_eq!(read(&b).await, "+acknowledged");
    });
}

#[test]
fn marked_majority_is_recovered_from_the_intact_server() {
    run(|machines| async move {
        let [a, ..] = &machines.three_notes(|_| {}).await;
        machines.take_image(2).await;
        machines.take_image(3).await;
        write(a, "+acknowledged").await;
        machines.pause(SECOND).await;
        set_back(&machines, &[2, 3]).await;
        for n in [2, 3] {
            let reason = refusal(machines.notes_of_three(n)).await;
            assert!(reason.ends_with(&inspect(&machines, n).await.data_loss().unwrap()));
        }
        let intact = inspect(&machines, 1).await;
        assert_eq!(intact.data_loss(), None);
        intact.recover(ClusterId::from_random(1, 2)).await.unwrap();
        let a = start(machines.notes_of_three(1)).await;
        let mut others = Vec::new();
        for n in [2, 3] {
            machines.sim.move_directory(n, "data", "old");
            others.push(start(machines.notes_of_three(n)).await);
        }
        a.raft().wait_until(LIMIT, |one| one.membership.voters().count() == 3).await.unwrap();
        assert_eq!(read(&others[1]).await, "+acknowledged");
    });
}

#[test]
fn server_with_the_only_copy_is_recovered_and_not_reset() {
    run(|machines| async move {
        let [a, ..] = &machines.three_notes(|_| {}).await;
        machines.take_image(2).await;
        machines.take_image(3).await;
        write(a, "+acknowledged").await;
        machines.network.isolate(&address(1));
        [2, 3].into_iter().for_each(|n| machines.restore_image(n));
        let _b = machines.notes_of_three(2).start().await.unwrap();
        let c = start(machines.notes_of_three(3)).await;
        write(&c, "+other").await;
        machines.network.heal();
        machines.pause(10 * SECOND).await;
        assert!(has_lost_data(a));
        let reason = refusal(machines.notes_of_three(1)).await;
        assert!(reason.contains("the others have lost") && !reason.contains("reset"), "{reason}");
        [2, 3].into_iter().for_each(|n| machines.sim.kill(n));
        inspect(&machines, 1).await.recover(ClusterId::from_random(1, 2)).await.unwrap();
        assert_eq!(read(&start(machines.notes_of_three(1)).await).await, "+acknowledged");
    });
}

#[test]
fn split_brain_is_noticed_after_a_restart() {
    run(|machines| async move {
        let a = machines.notes(1).start().await.unwrap();
        crate::machines::bootstrap_alone(a.raft()).await;
        machines.take_image(1).await;
        let b = start(machines.notes_of_three(2)).await;
        let _c = start(machines.notes_of_three(3)).await;
        machines.pause(LIMIT).await;
        a.raft().transfer_leadership(b.raft().id()).await.unwrap();
        machines.restore_image(1);
        machines.network.isolate(&address(1));
        let a = start(machines.notes_of_three(1)).await;
        assert_eq!(a.status().term, b.status().term);
        for _ in 0..20 {
            write(&a, "+a").await;
            write(&b, "+b").await;
        }
        let a = machines.notes_of_three(1).start().await.unwrap();
        machines.network.heal();
        machines.pause(10 * SECOND).await;
        assert!(has_lost_data(&a));
        assert!(refusal(machines.notes_of_three(1)).await.contains("split brain"));
    });
}

#[test]
fn marker_in_a_host_concerns_one_group() {
    run(|machines| async move {
        let hosts = machines.three_hosts(|_| {}).await;
        let leads = |n: &usize| group(&hosts[*n], 1).status().can_serve;
        let leader = (0..3).find(leads).unwrap();
        let n = (leader as u64 + 1) % 3 + 1;
        machines.take_image(n).await;
        write(&group(&hosts[leader], 1), "+one").await;
        machines.pause(SECOND).await;
        machines.restore_image(n);
        let _noticing = machines.notes_host(n).start().await.unwrap();
        machines.pause(2 * SECOND).await;
        // Only the disk can tell the next process.
        machines.network.isolate(&address(n));
        let host = machines.notes_host(n).start().await.unwrap();
        machines.pause(2 * SECOND).await;
        let status = format!("{:?}", host.groups().iter().find(|one| one.id == GroupId(1)));
        assert!(status.contains("has stopped with data loss"), "{status}");
        machines.network.heal();
        machines.pause(10 * SECOND).await;
        write(&group(&host, 2), "+two").await;
    });
}

#[test]
fn replica_with_the_only_copy_is_deleted_only_after_the_file_keep() {
    run(|machines| async move {
        let mut hosts = machines.three_hosts(|_| {}).await;
        let servers: Vec<_> = hosts.iter().map(|host| host.raft().id()).collect();
        hosts[0].place(GroupId(1), &servers).await.unwrap();
        machines.pause(LIMIT).await;
        let only = group(&hosts[0], 1);
        machines.take_image(2).await;
        machines.take_image(3).await;
        write(&only, "+acknowledged").await;
        machines.network.isolate(&address(1));
        for n in [2, 3] {
            machines.restore_image(n);
            hosts[n as usize - 1] = machines.notes_host(n).start().await.unwrap();
        }
        machines.pause(20 * SECOND).await;
        write(&group(&hosts[1], 1), "+other").await;
        machines.network.heal();
        machines.pause(20 * SECOND).await;
        assert!(has_lost_data(&only));
        let status = format!("{:?}", hosts[0].groups());
        assert!(status.contains("this affects all groups of the host"), "{status}");

        let prefix = only.raft().id().to_string().replace('-', "");
        let has_files = async || {
            let files = machines.read_files(1, "data/snapshots").await;
            files.iter().any(|(name, _)| name.starts_with(&prefix))
        };
        hosts[1].place(GroupId(1), &servers[1..]).await.unwrap();
        machines.pause(LIMIT).await;
        assert!(has_files().await);
        let remove = FileOp::Remove { name: "keep".to_owned() };
        machines.sim.process(1).files("data").run(vec![remove]).await.unwrap();
        machines.pause(LIMIT).await;
        assert!(!has_files().await);
    });
}
