//! Fingerprints that take long, or fail.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use futures::io::{AsyncWrite, Cursor};
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::SimProcess;
use kontiki::wrapper::{self, Wrapper};
use kontiki::{
    BoxResult, Builder, Fingerprinter, Health, LogId, Node, Parts, Snapshot, StateMachine,
};

use super::{Bank, balance, wait_for_health};
use crate::harness::address;
use crate::machines::{Machines, SECOND, run, start};

/// Delays each fingerprint, or lets it fail if there is no delay.
#[derive(Clone, Debug)]
struct Delay(Arc<SimProcess>, Option<Duration>);

#[derive(Debug)]
struct Delayed<T>(Delay, T);

impl Wrapper for Delay {
    fn fingerprinter(&self, inner: &dyn StateMachine) -> Option<Arc<dyn Fingerprinter>> {
        Some(Arc::new(Delayed(self.clone(), inner.fingerprinter()?)))
    }
}

#[async_trait]
impl Fingerprinter for Delayed<Arc<dyn Fingerprinter>> {
    async fn capture(&self, at: LogId) -> BoxResult<Box<dyn Snapshot>> {
        Ok(Box::new(Delayed(self.0.clone(), self.1.capture(at).await?)))
    }
}

#[async_trait]
impl Snapshot for Delayed<Box<dyn Snapshot>> {
    async fn write_to(self: Box<Self>, to: &mut (dyn AsyncWrite + Send + Unpin)) -> BoxResult<()> {
        let Self(Delay(process, delay), state) = *self;
        process.timer(process.now() + delay.ok_or("the state cannot be read")?).await;
        state.write_to(to).await
    }
}

fn with_delay(machines: &Machines, n: u64, delay: Option<Duration>) -> Builder<Node<Bank>> {
    let delay = Delay(machines.sim.process(n), delay);
    machines.member(n, Bank::default()).wrap_parts(|parts| Parts {
        state_machine: wrapper::machine(delay, parts.state_machine),
        ..parts
    })
}

/// Starts three servers, and returns in the middle of their first comparison.
async fn comparing_servers(machines: &Machines) -> Vec<Node<Bank>> {
    let nodes = join_all((1..=3).map(|n| start(with_delay(machines, n, Some(COST))))).await;
    nodes[0].propose(&1).await.unwrap();
    machines.pause(COST / 2).await;
    nodes
}

#[test]
fn request_does_not_discard_a_running_comparison() {
    run(|machines| async move {
        let nodes = comparing_servers(&machines).await;
        let comparison = nodes[1].raft().compare_states().await.unwrap();
        assert_eq!(comparison.fingerprints.len(), 3, "{comparison:?}");
    });
}

#[test]
fn comparisons_continue_after_a_restore_during_one() {
    run(|machines| async move {
        let nodes = comparing_servers(&machines).await;
        let mut backup = Vec::new();
        nodes[0].raft().backup(&mut backup).await.unwrap();
        let restored = nodes[0].raft().restore(Box::pin(Cursor::new(backup))).await.unwrap();

        machines.pause(100 * SECOND).await;
        assert!(nodes[0].status().comparison.unwrap().at > restored.index);
    });
}

#[test]
fn restarted_server_knows_the_cost_of_a_comparison() {
    run(|machines| async move {
        let mut nodes = comparing_servers(&machines).await;
        machines.pause(COST).await;
        nodes.pop().unwrap().shutdown().await.unwrap();

        let restarted = start(with_delay(&machines, 3, Some(COST))).await;
        machines.pause(5 * COST).await;
        assert_eq!(restarted.status().counters.state_comparisons, 0);
        machines.pause(7 * COST).await;
        assert_eq!(restarted.status().counters.state_comparisons, 1);
    });
}

#[test]
fn servers_that_start_together_share_one_comparison() {
    run(|machines| async move {
        let nodes = comparing_servers(&machines).await;
        machines.pause(COST).await;
        join_all(nodes.into_iter().map(Node::shutdown)).await;

        let nodes = join_all((1..=3).map(|n| start(with_delay(&machines, n, Some(COST))))).await;
        machines.pause(25 * COST).await;
        assert!(nodes.iter().all(|node| node.status().counters.state_comparisons == 1));
    });
}

#[test]
fn leader_without_a_fingerprint_lets_another_one_heal_a_server() {
    run(|machines| async move {
        let member = |n| {
            let builder = match n {
                1 => with_delay(&machines, n, None),
                _ => machines.member(n, Bank { bonus: u64::from(n == 5), ..Bank::default() }),
            };
            start(builder.cluster((1..=5).map(address)))
        };
        let nodes = join_all((1..=5).map(member)).await;
        nodes[0].raft().transfer_leadership(nodes[0].raft().id()).await.unwrap();
        nodes[1].propose(&1).await.unwrap();

        wait_for_health(nodes[4].raft(), Health::Diverged).await;
        wait_for_health(nodes[4].raft(), Health::Ready).await;
        assert_eq!(balance(&nodes[4]).await, 10);
    });
}

const COST: Duration = Duration::from_secs(4);
