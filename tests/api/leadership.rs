use std::collections::BTreeMap;
use std::future::pending;
use std::sync::{Arc, Mutex};

use futures::future::{FutureExt as _, join};
use kontiki::{Change, Leadership, Member, RaftRole, TransferError};

use crate::harness::{Cluster, address, id};

pub(crate) async fn lost_leader_is_replaced(mut cluster: Cluster) {
    let first = cluster.form(3).await;
    cluster.write(first, "before").await;
    cluster.network.isolate(&address(first));
    let leads = |cluster: &Cluster, n: u64| cluster.raft(n).status().can_serve;
    let others = cluster.others(first);
    let new_leader = |cluster: &Cluster| others.iter().copied().find(|&n| leads(cluster, n));
    cluster.until("another server leads", |cluster| new_leader(cluster).is_some()).await;
    let second = new_leader(&cluster).unwrap();
    assert_eq!(cluster.write(second, "after").await, 2);
    assert_eq!(cluster.lines(second), ["before", "after"]);
}

pub(crate) async fn leadership_is_transferred_to_the_target(mut cluster: Cluster) {
    let mut leader = cluster.form(3).await;
    for target in cluster.others(leader) {
        // This is either the leader or a follower, which forwards the request.
        let receiver = cluster.others(target)[0];
        cluster.raft(receiver).transfer_leadership(id(target)).await.unwrap();
        leader = cluster.leader().await;
        assert_eq!(leader, target);
        cluster.raft(leader).transfer_leadership(id(target)).await.unwrap();
    }
    cluster.write(leader, "served").await;
}

/// Without the transfer, the cluster would wait for an election timeout.
pub(crate) async fn leader_transfers_leadership_at_shutdown(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.raft(leader).shutdown().await.unwrap();
    let others = cluster.others(leader);
    assert!(others.iter().any(|&n| cluster.raft(n).status().role == RaftRole::Leader));
}

/// The terms of the servers that run their leader task.
type Running = Arc<Mutex<BTreeMap<u64, u64>>>;

/// Marks the task of a server as running until it is dropped.
struct Mark(Running, u64);

impl Drop for Mark {
    fn drop(&mut self) {
        self.0.lock().unwrap().remove(&self.1);
    }
}

pub(crate) async fn task_runs_only_on_the_leader(mut cluster: Cluster) {
    let first = cluster.form(3).await;
    let running = Running::default();
    let tasks: Vec<_> = (1..=3)
        .map(|n| {
            let (raft, running) = (cluster.raft(n), Arc::clone(&running));
            cluster.spawn(async move {
                let task = |leadership: Leadership| {
                    running.lock().unwrap().insert(n, leadership.term);
                    let mark = Mark(Arc::clone(&running), n);
                    async move {
                        let _mark = mark;
                        pending::<()>().await;
                    }
                };
                raft.lead(task).await;
            })
        })
        .collect();
    let runs_only_on = |cluster: &Cluster, n: u64| {
        let term = cluster.raft(n).status().term;
        *running.lock().unwrap() == BTreeMap::from([(n, term)])
    };
    cluster.until("the leader runs the task", |cluster| runs_only_on(cluster, first)).await;
    let second = cluster.others(first)[0];
    cluster.raft(first).transfer_leadership(id(second)).await.unwrap();
    cluster.until("the next leader runs the task", |cluster| runs_only_on(cluster, second)).await;
    for n in 1..=3 {
        cluster.raft(n).shutdown().await.unwrap();
    }
    cluster
        .until("all tasks have ended", |_| {
            tasks.iter().all(|task| task.load(std::sync::atomic::Ordering::SeqCst))
        })
        .await;
    assert!(running.lock().unwrap().is_empty());
}

/// The transfer target has not yet received the membership change when the transfer starts.
pub(crate) async fn transfer_succeeds_right_after_membership_change(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let target = cluster.others(leader)[0];
    let learner = Member::learner(id(4), address(4));
    cluster.raft(leader).change_membership(Change::Add(learner)).await.unwrap();
    cluster.raft(leader).transfer_leadership(id(target)).await.unwrap();
    assert_eq!(cluster.leader().await, target);
}

/// P11: the target is unknown, a learner or down.
pub(crate) async fn transfer_to_unsuitable_target_fails(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    for receiver in [leader, follower] {
        let error = cluster.raft(receiver).transfer_leadership(id(9)).await.unwrap_err();
        assert_eq!(error, TransferError::NotFound { id: id(9) });
    }
    let learner = Member::learner(id(4), address(4)).with_name("n4");
    cluster.raft(leader).change_membership(Change::Add(learner)).await.unwrap();
    let error = cluster.raft(follower).transfer_leadership(id(4)).await.unwrap_err();
    assert_eq!(error, TransferError::NotVoter { id: id(4) });
    // The target is down, so the transfer times out and the old leader continues to serve.
    cluster.servers.remove(&follower);
    let error = cluster.raft(leader).transfer_leadership(id(follower)).await.unwrap_err();
    assert_eq!(error, TransferError::TimedOut);
    // By now, the leader knows that, and does not try again.
    cluster.pause(500).await;
    let error = cluster.raft(leader).transfer_leadership(id(follower)).await.unwrap_err();
    assert_eq!(error, TransferError::Unreachable { id: id(follower) });
    cluster.write(leader, "served").await;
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

/// For example, an operator sends the signal to stop twice.
pub(crate) async fn second_shutdown_keeps_the_transfer(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.pause(1_000).await;
    let raft = cluster.raft(leader);
    assert_eq!(join(raft.clone().shutdown(), raft.shutdown()).await, (Ok(()), Ok(())));
    let leads = |n: &u64| cluster.raft(*n).status().role == RaftRole::Leader;
    assert!(cluster.others(leader).iter().any(leads), "the cluster waits for an election");
}

pub(crate) async fn shutdown_during_a_transfer_leaves_a_leader(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let others = cluster.others(leader);
    cluster.pause(1_000).await;
    let raft = cluster.raft(leader);
    let transfer = raft.transfer_leadership(id(others[0]));
    let (_, stopped) = join(transfer, raft.clone().shutdown()).await;
    assert_eq!(stopped, Ok(()));
    assert!(others.iter().any(|n| cluster.raft(*n).status().role == RaftRole::Leader));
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
