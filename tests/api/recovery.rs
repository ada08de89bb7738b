//! Recovery of a cluster that has lost a majority of its voters.

use std::sync::Arc;
use std::time::Duration;

use kontiki::recovery::{RecoveryError, SkippedKind, StoppedServer};
use kontiki::runtime::sim::Sim;
use kontiki::transport::Bound;
use kontiki::{Change, ClusterId, CommandId, LogId, NodeId, ProposeError};

use crate::harness::{Cluster, POISON, Server, address, id};

/// P36.
pub(crate) async fn survivor_forms_a_new_cluster(mut cluster: Cluster) {
    let leader = cluster.form_with_past(3).await;
    for line in ["a", "b"] {
        cluster.write(leader, line).await;
    }
    cluster.until("all have all lines", |c| (1..=3).all(|n| c.lines(n).len() == 2)).await;
    let survivor = cluster.others(leader)[0];
    let lost = cluster.others(survivor);
    let mut old = Vec::new();
    for &n in &lost {
        old.push((n, stop(&mut cluster, n).await));
    }

    // Without a majority, the error names the way out after a minute.
    let raft = cluster.raft(survivor);
    cluster.until("the survivor knows no leader", |_| raft.status().leader.is_none()).await;
    let error = raft.propose("\"x\"").await.unwrap_err();
    assert!(matches!(error, ProposeError::NoLeader(error) if !error.is_lasting), "{error}");
    cluster.pause(60_000).await;
    let error = raft.propose("\"x\"").await.unwrap_err();
    assert!(error.to_string().contains("guide::quorum_loss"), "{error}");

    recover(&mut cluster, survivor).await;
    let leader = cluster.leader().await;
    assert_eq!(leader, survivor);
    assert_eq!(cluster.write(survivor, "c").await, 3);
    let membership = cluster.raft(survivor).status().membership;
    assert_eq!(membership.members().map(|member| member.id).collect::<Vec<_>>(), [id(survivor)]);

    // The servers of the old cluster have a majority there, but do not disturb the new one.
    for (n, server) in old {
        cluster.servers.insert(n, server);
        cluster.start(n).await;
    }
    cluster.start(4).await;
    cluster.raft(4).join(&[address(survivor)]).await.unwrap();
    cluster.until("the new server has all lines", |c| c.lines(4).len() == 3).await;
    let status = cluster.raft(survivor).status();
    assert_ne!(status.cluster, cluster.raft(lost[0]).status().cluster);
    assert_eq!(status.leader, Some(id(survivor)));
}

pub(crate) async fn leader_prevents_a_recovery(mut cluster: Cluster) {
    let leader = cluster.form_with_past(3).await;
    let stopped = cluster.others(leader)[0];
    let server = stop(&mut cluster, stopped).await;
    let data = open(&server).await.unwrap();
    // The members must not ignore the second request as a duplicate.
    for _ in 0..2 {
        assert_eq!(find_leader(&cluster, &data, stopped).await, Some(id(leader)));
    }
    let other = cluster.others(leader)[0];
    cluster.servers.remove(&other).unwrap().raft.shutdown().await.unwrap();
    assert_eq!(find_leader(&cluster, &data, stopped).await, None);
}

/// The tool knows neither the new leader nor the new address of the old one.
pub(crate) async fn unknown_leader_prevents_a_recovery(mut cluster: Cluster) {
    let leader = cluster.form_with_past(3).await;
    let stopped = cluster.others(leader)[0];
    cluster.pause(2_000).await;
    let server = stop(&mut cluster, stopped).await;
    let data = open(&server).await.unwrap();
    cluster.start(4).await;
    cluster.raft(4).join(&[address(leader)]).await.unwrap();
    let votes = |c: &Cluster| c.raft(leader).status().membership.voters().count() == 4;
    cluster.until("server 4 is a voter", votes).await;
    cluster.raft(leader).transfer_leadership(id(4)).await.unwrap();
    assert_eq!(find_leader(&cluster, &data, stopped).await, Some(id(4)));

    cluster.servers[&leader].raft.clone().shutdown().await.unwrap();
    cluster.start_at(leader, "moved:1".to_owned()).await;
    let has_moved = |c: &Cluster| c.raft(4).status().membership.member_at("moved:1").is_some();
    cluster.until("the new address is known", has_moved).await;
    cluster.raft(4).transfer_leadership(id(leader)).await.unwrap();
    assert_eq!(find_leader(&cluster, &data, stopped).await, Some(id(leader)));
}

/// A command of a session stops every server, also after a restart.
pub(crate) async fn skipped_command_stops_no_server(mut cluster: Cluster) {
    let leader = cluster.form_with_past(3).await;
    cluster.write(leader, "a").await;
    let session = cluster.raft(leader).register_session().await.unwrap();
    let command = CommandId { session, number: 1 };
    let mut position = LogId::default();
    cluster.node(leader).propose_once(command, &POISON.to_owned()).await.unwrap_err();
    // The last server has no leader, because the others stop before they tell it that the command
    // is committed.
    for _ in 0..4 {
        let is_stopped = |c: &Cluster, n| c.raft(n).status().stop_reason.is_some();
        cluster.until("a server stops", |c| (1..=3).any(|n| is_stopped(c, n))).await;
        let stopped = (1..=3).find(|n| is_stopped(&cluster, *n)).unwrap();
        let reason = cluster.raft(stopped).status().stop_reason.unwrap().to_string();
        let (_, rest) = reason.split_once("the command ").unwrap();
        position = rest.split(' ').next().unwrap().parse().unwrap();
        cluster.start(stopped).await;
    }

    let mut best = None;
    for n in 1..=3 {
        let server = cluster.servers.remove(&n).unwrap();
        let _ = server.raft.clone().shutdown().await;
        cluster.pause(1).await;
        let last = open(&server).await.unwrap().last();
        best = best.max(Some((last, n)));
        cluster.servers.insert(n, server);
    }
    let (_, survivor) = best.unwrap();
    cluster.servers.retain(|n, _| *n == survivor);
    let mut data = open(&cluster.servers[&survivor]).await.unwrap();
    let skipped = data.skip(position).await.unwrap();
    assert_eq!(skipped.kind, SkippedKind::Session(command));
    data.recover(ClusterId::from_random(7, 7)).await.unwrap();

    cluster.start(survivor).await;
    assert_eq!(cluster.leader().await, survivor);
    assert_eq!(cluster.lines(survivor), ["a"]);
    // The command was never applied, so a repetition has no old response.
    let repeated = cluster.node(survivor).propose_once(command, &"b".to_owned()).await;
    assert_eq!(repeated, Ok(2));
    cluster.start(4).await;
    cluster.raft(4).join(&[address(survivor)]).await.unwrap();
    cluster.until("the new server has all lines", |c| c.lines(4) == ["a", "b"]).await;
}

/// The survivor is in a joint configuration, and a learner.
pub(crate) async fn joint_configuration_is_left(mut cluster: Cluster) {
    let leader = cluster.form_with_past(3).await;
    cluster.start(4).await;
    cluster.raft(4).join(&[address(leader)]).await.unwrap();
    let votes = |c: &Cluster| c.raft(leader).status().membership.voters().count() == 4;
    cluster.until("server 4 is a voter", votes).await;
    cluster.raft(leader).change_membership(Change::Demote(id(4))).await.unwrap();
    cluster.write(leader, "a").await;
    // The change is appended, but not committed in both configurations.
    let old = cluster.others(leader)[0];
    for n in cluster.others(leader).into_iter().filter(|n| *n != 4) {
        cluster.servers.remove(&n);
    }
    let raft = cluster.raft(leader);
    let new = kontiki::Member::voter(id(4), address(4)).with_name("n4");
    let changing = cluster.spawn(async move {
        let _ = raft.change_membership(Change::Replace { old: id(old), new }).await;
    });
    let last = cluster.raft(leader).status().last;
    cluster.until("server 4 has the change", |c| c.raft(4).status().last >= last).await;
    cluster
        .until("the change has ended", |_| changing.load(std::sync::atomic::Ordering::SeqCst))
        .await;
    cluster.servers.remove(&leader);
    recover(&mut cluster, 4).await;
    assert_eq!(cluster.leader().await, 4);
    assert_eq!(cluster.write(4, "b").await, 2);
}

#[test]
fn uninitialized_server_has_nothing_to_recover() {
    let sim = Sim::new(1);
    let log = Box::new(kontiki::storage::MemoryLogStore::new());
    let snapshots = Arc::new(kontiki::storage::MemorySnapshotStore::new());
    let opened = sim.run_until(Duration::from_secs(1), StoppedServer::new(log, snapshots));
    assert!(matches!(opened.unwrap().err(), Some(RecoveryError::Uninitialized)));
}

async fn recover(cluster: &mut Cluster, n: u64) {
    let server = stop(cluster, n).await;
    let data = open(&server).await.unwrap();
    assert_eq!(find_leader(cluster, &data, n).await, None);
    let new = ClusterId::from_random(7, 7);
    assert_ne!(data.cluster(), new);
    data.recover(new).await.unwrap();
    cluster.servers.insert(n, server);
    cluster.start(n).await;
    assert_eq!(cluster.raft(n).status().cluster, new);
}

/// Stops a server and returns its data.
async fn stop(cluster: &mut Cluster, n: u64) -> Server {
    let server = cluster.servers.remove(&n).unwrap();
    server.raft.clone().shutdown().await.unwrap();
    cluster.pause(1).await;
    server
}

async fn open(server: &Server) -> Result<StoppedServer, RecoveryError> {
    let log = Box::new(server.log.clone());
    StoppedServer::new(log, Arc::new(server.snapshots.clone())).await
}

async fn find_leader(cluster: &Cluster, data: &StoppedServer, n: u64) -> Option<NodeId> {
    let transport = Bound::new(cluster.network.endpoint(address(n)), address(n));
    let timeout = Duration::from_secs(5);
    let found = data.find_leader(&*cluster.runtime, transport, timeout).await;
    found.unwrap().map(|member| member.id)
}

/// The first requests of the recovery tool arrive during an election.
pub(crate) async fn leader_elected_later_prevents_a_recovery(mut cluster: Cluster) {
    let old = cluster.form_with_past(5).await;
    let stopped = cluster.others(old)[0];
    let server = cluster.servers.remove(&stopped).unwrap();
    server.raft.shutdown().await.unwrap();
    cluster.pause(1).await;
    let data = StoppedServer::new(Box::new(server.log), Arc::new(server.snapshots)).await.unwrap();
    cluster.network.isolate(&address(old));
    let bound = Bound::new(cluster.network.endpoint(address(stopped)), address(stopped));
    let found = data.find_leader(&*cluster.runtime, bound, Duration::from_secs(5)).await;
    let new = cluster.leader().await;
    assert_eq!(found.unwrap().map(|member| member.id), Some(id(new)));
}
