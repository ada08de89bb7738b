//! Compares the states of the servers at the same position of the log.
//!
//! The leader appends an entry. When a server applies it, it computes a digest of its state, and
//! appends the digest to the log. Every server therefore sees all digests.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};

use super::applier::Applier;
use crate::common::id::RaftId;
use crate::common::tree::CollectTree as _;
use crate::driver::jobs::spawn_job;
use crate::driver::messages::{JobDone, StateDigest};
use crate::driver::snapshots::checked_write::{Inspect, write_checked};
use crate::membership::Membership;
use crate::state::machine::MESSAGE_PACK;

/// The digests of the newest comparison.
#[derive(Debug, Default)]
pub(crate) struct StateComparison {
    /// The time of the next comparison that this leader starts.
    next: Option<Instant>,
    /// The index of the compared states.
    at: u64,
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
        let is_due = now >= *self.next.get_or_insert(now + interval);
        if is_due {
            self.next = Some(now + interval);
        }
        is_due
    }

    /// Adds the digest of a server for the state at `at`.
    pub(crate) fn add(
        &mut self,
        (server, at, digest): (RaftId, u64, StateDigest),
        own: RaftId,
        membership: &Membership,
    ) -> ComparisonResult {
        if at < self.at {
            return ComparisonResult::Consistent;
        }
        if at > self.at {
            (self.at, self.digests) = (at, BTreeMap::new());
        }
        self.digests.insert(server, digest);
        let different: BTreeSet<&StateDigest> = self.digests.values().collect_tree();
        // The program changes its format, and only some servers have been restarted yet.
        let binary = different.iter().filter(|digest| digest.starts_with(BINARY)).count();
        if different.len() < 2 || (1..different.len()).contains(&binary) {
            return ComparisonResult::Consistent;
        }
        let is_of_majority = |digest: &&&StateDigest| {
            membership.has_majority(|id| self.digests.get(&id) == Some(**digest))
        };
        let is_complete = membership.has_majority(|id| self.digests.contains_key(&id))
            && membership.voters().all(|voter| self.digests.contains_key(&voter.id.to_raft()));
        match different.iter().find(is_of_majority) {
            Some(right) if self.digests.get(&own).is_some_and(|own| own != *right) => {
                ComparisonResult::Wrong
            }
            None if is_complete => ComparisonResult::Undecided,
            _ => ComparisonResult::Consistent,
        }
    }
}

impl Applier {
    /// Computes the digest of the current state, whose last entry is `at`. A server that is still
    /// computing the last one skips this comparison.
    pub(super) async fn start_digest(&mut self, at: u64) {
        if self.is_digesting.swap(true, Ordering::Relaxed) {
            return;
        }
        let state = match self.capture_machine().await {
            Ok(state) => state,
            Err(reason) => {
                self.is_digesting.store(false, Ordering::Relaxed);
                return self.shared.job_done(JobDone::StateTested(Some(Err(reason))));
            }
        };
        let (is_digesting, shared) = (Arc::clone(&self.is_digesting), Arc::clone(&self.shared));
        // A corrected release may encode a state differently if it could not be read back.
        let decoder = shared.snapshot_decoder();
        spawn_job(&*self.runtime, &self.shared, async move {
            let mut hash = Sha256::new();
            let (mut bytes_since_pause, mut is_binary) = (0, None);
            let mut sink = Inspect(|cx: &mut Context<'_>, chunk: &[u8]| {
                if shared.stop_reason().is_some() {
                    return Poll::Ready(Err(io::Error::other("the node is shutting down")));
                }
                if bytes_since_pause >= MAX_BYTES_PER_POLL {
                    bytes_since_pause = 0;
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                bytes_since_pause += chunk.len();
                is_binary.get_or_insert_with(|| chunk.starts_with(&MESSAGE_PACK));
                hash.update(chunk);
                Poll::Ready(Ok(chunk.len()))
            });
            let written = write_checked(state, &mut sink, decoder).await;
            is_digesting.store(false, Ordering::Relaxed);
            let mut digest: StateDigest = hash.finalize().into();
            if is_binary == Some(true) {
                digest[..BINARY.len()].copy_from_slice(BINARY);
            }
            match written {
                Ok(()) => JobDone::Digested { at, digest },
                Err(_) if shared.stop_reason().is_some() => JobDone::StateTested(None),
                Err(reason) => JobDone::StateTested(Some(Err(reason))),
            }
        });
    }
}

/// The beginning of the digest of a state in MessagePack.
const BINARY: &[u8] = b"msgpack\0";
/// The number of bytes after which the computation lets other tasks run.
const MAX_BYTES_PER_POLL: usize = 1 << 20;
