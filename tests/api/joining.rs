use std::time::Duration;

use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::{Change, JoinError, JoinPolicy, Member, MembershipError, Raft, Role};

use crate::harness::{Cluster, address, id};

pub(crate) async fn join_policy_restricts_joining(mut cluster: Cluster) {
    let right = JoinPolicy::new().with_secret("the secret of the cluster");
    let wrong = JoinPolicy::new().with_secret("the secret of another cluster");
    cluster.config.join_policy = right.clone().with_approval(|member| member.name != "n5");
    let leader = cluster.form(3).await;
    let joins = [
        (4, wrong, Err(JoinError::WrongSecret)),
        (4, JoinPolicy::new(), Err(JoinError::WrongSecret)),
        (5, right.clone(), Err(JoinError::NotApproved)),
        (4, right, Ok(())),
    ];
    for (joiner, policy, expected) in joins {
        cluster.config.join_policy = policy;
        cluster.start(joiner).await;
        let follower = cluster.others(leader)[0];
        for member in [leader, follower] {
            let joined = cluster.raft(joiner).join(&[address(member)]).await;
            assert_eq!(joined, expected);
            if joined.is_ok() {
                break;
            }
        }
    }
    let membership = cluster.raft(leader).status().membership;
    assert!(membership.member(id(4)).is_some() && membership.member(id(5)).is_none());
}

pub(crate) async fn learner_joins_as_learner(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    cluster.config.role = Role::Learner;
    cluster.start(4).await;
    cluster.raft(4).join([address(leader)]).await.unwrap();
    cluster.write(4, "x").await;
    cluster.pause(600).await;
    assert_eq!(cluster.raft(4).status().member().map(|member| member.role), Some(Role::Learner));
}

pub(crate) async fn server_added_as_learner_stays_learner(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    let learner = Member::learner(id(4), address(4)).with_name("n4");
    cluster.raft(leader).change_membership(Change::Add(learner)).await.unwrap();
    cluster.start(4).await;
    cluster.raft(4).join([address(leader)]).await.unwrap();
    cluster.raft(4).ready(Duration::from_secs(10)).await.unwrap();
    cluster.pause(600).await;
    assert_eq!(cluster.raft(4).status().member().map(|member| member.role), Some(Role::Learner));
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

/// The first request arrives before the others have noticed the failure of the leader.
pub(crate) async fn server_can_join_during_an_election(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    cluster.network.isolate(&address(leader));
    cluster.config.request_timeout = Duration::from_secs(10);
    cluster.start(4).await;
    cluster.raft(4).join(&[address(follower)]).await.unwrap();
}

pub(crate) async fn replaced_join_secret_is_required(mut cluster: Cluster) {
    let [old, new] = ["the old secret of the cluster", "the new secret of the cluster"]
        .map(|secret| JoinPolicy::new().with_secret(secret));
    cluster.config.join_policy = old;
    cluster.form(1).await;
    cluster.raft(1).configure(|settings| settings.join_policy = new.clone()).unwrap();
    cluster.pause(100).await;
    cluster.start(2).await;
    assert_eq!(cluster.raft(2).join([address(1)]).await, Err(JoinError::WrongSecret));
    cluster.config.join_policy = new;
    cluster.start(2).await;
    cluster.raft(2).join([address(1)]).await.unwrap();
}
