//! Rolling upgrades. The servers run releases of an application with different versions.

use std::sync::Arc;

use futures::io::Cursor;
use kontiki::backup::RestoreError;
use kontiki::recovery::restore;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::{
    Change, JoinError, Member, MembershipError, ProposeError, Raft, Role, StartError, StopReason,
    UnsupportedVersion, Version,
};

use crate::harness::{Cluster, address, id, member};

pub(crate) async fn version_rises_after_the_last_upgrade(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.config.role = Role::Learner;
    cluster.start(4).await;
    cluster.raft(4).join(&[address(leader)]).await.unwrap();
    for n in 1..=4 {
        let needs = Version { application: 2, ..active(&cluster, n) };
        let result = cluster.raft(n).ensure_version(2).await;
        assert_eq!(result, Err(ProposeError::NotYet { needs, active: active(&cluster, n) }));
        upgrade(&mut cluster, n, 2).await;
    }
    let is_raised = |c: &Cluster| (1..=4).all(|n| active(c, n).application == 2);
    cluster.until("the version has risen", is_raised).await;
    for n in 1..=4 {
        cluster.raft(n).ensure_version(2).await.unwrap();
    }
}

/// Servers announce their versions after the first election. A command must wait for that.
pub(crate) async fn new_cluster_supports_its_version_at_once(mut cluster: Cluster) {
    cluster.config.application_version = 7;
    let leader = cluster.form(3).await;
    cluster.raft(leader).ensure_version(7).await.unwrap();
    let follower = cluster.others(leader)[0];
    cluster.raft(follower).ensure_version(7).await.unwrap();
    let result = cluster.raft(leader).ensure_version(8).await;
    assert!(matches!(result, Err(ProposeError::NotYet { .. })), "{result:?}");
}

pub(crate) async fn old_release_works_until_the_version_rises(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.raft(leader).change_membership(Change::HoldVersion(true)).await.unwrap();
    for n in 1..=3 {
        upgrade(&mut cluster, n, 2).await;
    }
    let result = cluster.raft(1).ensure_version(2).await;
    assert!(matches!(result, Err(ProposeError::NotYet { .. })), "{result:?}");
    upgrade(&mut cluster, 1, 1).await;
    cluster.write(1, "written by the old release").await;
    upgrade(&mut cluster, 1, 2).await;
    cluster.raft(1).change_membership(Change::HoldVersion(false)).await.unwrap();
    cluster.until("the version has risen", |c| active(c, 1).application == 2).await;

    // Now the old release cannot start any more, and its data stays usable.
    let server = cluster.servers.remove(&1).unwrap();
    server.raft.shutdown().await.unwrap();
    cluster.pause(1).await;
    cluster.config.application_version = 1;
    let error = Raft::start(cluster.parts(1, &server.log, &server.snapshots)).await.unwrap_err();
    assert!(matches!(error, StartError::UnsupportedVersion(error) if is_old(error)), "{error}");
    cluster.config.application_version = 2;
    let parts = cluster.parts(1, &server.log, &server.snapshots);
    Raft::start(parts).await.unwrap().ensure_linearizable().await.unwrap();
}

/// The server returns to the old release after it has announced the new one.
pub(crate) async fn old_release_stops_before_it_receives_new_commands(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.raft(leader).change_membership(Change::HoldVersion(true)).await.unwrap();
    for n in 1..=3 {
        upgrade(&mut cluster, n, 2).await;
    }
    let leader = cluster.leader().await;
    let old = cluster.others(leader)[0];
    cluster.network.isolate(&address(old));
    cluster.raft(leader).change_membership(Change::HoldVersion(false)).await.unwrap();
    cluster.raft(leader).ensure_version(2).await.unwrap();
    cluster.write(leader, "new").await;
    cluster.config.application_version = 1;
    cluster.start(old).await;
    cluster.network.heal();
    let reason = cluster.raft(old).stopped().await;
    assert!(matches!(reason, StopReason::UnsupportedVersion(error) if is_old(error)), "{reason}");
    assert!(cluster.lines(old).is_empty());

    // The new release continues with the same data.
    upgrade(&mut cluster, old, 2).await;
    cluster.until("the server has caught up", |c| c.lines(old) == ["new"]).await;
}

pub(crate) async fn old_release_cannot_join(mut cluster: Cluster) {
    cluster.config.application_version = 2;
    let leader = cluster.form(1).await;
    cluster.raft(leader).ensure_version(2).await.unwrap();
    cluster.config.application_version = 1;
    cluster.start(2).await;
    let error = cluster.raft(2).join(&[address(leader)]).await.unwrap_err();
    let JoinError::Rejected { source: MembershipError::UnsupportedVersion(error), .. } = error
    else {
        panic!("{error}");
    };
    assert!(is_old(error), "{error}");
    // An operator may add a server before it has announced its version.
    let learner = Member::learner(id(3), address(3));
    cluster.raft(leader).change_membership(Change::Add(learner)).await.unwrap();
}

/// Restarts a server with another release, and waits until the cluster knows it.
async fn upgrade(cluster: &mut Cluster, n: u64, version: u32) {
    cluster.config.application_version = version;
    cluster.start(n).await;
    let is_known = |c: &Cluster| {
        let membership = c.raft(n).status().membership;
        membership.member(id(n)).is_some_and(|member| member.version.application == version)
    };
    cluster.until("the version is announced", is_known).await;
}

fn active(cluster: &Cluster, n: u64) -> Version {
    cluster.raft(n).status().membership.version()
}

fn is_old(error: UnsupportedVersion) -> bool {
    (error.active.application, error.supported.application) == (2, 1)
}

/// Returns a backup of server 1, whose application has version 2. Later servers have version 1.
async fn back_up_newer_release(cluster: &mut Cluster) -> Vec<u8> {
    cluster.config.application_version = 2;
    cluster.form(1).await;
    cluster.raft(1).ensure_version(2).await.unwrap();
    cluster.config.application_version = 1;
    cluster.back_up(1, "new").await
}

pub(crate) async fn backup_of_a_newer_release_replaces_no_state(mut cluster: Cluster) {
    let backup = back_up_newer_release(&mut cluster).await;
    cluster.start(2).await;
    cluster.raft(2).bootstrap(vec![member(2)], "old").await.unwrap();
    cluster.write(2, "old").await;
    let result = cluster.raft(2).restore(Box::pin(Cursor::new(backup))).await;
    let is_rejected = matches!(result, Err(RestoreError::Propose(ProposeError::NotYet { .. })));
    assert!(is_rejected, "{result:?}");
    assert_eq!(cluster.lines(2), ["old"]);
}

pub(crate) async fn old_release_does_not_start_from_a_newer_backup(mut cluster: Cluster) {
    let backup = Box::pin(Cursor::new(back_up_newer_release(&mut cluster).await));
    let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
    let stores = (Box::new(log.clone()), Arc::new(snapshots.clone()));
    restore(backup, &*cluster.runtime, stores.0, stores.1).await.unwrap();
    // The harness sets the ids of servers, but this one has a random id.
    let mut parts = cluster.parts(2, &log, &snapshots);
    parts.config.id = None;
    let error = Raft::start(parts).await.unwrap_err();
    assert!(matches!(error, StartError::UnsupportedVersion(_)), "{error}");
}
