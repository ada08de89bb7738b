//! What all operations on the store of the witness need: their purpose, the store, and intervals.

use std::time::Duration;

use futures::FutureExt as _;

use super::object::{Problem, Store};
use crate::common::id::{ClusterId, RaftId};
use crate::core::witness::{ObjectId, Outcome};
use crate::driver::context::NodeContext;
use crate::runtime::BoxFuture;

/// An operation in progress.
pub(super) struct Pending {
    pub(super) purpose: Purpose,
    pub(super) future: BoxFuture<'static, Result<Outcome, Problem>>,
}

/// Why an operation runs. Each [`RaftId`] identifies the witness that the operation concerns.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// The leader creates the object of a new witness.
    Create(RaftId),
    /// A follower looks for the nonce that the leader has reported.
    FindNonce { witness: RaftId, nonce: u64 },
    /// The periodic read with which each voter checks that the store works.
    HealthRead(RaftId),
    /// The proxy, which acts for the witness in the core, reads the record.
    ProxyRead(RaftId),
    /// The proxy writes the record with this number.
    ProxyWrite { witness: RaftId, number: u64 },
    /// The leader checks that the object of a new witness, which it has created, still exists.
    RereadSuccessor(RaftId),
    /// The leader writes the final record of a removed witness.
    Retire(RaftId),
    /// A server checks that compare-and-swap works in the store.
    Test,
}

impl Purpose {
    /// Returns whether the operation shows the health of the `current` witness of the membership,
    /// or of the store if the membership has no witness.
    pub(super) fn concerns(self, current: Option<RaftId>) -> bool {
        match self {
            Self::Create(_) => current.is_none(),
            Self::FindNonce { witness, .. } => current.is_none() || current == Some(witness),
            Self::HealthRead(witness)
            | Self::ProxyRead(witness)
            | Self::ProxyWrite { witness, .. } => current == Some(witness),
            Self::RereadSuccessor(_) | Self::Retire(_) => false,
            Self::Test => true,
        }
    }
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
pub(super) fn test_store(node: &NodeContext) -> Option<Pending> {
    let (store, cluster) = open_store(node)?;
    let test = async move { store.test(cluster).await.map(|()| Outcome::Replaced) };
    Some(Pending { purpose: Purpose::Test, future: test.boxed() })
}

/// Returns the store, and the id of the object of `witness` in it.
pub(super) fn open(node: &NodeContext, witness: RaftId) -> Option<(Store, ObjectId)> {
    let (store, cluster) = open_store(node)?;
    Some((store, ObjectId { cluster, witness }))
}

/// Returns `None` if this server has no store, or belongs to no cluster yet.
fn open_store(node: &NodeContext) -> Option<(Store, ClusterId)> {
    let cluster = node.shared.local().cluster;
    if cluster.is_nil() {
        return None;
    }

    let store = Store {
        witness: node.env.config.witness.clone()?,
        runtime: node.env.runtime.clone(),
        timeout: node.env.config.election_timeout,
    };
    Some((store, cluster))
}

/// Returns whether this server votes in either half of its membership.
pub(super) fn is_voter(node: &NodeContext) -> bool {
    let members = node.core.membership();
    members.is_voter(node.env.id) || members.outgoing.contains_key(&node.env.id)
}

/// Returns the ticks between two of the leader's periodic checks, which refresh the record.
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
