//! The queries between servers, and their responses. Both are JSON. A server ignores unknown
//! queries and fields, so a later release may add some.

use std::collections::BTreeMap;

use kontiki::{Bytes, NodeId, Peers, ProposeError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::function_set::FunctionSet;
use crate::hash::chain;
use crate::progress::QuorumRejection;
use crate::server::Server;

/// A request to a peer. Most variants contain the log index that they refer to.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) enum Query {
    /// Requests the [`Outcome`] of a command.
    Outcome(u64),
    /// Requests the [`Release`], with so many migrations.
    Release(u32),
    /// Requests the disk space for one large transaction, in bytes, if it is known.
    Room,
    /// Requests the [`RunningHash`].
    RunningHash(u64),
    /// Requests the short hash of each table at a comparison.
    Tables(u64),
}

/// What a server's release brings to migrations and commands.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Release {
    /// The hash of the checksums of the requested migrations.
    pub(super) scripts: u64,
    pub(super) functions: FunctionSet,
}

impl Release {
    pub(super) fn of(server: &Server, migrations: u32) -> Self {
        let checksums = server.options.checksums.iter().take(migrations as usize);
        let scripts = checksums.fold(0, |hash, checksum| chain(hash, &checksum.to_le_bytes()));
        Self { scripts, functions: server.progress().own_functions.clone() }
    }
}

/// A peer's outcome for a command that has failed with an ambiguous error on the querying server.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Outcome {
    /// The peer is also blocked at the command, by an ambiguous error with this code.
    #[serde(rename = "Doubtful")]
    Ambiguous(i32),
    /// The peer has processed the command so long ago that it no longer knows the outcome.
    Forgotten,
    /// The peer has processed the command without an ambiguous error.
    Passed,
    /// The peer has not reached the command yet.
    Pending,
    /// The peer has rejected the command, after a quorum had the same error.
    Rejected,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct RunningHash {
    /// The version of SQLite.
    pub(super) sqlite: String,
    pub(super) applied: u64,
    /// The hash at the requested position, if the server knows it.
    pub(super) hash: Option<u64>,
}

/// Returns the responses of the other members. Fails if the node stops.
pub(super) async fn send<T: DeserializeOwned>(
    peers: &Peers,
    query: Query,
) -> Result<BTreeMap<NodeId, T>, Error> {
    let query = serde_json::to_vec(&query).expect("a query contains only a number");
    let responses = peers.query(query.into()).await.map_err(ProposeError::from)?.into_iter();
    Ok(responses.filter_map(|(id, json)| Some((id, serde_json::from_slice(&json).ok()?))).collect())
}

pub(super) fn respond(server: &Server, query: &[u8]) -> Option<Bytes> {
    let json = match serde_json::from_slice(query).ok()? {
        Query::Outcome(index) => serde_json::to_vec(&outcome(server, index)),
        Query::Release(migrations) => serde_json::to_vec(&Release::of(server, migrations)),
        Query::Room => serde_json::to_vec(&room_bytes(server)),
        Query::RunningHash(index) => {
            let sqlite = rusqlite::version().to_owned();
            let progress = server.progress();
            serde_json::to_vec(&RunningHash {
                sqlite,
                applied: progress.applied,
                hash: progress.hash_at(index),
            })
        }
        Query::Tables(at) => {
            let listed = server.content.listed_at(at)?.into_iter();
            serde_json::to_vec(&listed.map(|(_, hash)| hash).collect::<Vec<_>>())
        }
    };
    json.ok().map(Bytes::from)
}

pub(super) fn room_bytes(server: &Server) -> Option<u64> {
    server.disk.last_usage().map(|usage| usage.room_bytes())
}

fn outcome(server: &Server, index: u64) -> Outcome {
    let progress = server.progress();
    if let Some(blocked) = progress.blocked_command
        && blocked.index == index
    {
        return Outcome::Ambiguous(blocked.code);
    }
    if progress.applied < index {
        return Outcome::Pending;
    }

    match progress.quorum_rejection(index) {
        QuorumRejection::Recorded => Outcome::Rejected,
        QuorumRejection::Absent => Outcome::Passed,
        QuorumRejection::Forgotten => Outcome::Forgotten,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_does_not_change() {
        let queries = [Query::Tables(1), Query::Outcome(2), Query::RunningHash(3)];
        let outcomes = [
            Outcome::Ambiguous(267),
            Outcome::Forgotten,
            Outcome::Passed,
            Outcome::Pending,
            Outcome::Rejected,
        ];
        let hash = RunningHash { sqlite: "3".to_owned(), applied: 4, hash: Some(5) };
        let expected = concat!(
            r#"[[{"Tables":1},{"Outcome":2},{"RunningHash":3}],"#,
            r#"[{"Doubtful":267},"Forgotten","Passed","Pending","Rejected"],"#,
            r#"{"sqlite":"3","applied":4,"hash":5}]"#
        );
        assert_eq!(serde_json::to_string(&(queries, outcomes, hash)).unwrap(), expected);
        assert_eq!(serde_json::to_string(&Query::Room).unwrap(), r#""Room""#);
    }
}
