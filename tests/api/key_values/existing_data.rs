//! Data from before kontiki.

use futures::future::join;
use kontiki::{Builder, DatabaseMismatch, JoinError, Member, Raft, StartError};

use super::{Server, ready};
use crate::harness::address;
use crate::machines::{SECOND, run};

fn with_data() -> Server {
    let server = Server::default();
    server.content().rows.extend((0..10).map(|n| (vec![n], vec![n])));
    server
}

async fn assert_refused(builder: Builder<Raft>) {
    let error = builder.start().await.unwrap_err();
    assert!(matches!(error, StartError::Database(DatabaseMismatch::NotEmpty)), "{error}");
}

#[test]
fn data_is_replicated_only_from_a_single_server() {
    run(|machines| async move {
        let (old, new) = (with_data(), Server::default());
        assert_refused(old.member(&machines, 1)).await;
        assert_refused(old.builder(&machines, 1).cluster([address(2)])).await;
        let raft = old.builder(&machines, 1).start().await.unwrap();
        assert_eq!(raft.join([address(2)]).await, Err(JoinError::ExistingData));
        let both = vec![Member::voter(raft.id(), address(1)), Member::voter(2.into(), address(2))];
        raft.bootstrap(both, "").await.unwrap_err();
        raft.shutdown().await.unwrap();
        assert_eq!(*old.content(), *with_data().content());

        // Without a command, the database still has no position at the restart.
        old.single(&machines).await.shutdown().await.unwrap();
        let _both = join(ready(old.member(&machines, 1)), ready(new.member(&machines, 2))).await;
        assert_eq!([old.rows(), new.rows()], [with_data().rows(), with_data().rows()]);
    });
}

#[test]
fn restart_does_not_replace_data_that_the_cluster_lacks() {
    for server in [Server::default(), with_data()] {
        run(|machines| async move {
            server.single(&machines).await.shutdown().await.unwrap();
            server.content().rows.insert(vec![1], vec![99]);
            assert_refused(server.builder(&machines, 1).single_server()).await;
            assert_eq!(server.rows()[&vec![1]], [99]);
        });
    }
}

#[test]
fn discarded_data_is_replaced_but_is_never_a_first_state() {
    run(|machines| async move {
        let (empty, old) = (Server::default(), with_data());
        let second = old.member(&machines, 2).configure(|it| it.discard_existing_data = true);
        let second = second.start().await.unwrap();
        let first = empty.member(&machines, 1).start().await.unwrap();
        first.ready(20 * SECOND).await.unwrap_err();
        first.shutdown().await.unwrap();
        let _first = empty.single(&machines).await;
        second.ready(20 * SECOND).await.unwrap();
        assert!(old.rows().is_empty());
    });
}

#[test]
fn data_with_a_position_is_replaced_after_the_loss_of_its_log() {
    run(|machines| async move {
        let (empty, orphan) = (Server::default(), with_data());
        orphan.content().position = "3:7".parse().unwrap();
        let _both = (empty.single(&machines).await, ready(orphan.member(&machines, 2)).await);
        assert!(orphan.rows().is_empty());
    });
}
