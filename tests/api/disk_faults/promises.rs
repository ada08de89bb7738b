//! What still works on full disks, and how soon the rest is refused.

use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{Either, join, join_all, select};
use futures::io::Cursor;
use kontiki::{BoxError, LogId, ProposeError, State};

use super::full::{fill, set_free};
use super::{STORE, Server, read, write};
use crate::machines::{LIMIT, Machines, SECOND, run, start};

const FULL: Result<(), ProposeError> = Err(ProposeError::StorageFull);

/// Each waiting command holds a connection, which reads need.
#[test]
fn hopeless_command_is_refused_at_once() {
    run(|machines| async move {
        set_free(&machines, 600_000);
        let nodes = machines.three_notes(|_| {}).await;
        fill(&machines, &nodes[0]).await;
        set_free(&machines, 0);
        machines.pause(LIMIT).await;

        for node in &nodes {
            let began = machines.sim.elapsed();
            assert_eq!(node.propose(&"+".to_owned()).await, FULL);
            assert!(machines.sim.elapsed() - began < SECOND / 2);
        }
    });
}

#[test]
fn command_that_does_not_fit_takes_no_smaller_ones_with_it() {
    for proposer in 0..2 {
        run(|machines| async move {
            set_free(&machines, 600_000);
            let nodes = machines.three_notes(|_| {}).await;
            write(&nodes[proposer], "+first").await;

            let commands = ["+".repeat(500_000), "+a".to_owned(), "+b".to_owned()];
            let results = join_all(commands.iter().map(|it| nodes[proposer].propose(it))).await;
            assert_eq!(results, [FULL, Ok(()), Ok(())]);
        });
    }
}

#[test]
fn command_that_no_quorum_can_store_blocks_no_later_ones() {
    run(|machines| async move {
        let [a, b, _c] = machines.three_notes(|_| {}).await;
        write(&a, "+first").await;
        let term = a.status().term;
        for n in [2, 3] {
            machines.sim.set_free_disk_bytes(n, Some(300_000));
        }
        machines.pause(5 * SECOND).await;
        a.propose(&"x".repeat(800_000)).await.unwrap_err();

        machines.pause(30 * SECOND).await;
        let status = a.status();
        assert!(status.term > term && status.last.index == status.commit, "{status:?}");
        write(&b, "+second").await;
        assert_eq!(read(&b).await, "+first+second");
    });
}

/// Proposes a command, and drops the call unless it ends within `time`.
async fn ends_within(machines: &Machines, node: &Server, command: String, time: Duration) -> bool {
    let first = select(node.propose(&command).boxed(), machines.pause(time).boxed()).await;
    matches!(first, Either::Left(_))
}

#[test]
fn leader_drops_the_waiting_commands_whose_callers_have_left() {
    run(|machines| async move {
        set_free(&machines, 600_000);
        let [a, b, _c] = machines.three_notes(|it| it.exactly_once = false).await;

        // The leader's log fills up, and its compaction takes long.
        let snapshots = |n| machines.sim.process(n).files("data/snapshots");
        (1..=3).for_each(|n| snapshots(n).set_stalled(true));
        while ends_within(&machines, &a, "x".repeat(2_000), SECOND / 2).await {}

        assert!(!ends_within(&machines, &b, "+".repeat(2_000), SECOND / 10).await);
        machines.pause(3 * SECOND).await;
        (1..=3).for_each(|n| snapshots(n).set_stalled(false));
        machines.pause(10 * SECOND).await;
        assert_eq!(read(&a).await, "");
    });
}

#[test]
fn backup_of_the_state_can_be_restored_on_a_disk_that_has_room_for_it() {
    const STATE_BYTES: u64 = 4_000_000;
    run(|machines| async move {
        set_free(&machines, 7 * STATE_BYTES / 2);
        let [a, _b, _c] = machines.three_notes(|it| it.max_command_bytes = 80_000).await;
        write(&a, &STATE_BYTES.to_string()).await;
        let mut backup = Vec::new();
        a.raft().backup(&mut backup).await.unwrap();

        write(&a, "+later").await;
        a.raft().restore(Box::pin(Cursor::new(backup))).await.unwrap();
        assert_eq!(read(&a).await, "");
    });
}

/// Each encoding has another length, as if a `HashMap` were compressed.
#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
struct Unsteady(Vec<u64>);

impl State for Unsteady {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _: LogId, count: u64) {
        self.0.extend(0..count);
    }

    fn encode<T: serde::Serialize>(value: &T, mut to: impl Write) -> Result<(), BoxError> {
        static CALLS: AtomicUsize = AtomicUsize::new(0);
        serde_json::to_writer(&mut to, value)?;
        Ok(to.write_all(&vec![b' '; CALLS.fetch_add(1, Ordering::Relaxed)])?)
    }
}

#[test]
fn backups_on_a_full_disk_need_no_equal_captures() {
    run(|machines| async move {
        let builder = |n| machines.builder(n, Unsteady::default()).store_config(STORE);
        let node = start(builder(1).single_server()).await;
        node.propose(&100_000).await.unwrap();
        machines.sim.set_free_disk_bytes(1, Some(0));
        node.raft().snapshot().await.unwrap_err();

        let (mut first, mut second) = (Vec::new(), Vec::new());
        let results = join(node.raft().backup(&mut first), node.raft().backup(&mut second)).await;
        results.0.and(results.1).unwrap();

        let other = start(builder(2).single_server()).await;
        other.raft().restore(Box::pin(Cursor::new(second))).await.unwrap();
        assert_eq!(other.read(|state| state.0.len()).await, Ok(100_000));
    });
}
