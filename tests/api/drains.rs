//! A graceful shutdown leaves no client in doubt.

use std::time::Duration;

use futures::future::{join, join_all};
use kontiki::runtime::sim::Link;
use kontiki::{CommandId, Node, ProposeError, StopReason};
use kontiki_transport_tcp::Tcp;

use crate::harness::{Journal, address};
use crate::machines::{Machines, SECOND, leader, other_than, run, run_with_seed, start};

const STOPPED: ProposeError = ProposeError::Stopped(StopReason::Shutdown);

/// Proposes on one of the three entry paths until `end`, or until the node rejects a command.
/// Returns the number of applied commands.
async fn write(machines: &Machines, node: &Node<Journal>, path: u64, end: Duration) -> u64 {
    let (session, line) = (node.raft().register_session().await.unwrap(), ["x".to_owned()]);
    let mut count = 0;
    while machines.sim.elapsed() < end {
        let error = match path % 3 {
            0 => node.propose(&line[0]).await.err(),
            1 => node.propose_many(&line).await.remove(0).err(),
            _ => node.propose_once(CommandId { session, number: count + 1 }, &line[0]).await.err(),
        };
        match error {
            None => count += 1,
            Some(error) if error == STOPPED => break,
            Some(error) => panic!("{error:?}"),
        }
        machines.pause(Duration::from_millis(path)).await;
    }
    count
}

#[cfg(feature = "slow-tests")]
#[test]
fn no_outcome_is_unknown_on_any_server() {
    for seed in 0..12 {
        run_with_seed(seed, |machines| async move {
            let port = |n| format!("host-{n}:1");
            let builder = |n| {
                let builder = machines.builder(n, Journal::default()).cluster((1..=3).map(port));
                builder.transport(Tcp::listen(port(n))).configure(|it| it.exactly_once = seed > 8)
            };
            let nodes = join_all((1..=3).map(|n| start(builder(n)))).await;
            machines.pause(2 * SECOND).await;
            let (leader, end) = (leader(&nodes), machines.sim.elapsed() + SECOND);
            // Commands of this follower are still on their way when the next leader is elected.
            let distant = leader % 3 + 1;
            let slow = Link { latency: SECOND / 100..SECOND / 80, ..Link::default() };
            for other in 1..=3 {
                machines.sim.set_link(distant, other, slow.clone());
                machines.sim.set_link(other, distant, slow.clone());
            }
            let stopping = if seed % 3 == 0 { distant } else { leader };
            let signal = machines.pause(Duration::from_millis(300 + 7 * seed));
            let writers = (0..18).map(|n| write(&machines, &nodes[n as usize / 6], n, end));
            let node = nodes[stopping as usize - 1].clone();
            let (stopped, counts) = join(node.run_until(signal), join_all(writers)).await;
            stopped.unwrap();
            let applied = other_than(&nodes, stopping).read(|it| it.0.len() as u64).await.unwrap();
            assert_eq!(applied, counts.iter().sum::<u64>(), "seed {seed}");
        });
    }
}

#[test]
fn command_without_a_quorum_ends_at_the_limit_and_stays_unknown() {
    run(|machines| async move {
        let nodes = machines.three_with_past::<Journal>().await;
        let (n, line) = (leader(&nodes), "x".to_owned());
        let node = &nodes[n as usize - 1];
        let mut session = node.session().await.unwrap();
        machines.network.isolate(&address(n));
        let began = machines.sim.elapsed();
        let (pending, stopped) =
            join(session.propose(&line), node.clone().run_until(async {})).await;
        assert_eq!((pending, stopped), (Err(ProposeError::Unknown), Ok(())));
        assert_eq!((machines.sim.elapsed() - began).as_secs(), 2);
        assert_eq!(session.propose(&line).await, Err(ProposeError::Unknown));
        assert_eq!(node.propose(&line).await, Err(STOPPED));
    });
}
