//! Changes of the members and of the leader while some servers have failed, wait or are unsuitable.

use std::time::Duration;

use kontiki::membership::AutopilotConfig;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::{Change, JoinError, JoinPolicy, Member, MembershipError, Raft, RaftRole, Role};

use crate::harness::{Cluster, Server, address, id, member};

/// Returns settings that remove servers after five seconds without a response.
fn cleanup() -> AutopilotConfig {
    let dead_server_timeout = Duration::from_secs(5);
    AutopilotConfig { cleanup_dead_servers: true, dead_server_timeout, ..Default::default() }
}

/// Any host can learn the ids and addresses. With the id of the cluster, it could act as a member.
pub(crate) async fn cluster_id_depends_on_the_secret(cluster: Cluster) {
    const SECRET: &str = "the secret of the cluster";
    let mut rafts = Vec::new();
    for n in 1..=2 {
        let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
        let mut parts = cluster.parts(n, &log, &snapshots);
        (parts.config.id, parts.config.cluster) = (None, (1..=2).map(address).collect());
        parts.config.join_policy = JoinPolicy::new().with_secret(SECRET);
        rafts.push(Raft::start(parts).await.unwrap());
    }
    let is_formed = |_: &Cluster| rafts.iter().all(|raft| !raft.status().cluster.is_nil());
    cluster.until("the servers have formed a cluster", is_formed).await;
    let founders = (1..).zip(&rafts).map(|(n, raft)| Member::voter(raft.id(), address(n)));
    let founders: Vec<Member> = founders.collect();
    assert!(rafts[0].matches_bootstrap(founders.clone(), SECRET));
    assert!(!rafts[0].matches_bootstrap(founders, ""));
}

/// The leader could not even remove it again.
pub(crate) async fn failed_learner_is_not_promoted(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    cluster.add_learners(leader, &[2]).await;
    cluster.network.isolate(&address(2));
    cluster.pause(1_000).await;
    let promoted = cluster.raft(leader).change_membership(Change::Promote(id(2))).await;
    assert_eq!(promoted, Err(MembershipError::WouldLoseQuorum { unreachable: id(2) }));
    cluster.write(leader, "the cluster continues").await;
}

/// Otherwise, healthy voters would leave, and the next failure would interrupt the cluster.
pub(crate) async fn target_waits_for_a_failed_server(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.add_learners(leader, &[4, 5]).await;
    cluster.network.isolate(&address(5));
    cluster.pause(1_000).await;
    let target = [leader, 4, 5].map(member).into();
    cluster.change(leader, Change::SetTarget(target)).await;
    cluster.pause(3_000).await;
    assert_eq!([4, 5].map(|n| cluster.role(leader, n)), [Some(Role::Learner); 2]);
    cluster.network.heal();
    let has_voters = |c: &Cluster| [4, 5].map(|n| c.role(leader, n)) == [Some(Role::Voter); 2];
    cluster.until("the new servers vote", has_voters).await;
}

/// With zones, a new server waits while its zone has a voter, but not if that voter is to leave.
pub(crate) async fn target_replaces_the_voter_of_a_zone(mut cluster: Cluster) {
    cluster.use_one_zone();
    let old = cluster.form(1).await;
    let zones = AutopilotConfig { enable_redundancy_zones: true, ..Default::default() };
    cluster.change(old, Change::SetAutopilot(zones)).await;
    // The old server announces its zone.
    cluster.pause(1_000).await;
    cluster.change(old, Change::SetTarget(vec![member(2)])).await;
    cluster.start(2).await;
    cluster.raft(2).join(&[address(old)]).await.unwrap();
    cluster.until("the old server has left", |c| c.role(2, old).is_none()).await;
    cluster.write(2, "the new server serves").await;
}

/// A program may delete the data of a server that autopilot has removed, and let it join again.
pub(crate) async fn autopilot_changes_no_earlier_removal(mut cluster: Cluster) {
    let leader = cluster.form(4).await;
    let others = cluster.others(leader);
    let (removed, failed, last) = (others[0], others[1], others[2]);
    cluster.change(leader, Change::SetAutopilot(cleanup())).await;
    // New servers announce their versions first.
    cluster.pause(1_000).await;
    cluster.network.isolate(&address(removed));
    cluster.change(leader, Change::Remove(id(removed))).await;
    cluster.network.isolate(&address(failed));
    cluster.servers.remove(&failed);
    let has_left = |c: &Cluster| [leader, last].iter().all(|n| c.role(*n, failed).is_none());
    cluster.until("autopilot has removed the failed server", has_left).await;

    cluster.network.heal();
    let raft = cluster.raft(removed);
    let is_informed = |_: &Cluster| raft.status().removed.is_some();
    cluster.until("the first server learns of its removal", is_informed).await;
    assert!(!raft.status().removed.unwrap().by_autopilot);
}

/// An operator has chosen the role, for example because the server is slow.
pub(crate) async fn permanent_learner_replaces_no_failed_voter(mut cluster: Cluster) {
    cluster.use_one_zone();
    let leader = cluster.form(3).await;
    let settings = AutopilotConfig { enable_redundancy_zones: true, ..cleanup() };
    cluster.change(leader, Change::SetAutopilot(settings)).await;
    let failed = cluster.others(leader)[0];
    cluster.add_learners(leader, &[4]).await;
    cluster.pause(1_000).await;
    cluster.network.isolate(&address(failed));
    let has_left = |c: &Cluster| c.role(leader, failed).is_none();
    cluster.until("the failed voter is removed", has_left).await;
    assert_eq!(cluster.role(leader, 4), Some(Role::Learner));
}

/// Nomad's tools set the threshold to zero if a request does not contain it.
pub(crate) async fn low_contact_threshold_prevents_no_promotion(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let settings = AutopilotConfig {
        last_contact_threshold: Duration::ZERO,
        server_stabilization_time: Duration::from_secs(2),
        ..Default::default()
    };
    cluster.change(leader, Change::SetAutopilot(settings)).await;
    cluster.start(4).await;
    cluster.raft(4).join(&[address(leader)]).await.unwrap();
    let votes = |c: &Cluster| c.role(leader, 4) == Some(Role::Voter);
    cluster.until("the new server votes", votes).await;
}

/// Two servers were started with the same name by mistake.
pub(crate) async fn joining_server_displaces_no_healthy_one(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    cluster.add_learners(leader, &[2]).await;
    let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
    let mut parts = cluster.parts(3, &log, &snapshots);
    parts.config.name = "n2".to_owned();
    let raft = Raft::start(parts).await.unwrap();
    let joined = raft.join(&[address(leader)]).await;
    let source = MembershipError::NameTaken { name: "n2".to_owned(), id: id(2) };
    assert_eq!(joined, Err(JoinError::Rejected { id: id(3), source }));
    assert_eq!(cluster.role(leader, 2), Some(Role::Learner));
}

/// The first request arrives before the others have noticed the failure of the leader.
pub(crate) async fn server_can_join_during_an_election(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    cluster.network.isolate(&address(leader));
    cluster.config.request_timeout = Duration::from_secs(10);
    cluster.start(4).await;
    cluster.raft(4).join(&[address(follower)]).await.unwrap();
}

/// For example, their disks were exchanged. Each server then has the address and the name of the
/// other one.
pub(crate) async fn exchanged_servers_correct_their_entries(mut cluster: Cluster) {
    let leader = cluster.form(5).await;
    let (a, b) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    cluster.pause(1_000).await;
    let stopped = [a, b].map(|n| cluster.servers.remove(&n).unwrap());
    for server in &stopped {
        server.raft.clone().shutdown().await.unwrap();
    }
    cluster.pause(1).await;
    for (server, (n, machine)) in stopped.into_iter().zip([(a, b), (b, a)]) {
        let mut parts = cluster.parts(machine, &server.log, &server.snapshots);
        parts.config.id = Some(id(n));
        let raft = Raft::start(parts).await.unwrap();
        cluster.servers.insert(n, Server { raft, ..server });
    }
    let is_correct = |c: &Cluster, n: u64, machine: u64| {
        let membership = c.raft(leader).status().membership;
        let entry = membership.member(id(n)).unwrap();
        entry.address == address(machine) && entry.name == format!("n{machine}")
    };
    let are_correct = |c: &Cluster| is_correct(c, a, b) && is_correct(c, b, a);
    cluster.until("both entries are correct", are_correct).await;
}

/// Without a transfer, the cluster would wait for an election timeout.
pub(crate) async fn failed_server_is_no_successor(mut cluster: Cluster) {
    let leader = cluster.form(5).await;
    cluster.pause(1_000).await;
    // All servers have the same entries. Then the highest id decides.
    let others = cluster.others(leader);
    cluster.network.isolate(&address(others[3]));
    cluster.pause(1_000).await;
    cluster.raft(leader).shutdown().await.unwrap();
    assert!(others.iter().any(|n| cluster.raft(*n).status().role == RaftRole::Leader));
}

/// Each change of the leader interrupts the clients.
pub(crate) async fn preferred_server_that_fails_leads_rarely(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let preferred = cluster.raft(cluster.others(leader)[0]);
    preferred.configure(|settings| settings.priority = 1).unwrap();
    let mut transfers = 0;
    for _ in 0..4_000 {
        cluster.pause(10).await;
        if preferred.status().can_serve {
            transfers += 1;
            preferred.transfer_leadership(id(leader)).await.unwrap();
        }
    }
    assert!((1..=5).contains(&transfers), "{transfers} transfers in 40 s");
}

/// No later change would accept it.
pub(crate) async fn founder_with_long_metadata_is_rejected(mut cluster: Cluster) {
    cluster.start(1).await;
    let metadata = [("zone".to_owned(), "x".repeat(5_000))].into();
    let formed = cluster.raft(1).bootstrap(vec![Member { metadata, ..member(1) }], "test").await;
    assert!(matches!(formed, Err(kontiki::BootstrapError::Membership(_))), "{formed:?}");
}

pub(crate) async fn new_leader_gives_a_stopped_server_more_time(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let (away, next) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    cluster.change(leader, Change::SetAutopilot(cleanup())).await;
    cluster.pause(1_000).await;
    cluster.raft(away).shutdown().await.unwrap();
    cluster.raft(leader).transfer_leadership(id(next)).await.unwrap();
    cluster.pause(10_000).await;
    assert_eq!(cluster.role(next, away), Some(Role::Voter));
}

/// A server of the same name displaces it.
pub(crate) async fn displaced_learner_may_join_again(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    cluster.add_learners(leader, &[2]).await;
    cluster.network.isolate(&address(2));
    cluster.pause(1_000).await;
    let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
    let mut parts = cluster.parts(3, &log, &snapshots);
    parts.config.name = "n2".to_owned();
    let new = Raft::start(parts).await.unwrap();
    new.join(&[address(leader)]).await.unwrap();
    cluster.network.heal();
    let raft = cluster.raft(2);
    cluster.until("server 2 is informed", |_| raft.status().removed.is_some()).await;
    assert!(raft.status().removed.unwrap().by_autopilot);
}
