use std::time::Duration;

use futures::future::join;
use kontiki::{Change, Freshness, NoLeader, RaftRole, ReadError, Role};
use kontiki_transport_memory::Faults;

use crate::harness::{Cluster, address, id};

pub(crate) async fn read_sees_all_acknowledged_writes(mut cluster: Cluster) {
    cluster.form(3).await;
    for round in 1..=20 {
        let writer = 1 + round as u64 % 3;
        let reader = 1 + (round as u64 + 1) % 3;
        cluster.write(writer, "x").await;
        cluster.raft(reader).ensure_linearizable().await.unwrap();
        assert_eq!(cluster.lines(reader).len(), round);
    }
}

/// P27.
pub(crate) async fn isolated_leader_confirms_no_reads(mut cluster: Cluster) {
    let old = cluster.form(3).await;
    cluster.write(old, "a").await;
    cluster.network.isolate(&address(old));
    let raft = cluster.raft(old);
    let read = cluster.spawn(async move {
        let error = raft.ensure_linearizable().await.unwrap_err();
        assert_eq!(error, ReadError::NoLeader(NoLeader::default()));
    });
    cluster.until("the read has ended", |_| read.load(std::sync::atomic::Ordering::SeqCst)).await;
    cluster.network.heal();
    let leader = cluster.leader().await;
    cluster.write(leader, "b").await;
    cluster.raft(old).ensure_linearizable().await.unwrap();
    assert_eq!(cluster.lines(old), ["a", "b"]);
}

/// P54.
pub(crate) async fn lease_ends_before_another_leader_is_elected(mut cluster: Cluster) {
    cluster.config.lease_reads = true;
    let old = cluster.form(3).await;
    let raft = cluster.raft(old);
    while raft.status().counters.lease_reads == 0 {
        raft.ensure_linearizable().await.unwrap();
    }
    cluster.network.isolate(&address(old));
    while raft.ensure_linearizable().await.is_ok() {
        let others = cluster.others(old).into_iter().map(|n| cluster.raft(n).status().role);
        assert!(others.into_iter().all(|role| role != RaftRole::Leader));
        cluster.pause(5).await;
    }
    cluster.network.heal();
}

pub(crate) async fn outdated_server_serves_only_permitted_reads(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    cluster.write(leader, "a").await;
    let node = cluster.node(follower);
    let written = cluster.raft(leader).ensure_linearizable().await.unwrap();
    let read = async |freshness| node.read_with(freshness, |journal| journal.0.len()).await;
    assert_eq!(read(Freshness::AtIndex(written)).await, Ok(1));
    assert_eq!(read(Freshness::Current).await, Ok(1));

    cluster.network.isolate(&address(follower));
    cluster.write(leader, "b").await;
    let newer = cluster.raft(leader).ensure_linearizable().await.unwrap();
    assert_eq!(read(Freshness::MaxAge(Duration::from_secs(3600))).await, Ok(1));
    let no_leader = Err(ReadError::NoLeader(NoLeader::default()));
    assert_eq!(read(Freshness::MaxAge(Duration::ZERO)).await, no_leader);
    let has_no_leader = |c: &Cluster| c.raft(follower).status().leader.is_none();
    cluster.until("the server knows no leader", has_no_leader).await;
    assert_eq!(read(Freshness::MaxLag(1)).await, no_leader);
    assert_eq!(read(Freshness::AtIndex(written)).await, Ok(1));
    assert_eq!(read(Freshness::AtIndex(newer)).await, no_leader);

    cluster.network.heal();
    assert_eq!(read(Freshness::AtIndex(newer)).await, Ok(2));
    assert_eq!(read(Freshness::MaxLag(0)).await, Ok(2));
}

/// Replaces a leader that does not notice it, because its election timeout is longer than those of
/// the others. It can still reach `allies` of them. Its reads would return an old state.
async fn read_from_replaced_leader(mut cluster: Cluster, voters: u64, allies: usize) {
    cluster.config.lease_reads = true;
    let first = cluster.form(voters).await;
    let old = cluster.others(first)[0];
    cluster.pause(1_000).await;
    cluster.config.election_timeout = Duration::from_secs(3);
    cluster.start(old).await;
    let follows = |c: &Cluster| c.raft(old).status().leader == Some(id(first));
    cluster.until("the restarted server follows", follows).await;
    cluster.raft(first).transfer_leadership(id(old)).await.unwrap();
    let raft = cluster.raft(old);
    while raft.status().counters.lease_reads == 0 {
        raft.ensure_linearizable().await.unwrap();
    }

    let others = cluster.others(old);
    let (near, far) = others.split_at(allies);
    for a in near.iter().chain([&old]) {
        far.iter().for_each(|b| cluster.network.partition(&address(*a), &address(*b)));
    }
    let new = |c: &Cluster| far.iter().copied().find(|n| c.raft(*n).status().can_serve);
    cluster.until("another server leads", |c| new(c).is_some()).await;
    cluster.write(new(&cluster).unwrap(), "new").await;
    // The first read asks the allies for new promises.
    let second = async {
        cluster.pause(20).await;
        raft.ensure_linearizable().await
    };
    let (first, second) = join(raft.ensure_linearizable(), second).await;
    assert!(first.is_err() && second.is_err(), "{first:?}, {second:?}");
}

pub(crate) async fn shortest_promise_limits_a_lease(cluster: Cluster) {
    read_from_replaced_leader(cluster, 3, 0).await;
}

pub(crate) async fn promises_of_earlier_rounds_grant_no_lease(cluster: Cluster) {
    read_from_replaced_leader(cluster, 5, 1).await;
}

/// The read takes four delays, and confirms the state after the first one.
pub(crate) async fn age_of_a_state_includes_the_read(mut cluster: Cluster) {
    cluster.config.election_timeout = Duration::from_secs(3);
    let leader = cluster.form(3).await;
    let node = cluster.node(cluster.others(leader)[0]);
    cluster.pause(1_000).await;
    cluster.delay_messages(200);
    let writing = async {
        cluster.pause(300).await;
        cluster.write(leader, "a").await;
    };
    let (read, ()) = join(node.read(|journal| journal.0.len()), writing).await;
    assert_eq!(read, Ok(0));
    // The command was acknowledged 100 ms ago, and the follower applies it in another 100 ms.
    let recent = Freshness::MaxAge(Duration::from_millis(50));
    assert_eq!(node.read_with(recent, |journal| journal.0.len()).await, Ok(1));
}

/// Only a successful read shows how old the state is.
pub(crate) async fn failed_read_does_not_renew_the_state(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    cluster.network.isolate(&address(follower));
    cluster.write(leader, "new").await;
    cluster.pause(10_000).await;
    let recent = Freshness::MaxAge(Duration::from_secs(5));
    for _ in 0..2 {
        let read = cluster.node(follower).read_with(recent, |journal| journal.0.len()).await;
        assert!(read.is_err(), "{read:?}");
    }
}

/// The leader is healthy, so the caller must not wait until the read times out.
pub(crate) async fn lost_read_is_repeated(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.raft(cluster.others(leader)[0]);
    cluster.pause(1_000).await;
    cluster.network.set_faults(Faults { loss: 1.0, ..Faults::default() });
    let recovery = async {
        cluster.pause(20).await;
        cluster.network.set_faults(Faults::default());
    };
    let (read, ()) = join(follower.ensure_linearizable(), recovery).await;
    read.unwrap();
}

pub(crate) async fn isolated_learner_notices_the_loss(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.config.role = Role::Learner;
    cluster.start(4).await;
    cluster.raft(4).join([address(leader)]).await.unwrap();
    cluster.network.isolate(&address(4));
    cluster.write(leader, "new").await;
    cluster.pause(1_000).await;
    let read = cluster.raft(4).ensure_fresh(Freshness::MaxLag(0)).await;
    assert!(read.is_err(), "{read:?}");
}

pub(crate) async fn removed_server_rejects_local_reads(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let removed = cluster.raft(cluster.others(leader)[0]);
    cluster.raft(leader).change_membership(Change::Remove(removed.id())).await.unwrap();
    cluster.until("it knows its removal", |_| removed.status().removed.is_some()).await;
    let read = removed.ensure_fresh(Freshness::MaxLag(0)).await;
    assert!(matches!(read, Err(ReadError::Removed(_))), "{read:?}");
}
