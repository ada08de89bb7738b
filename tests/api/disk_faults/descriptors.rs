//! Snapshots that fail for lack of file descriptors. Waiting calls may hold these, so the server
//! limits its calls until the next attempt.

use futures::future::join_all;
use kontiki::ProposeError;

use super::{Server, read, write};
use crate::machines::{LIMIT, Machines, SECOND, run, start};

const BURST: usize = 200;
const MAX_WAITING_CALLS: usize = 128;

/// Proposes a burst of commands. Returns how many of them are refused at once.
async fn refused_commands(machines: &Machines, node: &Server) -> usize {
    let began = machines.sim.elapsed();
    let calls = (0..BURST).map(|_| async move {
        let result = node.propose(&"x".to_owned()).await;
        let has_waited = machines.sim.elapsed() > began + SECOND / 2;
        matches!(result, Err(ProposeError::NoLeader(_))) && !has_waited
    });
    join_all(calls).await.into_iter().filter(|&is_refused| is_refused).count()
}

/// Checks that server `n` limits its calls, and that the limit ends with its cause.
async fn assert_limited_until_it_has_descriptors(machines: &Machines, n: u64, node: &Server) {
    assert_eq!(refused_commands(machines, node).await, BURST - MAX_WAITING_CALLS);

    machines.sim.set_max_descriptors(n, usize::MAX);
    machines.pause(LIMIT).await;
    assert_eq!(refused_commands(machines, node).await, 0);
}

#[test]
fn server_that_cannot_create_its_snapshot_limits_its_calls() {
    run(|machines| async move {
        let node = start(machines.notes(1).single_server()).await;
        write(&node, "+first").await;

        machines.sim.set_max_descriptors(1, 0);
        node.raft().snapshot().await.unwrap_err();
        machines.pause(SECOND).await;
        assert_limited_until_it_has_descriptors(&machines, 1, &node).await;
    });
}

#[test]
fn server_that_cannot_send_or_receive_a_snapshot_limits_its_calls() {
    for starved in [1, 3] {
        run(|machines| async move {
            let [a, _b, _c] = machines.three_notes(|config| config.trailing_entries = 0).await;
            machines.sim.kill(3);
            write(&a, "+first").await;
            a.raft().snapshot().await.unwrap();
            machines.pause(5 * SECOND).await;

            let c = machines.notes_of_three(3).start().await.unwrap();
            machines.sim.set_max_descriptors(starved, 0);
            machines.pause(2 * SECOND).await;

            let node = if starved == 1 { &a } else { &c };
            assert_limited_until_it_has_descriptors(&machines, starved, node).await;
            assert_eq!(read(&c).await, "+first");
        });
    }
}
