//! A new cluster skips the positions and terms that the old one may have used.

use std::sync::Arc;

use kontiki::recovery::{Bump, RecoveryError, StoppedServer};
use kontiki::transport::Bound;
use kontiki::{ClusterId, LogId, Node, Publish, Raft, State, SubscriptionError};

use super::{Server, back_up, ready};
use crate::harness::address;
use crate::logs;
use crate::machines::{Machines, run, start};

/// Checks that the next command follows `min`, also after a restart and on a server that joins.
async fn assert_continues_after(machines: &Machines, server: &Server, min: LogId) {
    let first = server.single(machines).await;
    let at = first.propose("next").await.unwrap().log_id;
    assert!(at.term > min.term && at.index > min.index, "{at} does not follow {min}");
    first.shutdown().await.unwrap();
    let (first, other) = (server.single(machines).await, Server::default());
    let second = ready(other.member(machines, 2)).await;
    assert!(second.propose("last").await.unwrap().log_id.index > at.index);
    first.ensure_linearizable().await.unwrap();
    assert_eq!(other.rows(), server.rows());
}

#[cfg(feature = "slow-tests")]
#[test]
fn recovery_keeps_the_positions_of_unapplied_commands() {
    run(|machines| async move {
        let server = Server::default();
        let raft = server.single(&machines).await;
        raft.propose("applied").await.unwrap();
        raft.snapshot().await.unwrap();
        let synced = server.content().clone();
        raft.propose_many(["not", "yet"]).await.into_iter().for_each(|it| drop(it.unwrap()));
        raft.shutdown().await.unwrap();
        let before = std::mem::replace(&mut *server.content(), synced).rows;

        let (log, snapshots) = (Box::new(server.log.clone()), Arc::new(server.snapshots.clone()));
        let mut stopped = StoppedServer::new(log, snapshots).await.unwrap();
        let (last, max) = (stopped.last(), 1 << 32);
        let error = stopped.bump(Bump::new(max + 1, 0).unwrap()).unwrap_err();
        assert!(
            matches!(error, RecoveryError::BumpTooLarge { max_positions } if max_positions == max)
        );
        stopped.bump(Bump::new(max, 500).unwrap()).unwrap();
        stopped.recover(ClusterId::from_random(1, 2)).await.unwrap();
        let min = LogId { term: last.term + 500, index: last.index + max };
        assert_continues_after(&machines, &server, min).await;
        assert!(before.iter().all(|(key, position)| server.rows()[key] == *position));
    });
}

#[test]
fn restore_skips_ahead_of_lost_commands() {
    Bump::new((1 << 48) + 1, 0).unwrap_err();
    run(|machines| async move {
        let old = Server::default();
        let raft = old.single(&machines).await;
        let kept = raft.propose("kept").await.unwrap().log_id;
        let backup = back_up(&raft).await;
        raft.propose("lost").await.unwrap();
        raft.shutdown().await.unwrap();

        let new = Server { content: old.content, ..Server::default() };
        let (log, snapshots) = (Box::new(new.log.clone()), Arc::new(new.snapshots.clone()));
        let bump = Bump::new(1 << 48, u32::MAX).unwrap();
        bump.restore(backup, &*machines.sim.process(1), log, snapshots).await.unwrap();
        assert_continues_after(&machines, &new, LogId { term: 1 << 32, index: 1 << 48 }).await;
        assert_eq!(new.rows()[&b"kept"[..]], kept.to_string().into_bytes());
        assert!(!new.rows().contains_key(&b"lost"[..]));
    });
}

#[test]
fn restore_into_a_younger_cluster_warns() {
    logs::install();
    run(|machines| async move {
        let old = Server::default().single(&machines).await;
        for _ in 0..20 {
            old.propose("x").await.unwrap();
        }
        old.restore(back_up(&old).await).await.unwrap();
        assert!(!logs::take_warnings().contains("fencing"));
        let young = ready(Server::default().builder(&machines, 2).single_server()).await;
        young.restore(back_up(&old).await).await.unwrap();
        assert!(logs::take_warnings().contains("fencing tokens"));
    });
}

/// Recovers a stopped server, and returns the last of the `positions` that it has skipped.
async fn recover(server: &Server, positions: u64) -> u64 {
    let log = Box::new(server.log.clone());
    let mut stopped = StoppedServer::new(log, Arc::new(server.snapshots.clone())).await.unwrap();
    let last_skipped = stopped.last().index + positions;
    stopped.bump(Bump::new(positions, 0).unwrap()).unwrap();
    stopped.recover(ClusterId::from_random(1, 2)).await.unwrap();
    last_skipped
}

async fn assert_cannot_resume(server: &Server, raft: &Raft, after: u64) {
    let next = server.events.subscribe(raft, after).next().await;
    assert_eq!(next, Some(Err(SubscriptionError::MissingEvents { after })));
}

#[test]
fn subscriber_notices_skipped_positions_after_a_checkpoint_and_on_a_new_server() {
    run(|machines| async move {
        let server = Server::default();
        let raft = server.single(&machines).await;
        raft.propose("kept").await.unwrap();
        raft.shutdown().await.unwrap();
        let lost = recover(&server, 1 << 16).await;

        let raft = server.single(&machines).await;
        assert_cannot_resume(&server, &raft, lost).await;
        raft.snapshot().await.unwrap();
        raft.shutdown().await.unwrap();

        let raft = server.single(&machines).await;
        assert_cannot_resume(&server, &raft, lost).await;

        let other = Server::default();
        let joined = ready(other.member(&machines, 2)).await;
        assert_cannot_resume(&other, &joined, lost).await;
    });
}

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Echo;

impl State for Echo {
    type Command = u8;
    type Response = ();

    fn apply(&mut self, _: LogId, number: u8) {
        Self::publish(number);
    }
}

impl Publish for Echo {
    type Event = u8;
}

#[test]
fn typed_subscriber_notices_the_smallest_skip_but_no_election() {
    run(|machines| async move {
        let server = Server::default();
        let builder = || {
            Node::builder(machines.sim.process(1), Echo)
                .transport(Bound::new(machines.network.endpoint(address(1)), address(1)))
                .log_store(Box::new(server.log.clone()))
                .snapshot_store(Arc::new(server.snapshots.clone()))
                .single_server()
        };
        start(builder()).await.shutdown().await.unwrap();
        let after = recover(&server, 1).await;

        // Each start applies the skip again, and adds the empty entry of an election.
        let mut positions = Vec::new();
        for _ in 0..3 {
            let node = builder().start().await.unwrap();
            let next = node.subscribe(after).next().await;
            assert_eq!(next, Some(Err(SubscriptionError::MissingEvents { after })));
            positions.push(node.read_with_position(|_| ()).await.unwrap().1);
            node.shutdown().await.unwrap();
        }

        let node = start(builder()).await;
        node.propose(&7).await.unwrap();
        assert_eq!(node.subscribe(positions[0]).next().await.unwrap().unwrap().events, [7]);
    });
}
