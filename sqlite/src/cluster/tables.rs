//! Compares the whole content. A command fixes the position, each server hashes its tables there
//! (`files/hashing.rs`), and then asks the others for their hashes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use kontiki::NodeId;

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

/// Collects the result of each comparison, whichever server has proposed it. On the leader, also
/// proposes the periodic comparisons.
pub(super) async fn compare_periodically(server: &Server) -> Result<Infallible, Error> {
    let (peers, runtime) = (server.peers()?, server.runtime()?);
    let (mut last_compared, mut last_end) = (None, runtime.now());
    loop {
        server.sleep(CHECK_INTERVAL).await?;
        let interval = peers.compare_states_every();
        if !interval.is_zero()
            && runtime.now() >= last_end + interval
            && peers.raft().status().can_serve
        {
            // The proposal fails while a server's release lacks comparisons. Retry after the next
            // interval.
            let _ = server.propose(Operation::CompareContent).await;
            last_end = runtime.now();
        }
        if let Some(index) =
            server.content.newest_index().filter(|index| last_compared != Some(*index))
        {
            collect_hashes(server, index).await?;
            (last_compared, last_end) = (Some(index), runtime.now());
        }
    }
}

/// Waits for the hashes at a position. Returns `None` if this server has none.
async fn collect_hashes(server: &Server, index: u64) -> Result<Option<Comparison>, Error> {
    let (peers, runtime, mut backoff) = (server.peers()?, server.runtime()?, INITIAL_BACKOFF);
    let (mut others, deadline) =
        (BTreeMap::<NodeId, ContentStatus>::new(), runtime.now() + LAGGING_PEER_TIMEOUT);
    loop {
        if ContentStatus::at_index(server, index) != ContentStatus::Computing {
            // Keep only finished results between rounds. A peer that reported `Computing` and then
            // crashed would otherwise block the comparison forever.
            others.retain(|_, content| matches!(content, ContentStatus::Done { .. }));
            others.extend(queries::send(&peers, Query::Content(index)).await?);
            let is_awaited = |content: &ContentStatus| match content {
                ContentStatus::Computing => true,
                ContentStatus::Pending => runtime.now() < deadline,
                ContentStatus::Done { .. } | ContentStatus::Skipped => false,
            };
            if !others.values().any(is_awaited) {
                break;
            }
        }
        server.sleep(backoff).await?;
        backoff = CHECK_INTERVAL.min(2 * backoff);
    }
    let (ContentStatus::Done { hash, .. }, Some(HashState::Done(own_hashes))) =
        (ContentStatus::at_index(server, index), server.content.state_at(index))
    else {
        return Ok(None);
    };
    let (mut hashes, mut lists) = (BTreeMap::new(), Vec::new());
    for (id, content) in others {
        if let ContentStatus::Done { hash, tables } = content {
            hashes.insert(id, hash);
            lists.push(tables);
        }
    }
    let differs = |(_, hash): &(_, u32)| lists.iter().any(|list| !list.contains(hash));
    let tables = listed_tables(&own_hashes).filter(differs).map(|(name, _)| name.clone()).collect();
    let comparison = Comparison { tables, ..Comparison::new(&peers, index, hash, &hashes) };
    server.record_comparison(&peers, ComparisonKind::Content, &comparison);
    Ok(Some(comparison))
}

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
/// The time for which a comparison waits for a member that has not reached its position.
const LAGGING_PEER_TIMEOUT: Duration = Duration::from_secs(30);
