//! Forms new clusters, also while some servers still have the data of an old one.

use std::sync::atomic::Ordering;

use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::{BootstrapError, JoinPolicy, Member, Parts, Raft, RaftRole};

use crate::harness::{Cluster, address, id, member, on_sim};

#[test]
fn fixed_id_needs_a_token() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            cluster.start(1).await;
            let raft = cluster.raft(1);
            assert_eq!(
                raft.bootstrap(vec![member(1)], "").await,
                Err(BootstrapError::MissingToken)
            );
            assert!(raft.status().cluster.is_nil());
            raft.bootstrap(vec![member(1)], "new").await.unwrap();
            assert!(raft.matches_bootstrap(vec![member(1)], "new"));
            assert!(!raft.matches_bootstrap(vec![member(1)], "old"));
        })
    });
}

#[test]
fn random_id_needs_no_token() {
    on_sim(|cluster| {
        Box::pin(async move {
            let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
            let mut parts: Parts = cluster.parts(1, &log, &snapshots);
            parts.config.id = None;
            let raft = Raft::start(parts).await.unwrap();
            let me = Member::voter(raft.id(), address(1));
            raft.bootstrap(vec![me.clone()], "").await.unwrap();
            assert!(raft.matches_bootstrap(vec![me], ""));
        })
    });
}

/// The old server's log ends in a later term than the new cluster's, so it would win an election.
#[test]
fn old_server_with_a_later_term_is_rejected() {
    on_sim(|mut cluster| Box::pin(async move { reform(&mut cluster, 3).await }));
}

/// The old server's log ends in the same term as the new cluster's, so it would acknowledge entries
/// that it does not have.
#[test]
fn old_server_with_the_same_term_is_rejected() {
    on_sim(|mut cluster| Box::pin(async move { reform(&mut cluster, 0).await }));
}

/// Wipes servers 1 and 2 of a cluster of three after the given number of `elections`, forms a new
/// cluster, and starts server 3 with its old data.
async fn reform(cluster: &mut Cluster, elections: u64) {
    let mut leader = cluster.form(3).await;
    for _ in 0..elections {
        let next = cluster.others(leader)[0];
        cluster.raft(leader).transfer_leadership(id(next)).await.unwrap();
        leader = cluster.leader().await;
    }
    for line in ["old 1", "old 2", "old 3"] {
        cluster.write(leader, line).await;
    }
    cluster.until("server 3 has all lines", |c| c.lines(3).len() == 3).await;
    let mut servers = std::mem::take(&mut cluster.servers);
    for server in servers.values() {
        server.raft.clone().shutdown().await.unwrap();
    }
    for n in 1..=2 {
        cluster.start(n).await;
        let members = (1..=3).map(member).collect();
        cluster.raft(n).bootstrap(members, "second formation").await.unwrap();
    }
    let leader = cluster.leader().await;
    cluster.write(leader, "new").await;
    // Without the new leader, server 3 would win an election because its log is longer.
    cluster.raft(leader).shutdown().await.unwrap();
    cluster.servers.insert(3, servers.remove(&3).unwrap());
    cluster.start(3).await;
    for _ in 0..300 {
        cluster.pause(10).await;
        assert_ne!(cluster.raft(3).status().role, RaftRole::Leader);
    }
    cluster.start(leader).await;
    cluster.until("server 1 or 2 leads", |c| (1..=2).any(|n| c.raft(n).status().can_serve)).await;
    cluster.write(leader, "newer").await;
    cluster.until("both have all lines", |c| (1..=2).all(|n| c.lines(n).len() == 2)).await;
    cluster.pause(1_000).await;
    for n in 1..=2 {
        assert_eq!(cluster.lines(n), ["new", "newer"]);
        let status = cluster.raft(n).status();
        assert!(
            status.progress.iter().all(|peer| peer.id != id(3) || peer.matched == 0),
            "{status:?}"
        );
        assert!(status.counters.misdirected > 0);
    }
    assert!(cluster.lines(3).iter().all(|line| line.starts_with("old")), "{:?}", cluster.lines(3));
}

#[test]
fn fixed_id_does_not_return_without_its_disk() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            cluster.config.join_policy = JoinPolicy::new().with_approval(|_| false);
            let leader = cluster.form(3).await;
            cluster.settle(leader).await;
            let lost = cluster.others(leader)[0];
            cluster.servers.remove(&lost).unwrap().raft.shutdown().await.unwrap();
            cluster.pause(1).await;
            cluster.start(lost).await;
            let raft = cluster.raft(lost);
            let result = raft.bootstrap((1..=3).map(member).collect(), "test").await;
            assert_eq!(result, Err(BootstrapError::LostData { id: id(lost) }));
            cluster.pause(1_000).await;
            assert!(raft.status().cluster.is_nil());
        })
    });
}

/// The other founders have announced their versions, but the late one has not.
#[test]
fn late_founder_with_a_fixed_id_replaces_the_first_leader() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            let members: Vec<Member> = (1..=3).map(member).collect();
            for n in 1..=2 {
                cluster.start(n).await;
                cluster.raft(n).bootstrap(members.clone(), "test").await.unwrap();
            }
            let leader = cluster.leader().await;
            cluster.write(leader, "a").await;
            cluster.pause(1_000).await;
            cluster.network.isolate(&address(leader));
            cluster.start(3).await;
            cluster.raft(3).bootstrap(members, "test").await.unwrap();
            assert_eq!(cluster.write(3, "b").await, 2);
        })
    });
}

pub(crate) async fn joining_server_forms_no_cluster(mut cluster: Cluster) {
    cluster.form(1).await;
    cluster.start(2).await;
    cluster.delay_messages(20);
    let raft = cluster.raft(2);
    let joined = cluster.spawn(async move { raft.join([address(1)]).await.unwrap() });
    cluster.pause(10).await;
    let formed = cluster.raft(2).bootstrap(vec![member(2)], "other").await;
    assert_eq!(formed, Err(BootstrapError::AlreadyInitialized));
    cluster.until("the server has joined", |_| joined.load(Ordering::SeqCst)).await;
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

/// No later change would accept it.
pub(crate) async fn founder_with_long_metadata_is_rejected(mut cluster: Cluster) {
    cluster.start(1).await;
    let metadata = [("zone".to_owned(), "x".repeat(5_000))].into();
    let formed = cluster.raft(1).bootstrap(vec![Member { metadata, ..member(1) }], "test").await;
    assert!(matches!(formed, Err(BootstrapError::Membership(_))), "{formed:?}");
}
