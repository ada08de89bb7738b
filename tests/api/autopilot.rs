//! Failed servers leave the cluster, and others take their place.

use std::time::Duration;

use kontiki::membership::{AutopilotConfig, ServerHealth};
use kontiki::{Change, Health, Role, Settings};

use crate::harness::{Cluster, address, id};

const TIMEOUT: Duration = Duration::from_secs(5);

fn set_zone(cluster: &Cluster, n: u64, zone: u64) {
    let configure = |settings: &mut Settings| {
        settings.metadata.insert("zone".to_owned(), zone.to_string());
    };
    cluster.raft(n).configure(configure).unwrap();
}

async fn remove_failed(cluster: &Cluster, leader: u64, settings: AutopilotConfig) {
    let settings = AutopilotConfig {
        cleanup_dead_servers: true,
        dead_server_timeout: TIMEOUT,
        min_quorum: 1,
        ..settings
    };
    cluster.raft(leader).change_membership(Change::SetAutopilot(settings)).await.unwrap();
}

/// Each zone has one voter. Another server of the zone replaces it.
pub(crate) async fn server_in_the_same_zone_replaces_a_failed_voter(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    for n in 1..=3 {
        set_zone(&cluster, n, n);
    }
    let zones = AutopilotConfig { enable_redundancy_zones: true, ..Default::default() };
    remove_failed(&cluster, leader, zones).await;
    // A member that joins long after the election has not failed.
    cluster.pause(10_000).await;
    let failed = cluster.others(leader)[0];
    cluster.config.metadata = [("zone".to_owned(), failed.to_string())].into();
    cluster.start(4).await;
    cluster.raft(4).join(&[address(leader)]).await.unwrap();
    cluster.pause(30_000).await;
    assert_eq!(cluster.role(leader, 4), Some(Role::Learner), "the zone has a voter");

    cluster.network.isolate(&address(failed));
    cluster.pause(4_900).await;
    assert_eq!(cluster.role(leader, 4), Some(Role::Learner));
    cluster.pause(500).await;
    assert_eq!(cluster.role(leader, 4), Some(Role::Voter));
    assert_eq!(cluster.role(leader, failed), None);
    cluster.network.heal();
    let is_removed = |c: &Cluster| match c.raft(failed).status().health() {
        Health::Removed(removed) => removed.by_autopilot,
        _ => false,
    };
    cluster.until("the server learns that it was removed", is_removed).await;
}

/// P48.
pub(crate) async fn restarting_server_is_not_removed(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    remove_failed(&cluster, leader, AutopilotConfig::default()).await;
    let other = cluster.others(leader)[0];
    for _ in 0..5 {
        // Like a crash: the leader does not learn of the shutdown.
        cluster.network.isolate(&address(other));
        cluster.raft(other).shutdown().await.unwrap();
        cluster.pause(4_000).await;
        cluster.network.heal();
        cluster.start(other).await;
        cluster.pause(1_000).await;
    }
    assert_eq!(cluster.role(leader, other), Some(Role::Voter));
    // The time begins again with a new leader.
    cluster.network.isolate(&address(other));
    cluster.pause(4_000).await;
    let third = cluster.others(leader)[1];
    cluster.raft(leader).transfer_leadership(id(third)).await.unwrap();
    cluster.pause(4_000).await;
    assert_eq!(cluster.role(third, other), Some(Role::Voter));
    cluster.pause(2_000).await;
    assert_eq!(cluster.role(third, other), None);
    cluster.write(third, "the others continue").await;
}

pub(crate) async fn server_that_was_shut_down_has_more_time(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    remove_failed(&cluster, leader, AutopilotConfig::default()).await;
    let other = cluster.others(leader)[0];
    // New servers announce their versions first.
    cluster.pause(1_000).await;
    cluster.raft(other).shutdown().await.unwrap();
    cluster.pause(29_000).await;
    assert_eq!(cluster.role(leader, other), Some(Role::Voter));
    cluster.pause(2_000).await;
    assert_eq!(cluster.role(leader, other), None);
}

pub(crate) async fn learner_becomes_a_voter_after_the_stabilization_time(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let wait = AutopilotConfig { server_stabilization_time: TIMEOUT, ..Default::default() };
    cluster.raft(leader).change_membership(Change::SetAutopilot(wait)).await.unwrap();
    cluster.start(4).await;
    cluster.raft(4).join(&[address(leader)]).await.unwrap();
    cluster.pause(4_000).await;
    assert_eq!(cluster.role(leader, 4), Some(Role::Learner));
    let progress = cluster.raft(4).progress().await.unwrap();
    let health = |n| progress.iter().find(|one| one.id == id(n)).unwrap().health;
    assert_eq!([health(leader), health(4)], [ServerHealth::Healthy; 2]);
    cluster.pause(2_000).await;
    assert_eq!(cluster.role(leader, 4), Some(Role::Voter));
}

/// Scripts restart the next server as soon as all are healthy.
pub(crate) async fn new_leader_knows_which_servers_are_healthy(mut cluster: Cluster) {
    let old = cluster.form(3).await;
    cluster.network.isolate(&address(old));
    let others = cluster.others(old);
    let leads = |cluster: &Cluster| others.iter().position(|n| cluster.raft(*n).status().can_serve);
    cluster.until("another server leads", |cluster| leads(cluster).is_some()).await;
    let new = others[leads(&cluster).unwrap()];
    let progress = cluster.raft(new).progress().await.unwrap();
    let health = |n| progress.iter().find(|one| one.id == id(n)).unwrap().health;
    assert_eq!(health(old), ServerHealth::Silent);
    assert_eq!([health(others[0]), health(others[1])], [ServerHealth::Healthy; 2]);
}

/// Followers are silent towards each other, so what a server saw in its first term says nothing
/// about its second one.
pub(crate) async fn former_leader_gives_failed_servers_time(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    remove_failed(&cluster, leader, AutopilotConfig::default()).await;
    cluster.pause(1_000).await;
    let (other, third) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    cluster.raft(leader).transfer_leadership(id(third)).await.unwrap();
    cluster.pause(20_000).await;
    cluster.network.isolate(&address(other));
    cluster.pause(1_500).await;
    cluster.raft(third).transfer_leadership(id(leader)).await.unwrap();
    cluster.pause(500).await;
    cluster.network.heal();
    cluster.pause(2_000).await;
    assert_eq!(cluster.role(leader, other), Some(Role::Voter));
}

/// It announces its shutdown to the next leader, which has not observed any server yet.
pub(crate) async fn leader_that_was_shut_down_has_more_time(mut cluster: Cluster) {
    let old = cluster.form(3).await;
    remove_failed(&cluster, old, AutopilotConfig::default()).await;
    cluster.pause(1_000).await;
    cluster.raft(old).shutdown().await.unwrap();
    let leader = cluster.leader().await;
    cluster.pause(29_000).await;
    assert_eq!(cluster.role(leader, old), Some(Role::Voter));
}

/// Returns settings that remove servers after five seconds without a response.
fn cleanup() -> AutopilotConfig {
    let dead_server_timeout = Duration::from_secs(5);
    AutopilotConfig {
        cleanup_dead_servers: true,
        dead_server_timeout,
        min_quorum: 1,
        ..Default::default()
    }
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
