use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join;
use kontiki::{
    Change, JoinError, Member, MembershipError, NoLeader, ProposeError, Raft, RaftRole, Role,
};
use kontiki_transport_memory::Faults;

use crate::harness::{Cluster, Server, address, id, member, on_sim, on_sim_with_seed};

pub(crate) async fn joining_server_becomes_a_voter(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    cluster.write(leader, "before").await;
    for n in 2..=3 {
        cluster.start(n).await;
        // Any member accepts the request, and followers forward it to the leader. Addresses that
        // do not respond are skipped.
        let addresses = [address(77), address(n - 1)];
        cluster.raft(n).join(&addresses).await.unwrap();
        cluster
            .until("the new server is a voter", |c| {
                let membership = c.raft(n).status().membership;
                membership.member(id(n)).is_some_and(|member| member.role == Role::Voter)
            })
            .await;
    }
    let has_three = |c: &Cluster| c.raft(1).status().membership.voters().count() == 3;
    cluster.until("the others know the new voter", has_three).await;
    assert_eq!(cluster.raft(3).status().cluster, cluster.raft(1).status().cluster);
    assert_eq!(cluster.write(3, "after").await, 2);
    assert_eq!(cluster.lines(3), ["before", "after"]);
    // Membership is durable: after a restart, the server does not have to join again.
    cluster.start(3).await;
    cluster.until("the server has caught up", |c| c.lines(3).len() == 2).await;
}

pub(crate) async fn server_joins_over_an_unreliable_network(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 5;
    cluster.config.trailing_entries = 1;
    cluster.config.request_timeout = Duration::from_secs(30);
    let leader = cluster.form(1).await;
    for _ in 0..20 {
        cluster.write(leader, "x").await;
    }
    let delay = Duration::ZERO..Duration::from_millis(20);
    cluster.network.set_faults(Faults { loss: 0.2, duplication: 0.2, delay });
    cluster.start(2).await;
    cluster.raft(2).join(&[address(1)]).await.unwrap();
    let votes = |c: &Cluster| c.raft(1).status().membership.voters().count() == 2;
    cluster.until("server 2 is a voter", votes).await;
    cluster.until("server 2 has all lines", |c| c.lines(2).len() == 20).await;
}

/// P37.
pub(crate) async fn removed_id_cannot_be_added_again(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let (removed, follower) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    let remove = Change::Remove(id(removed));
    let after = cluster.raft(follower).change_membership(remove.clone()).await.unwrap();
    assert_eq!(after.members().count(), 2);
    let again = cluster.raft(leader).change_membership(remove).await;
    assert_eq!(again, Err(MembershipError::NotFound { id: id(removed) }));
    let added = cluster.raft(follower).change_membership(Change::Add(member(removed))).await;
    assert_eq!(added, Err(MembershipError::UsedId { id: id(removed) }));
    cluster.write(leader, "still serving").await;
}

pub(crate) async fn removed_server_rejects_requests(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let target = cluster.others(leader)[0];
    cluster.write(target, "before").await;
    let change = Change::Remove(id(target));
    let index = cluster.raft(leader).change_membership(change).await.unwrap().index();
    // The server is still running. It rejects the first command, and also those after a restart.
    for _ in 0..2 {
        let error = cluster.raft(target).propose("\"after\"").await.unwrap_err();
        let ProposeError::Removed(removed) = error else { panic!("{error}") };
        assert_eq!((removed.index, removed.by_autopilot), (index, false));
        let known = |c: &Cluster| c.raft(target).status().removed == Some(removed);
        cluster.until("the server detects its removal", known).await;
        cluster.start(target).await;
    }
    for n in cluster.others(target) {
        assert_eq!(cluster.raft(n).status().removed, None);
        cluster.until("only the first line is applied", |c| c.lines(n) == ["before"]).await;
    }
}

/// A learner does not campaign, so it detects its removal by its own probes.
pub(crate) async fn idle_learner_detects_its_removal(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    cluster.start(2).await;
    cluster.raft(2).join(&[address(leader)]).await.unwrap();
    let votes = |c: &Cluster| c.raft(1).status().membership.voters().count() == 2;
    cluster.until("server 2 is a voter", votes).await;
    cluster.raft(1).change_membership(Change::Demote(id(2))).await.unwrap();
    let is_learner = |c: &Cluster| c.raft(2).status().membership.voters().count() == 1;
    cluster.until("server 2 is a learner in its own status", is_learner).await;
    cluster.raft(1).change_membership(Change::Remove(id(2))).await.unwrap();
    cluster.until("server 2 detects its removal", |c| c.raft(2).status().removed.is_some()).await;
}

pub(crate) async fn lagging_server_is_not_reported_as_removed(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 5;
    cluster.config.trailing_entries = 1;
    let leader = cluster.form(4).await;
    let (late, removed) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    cluster.network.isolate(&address(late));
    for _ in 0..10 {
        cluster.write(leader, "x").await;
    }
    cluster.raft(leader).change_membership(Change::Remove(id(removed))).await.unwrap();
    cluster.network.heal();
    cluster.until("the server has caught up", |c| c.lines(late).len() == 10).await;
    assert_eq!(cluster.raft(late).status().removed, None);
    cluster.write(late, "y").await;
}

/// P26: a wiped server has lost entries that it acknowledged under its old id. The cluster must not
/// rely on that id any more.
pub(crate) async fn wiped_server_needs_a_new_id(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let wiped = cluster.others(leader)[0];
    cluster.write(leader, "a").await;
    cluster.raft(wiped).shutdown().await.unwrap();
    cluster.servers.remove(&wiped);
    cluster.start(wiped).await;
    for member in cluster.others(wiped) {
        let error = cluster.raft(wiped).join(&[address(member)]).await.unwrap_err();
        let source = MembershipError::UsedId { id: id(wiped) };
        assert_eq!(error, JoinError::Rejected { id: id(wiped), source });
        assert!(cluster.raft(wiped).status().cluster.is_nil());
    }
    let remove = Change::Remove(id(wiped));
    cluster.raft(leader).change_membership(remove).await.unwrap();
    cluster.start(4).await;
    cluster.raft(4).join(&[address(leader)]).await.unwrap();
    let votes = |c: &Cluster| c.raft(leader).status().membership.voters().count() == 3;
    cluster.until("server 4 is a voter", votes).await;
    cluster.until("server 4 has all lines", |c| c.lines(4) == ["a"]).await;
}

/// P36.
pub(crate) async fn leader_transfers_leadership_before_removal(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.write(leader, "a").await;
    let after = cluster.raft(leader).change_membership(Change::Remove(id(leader))).await.unwrap();
    assert!(after.member(id(leader)).is_none());
    cluster.servers.remove(&leader);
    let leader = cluster.leader().await;
    assert_eq!(cluster.write(leader, "b").await, 2);
    // The last voter cannot be removed.
    let other = cluster.others(leader)[0];
    cluster.raft(leader).change_membership(Change::Remove(id(other))).await.unwrap();
    let last = cluster.raft(leader).change_membership(Change::Remove(id(leader))).await;
    assert_eq!(last, Err(MembershipError::LastVoter));
}

pub(crate) async fn change_based_on_old_membership_is_rejected(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    cluster.settle(follower).await;
    let planned = cluster.raft(follower).status().membership.index();
    let learner = |n| Change::Add(Member::learner(id(n), address(n)));
    let raft = cluster.raft(follower);
    let after = raft.change_membership_from(planned, learner(4)).await.unwrap();
    let outdated = raft.change_membership_from(planned, learner(5)).await;
    assert_eq!(outdated, Err(MembershipError::Superseded { now: after.index() }));
    let taken = raft.change_membership(Change::Add(Member::learner(id(6), address(4)))).await;
    assert_eq!(taken, Err(MembershipError::AddressTaken { address: address(4), id: id(4) }));
}

pub(crate) async fn replacement_is_one_membership_change(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let old = cluster.others(leader)[0];
    cluster.start(4).await;
    cluster.raft(4).join(&[address(leader)]).await.unwrap();
    let votes = |c: &Cluster| c.raft(leader).status().membership.voters().count() == 4;
    cluster.until("server 4 is a voter", votes).await;
    cluster.raft(leader).change_membership(Change::Demote(id(4))).await.unwrap();
    let change = Change::Replace { old: id(old), new: member(4) };
    let after = cluster.raft(leader).change_membership(change).await.unwrap();
    assert!(!after.is_joint());
    let voters: Vec<_> = after.voters().map(|voter| voter.id).collect();
    assert_eq!(voters.len(), 3);
    assert!(voters.contains(&id(4)) && !voters.contains(&id(old)));
}

pub(crate) async fn leader_transfers_leadership_before_replacement(mut cluster: Cluster) {
    let leader = cluster.form(2).await;
    cluster.start(3).await;
    cluster.raft(3).join(&[address(leader)]).await.unwrap();
    let votes = |c: &Cluster| c.raft(leader).status().membership.voters().count() == 3;
    cluster.until("server 3 is a voter", votes).await;
    cluster.raft(leader).change_membership(Change::Demote(id(3))).await.unwrap();
    let change = Change::Replace { old: id(leader), new: member(3) };
    cluster.raft(leader).change_membership(change).await.unwrap();
    // Another server already leads, so the old leader and its vote are not needed any more.
    let others = cluster.others(leader);
    assert!(others.iter().any(|&n| cluster.raft(n).status().role == RaftRole::Leader));
    cluster.servers.remove(&leader);
    let leader = cluster.leader().await;
    assert_eq!(cluster.write(leader, "a").await, 1);
}

/// An isolated leader may have an outdated membership, so it must not respond based on it.
pub(crate) async fn isolated_leader_does_not_report_not_found(mut c: Cluster) {
    let old = c.form(3).await;
    c.network.isolate(&address(old));
    let remove_unknown = Change::Remove(id(77));
    let result = c.raft(old).change_membership(remove_unknown.clone()).await;
    assert_eq!(result, Err(NoLeader::default().into()));
    c.network.heal();
    let result = c.raft(old).change_membership(remove_unknown).await;
    assert_eq!(result, Err(MembershipError::NotFound { id: id(77) }));
}

pub(crate) async fn uninformed_server_follows_a_moved_leader(mut c: Cluster) {
    let leader = c.form(3).await;
    let (late, mover) = (c.others(leader)[0], c.others(leader)[1]);
    c.write(leader, "a").await;
    c.raft(late).shutdown().await.unwrap();
    c.start_at(mover, "elsewhere".into()).await;
    // The leader and the moved server reach each other before the membership has the new address.
    let change = Change::Update(Member { address: "elsewhere".into(), ..member(mover) });
    c.raft(leader).change_membership(change).await.unwrap();
    c.raft(leader).transfer_leadership(id(mover)).await.unwrap();
    c.raft(leader).shutdown().await.unwrap();
    c.start(late).await;
    c.until("the restarted server follows the new leader", |c| {
        c.raft(late).status().leader.is_some_and(|leader| leader == id(mover))
    })
    .await;
    assert_eq!(c.write(late, "b").await, 2);
}

pub(crate) async fn join_fails_if_no_server_responds(mut cluster: Cluster) {
    cluster.start(1).await;
    let addresses = vec![address(77)];
    let error = cluster.raft(1).join(&addresses).await.unwrap_err();
    assert_eq!(error, JoinError::NoResponse { addresses });
}

/// If the first snapshot already contained the command, its response would be lost.
#[cfg(feature = "slow-tests")]
#[test]
fn command_right_after_join_gets_a_response() {
    for seed in 0..20 {
        on_sim_with_seed(seed, |cluster| Box::pin(join_and_propose(cluster)));
    }
}

async fn join_and_propose(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    for n in 2..=5 {
        let delay = Duration::ZERO..Duration::from_millis(10 * n);
        cluster.network.set_faults(Faults { loss: 0.0, duplication: 0.0, delay });
        cluster.start(n).await;
        cluster.raft(n).join(&[address(leader)]).await.unwrap();
        let status = cluster.raft(n).status();
        assert!(status.membership.member(id(n)).is_some(), "{status:?}");
        cluster.write(n, "at once").await;
    }
}

/// The server restarts with another address and other metadata.
pub(crate) async fn server_updates_its_own_entry(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let mover = cluster.others(leader)[0];
    cluster.config.metadata = [("zone".to_owned(), "eu".to_owned())].into();
    cluster.start_at(mover, "elsewhere".to_owned()).await;
    cluster
        .until("all members know the new entry", |cluster| {
            (1..=3).all(|n| {
                let membership = cluster.raft(n).status().membership;
                membership.member(id(mover)).is_some_and(|member| {
                    member.address == "elsewhere"
                        && member.metadata.get("zone").is_some_and(|zone| zone == "eu")
                })
            })
        })
        .await;
}

/// Removes a follower from a cluster of three, with a request to the leader or the other follower.
/// Calls `disturb` with these two when only the leader knows the commit. Returns the removed server
/// and the one that has received the request.
async fn remove_unconfirmed(
    cluster: &mut Cluster,
    at_leader: bool,
    disturb: impl FnOnce(&Cluster, u64, u64),
) -> (u64, u64) {
    let leader = cluster.form(3).await;
    cluster.settle(leader).await;
    let [other, removed] = cluster.others(leader)[..] else { panic!("two followers") };
    let delay = Duration::from_millis(20);
    cluster.network.set_faults(Faults { delay: delay..delay, ..Faults::default() });
    let via = if at_leader { leader } else { other };
    let raft = cluster.raft(via);
    let disturbing = async {
        let is_committed = |c: &Cluster| c.raft(leader).status().membership.voters().count() == 2;
        cluster.until("the leader has committed the removal", is_committed).await;
        disturb(cluster, leader, other);
    };
    let (result, ()) = join(raft.change_membership(Change::Remove(id(removed))), disturbing).await;
    assert_eq!(result, Err(MembershipError::Unconfirmed));
    (removed, via)
}

#[cfg(feature = "slow-tests")]
#[test]
fn removal_is_reported_when_the_remaining_voters_know_it() {
    on_sim(|cluster| Box::pin(repeat_unconfirmed_removal(cluster, true)));
    on_sim(|cluster| Box::pin(repeat_unconfirmed_removal(cluster, false)));
}

async fn repeat_unconfirmed_removal(mut cluster: Cluster, at_leader: bool) {
    let stall = |cluster: &Cluster, _, other| cluster.logs.stalled.store(other, Ordering::Relaxed);
    let (removed, via) = remove_unconfirmed(&mut cluster, at_leader, stall).await;
    let raft = cluster.raft(via);
    let repeat = || raft.change_membership(Change::Remove(id(removed)));
    let error = repeat().await.unwrap_err();
    assert_eq!(error, MembershipError::Unconfirmed);
    assert!(error.to_string().contains("do not delete a removed server yet"), "{error}");
    let resume = async {
        cluster.pause(500).await;
        cluster.logs.stalled.store(0, Ordering::Relaxed);
    };
    assert_eq!(join(repeat(), resume).await.0, Err(MembershipError::NotFound { id: id(removed) }));
}

#[test]
fn removal_is_unconfirmed_if_the_leader_is_lost() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            let isolate = |cluster: &Cluster, leader, _| cluster.network.isolate(&address(leader));
            remove_unconfirmed(&mut cluster, true, isolate).await;
        })
    });
}

/// The new leader has not heard of the third server yet.
pub(crate) async fn new_leader_accepts_a_safe_change(mut cluster: Cluster) {
    let old = cluster.form(3).await;
    let (new, third) = (cluster.others(old)[0], cluster.others(old)[1]);
    cluster.pause(1_000).await;
    cluster.network.partition(&address(new), &address(third));
    cluster.raft(old).transfer_leadership(id(new)).await.unwrap();
    let recovery = async {
        cluster.pause(50).await;
        cluster.network.heal();
    };
    let raft = cluster.raft(new);
    let (changed, ()) = join(raft.change_membership(Change::Remove(id(old))), recovery).await;
    changed.unwrap();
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
