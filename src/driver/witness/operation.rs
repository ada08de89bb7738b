//! What all operations on the store of the witness need: their purpose, the store, and intervals.

use std::time::Duration;

use futures::FutureExt as _;

use super::object::{Problem, Store};
use crate::common::id::{ClusterId, RaftId};
use crate::core::witness::{ObjectId, Outcome};
use crate::driver::context::NodeContext;
use crate::runtime::BoxFuture;

/// An operation in progress.
pub(super) type Pending = (Purpose, BoxFuture<'static, Result<Outcome, Problem>>);

/// Why an operation runs. The id is that of a witness.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    Create(RaftId),
    /// An operation of the proxy. A write also has the number of its record.
    Proxy(RaftId, Option<u64>),
    /// A follower looks for the nonce that the leader has reported.
    FindNonce(RaftId, u64),
    Retire(RaftId),
    Test,
    /// The leader checks that the object of a new witness, which it has created, still exists.
    RereadSuccessor(RaftId),
    /// The periodic read with which each voter checks that the store works.
    HealthRead(RaftId),
}

/// The number of nonces that this process has drawn.
#[derive(Default)]
pub(super) struct Nonces(u64);

impl Nonces {
    /// Returns a number that is not 0. The sequence starts at a random number, so another process
    /// almost certainly draws other numbers.
    pub(super) fn draw(&mut self, node: &NodeContext) -> u64 {
        self.0 += 1;
        node.env.incarnation.wrapping_add(self.0).max(1)
    }
}

/// Tests whether the store accepts writes and obeys their conditions.
pub(super) fn test(node: &NodeContext) -> Option<Pending> {
    let (store, cluster) = open_store(node)?;
    let test = async move { store.test(cluster).await.map(|()| Outcome::Replaced) };
    Some((Purpose::Test, test.boxed()))
}

pub(super) fn open(node: &NodeContext, witness: RaftId) -> Option<(Store, ObjectId)> {
    let (store, cluster) = open_store(node)?;
    Some((store, ObjectId { cluster, witness }))
}

/// Returns `None` if this server has no store, or belongs to no cluster yet.
fn open_store(node: &NodeContext) -> Option<(Store, ClusterId)> {
    let (config, cluster) = (&node.env.config, node.shared.local().cluster);
    let (runtime, timeout) = (node.env.runtime.clone(), config.election_timeout);
    let store = Store { witness: config.witness.clone()?, runtime, timeout };
    (!cluster.is_nil()).then_some((store, cluster))
}

/// Returns whether this server votes in either half of its membership.
pub(super) fn is_voter(node: &NodeContext) -> bool {
    let members = node.core.membership();
    members.is_voter(node.env.id) || members.outgoing.contains_key(&node.env.id)
}

/// Returns the ticks between two of the leader's regular checks, which refresh the record.
pub(super) fn check_ticks(node: &NodeContext) -> u64 {
    ticks(node, node.env.config.check_witness_every)
}

/// Returns the ticks between two reads with which a voter checks that the store works.
pub(super) fn health_read_ticks(node: &NodeContext) -> u64 {
    ticks(node, HEALTH_READ_INTERVAL)
}

/// Converts an interval to ticks, and extends it to at least an election timeout.
fn ticks(node: &NodeContext, interval: Duration) -> u64 {
    let config = &node.env.config;
    let interval = interval.max(config.election_timeout);
    u64::try_from(interval.as_millis() / config.tick.as_millis()).unwrap_or(u64::MAX)
}

/// The time after which a voter reads the object again. `docs/guide/witness.md` states this number.
const HEALTH_READ_INTERVAL: Duration = Duration::from_secs(10);
