//! Compares the states of the servers at the same position of the log.
//!
//! The leader appends an entry. When a server applies it, it computes a digest of its state, and
//! appends the digest to the log. Every server therefore sees all digests.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};

use super::applier::Applier;
use crate::common::id::RaftId;
use crate::common::tree::CollectTree as _;
use crate::driver::messages::{JobDone, StateDigest};
use crate::driver::shared::SharedNode;
use crate::driver::snapshots::checked_write::{Inspect, write_checked};
use crate::membership::Membership;
use crate::state::machine::{Decoder, Snapshot};

/// The digests of the newest comparison.
#[derive(Debug, Default)]
pub(crate) struct StateComparison {
    /// The time of the next comparison that this leader starts.
    next: Option<Instant>,
    /// The position of the compared states.
    position: u64,
    /// The digests by the [`raft_id`](crate::NodeId::raft_id) of their servers.
    digests: BTreeMap<RaftId, StateDigest>,
}

/// The result of a comparison.
#[derive(Debug, PartialEq)]
pub(crate) enum ComparisonResult {
    /// The digests are equal, or some are still missing.
    Consistent,
    /// The states differ, and no majority of the voters has the same one.
    Undecided,
    /// The state of this server differs from that of a majority.
    Wrong,
}

impl StateComparison {
    /// Returns whether this leader must start a comparison now. Call this once per tick.
    pub(crate) fn is_due(&mut self, now: Instant, interval: Duration) -> bool {
        if interval.is_zero() {
            return false;
        }

        let due_at = *self.next.get_or_insert(now + interval);
        let is_due = now >= due_at;
        if is_due {
            self.next = Some(now + interval);
        }
        is_due
    }

    /// Adds the digest of the state of `server` at `position`. Returns what the digests so far say
    /// about the state of this server, `own_id`.
    pub(crate) fn add(
        &mut self,
        server: RaftId,
        position: u64,
        digest: StateDigest,
        own_id: RaftId,
        membership: &Membership,
    ) -> ComparisonResult {
        // Only the newest comparison counts.
        if position < self.position {
            return ComparisonResult::Consistent;
        }
        if position > self.position {
            self.position = position;
            self.digests.clear();
        }

        self.digests.insert(server, digest);
        self.evaluate(own_id, membership)
    }

    /// Checks for divergence by comparing the state digests that the servers have reported so far.
    ///
    /// Returns `Wrong` if this server, `own_id`, differs from a majority, and `Undecided` if all
    /// voters have reported and no majority agrees. `Consistent` means that neither is proven.
    fn evaluate(&self, own_id: RaftId, membership: &Membership) -> ComparisonResult {
        let distinct: BTreeSet<&StateDigest> = self.digests.values().collect_tree();
        if distinct.len() < 2 {
            return ComparisonResult::Consistent;
        }

        // If a majority agrees, its state is the right one.
        let majority_digest = distinct
            .into_iter()
            .find(|&digest| membership.has_majority(|id| self.digests.get(&id) == Some(digest)));
        if let Some(majority_digest) = majority_digest {
            return match self.digests.get(&own_id) {
                Some(own_digest) if own_digest != majority_digest => ComparisonResult::Wrong,
                _ => ComparisonResult::Consistent,
            };
        }

        // A majority may still form as long as digests are missing.
        if self.have_voters_reported(membership) {
            ComparisonResult::Undecided
        } else {
            ComparisonResult::Consistent
        }
    }

    /// Returns whether all voters have reported a digest. In joint consensus, that means all new
    /// voters and a majority of the old ones.
    fn have_voters_reported(&self, membership: &Membership) -> bool {
        membership.has_majority(|id| self.digests.contains_key(&id))
            && membership.voters().all(|voter| self.digests.contains_key(&voter.id.to_raft()))
    }
}

impl Applier {
    /// Starts to hash the current state, which is at `position`, so that the servers can check for
    /// divergence. A server that is still computing the previous digest skips this check.
    ///
    /// Hashing encodes the state like a snapshot. A failure therefore means that the state cannot
    /// be saved, and is reported as `StateTested`.
    pub(super) async fn start_digest(&mut self, position: u64) {
        if !self.digests.try_begin() {
            return;
        }
        let state = match self.capture_machine().await {
            Ok(state) => state,
            Err(reason) => {
                self.digests.finish();
                self.node.shared.job_done(JobDone::StateTested(Some(Err(reason))));
                return;
            }
        };

        // If the encoded state cannot be decoded again, the application has a bug. Such a state
        // gets no digest, because the release with the fix may encode it differently.
        let decoder = self.node.shared.snapshot_decoder();
        let digests = self.digests.clone();
        let shared = Arc::clone(&self.node.shared);
        self.node.spawn_job(async move {
            let result = compute_digest(state, decoder, &shared).await;
            digests.finish();
            match result {
                Ok(digest) => JobDone::Digested { at: position, digest },
                // The shutdown interrupts the computation, which says nothing about the state.
                Err(_) if shared.stop_reason().is_some() => JobDone::StateTested(None),
                Err(reason) => JobDone::StateTested(Some(Err(reason))),
            }
        });
    }
}

/// Hashes the encoding of a captured state. Returns the reason if the state cannot be written, if
/// `decoder` cannot read it back, or if the node stops.
async fn compute_digest(
    state: Box<dyn Snapshot>,
    decoder: Option<Arc<dyn Decoder>>,
    shared: &SharedNode,
) -> Result<StateDigest, String> {
    let mut hash = Sha256::new();
    let mut bytes_since_pause = 0;

    // The sink stores nothing, and passes each written chunk to this closure.
    let mut sink = Inspect(|cx: &mut Context<'_>, chunk: &[u8]| {
        if shared.stop_reason().is_some() {
            return Poll::Ready(Err(io::Error::other("the node is shutting down")));
        }

        // Yield now and then, so that a large state does not starve the other tasks.
        if bytes_since_pause >= MAX_BYTES_PER_POLL {
            bytes_since_pause = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        bytes_since_pause += chunk.len();

        hash.update(chunk);
        Poll::Ready(Ok(chunk.len()))
    });
    write_checked(state, &mut sink, decoder).await?;
    Ok(hash.finalize().into())
}

/// The number of bytes after which the computation lets other tasks run.
const MAX_BYTES_PER_POLL: usize = 1 << 20;
