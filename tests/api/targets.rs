//! Changes of several members at once, and the choice of the leader.

use std::time::Duration;

use kontiki::membership::AutopilotConfig;
use kontiki::{Change, Member, MembershipError, Role, Settings};

use crate::harness::{Cluster, address, id, member};

fn target(servers: impl IntoIterator<Item = u64>) -> Change {
    Change::SetTarget(servers.into_iter().map(member).collect())
}

fn has_voters(cluster: &Cluster, at: u64, voters: &[u64]) -> bool {
    let membership = cluster.raft(at).status().membership;
    !membership.is_joint()
        && membership.voters().map(|voter| voter.id).eq(voters.iter().map(|n| id(*n)))
}

pub(crate) async fn target_replaces_all_servers(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.write(leader, "before").await;
    cluster.settle(leader).await;
    let change = target(4..=6);
    let preview = cluster.raft(leader).preview_membership_change(change.clone()).await.unwrap();
    assert_eq!(preview.index(), cluster.raft(leader).status().membership.index());
    assert!((4..=6).all(|n| preview.is_staging(id(n))));
    assert_eq!(preview.target().members().count(), 3);
    assert_eq!(preview.target().tolerated_failures(), 1);
    assert!(has_voters(&cluster, leader, &[1, 2, 3]), "a preview changes nothing");

    let from = preview.index();
    let after = cluster.raft(leader).change_membership_from(from, change).await.unwrap();
    assert_eq!(after.members().count(), 6);
    // The target determines the role, not the configuration of the server.
    cluster.config.role = Role::Learner;
    for n in 4..=5 {
        cluster.start(n).await;
        cluster.raft(n).join(&[address(leader)]).await.unwrap();
    }
    cluster.write(leader, "one server is missing").await;
    assert!(has_voters(&cluster, leader, &[1, 2, 3]));
    // The target is part of the membership, so a new leader continues.
    cluster.raft(leader).shutdown().await.unwrap();
    let other = cluster.others(leader)[0];
    cluster.start(6).await;
    cluster.raft(6).join(&[address(other)]).await.unwrap();
    cluster.until("the new servers are the voters", |c| has_voters(c, 6, &[4, 5, 6])).await;
    cluster.write(6, "after").await;
    assert_eq!(cluster.lines(6), ["before", "one server is missing", "after"]);
}

pub(crate) async fn target_changes_roles(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let learner = cluster.others(leader)[0];
    let role = |n| if n == learner { Role::Learner } else { Role::Voter };
    let members = (1..=3).map(|n| Member { role: role(n), ..member(n) }).collect();
    cluster.raft(leader).change_membership(Change::SetTarget(members)).await.unwrap();
    let is_learner = |c: &Cluster| {
        let membership = c.raft(leader).status().membership;
        membership.member(id(learner)).unwrap().role == Role::Learner
    };
    cluster.until("one server is a learner", is_learner).await;
    cluster.raft(leader).change_membership(target(1..=3)).await.unwrap();
    cluster.until("all servers vote", |c| has_voters(c, leader, &[1, 2, 3])).await;
}

pub(crate) async fn target_can_be_cancelled(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.raft(leader).change_membership(target(3..=5)).await.unwrap();
    let after = cluster.raft(leader).change_membership(target(1..=3)).await.unwrap();
    assert_eq!(after.target().voters().count(), 3);
    let remains = |c: &Cluster| c.raft(leader).status().membership.members().count() == 3;
    cluster.until("the servers that never started are removed", remains).await;
    cluster.until("all servers vote", |c| has_voters(c, leader, &[1, 2, 3])).await;
}

pub(crate) async fn change_must_keep_a_reachable_majority(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let (failed, other) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    cluster.servers.remove(&failed);
    // The leader notices the failure within an election timeout.
    let is_failed = |c: &Cluster| {
        let progress = c.raft(leader).status().progress;
        progress.iter().any(|peer| peer.id == id(failed) && !peer.recently_active)
    };
    cluster.until("the leader misses the server", is_failed).await;
    // A pending target does not matter, because its voters have not started yet.
    cluster.raft(leader).change_membership(target(4..=6)).await.unwrap();
    let unreachable = id(failed);
    let remove = Change::Remove(id(other));
    for change in [remove.clone(), Change::Demote(id(other)), target([leader, failed])] {
        let result = cluster.raft(other).change_membership(change).await;
        assert_eq!(result, Err(MembershipError::WouldLoseQuorum { unreachable }));
    }
    cluster.write(leader, "the cluster continues").await;
    cluster.raft(leader).change_membership(Change::Remove(id(failed))).await.unwrap();
    cluster.raft(leader).change_membership(remove).await.unwrap();
}

pub(crate) async fn forced_change_may_lose_the_majority(mut cluster: Cluster) {
    cluster.config.request_timeout = Duration::from_secs(1);
    let leader = cluster.form(3).await;
    let (failed, other) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    cluster.settle(leader).await;
    cluster.raft(failed).shutdown().await.unwrap();
    let (raft, change) = (cluster.raft(leader), Change::Remove(id(other)));
    let index = raft.status().membership.index();
    raft.force_membership_change(index, change).await.unwrap();
    cluster.raft(leader).propose("\"lost majority\"").await.unwrap_err();
    cluster.start(failed).await;
    cluster.until("the cluster has a leader", |c| c.raft(failed).status().leader.is_some()).await;
    cluster.write(failed, "the failed server has returned").await;
}

pub(crate) async fn voter_with_a_higher_priority_leads(mut cluster: Cluster) {
    cluster.form(3).await;
    for (n, priority) in (1..=3).zip(1..) {
        let configure = |settings: &mut Settings| settings.priority = priority;
        cluster.raft(n).configure(configure).unwrap();
    }
    cluster.until("server 3 leads", |c| c.raft(3).status().can_serve).await;
    // The priority does not prevent the election of another server.
    cluster.network.isolate(&address(3));
    let another_leads = |c: &Cluster| (1..=2).any(|n| c.raft(n).status().can_serve);
    cluster.until("another server leads", another_leads).await;
    cluster.network.heal();
    cluster.until("server 3 leads again", |c| c.raft(3).status().can_serve).await;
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
