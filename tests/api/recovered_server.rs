//! The first start after a disaster recovery, in which the server skips ahead.

use std::time::Duration;

use futures::future::{join_all, select};
use futures::io::Cursor;
use kontiki::storage::FileStoreConfig;
use kontiki::{ClusterId, LogId, Membership, Node, RestoreStep, State};

use crate::machines::{LIMIT, Machines, SECOND, run, run_with_seed, start};

/// Stores the position of each call.
#[derive(Clone, Debug, Default, PartialEq, serde::Deserialize, serde::Serialize)]
struct Positions {
    commands: Vec<LogId>,
    /// The position of each membership change, and the number of members after it.
    changes: Vec<(LogId, usize)>,
}

impl State for Positions {
    type Command = ();
    type Response = LogId;

    fn apply(&mut self, at: LogId, (): ()) -> LogId {
        self.commands.push(at);
        at
    }

    fn membership_changed(&mut self, at: LogId, membership: &Membership) {
        self.changes.push((at, membership.members().count()));
    }
}

/// Starts three servers, and applies commands before and after a snapshot.
async fn old_cluster(machines: &Machines) -> Vec<Node<Positions>> {
    let nodes = machines.three::<Positions>().await;
    nodes[0].propose(&()).await.unwrap();
    nodes[0].raft().snapshot().await.unwrap();
    nodes[0].propose(&()).await.unwrap();
    nodes
}

/// Stops all servers, and recovers the first one. Returns its state.
async fn recover_first(machines: &Machines, nodes: Vec<Node<Positions>>) -> Positions {
    machines.pause(SECOND).await;
    let state = nodes[0].read_stale(Positions::clone);
    join_all(nodes.into_iter().map(Node::shutdown)).await;

    let stopped = machines.stopped(1, FileStoreConfig { segment_bytes: 1 << 20 }).await;
    stopped.recover(ClusterId::from_random(1, 2)).await.unwrap();
    state
}

/// Checks that the recovered server has kept the `old` state, and has used no position again.
async fn assert_has_skipped(node: &Node<Positions>, old: &Positions) {
    let next = node.propose(&()).await.unwrap();
    let new = node.read(Positions::clone).await.unwrap();
    let last = *old.commands.last().unwrap();
    let is_ahead = |at: LogId| at.index > last.index + SKIPPED && at.term > last.term + 1_000_000;

    assert!(is_ahead(next), "{next} after {last}");
    assert_eq!(new.commands, [&old.commands[..], &[next]].concat());

    let added = new.changes.strip_prefix(&old.changes[..]).unwrap();
    assert!(!added.is_empty(), "the state machine was not told of the removals");
    assert!(added.iter().all(|(at, members)| is_ahead(*at) && *members == 1), "{added:?}");
}

#[test]
fn state_machine_sees_only_new_positions() {
    run(|machines| async move {
        let old = recover_first(&machines, old_cluster(&machines).await).await;
        let node = start(machines.member(1, Positions::default())).await;
        assert_has_skipped(&node, &old).await;
    });
}

#[test]
fn power_failures_during_the_skip_lose_nothing() {
    for seed in 0..SEEDS {
        run_with_seed(seed, move |machines| async move {
            let old = recover_first(&machines, old_cluster(&machines).await).await;

            // Each start gets a little further, until the skip is durable.
            for step in 0.. {
                let node = machines.member(1, Positions::default()).start().await.unwrap();
                machines.pause(Duration::from_micros(step * (50 + 13 * seed))).await;
                let has_skipped = node.status().last.index > SKIPPED;
                machines.sim.kill(1);
                if has_skipped {
                    assert!(step > 2, "the skip was never interrupted");
                    break;
                }
            }

            let node = start(machines.member(1, Positions::default())).await;
            assert_has_skipped(&node, &old).await;
        });
    }
}

#[test]
fn server_does_not_lead_until_its_snapshot_is_written() {
    run(|machines| async move {
        let old = recover_first(&machines, old_cluster(&machines).await).await;
        let snapshots = machines.sim.process(1).files("data/snapshots");
        snapshots.set_max_bytes(Some(0));

        let node = machines.member(1, Positions::default()).start().await.unwrap();
        node.propose(&()).await.unwrap_err();
        assert!(node.status().snapshot_error.is_some());

        snapshots.set_max_bytes(None);
        node.ready(LIMIT).await.unwrap();
        assert_has_skipped(&node, &old).await;
    });
}

#[test]
fn unfinished_restore_does_not_prevent_the_skip() {
    run(|machines| async move {
        let nodes = old_cluster(&machines).await;
        for _ in 0..LARGE_STATE_BATCHES {
            assert!(nodes[0].propose_many(&[(); 1_000]).await.iter().all(Result::is_ok));
        }
        let mut backup = Vec::new();
        nodes[0].raft().backup(&mut backup).await.unwrap();

        // The call is dropped as soon as the backup begins to pass through the log.
        let raft = nodes[0].raft();
        let restore = raft.restore(Box::pin(Cursor::new(backup)));
        let has_begun = raft.wait_until(SECOND, |it| it.restore == Some(RestoreStep::Replacing));
        drop(select(Box::pin(has_begun), Box::pin(restore)).await);
        assert_eq!(raft.status().restore, Some(RestoreStep::Replacing));

        let old = recover_first(&machines, nodes).await;
        let node = start(machines.member(1, Positions::default())).await;
        assert_has_skipped(&node, &old).await;
    });
}

const SKIPPED: u64 = 1_000_000_000_000;
const SEEDS: u64 = if cfg!(feature = "slow-tests") { 10 } else { 1 };
/// Enough for a backup of more than one log entry.
const LARGE_STATE_BATCHES: u64 = 50;
