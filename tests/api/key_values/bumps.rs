//! A new cluster skips the positions and terms that the old one may have used.

use std::sync::Arc;

use kontiki::recovery::{Bump, RecoveryError, StoppedServer};
use kontiki::{ClusterId, LogId};

use super::{Server, back_up, ready};
use crate::logs;
use crate::machines::{Machines, run};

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
