use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join;
use kontiki::{NoLeader, ProposeError};
use kontiki_transport_memory::Faults;

use crate::harness::{Cluster, address};

pub(crate) async fn any_server_accepts_commands(mut cluster: Cluster) {
    cluster.form(3).await;
    for (count, n) in [(1, 1), (2, 2), (3, 3)] {
        assert_eq!(cluster.write(n, "x").await, count);
        assert_eq!(cluster.lines(n).len(), count, "the server has applied its own command");
    }
}

pub(crate) async fn concurrent_commands_are_each_applied_once(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let completed = Arc::new(AtomicU64::new(0));
    for number in 0..300 {
        let client = cluster.node(1 + number % 3);
        let completed = Arc::clone(&completed);
        cluster.spawn(async move {
            client.propose(&number.to_string()).await.unwrap();
            completed.fetch_add(1, Ordering::SeqCst);
        });
    }
    cluster.until("all commands have ended", |_| completed.load(Ordering::SeqCst) == 300).await;
    cluster.until("all have all lines", |c| (1..=3).all(|n| c.lines(n).len() == 300)).await;
    let mut numbers: Vec<u64> =
        cluster.lines(leader).iter().map(|line| line.parse().unwrap()).collect();
    assert_eq!(cluster.lines(1), cluster.lines(2));
    assert_eq!(cluster.lines(1), cluster.lines(3));
    numbers.sort_unstable();
    assert_eq!(numbers, (0..300).collect::<Vec<_>>());
}

pub(crate) async fn duplicate_reordered_requests_are_applied_once(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let delay = Duration::ZERO..Duration::from_millis(5);
    cluster.network.set_faults(Faults { duplication: 0.5, delay, ..Faults::default() });
    let follower = cluster.others(leader)[0];
    for number in 0..50 {
        cluster.write(follower, &number.to_string()).await;
    }
    let numbers: Vec<String> = (0..50).map(|number| number.to_string()).collect();
    assert_eq!(cluster.lines(follower), numbers);
}

/// P43.
pub(crate) async fn oversized_command_is_rejected(mut cluster: Cluster) {
    cluster.config.max_command_bytes = 10;
    cluster.form(1).await;
    let raft = cluster.raft(1);
    let error = raft.propose(vec![b'1'; 11]).await.unwrap_err();
    assert_eq!(error, ProposeError::TooLarge { bytes: 11, max_bytes: 10 });
    raft.propose("\"12345678\"").await.unwrap();
}

pub(crate) async fn outcome_is_unknown_without_a_quorum(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.network.isolate(&address(leader));
    let error = cluster.raft(leader).propose("\"x\"").await.unwrap_err();
    assert!(matches!(error, ProposeError::Unknown | ProposeError::NoLeader(_)), "{error}");
    assert_eq!(error.is_not_applied(), error != ProposeError::Unknown);
}

pub(crate) async fn command_is_rejected_without_a_leader(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    cluster.network.isolate(&address(follower));
    let raft = cluster.raft(follower);
    cluster.until("the follower knows no leader", |_| raft.status().leader.is_none()).await;
    assert_eq!(raft.propose("\"x\"").await, Err(ProposeError::NoLeader(NoLeader::default())));
}

/// Returns an encoded command of this size.
fn line(bytes: usize) -> String {
    format!("\"{}\"", "x".repeat(bytes - 2))
}

pub(crate) async fn command_over_pending_limit_is_rejected(mut cluster: Cluster) {
    cluster.config.max_command_bytes = 1_000;
    cluster.config.max_pending_bytes = 3_000;
    cluster.start(1).await;
    // An uninitialized node keeps commands pending until the request times out.
    let pending: Vec<_> = (0..2)
        .map(|_| {
            let raft = cluster.raft(1);
            cluster.spawn(async move {
                let result = raft.propose(line(1_000)).await;
                assert_eq!(result, Err(ProposeError::NoLeader(NoLeader::default())));
            })
        })
        .collect();
    cluster.pause(100).await;
    let error = cluster.raft(1).propose(line(1_000)).await.unwrap_err();
    assert_eq!(error, ProposeError::Overloaded { limit: 3_000 });
    let ended = |_: &Cluster| pending.iter().all(|call| call.load(Ordering::SeqCst));
    cluster.until("the pending commands have ended", ended).await;
    let error = cluster.raft(1).propose(line(1_000)).await.unwrap_err();
    assert_eq!(
        error,
        ProposeError::NoLeader(NoLeader::default()),
        "the limit is no longer reached"
    );
}

/// A client repeats a superseded command, but this one was applied. The response of the leader
/// arrives after a snapshot that contains the command.
pub(crate) async fn command_in_a_snapshot_is_not_superseded(mut cluster: Cluster) {
    cluster.config.election_timeout = Duration::from_secs(3);
    cluster.config.trailing_entries = 0;
    let leader = cluster.form(3).await;
    let late = cluster.others(leader)[0];
    cluster.pause(1_000).await;
    cluster.delay_messages(10);
    let node = cluster.node(leader);
    cluster.spawn(async move { assert_eq!(node.propose(&"earlier".to_owned()).await, Ok(1)) });
    // The server applies the earlier command while the leader receives the next one.
    cluster.pause(25).await;
    let events = async {
        cluster.pause(9).await;
        cluster.delay_messages(1_000);
        cluster.pause(6).await;
        cluster.network.set_faults(Faults::default());
        cluster.network.isolate(&address(late));
        cluster.until("the leader has applied it", |c| c.lines(leader).len() == 2).await;
        cluster.raft(leader).snapshot().await.unwrap();
        cluster.network.heal();
        cluster.until("the server has the state", |c| c.lines(late).len() == 2).await;
        cluster.pause(1_000).await;
        cluster.write(leader, "later").await;
    };
    let payment = "payment".to_owned();
    let (paid, ()) = join(cluster.node(late).propose(&payment), events).await;
    assert_eq!(paid, Err(ProposeError::Unknown));
}

/// The command was committed, but a snapshot replaces the log before the server has read it.
pub(crate) async fn command_in_a_replaced_log_is_not_superseded(mut cluster: Cluster) {
    cluster.config.max_log_cache_bytes = 0;
    cluster.config.trailing_entries = 0;
    cluster.form_with(3, |parts| parts).await;
    cluster.logs.blocked.store(3, Ordering::SeqCst);
    let events = async {
        let reads = |c: &Cluster| c.raft(3).status().commit > c.raft(3).status().applied;
        cluster.until("server 3 reads its log", reads).await;
        cluster.network.isolate(&address(3));
        cluster.write(1, "next").await;
        cluster.raft(1).snapshot().await.unwrap();
        cluster.network.heal();
        let is_installed = |c: &Cluster| c.raft(3).status().counters.snapshots_installed > 0;
        cluster.until("server 3 has a snapshot", is_installed).await;
        cluster.logs.blocked.store(0, Ordering::SeqCst);
        cluster.until("server 3 has the state", |c| c.lines(3).len() == 2).await;
        cluster.write(1, "last").await;
    };
    let payment = "payment".to_owned();
    let (paid, ()) = join(cluster.node(3).propose(&payment), events).await;
    assert_eq!(paid, Err(ProposeError::Unknown));
}

/// The message of the error then names the way to recover the cluster.
pub(crate) async fn lasting_loss_of_the_leader_is_reported(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.network.isolate(&address(leader));
    cluster.pause(65_000).await;
    let error = cluster.raft(leader).propose("\"x\"").await.unwrap_err();
    assert!(matches!(error, ProposeError::NoLeader(error) if error.is_lasting), "{error}");
}
