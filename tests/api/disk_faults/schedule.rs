//! The default schedule postpones the snapshots of a large state, but not at any price.

use futures::future::try_join_all;
use kontiki::Config;

use super::{Server, read, write};
use crate::machines::{LIMIT, SECOND, run, start};

async fn write_500(node: &Server) {
    let command = "x".repeat(100);
    try_join_all((0..500).map(|_| node.propose(&command))).await.unwrap();
}

#[test]
fn large_state_starts_from_its_older_snapshot() {
    run(|machines| async move {
        let configure = |config: &mut Config| {
            (config.snapshots_to_keep, config.max_trailing_bytes) = (2, 2 << 20);
            config.min_snapshot_interval = SECOND;
        };
        let builder = || machines.notes(1).single_server().configure(configure);
        let node = start(builder()).await;
        write(&node, "+first").await;
        write(&node, "3000000").await;
        while node.status().counters.snapshots_taken < 2 {
            write_500(&node).await;
            machines.pause(SECOND).await;
        }
        node.shutdown().await.unwrap();
        machines.flip(1, "snapshots", "+first").await;
        assert_eq!(read(&start(builder()).await).await, "+first");
    });
}

#[test]
fn snapshot_shrinks_with_the_state() {
    run(|machines| async move {
        let node = start(machines.notes(1).single_server()).await;
        write(&node, "5000000").await;
        node.raft().snapshot().await.unwrap();
        write(&node, "0").await;
        for _ in 0..17 {
            write_500(&node).await;
        }
        machines.pause(LIMIT).await;
        let files = machines.read_files(1, "data/snapshots").await;
        assert!(files.iter().all(|(_, bytes)| bytes.len() < 500_000));
    });
}
