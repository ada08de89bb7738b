//! Servers whose states differ, in virtual time.

#![expect(clippy::disallowed_types, reason = "the order of a hash map must have no effect")]

#[cfg(feature = "slow-tests")]
mod fingerprints;
mod healing;
#[cfg(feature = "slow-tests")]
mod schedule;

use std::collections::HashMap;

use futures::future::join_all;
use kontiki::{FormationProblem, Health, LogId, Node, Raft, State};
use serde::{Deserialize, Serialize};

use crate::harness::address;
use crate::machines::{LIMIT, Machines, SECOND, run, start};

/// The balances of accounts. A release with another `FEE` is not deterministic.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Bank<const FEE: u64 = 0> {
    balances: HashMap<u64, u64>,
    /// Makes deposits wrong, until the server loads a state.
    #[serde(skip)]
    bonus: u64,
}

impl<const FEE: u64> State for Bank<FEE> {
    /// An account, into which 10 are paid.
    type Command = u64;
    /// Its new balance.
    type Response = u64;

    fn apply(&mut self, _: LogId, account: u64) -> u64 {
        if account == AUDITED {
            assert!(self.balances.values().all(|balance| balance.is_multiple_of(10)));
        }
        let balance = self.balances.entry(account).or_default();
        *balance += 10 + self.bonus - FEE;
        *balance
    }
}

/// A deposit into this account panics if any balance is wrong.
const AUDITED: u64 = u64::MAX;

/// Starts three servers with these bonuses, of which the first one leads.
async fn banks(machines: &Machines, bonuses: [u64; 3]) -> Vec<Node<Bank>> {
    let member = |(n, bonus)| start(machines.member(n, Bank { bonus, ..Bank::default() }));
    let nodes = join_all((1..).zip(bonuses).map(member)).await;
    nodes[0].raft().transfer_leadership(nodes[0].raft().id()).await.unwrap();
    machines.pause(SECOND).await;
    nodes
}

async fn balance<const FEE: u64>(node: &Node<Bank<FEE>>) -> u64 {
    node.read(|bank| bank.balances[&1]).await.unwrap()
}

async fn wait_for_health(raft: &Raft, health: Health) {
    raft.wait_until(LIMIT, |status| status.health() == health).await.unwrap();
}

async fn wait_for_difference(raft: &Raft, has_difference: bool) {
    let is_reached = |status: &kontiki::Status| {
        status.comparison.as_ref().is_some_and(|last| last.has_difference() == has_difference)
    };
    raft.wait_until(LIMIT, is_reached).await.unwrap();
}

#[test]
fn hash_maps_with_equal_content_are_equal() {
    run(|machines| async move {
        let nodes = banks(&machines, [0; 3]).await;
        for account in 0..100 {
            nodes[0].propose(&account).await.unwrap();
        }

        let comparison = nodes[1].raft().compare_states().await.unwrap();
        assert!(!comparison.has_difference() && comparison.missing.is_empty(), "{comparison:?}");
        assert_eq!(comparison.fingerprints.len(), 3);
    });
}

#[test]
fn founders_with_different_states_form_no_cluster() {
    run(|machines| async move {
        let member = |n| {
            let balances = if n == 3 { [(1, 5)].into() } else { HashMap::new() };
            machines.member(n, Bank::<0> { balances, bonus: 0 }).start()
        };
        let mut nodes: Vec<_> = join_all((1..=3).map(member)).await.into_iter().flatten().collect();
        machines.pause(20 * SECOND).await;

        assert!(nodes.iter().all(|node| node.status().cluster.is_nil()));
        let problem = FormationProblem::DifferentStates { addresses: vec![address(3)] };
        assert_eq!(nodes[0].status().join_error, Some(problem.into()));

        nodes.pop().unwrap().shutdown().await.unwrap();
        let corrected = start(machines.member(3, Bank::<0>::default())).await;
        assert_eq!(corrected.propose(&1).await, Ok(10));
    });
}

/// A release that adds a field, as the guide describes it.
#[derive(Clone, Default, Deserialize, Serialize)]
struct NextBank {
    balances: HashMap<u64, u64>,
    #[serde(default = "default_limit")]
    limit: u64,
}

fn default_limit() -> u64 {
    100
}

impl State for NextBank {
    const VERSION: u32 = 2;
    type Command = u64;
    type Response = ();

    fn needs(_: &u64) -> u32 {
        1
    }

    fn apply(&mut self, _: LogId, account: u64) {
        *self.balances.entry(account).or_default() += 10;
    }
}

#[test]
fn upgrade_that_adds_a_field_raises_no_alarm() {
    run(|machines| async move {
        let nodes = banks(&machines, [0; 3]).await;
        nodes[0].propose(&1).await.unwrap();

        let mut upgraded = Vec::new();
        for (n, node) in (1..).zip(nodes) {
            node.shutdown().await.unwrap();
            let initial = NextBank { limit: default_limit(), ..NextBank::default() };
            let node = start(machines.member(n, initial)).await;
            machines.pause(5 * SECOND).await;
            node.propose(&1).await.unwrap();

            let comparison = node.raft().compare_states().await.unwrap();
            assert!(
                !comparison.has_difference() && comparison.missing.is_empty(),
                "{comparison:?}"
            );
            upgraded.push(node);
        }

        let counters = upgraded[0].status().counters;
        assert!(counters.state_comparisons > 0 && counters.state_differences == 0, "{counters:?}");
    });
}
