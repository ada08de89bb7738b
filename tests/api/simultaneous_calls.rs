//! Starts every kind of call twice in one turn of the event loop, on the leader and on a follower.
//! The library combines such calls, and each of them must still have its own effect and result.

use std::time::Duration;

use futures::future::join;
use futures::io::Cursor;
use kontiki::{Change, CommandId, Member, Raft, TransferError};

use crate::harness::{Cluster, Journal, address, id, member, on_sim};

#[test]
fn each_of_two_calls_at_the_leader_has_its_effect() {
    on_sim(|cluster| Box::pin(call_everything_twice(cluster, true, false)));
    on_sim(|cluster| Box::pin(call_everything_twice(cluster, true, true)));
}

#[test]
fn each_of_two_calls_at_a_follower_has_its_effect() {
    on_sim(|cluster| Box::pin(call_everything_twice(cluster, false, false)));
    on_sim(|cluster| Box::pin(call_everything_twice(cluster, false, true)));
}

async fn call_everything_twice(mut cluster: Cluster, on_leader: bool, exactly_once: bool) {
    cluster.config.exactly_once = exactly_once;
    let leader = form(&mut cluster).await;
    let n = if on_leader { leader } else { cluster.others(leader)[0] };
    // Commands share entries only with the newest version.
    cluster.settle(n).await;
    commands(&cluster, n).await;
    sessions(&cluster, n).await;
    reads(&cluster, n).await;
    backups(&cluster, n).await;
    members(&mut cluster, n).await;
    transfers(&cluster, n, leader).await;
    let raft = cluster.raft(n);
    assert_eq!(twice(|_| raft.clone().shutdown()).await, [Ok(()), Ok(())]);
}

/// Starts two calls before the node runs again. Their argument is 0 and 1.
async fn twice<F: Future>(call: impl Fn(usize) -> F) -> [F::Output; 2] {
    join(call(0), call(1)).await.into()
}

fn count_ok<T, E>(results: &[Result<T, E>]) -> usize {
    results.iter().filter(|result| result.is_ok()).count()
}

async fn form(cluster: &mut Cluster) -> u64 {
    for n in 1..=3 {
        cluster.start(n).await;
        let raft = cluster.raft(n);
        let formed = twice(|_| raft.bootstrap((1..=3).map(member).collect(), "test")).await;
        assert_eq!(count_ok(&formed), 1, "{formed:?}");
    }
    cluster.leader().await
}

async fn commands(cluster: &Cluster, n: u64) {
    let (node, lines) = (cluster.node(n), ["a", "b"].map(str::to_owned));
    assert_eq!(twice(|at| node.propose(&lines[at])).await, [Ok(1), Ok(2)]);
    let results = twice(|_| node.propose_many(&lines)).await.into_iter().flatten();
    assert!(results.map(|applied| applied.unwrap().response).eq(3..=6));
    assert_eq!(cluster.lines(n), ["a", "b", "a", "b", "a", "b"]);
}

async fn sessions(cluster: &Cluster, n: u64) {
    let (node, line, count) = (cluster.node(n), "c".to_owned(), cluster.lines(n).len());
    let sessions = twice(|_| node.raft().register_session()).await.map(Result::unwrap);
    let propose =
        |at: usize, number| node.propose_once(CommandId { session: sessions[at], number }, &line);
    assert_eq!(twice(|at| propose(at, 1)).await, [Ok(count + 1), Ok(count + 2)]);
    assert_eq!(twice(|_| propose(0, 2)).await, [Ok(count + 3), Ok(count + 3)], "the same id");
    let [mut first, mut second] = twice(|_| node.session()).await.map(Result::unwrap);
    let results = join(first.propose(&line), second.propose(&line)).await;
    assert_eq!(results, (Ok(count + 4), Ok(count + 5)));
}

async fn reads(cluster: &Cluster, n: u64) {
    let (node, raft, other) = (cluster.node(n), cluster.raft(n), cluster.others(n)[1]);
    let count = cluster.write(other, "d").await;
    assert_eq!(twice(|_| node.read(|journal| journal.0.len())).await, [Ok(count), Ok(count)]);
    assert_eq!(twice(|_| raft.progress()).await.map(|all| all.unwrap().len()), [3, 3]);
    let timeout = Duration::from_secs(5);
    assert_eq!(twice(|_| raft.ready(timeout)).await, [Ok(()), Ok(())]);
    let has_grown = |journal: &Journal| (journal.0.len() > count).then_some(());
    let waits = twice(|_| node.wait_until(timeout, has_grown));
    assert_eq!(join(waits, cluster.write(other, "e")).await.0, [Ok(()), Ok(())]);
}

async fn backups(cluster: &Cluster, n: u64) {
    let raft = cluster.raft(n);
    let [first, second] = twice(|_| raft.snapshot()).await.map(Result::unwrap);
    assert_eq!(first, second);
    let mut saved = Vec::new();
    for line in ["f", "g"] {
        cluster.write(n, line).await;
        let [_, second] = twice(|_| backup(&raft)).await;
        saved.push((second, cluster.lines(n)));
    }
    cluster.write(n, "h").await;
    // The later one interrupts the earlier one.
    let results = twice(|at| raft.restore(Box::pin(Cursor::new(saved[at].0.clone())))).await;
    assert_eq!(count_ok(&results), 1, "{results:?}");
    cluster.pause(500).await;
    let (_, restored) = &saved[usize::from(results[1].is_ok())];
    assert!((1..=3).all(|n| cluster.lines(n) == *restored));
    cluster.write(n, "i").await;
}

async fn backup(raft: &Raft) -> Vec<u8> {
    let mut backup = Vec::new();
    raft.backup(&mut backup).await.unwrap();
    backup
}

async fn members(cluster: &mut Cluster, n: u64) {
    let raft = cluster.raft(n);
    let add = |at: usize| Change::Add(Member::learner(id(8 + at as u64), format!("off-{at}")));
    let previews = twice(|at| raft.preview_membership_change(add(at))).await;
    assert_eq!(previews.map(|next| next.unwrap().members().count()), [4, 4]);
    let added = twice(|at| raft.change_membership(add(at))).await.map(Result::unwrap);
    assert_eq!(added.iter().map(|next| next.members().count()).sum::<usize>(), 4 + 5);
    let index = added[0].index().max(added[1].index());
    let remove = |at: usize| Change::Remove(id(8 + at as u64));
    let removed = twice(|at| raft.change_membership_from(index, remove(at))).await;
    assert_eq!(count_ok(&removed), 1, "both were planned on one membership: {removed:?}");

    for new in 4..=6 {
        cluster.start(new).await;
    }
    let new = [4, 5, 6].map(|new| cluster.raft(new));
    assert_eq!(twice(|at| new[at].join([address(n)])).await, [Ok(()), Ok(())]);
    assert_eq!(count_ok(&twice(|_| new[2].join([address(n)])).await), 1);
    let all_vote = |cluster: &Cluster| cluster.raft(n).status().membership.voters().count() == 6;
    cluster.until("the new servers vote", all_vote).await;
    cluster.pause(500).await;
}

async fn transfers(cluster: &Cluster, n: u64, leader: u64) {
    let (raft, targets) = (cluster.raft(n), cluster.others(leader));
    let results = twice(|at| raft.transfer_leadership(id(targets[at + 1]))).await;
    // The second one is rejected, or follows the first one.
    assert!(matches!(results, [Ok(()), Ok(()) | Err(TransferError::InProgress)]), "{results:?}");
    assert_eq!(cluster.leader().await, targets[count_ok(&results)]);
}
