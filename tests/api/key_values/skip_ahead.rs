//! A new cluster skips the positions and terms that the old one may have used.

use std::sync::Arc;

use futures::io::Cursor;
use kontiki::recovery::{StoppedServer, restore};
use kontiki::{ClusterId, LogId, Node, Publish, Raft, State, SubscriptionError};

use super::{Server, back_up, ready};
use crate::logs;
use crate::machines::{Machines, SECOND, run, start};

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

/// Returns the last position that a new cluster must skip after `known`.
fn last_skipped(known: LogId) -> LogId {
    LogId { term: known.term + 1_000_000, index: known.index + 1_000_000_000_000 }
}

/// Recovers a stopped server, and returns the last position that it must skip.
async fn recover(server: &Server) -> LogId {
    let log = Box::new(server.log.clone());
    let stopped = StoppedServer::new(log, Arc::new(server.snapshots.clone())).await.unwrap();
    let last = stopped.last();
    stopped.recover(ClusterId::from_random(1, 2)).await.unwrap();
    last_skipped(last)
}

/// Returns a new server with the content of a backup.
async fn restored(machines: &Machines, backup: &[u8]) -> Server {
    let server = Server::default();
    let (log, snapshots) = (Box::new(server.log.clone()), Arc::new(server.snapshots.clone()));
    let backup = Box::pin(Cursor::new(backup.to_vec()));
    restore(backup, &*machines.sim.process(1), log, snapshots).await.unwrap();
    server
}

#[test]
fn recovery_keeps_the_positions_of_unapplied_commands() {
    run(|machines| async move {
        let server = Server::default();
        let raft = server.single(&machines).await;
        raft.propose("applied").await.unwrap();
        raft.snapshot().await.unwrap();
        let synced = server.content().clone();
        for result in raft.propose_many(["not", "yet"]).await {
            result.unwrap();
        }
        raft.shutdown().await.unwrap();
        let before = std::mem::replace(&mut *server.content(), synced).rows;

        let min = recover(&server).await;

        assert_continues_after(&machines, &server, min).await;
        assert!(before.iter().all(|(key, position)| server.rows()[key] == *position));
    });
}

#[test]
fn recovery_skips_ahead_although_it_is_repeated_before_the_start() {
    run(|machines| async move {
        let server = Server::default();
        server.single(&machines).await.shutdown().await.unwrap();

        let min = recover(&server).await;
        recover(&server).await;

        assert_continues_after(&machines, &server, min).await;
    });
}

#[test]
fn restore_skips_ahead_of_lost_commands() {
    run(|machines| async move {
        let raft = Server::default().single(&machines).await;
        let kept = raft.propose("kept").await.unwrap().log_id;
        let mut backup = Vec::new();
        raft.backup(&mut backup).await.unwrap();
        raft.propose("lost").await.unwrap();
        raft.shutdown().await.unwrap();

        let new = restored(&machines, &backup).await;

        assert_continues_after(&machines, &new, last_skipped(kept)).await;
        assert_eq!(new.rows()[&b"kept"[..]], kept.to_string().into_bytes());
        assert!(!new.rows().contains_key(&b"lost"[..]));
    });
}

#[test]
fn second_restore_of_a_backup_skips_ahead_of_the_first_one() {
    run(|machines| async move {
        let raft = Server::default().single(&machines).await;
        let mut backup = Vec::new();
        raft.backup(&mut backup).await.unwrap();
        raft.shutdown().await.unwrap();

        let first = restored(&machines, &backup).await.single(&machines).await;
        let mut used = LogId::default();
        for _ in 0..100 {
            used = first.propose("lost").await.unwrap().log_id;
            machines.pause(SECOND / 10).await;
        }
        first.shutdown().await.unwrap();

        assert_continues_after(&machines, &restored(&machines, &backup).await, used).await;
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
        let lost = recover(&server).await.index;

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
fn typed_subscriber_notices_the_skip_but_no_election() {
    run(|machines| async move {
        let server = Server::default();
        let builder = || {
            Node::builder(machines.sim.process(1), Echo)
                .transport(machines.transport(1))
                .log_store(Box::new(server.log.clone()))
                .snapshot_store(Arc::new(server.snapshots.clone()))
                .single_server()
        };
        start(builder()).await.shutdown().await.unwrap();
        let after = recover(&server).await.index;

        // Each start adds the empty entry of an election.
        let mut positions = Vec::new();
        for _ in 0..3 {
            let node = start(builder()).await;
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
