//! Detects divergence by comparing the running hash and the SQLite version with those of the peers.
//!
//! Each command in an envelope extends the hash with its outcome: whether it was accepted, and the
//! rows that it has changed. Once the hashes of two servers differ, they differ at all later
//! positions, so it is enough to compare one recent position. That costs almost nothing, whereas
//! the node reads a large database only rarely. So a difference lets it compare all rows at once.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use kontiki::{NodeId, Peers, ProposeError};

use super::queries::{self, Query, RunningHash};
use crate::Error;
use crate::progress::IndexedHash;
use crate::server::Server;

/// Compares the hashes periodically, but only after new commands, so that an idle Raft group sends
/// no queries and can quiesce.
pub(super) async fn compare_periodically(server: &Server) -> Result<Infallible, Error> {
    let peers = server.peers()?;
    let mut versions = BTreeMap::new();
    let mut different = BTreeSet::new();
    let mut compared = None;
    let mut attempts = 0;
    loop {
        server.sleep(COMPARISON_INTERVAL).await?;
        let applied = server.progress().applied;
        if compared != Some(applied) {
            compared = Some(applied);
            attempts = 0;
        }

        if attempts < MAX_ATTEMPTS {
            let is_complete = compare(server, &peers, &mut versions, &mut different).await?;
            attempts = if is_complete { MAX_ATTEMPTS } else { attempts + 1 };
        }
    }
}

/// Checks for divergence by comparing the running hash, which covers the effects of the applied
/// commands, with the peers' hashes at the same log index. Warns of peers with another version of
/// SQLite. `sqlite_versions` has the versions seen so far, and `different` the peers for whose
/// difference the node has already compared all rows.
///
/// Returns whether all members were compared at this server's applied index.
async fn compare(
    server: &Server,
    peers: &Peers,
    sqlite_versions: &mut BTreeMap<NodeId, String>,
    different: &mut BTreeSet<NodeId>,
) -> Result<bool, Error> {
    let applied_index = server.progress().applied;
    let mut index = applied_index;
    let mut own_hash = server.progress().hash_at(index);
    let mut responses = queries::send(peers, Query::RunningHash(index)).await?;
    report_versions(peers, &responses, sqlite_versions);

    // A lagging peer has no hash for this index yet, so also try the slowest peer's index.
    if let Some(earlier) = hash_at_slowest_peer(server, &responses, applied_index) {
        let earlier_responses = queries::send(peers, Query::RunningHash(earlier.index)).await?;

        // Use the earlier index only if the later one showed no difference, and no fewer peers have
        // a hash for it. Otherwise, one stuck peer would hide all later divergence.
        let has_difference =
            responses.values().any(|response| response.hash.is_some() && response.hash != own_hash);
        if !has_difference && count_hashes(&earlier_responses) >= count_hashes(&responses) {
            index = earlier.index;
            own_hash = Some(earlier.hash);
            responses = earlier_responses;
        }
    }

    // There is nothing to compare if this server does not know its hash at that index.
    let Some(own_hash) = own_hash else { return Ok(false) };
    let differs = |id: &NodeId| Some(responses.get(id)?.hash? != own_hash);
    let status = peers.raft().status();
    different.retain(|id| status.membership.member(*id).is_some() && differs(id) != Some(false));

    let is_new = |id: &&NodeId| differs(id) == Some(true) && !different.contains(id);
    let new: Vec<NodeId> = responses.keys().filter(is_new).copied().collect();
    if !new.is_empty() {
        let is_known = status.comparison.is_some_and(|last| last.has_difference());
        // All servers see the difference, and their requests would discard each other.
        if !is_known && !(status.can_serve && request_comparison(peers, index).await) {
            return Ok(false);
        }
        different.extend(new);
    }

    let mut others = status.membership.members().filter(|member| member.id != status.id);
    Ok(index == applied_index && others.all(|member| differs(&member.id).is_some()))
}

/// Lets the node compare all rows, because the running hashes differ at `index`. Returns `false` if
/// that must be tried again.
async fn request_comparison(peers: &Peers, index: u64) -> bool {
    match peers.raft().compare_states().await {
        Ok(_) => true,
        Err(error @ ProposeError::NotYet { .. }) => {
            peers.report(format!(
                "replicas have diverged at position {index}, and cannot heal yet: {error}"
            ));
            true
        }
        Err(_) => false,
    }
}

/// Returns this server's hash at the position of the slowest peer that is behind `applied`. Skips
/// the peers for whose positions this server has no hash.
fn hash_at_slowest_peer(
    server: &Server,
    responses: &BTreeMap<NodeId, RunningHash>,
    applied: u64,
) -> Option<IndexedHash> {
    let progress = server.progress();
    responses
        .values()
        .map(|peer| peer.applied)
        .filter(|index| *index < applied)
        .filter_map(|index| Some(IndexedHash { index, hash: progress.hash_at(index)? }))
        .min_by_key(|hash| hash.index)
}

fn count_hashes(responses: &BTreeMap<NodeId, RunningHash>) -> usize {
    responses.values().filter(|peer| peer.hash.is_some()).count()
}

/// Reports each peer whose SQLite version differs from this server's, once per peer and version.
fn report_versions(
    peers: &Peers,
    others: &BTreeMap<NodeId, RunningHash>,
    known: &mut BTreeMap<NodeId, String>,
) {
    let own = rusqlite::version();
    let membership = peers.raft().status().membership;
    known.retain(|id, _| membership.member(*id).is_some());

    for (id, RunningHash { sqlite, .. }) in others {
        let previous = known.insert(*id, sqlite.clone());
        if previous.as_ref() != Some(sqlite) && sqlite != own {
            peers.report(format!(
                "server {id} has SQLite {sqlite}, but this server has {own}; commands may have \
                 different results until all servers have the same version"
            ));
        }
    }
}

const COMPARISON_INTERVAL: Duration = Duration::from_secs(5);
/// The limit for incomplete comparisons at one index. A peer that has missed all of them runs its
/// own comparison when it has caught up.
const MAX_ATTEMPTS: u32 = 6;
