//! Compares the whole content on request, and finds the tables that differ.

use std::collections::BTreeMap;

use kontiki::NodeId;

use super::queries::{self, Query};
use crate::Error;
use crate::comparison::Comparison;
use crate::server::Server;

/// Lets the node compare all servers, and waits for the result.
pub(crate) async fn compare(server: &Server) -> Result<Comparison, Error> {
    let peers = server.peers()?;
    let result = peers.raft().compare_states().await?;
    let mut comparison = Comparison::new(&result, peers.raft().id());
    let own_tables = server.content.listed_at(result.at).ok_or(Error::Interrupted)?;
    if comparison.different.is_empty() {
        return Ok(comparison);
    }

    // Peers send table hashes without names, so a table differs if a peer's list lacks its hash.
    let mut responses: BTreeMap<NodeId, Vec<u32>> =
        queries::send(&peers, Query::Tables(result.at)).await?;
    responses.retain(|id, _| comparison.different.contains(id));
    comparison.tables = own_tables
        .into_iter()
        .filter(|(_, hash)| responses.values().any(|hashes| !hashes.contains(hash)))
        .map(|(name, _)| name)
        .collect();
    Ok(comparison)
}
