//! Restores the state machine from a snapshot when a node starts.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use futures::io::AsyncRead;

use super::save::read_sessions;
use crate::Parts;
use crate::common::error_chain::Chain;
use crate::common::id::{LogId, NodeId};
use crate::common::position::Positions;
use crate::core::{ApplyJob, membership_at};
use crate::driver::jobs::call_application;
use crate::driver::sessions::table::SessionTable;
use crate::membership::Membership;
use crate::results::operations::StartError;
use crate::runtime::ByteReader;
use crate::storage::{Recovered, SnapshotMeta, SnapshotStore, StorageError};

/// The state with which a node starts.
pub(crate) struct Restored {
    /// The sessions in the last snapshot.
    pub(crate) sessions: SessionTable,
    /// The entries after that snapshot that the state machine has applied already.
    pub(crate) replayed: ApplyJob,
}

/// Returns the snapshots that belong to the history of this log, newest first. A snapshot that was
/// received but never installed does not.
///
/// Returns an error if a snapshot belongs to another cluster, because it may have been copied there
/// to restore it.
pub(crate) async fn usable_snapshots(
    store: &dyn SnapshotStore,
    recovered: &Recovered,
    node: NodeId,
) -> Result<Vec<SnapshotMeta>, StartError> {
    let base = recovered.base.log_id;
    let entry_of = |meta: &SnapshotMeta| {
        let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
        (membership.positions().entry_id(meta.log_id), membership)
    };
    let mut all = store.list().await?;
    for meta in &all {
        let (entry, membership) = entry_of(meta);
        let own = match recovered.contains(entry) {
            true => membership_at(recovered, entry.index) == Ok(membership),
            // A leader sends snapshots only to members.
            false => membership.all_members().any(|member| member.id == node),
        };
        if !own {
            let reason = format!(
                "the snapshot of {} belongs to another cluster; to create a cluster from a backup, \
                 use `kontiki data restore`",
                meta.log_id
            );
            return Err(StartError::Inconsistent(reason));
        }
    }
    all.retain(|meta| recovered.contains(entry_of(meta).0));
    all.sort_by_key(|meta| std::cmp::Reverse(meta.log_id));
    if all.is_empty() && base.index > 0 {
        let reason = format!("the log begins at {base}, but there is no snapshot from there on");
        return Err(StartError::Inconsistent(reason));
    }
    Ok(all)
}

/// Restores the state machine, unless it stores its state itself and is newer. Uses the first
/// snapshot that can be read, and returns it. Removes the damaged ones.
pub(crate) async fn restore(
    parts: &mut Parts,
    usable: Vec<SnapshotMeta>,
    positions: Positions,
) -> Result<(Option<SnapshotMeta>, Restored), StartError> {
    let applied = call_application(parts.state_machine.applied()).await;
    let mut applied = applied.map_err(StartError::state_machine)?;
    let mut damaged: Vec<SnapshotMeta> = Vec::new();
    let mut rest = usable.into_iter().peekable();
    while let Some(meta) = rest.next() {
        let failure = ReadFailure::default();
        match restore_from(parts, &meta, applied, &failure).await {
            Ok(sessions) => {
                for old in damaged {
                    parts.snapshots.remove(&old).await?;
                }
                let restored = restored(applied, meta.log_id, sessions, positions);
                return Ok((Some(meta), restored));
            }
            Err(error) if failure.get().is_some() && rest.peek().is_some() => {
                let (at, error) = (meta.log_id, Chain(&error));
                tracing::warn!(%at, %error, "a snapshot cannot be read; trying the one before");
                if failure.get() == Some(&true) {
                    damaged.push(meta);
                }
                // The state machine may have replaced a part of its state.
                applied = LogId::default();
            }
            Err(error) => return Err(error),
        }
    }
    Ok((None, restored(applied, applied, SessionTable::default(), positions)))
}

/// Restores the state machine from a snapshot, unless its own state is newer. Returns the sessions
/// in the snapshot.
async fn restore_from(
    parts: &mut Parts,
    meta: &SnapshotMeta,
    applied: LogId,
    failure: &ReadFailure,
) -> Result<SessionTable, StartError> {
    let opened = parts.snapshots.open(meta, 0).await;
    let reader = opened.inspect_err(|error| {
        let _ = failure.set(matches!(error, StorageError::Corrupt { .. }));
    })?;
    let mut reader: ByteReader = Box::pin(WatchedReader { reader, failure: Arc::clone(failure) });
    let sessions = read_sessions(&mut reader).await;
    let sessions = sessions.map_err(StorageError::io("reading a snapshot"))?;
    if meta.log_id.index > applied.index {
        let result = call_application(parts.state_machine.restore(meta, reader)).await;
        result.map_err(StartError::state_machine)?;
    }
    Ok(sessions)
}

fn restored(
    applied: LogId,
    snapshot: LogId,
    sessions: SessionTable,
    positions: Positions,
) -> Restored {
    let (first, last) = (snapshot.index + 1, applied.max(snapshot));
    let missing = positions.entry(snapshot.index).next()..positions.entry(last.index).next();
    let (entries, memberships) = Default::default();
    let replayed = ApplyJob { missing, entries, memberships, positions, first, last };
    Restored { sessions, replayed }
}

/// Set if a snapshot could not be read, which the error of the state machine does not show. `true`
/// if the data is damaged. Other failures may be temporary.
type ReadFailure = Arc<OnceLock<bool>>;

/// Records a failure to read a snapshot.
struct WatchedReader {
    reader: ByteReader,
    failure: ReadFailure,
}

impl AsyncRead for WatchedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let read = self.reader.as_mut().poll_read(cx, into);
        if let Poll::Ready(Err(error)) = &read {
            let _ = self.failure.set(error.kind() == io::ErrorKind::InvalidData);
        }
        read
    }
}
