//! Guarantees that hold across leader changes, restorations and releases.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{FutureExt as _, join};
use futures::io::Cursor;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kontiki::backup::RestoreError;
use kontiki::recovery::{StoppedServer, restore};
use kontiki::runtime::ByteReader;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::transport::Bound;
use kontiki::{CommandId, Freshness, Leadership, ProposeError, Raft, StartError};

use crate::harness::{Cluster, address, id, member};

/// Returns a reader that reaches the end of a backup only after this time.
pub(crate) fn slow(cluster: &Cluster, mut backup: Vec<u8>, ms: u64) -> ByteReader {
    let end = backup.split_off(backup.len() - 9);
    let pause = cluster.runtime.timer(cluster.runtime.now() + Duration::from_millis(ms));
    let late = async move {
        pause.await;
        Ok::<_, std::io::Error>(end)
    };
    Box::pin(stream::iter([Ok(backup)]).chain(stream::once(late)).into_async_read())
}

/// The leader tracks the restoration again, but its last part of the first term is long ago.
pub(crate) async fn restoration_continues_under_a_former_leader(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let (next, third) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    let backup = cluster.back_up(leader, "a").await;
    cluster.write(leader, "b").await;
    let raft = cluster.raft(third);
    let restoring = raft.restore(slow(&cluster, backup, 8_000));
    let transfers = async {
        cluster.pause(500).await;
        cluster.raft(leader).transfer_leadership(id(next)).await.unwrap();
        cluster.pause(4_000).await;
        cluster.raft(next).transfer_leadership(id(leader)).await.unwrap();
    };
    let (restored, ()) = join(restoring, transfers).await;
    restored.unwrap();
    assert_eq!(cluster.lines(third), ["a"]);
}

/// Two leaders must not count the same time.
pub(crate) async fn leader_changes_do_not_expire_sessions(mut cluster: Cluster) {
    cluster.config.sessions.timeout = Duration::from_secs(10);
    let first = cluster.form(3).await;
    let second = cluster.others(first)[0];
    let node = cluster.node(first);
    let session = node.raft().register_session().await.unwrap();
    let command = |number| CommandId { session, number };
    assert_eq!(node.propose_once(command(1), &"a".to_owned()).await, Ok(1));
    for next in [second, first, second, first] {
        cluster.pause(2_100).await;
        node.raft().transfer_leadership(id(next)).await.unwrap();
    }
    cluster.pause(1_050).await;
    assert_eq!(node.propose_once(command(2), &"b".to_owned()).await, Ok(2));
}

/// The executor does not run the task while the server loses its leadership and wins it back.
pub(crate) async fn leader_task_starts_again_in_each_term(mut cluster: Cluster) {
    let first = cluster.form(3).await;
    let second = cluster.others(first)[0];
    let (raft, terms) = (cluster.raft(first), Mutex::new(Vec::new()));
    let mut leading = Box::pin(raft.lead(|leadership: Leadership| {
        terms.lock().unwrap().push(leadership.term);
        pending::<()>()
    }));
    let old = raft.status().term;
    assert!(leading.as_mut().now_or_never().is_none());
    for next in [second, first] {
        raft.transfer_leadership(id(next)).await.unwrap();
        assert_eq!(cluster.leader().await, next);
    }
    assert!(leading.as_mut().now_or_never().is_none());
    assert_eq!(*terms.lock().unwrap(), [old, raft.status().term]);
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

/// The follower does not know yet that the command is committed.
pub(crate) async fn backup_contains_acknowledged_commands(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.raft(cluster.others(leader)[0]);
    cluster.pause(1_000).await;
    cluster.delay_messages(20);
    let written = cluster.raft(leader).propose("\"a\"").await.unwrap().log_id;
    let included = follower.backup(&mut Vec::new()).await.unwrap();
    assert!(included >= written, "the backup ends at {included}, before {written}");
}

/// An operator starts a second restoration, because the first one hangs.
pub(crate) async fn failed_restoration_does_not_end_another_one(mut cluster: Cluster) {
    cluster.form(1).await;
    let backup = cluster.back_up(1, "a").await;
    cluster.write(1, "b").await;
    let raft = cluster.raft(1);
    let first = raft.restore(slow(&cluster, backup.clone(), 60_000));
    let second = async {
        cluster.pause(500).await;
        raft.restore(slow(&cluster, backup, 3_000)).await
    };
    let (first, second) = join(first, second).await;
    assert!(matches!(first, Err(RestoreError::Interrupted)), "{first:?}");
    second.unwrap();
    assert_eq!(cluster.lines(1), ["a"]);
}

/// A new leader would accept commands until the next part arrives, and they end the restoration.
pub(crate) async fn preferred_server_leads_after_a_restoration(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let preferred = cluster.others(leader)[0];
    let backup = cluster.back_up(leader, "a").await;
    cluster.write(leader, "b").await;
    let raft = cluster.raft(leader);
    let restoring = raft.restore(slow(&cluster, backup, 6_000));
    let clients = async {
        cluster.pause(100).await;
        cluster.raft(preferred).configure(|settings| settings.priority = 1).unwrap();
        for _ in 0..50 {
            cluster.pause(100).await;
            assert_eq!(raft.propose("\"c\"").await, Err(ProposeError::StateReplaced));
        }
    };
    let (restored, ()) = join(restoring, clients).await;
    restored.unwrap();
    assert_eq!(cluster.lines(leader), ["a"]);
    let leads = |c: &Cluster| c.raft(preferred).status().can_serve;
    cluster.until("the preferred server leads", leads).await;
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

/// The first requests of the recovery tool arrive during an election.
pub(crate) async fn leader_elected_later_prevents_a_recovery(mut cluster: Cluster) {
    let old = cluster.form(5).await;
    let stopped = cluster.others(old)[0];
    let server = cluster.servers.remove(&stopped).unwrap();
    server.raft.shutdown().await.unwrap();
    cluster.pause(1).await;
    let data = StoppedServer::new(Box::new(server.log), Arc::new(server.snapshots)).await.unwrap();
    cluster.network.isolate(&address(old));
    let bound = Bound::new(cluster.network.endpoint(address(stopped)), address(stopped));
    let found = data.find_leader(&*cluster.runtime, bound, Duration::from_secs(5)).await;
    let new = cluster.leader().await;
    assert_eq!(found.map(|member| member.id), Some(id(new)));
}
