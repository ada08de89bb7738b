//! Compares the whole content. A command fixes the position, each server hashes its tables there
//! (`files/hashing.rs`), and then asks the others for their hashes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use kontiki::{NodeId, Peers};

use super::queries::{self, ContentStatus, Query, listed_tables};
use crate::Error;
use crate::comparison::{Comparison, ComparisonKind};
use crate::content::HashState;
use crate::envelope::Operation;
use crate::server::Server;

/// Starts a content comparison on all servers, and waits for the result.
pub(crate) async fn compare(server: &Server) -> Result<Comparison, Error> {
    let index = server.propose(Operation::CompareContent).await?;
    collect_hashes(server, index).await?.ok_or(Error::Interrupted)
}

/// The background task that checks the content of the replicas for divergence. The leader
/// periodically proposes a command at which all servers hash their tables. Each server compares the
/// hashes after such a command, whichever server has proposed it.
pub(super) async fn compare_periodically(server: &Server) -> Result<Infallible, Error> {
    let peers = server.peers()?;
    let runtime = server.runtime()?;
    let mut last_compared = None;
    let mut last_end = runtime.now();
    loop {
        server.sleep(CHECK_INTERVAL).await?;

        let interval = peers.compare_states_every();
        let is_due = !interval.is_zero() && runtime.now() >= last_end + interval;
        if is_due && peers.raft().status().can_serve {
            // The proposal fails while a server's release lacks comparisons. Retry after the next
            // interval.
            let _ = server.propose(Operation::CompareContent).await;
            last_end = runtime.now();
        }

        if let Some(index) = server.content.newest_index()
            && last_compared != Some(index)
        {
            collect_hashes(server, index).await?;
            last_compared = Some(index);
            last_end = runtime.now();
        }
    }
}

/// Waits until the servers have hashed their tables at the log `index`, compares the hashes, and
/// records the result. Returns `None` if this server has no hashes for that index.
async fn collect_hashes(server: &Server, index: u64) -> Result<Option<Comparison>, Error> {
    let peers = server.peers()?;
    let responses = wait_for_hashes(server, &peers, index).await?;

    // Get this server's hash of the whole content, and its hash of each table.
    let ContentStatus::Done { hash: own_hash, .. } = ContentStatus::at_index(server, index) else {
        return Ok(None);
    };
    let Some(HashState::Done(own_tables)) = server.content.state_at(index) else { return Ok(None) };

    let mut peer_hashes = BTreeMap::new();
    let mut peer_tables = Vec::new();
    for (id, content) in responses {
        if let ContentStatus::Done { hash, tables } = content {
            peer_hashes.insert(id, hash);
            peer_tables.push(tables);
        }
    }

    // Peers send table hashes without names, so a table differs if a peer's list lacks its hash.
    let tables = listed_tables(&own_tables)
        .filter(|(_, hash)| peer_tables.iter().any(|hashes| !hashes.contains(hash)))
        .map(|(name, _)| name.clone())
        .collect();
    let comparison =
        Comparison { tables, ..Comparison::new(&peers, index, own_hash, &peer_hashes) };
    server.record_comparison(&peers, ComparisonKind::Content, &comparison);
    Ok(Some(comparison))
}

/// Waits until this server and its peers have stopped hashing their content at `index`. Returns
/// the responses of the peers. A peer that has not reached `index` is awaited for a limited time.
async fn wait_for_hashes(
    server: &Server,
    peers: &Peers,
    index: u64,
) -> Result<BTreeMap<NodeId, ContentStatus>, Error> {
    let runtime = server.runtime()?;
    let lagging_peer_deadline = runtime.now() + LAGGING_PEER_TIMEOUT;
    let mut backoff = INITIAL_BACKOFF;
    let mut responses = BTreeMap::new();

    loop {
        // Query the peers only after this server has stopped hashing.
        if ContentStatus::at_index(server, index) != ContentStatus::Computing {
            // Keep only finished results between rounds. A peer that reported `Computing` and then
            // crashed would otherwise block the comparison forever.
            responses.retain(|_, status| matches!(status, ContentStatus::Done { .. }));
            responses.extend(queries::send(peers, Query::Content(index)).await?);

            let is_awaited = |status: &ContentStatus| match status {
                ContentStatus::Computing => true,
                // The peer has not reached `index` yet.
                ContentStatus::Pending => runtime.now() < lagging_peer_deadline,
                ContentStatus::Done { .. } | ContentStatus::Skipped => false,
            };
            if !responses.values().any(is_awaited) {
                return Ok(responses);
            }
        }

        server.sleep(backoff).await?;
        backoff = CHECK_INTERVAL.min(2 * backoff);
    }
}

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
/// The time for which a comparison waits for a member that has not reached its position.
const LAGGING_PEER_TIMEOUT: Duration = Duration::from_secs(30);
