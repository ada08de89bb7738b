//! Detects divergence by comparing the running hash and the SQLite version with those of the peers.
//!
//! Each command in an envelope extends the hash with its outcome: whether it was accepted, and the
//! rows that it has changed. Once the hashes of two servers differ, they differ at all later
//! positions, so it is enough to compare one recent position.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use kontiki::{NodeId, Peers};

use super::queries::{self, Query, RunningHash};
use crate::Error;
use crate::comparison::{Comparison, ComparisonKind};
use crate::server::Server;

/// Compares the hashes periodically, but only after new commands, so that an idle Raft group sends
/// no queries and can quiesce.
pub(super) async fn compare_periodically(server: &Server) -> Result<Infallible, Error> {
    let (peers, mut versions) = (server.peers()?, BTreeMap::new());
    let (mut compared, mut attempts) = (None, 0);
    loop {
        server.sleep(COMPARISON_INTERVAL).await?;
        let applied = server.progress().applied;
        if compared.replace(applied) != Some(applied) {
            attempts = 0;
        }
        if attempts < MAX_ATTEMPTS {
            let is_complete = compare(server, &peers, &mut versions).await?;
            attempts = if is_complete { MAX_ATTEMPTS } else { attempts + 1 };
        }
    }
}

/// Returns whether all members were compared at the last position of this server.
async fn compare(
    server: &Server,
    peers: &Peers,
    versions: &mut BTreeMap<NodeId, String>,
) -> Result<bool, Error> {
    let applied = server.progress().applied;
    let (mut at, mut own) = (applied, server.progress().hash_at(applied));
    let mut others: BTreeMap<_, RunningHash> = queries::send(peers, Query::RunningHash(at)).await?;
    report_versions(peers, &others, versions);
    // A lagging peer has no hash for this index yet, so also try the slowest peer's index.
    let earlier = {
        let progress = server.progress();
        let behind = others.values().map(|other| other.applied).filter(|index| *index < applied);
        behind.filter_map(|index| Some((index, progress.hash_at(index)?))).min()
    };
    if let Some((index, hash)) = earlier {
        let responses: BTreeMap<_, RunningHash> =
            queries::send(peers, Query::RunningHash(index)).await?;
        let known =
            |all: &BTreeMap<_, RunningHash>| all.values().filter(|it| it.hash.is_some()).count();
        // Use the earlier index only if the later one showed no difference, and no fewer peers have
        // a hash for it. Otherwise, one stuck peer would hide all later divergence.
        if others.values().all(|it| it.hash.is_none() || it.hash == own)
            && known(&responses) >= known(&others)
        {
            (at, own, others) = (index, Some(hash), responses);
        }
    }
    let Some(own) = own else { return Ok(false) };
    let hashes = others.iter().filter_map(|(id, other)| Some((*id, other.hash?))).collect();
    let comparison = Comparison::new(peers, at, own, &hashes);
    server.record_comparison(peers, ComparisonKind::Outcomes, &comparison);
    Ok(at == applied && comparison.missing.is_empty())
}

/// Reports each peer whose SQLite version differs from this server's, once per peer and version.
fn report_versions(
    peers: &Peers,
    others: &BTreeMap<NodeId, RunningHash>,
    known: &mut BTreeMap<NodeId, String>,
) {
    let (own, membership) = (rusqlite::version(), peers.raft().status().membership);
    known.retain(|id, _| membership.member(*id).is_some());
    for (id, RunningHash { sqlite, .. }) in others {
        if known.insert(*id, sqlite.clone()).as_ref() != Some(sqlite) && sqlite != own {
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
