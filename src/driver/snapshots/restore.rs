//! Restores the state machine from a snapshot when a node starts, or checks that its database
//! belongs to the log.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use futures::io::{AsyncRead, AsyncWrite};
use sha2::{Digest as _, Sha256};

use super::checked_write::Inspect;
use super::save::{read_head, restore_cost};
use crate::common::error_chain::Chain;
use crate::common::id::{LogId, NodeId};
use crate::common::position::Positions;
use crate::core::{ApplyJob, membership_at};
use crate::driver::existing_data::{ExistingData, seems_to_have_data, warn_of_unprotected};
use crate::driver::jobs::call_application;
use crate::driver::messages::{Cost, SnapshotKind};
use crate::driver::sessions::table::SessionTable;
use crate::membership::Membership;
use crate::parts::Parts;
use crate::results::database::{DatabaseMismatch, RESET};
use crate::results::operations::StartError;
use crate::runtime::ByteReader;
use crate::state::machine::BoxError;
use crate::storage::{Recovered, SnapshotMeta, SnapshotStore, StorageError};

/// The state with which a node starts.
pub(crate) struct Restored {
    /// The sessions in the last snapshot.
    pub(crate) sessions: SessionTable,
    /// The entries after that snapshot that the state machine has applied already.
    pub(crate) replayed: ApplyJob,
    /// The kind of that snapshot.
    pub(in crate::driver) kind: SnapshotKind,
    /// The size of the state in that snapshot, and the time to restore it.
    pub(in crate::driver) cost: Cost,
    /// The position of a database whose log is lost. It stays unused until a leader replaces it.
    pub(crate) orphan: Option<LogId>,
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
        let reason =
            format!("the log begins at {base}, but there is no snapshot from there on; {RESET}");
        return Err(StartError::Inconsistent(reason));
    }
    Ok(all)
}

/// Brings the state machine to the state with which the node starts.
///
/// Tries the `usable` files from the newest on, and returns the first one that works: a readable
/// snapshot, or a checkpoint that the database has reached. A stored state that is newer than this
/// file stays as it is. Corrupt files that were skipped are removed.
pub(crate) async fn restore(
    parts: &mut Parts,
    usable: Vec<SnapshotMeta>,
    recovered: &Recovered,
    positions: Positions,
    existing_data: ExistingData,
    applied: LogId,
) -> Result<(Option<SnapshotMeta>, Restored), StartError> {
    let id = recovered.identity.expect("a node has an identity when it starts").node;
    let is_database = applied != LogId::default() && is_database(parts).await?;
    let applied = match existing_data {
        ExistingData::Protected if !usable.is_empty() => {
            find_equal_snapshot(parts, &usable).await?
        }
        _ => applied,
    };
    let may_lose_data = existing_data == ExistingData::Unknown
        && !usable.is_empty()
        && seems_to_have_data(&mut *parts.state_machine).await;
    let mut start = StartAttempt { parts, recovered, positions, id, applied, is_database };
    let (mut corrupt, mut needed) = (Vec::new(), None);
    let mut rest = usable.into_iter().peekable();
    while let Some(meta) = rest.next() {
        let failure = FailureSlot::default();
        match start.start_from(&meta, &failure).await {
            Ok(restored) => {
                if may_lose_data && start.is_database {
                    warn_of_unprotected("and a snapshot has replaced it");
                }
                for old in corrupt {
                    start.parts.snapshots.remove(&old).await?;
                }
                return Ok((Some(meta), restored));
            }
            Err(StartError::Database(DatabaseMismatch::TooOld {
                needed: by_checkpoint, ..
            })) => {
                needed = Some(by_checkpoint);
            }
            Err(error) if failure.get().is_some() && rest.peek().is_some() => {
                let (at, error) = (meta.log_id, Chain(&error));
                tracing::warn!(%at, %error, "a snapshot cannot be read; trying the one before");
                // After a temporary failure, the file may be intact, so it is not deleted.
                if matches!(failure.get(), Some(ReadFailure::Corrupt(_))) {
                    corrupt.push(meta);
                }
            }
            // The state machine is not at fault if it cannot decode a corrupt file.
            Err(error) => match failure.get() {
                Some(ReadFailure::Corrupt(corruption)) => return Err(corruption.clone().into()),
                _ => return Err(error),
            },
        }
    }
    let applied = start.applied;
    if let Some(needed) = needed {
        // If the database belongs to another server, that is the more helpful error. An empty
        // database gets no owner, because the next start may have another id.
        if applied != LogId::default() {
            start.bind_owner().await?;
        }
        return Err(DatabaseMismatch::TooOld { applied, needed }.into());
    }
    // Without a log, nothing shows that the database belongs to the cluster that this server joins.
    // So its position is ignored, and the leader replaces it before any command.
    let (orphan, applied) =
        if is_database { (Some(applied), LogId::default()) } else { (None, applied) };
    let restored = restored(applied, applied, SessionTable::default(), positions);
    Ok((None, Restored { orphan, ..restored }))
}

/// Returns the position of the snapshot that equals the data from before kontiki.
///
/// A database gets a position only with its first command, so the server that has formed a cluster
/// with it may restart without one. But the cluster may also have been formed without this data,
/// or the old service may have changed it since. Loading a snapshot would then erase it.
async fn find_equal_snapshot(
    parts: &mut Parts,
    usable: &[SnapshotMeta],
) -> Result<LogId, StartError> {
    let mut own = Sha256::new();
    let state = call_machine(parts.state_machine.snapshot()).await?;
    call_machine(state.write_to(&mut hashing(&mut own))).await?;
    let (own, mut error) = (own.finalize(), DatabaseMismatch::NotEmpty.into());
    for meta in usable {
        match hash_of_state(&*parts.snapshots, meta).await.map(Sha256::finalize) {
            Ok(stored) if stored == own => return Ok(meta.log_id),
            Ok(_) => {}
            Err(unreadable) => error = unreadable.into(),
        }
    }
    Err(error)
}

async fn hash_of_state(
    store: &dyn SnapshotStore,
    meta: &SnapshotMeta,
) -> Result<Sha256, StorageError> {
    let (mut reader, mut hash) = (store.open(meta, 0).await?, Sha256::new());
    let read = async {
        read_head(&mut reader).await?;
        futures::io::copy(reader, &mut hashing(&mut hash)).await
    };
    read.await.map_err(StorageError::io("reading a snapshot"))?;
    Ok(hash)
}

fn hashing(hash: &mut Sha256) -> impl AsyncWrite + Send + Unpin {
    Inspect(|_: &mut Context<'_>, bytes: &[u8]| {
        hash.update(bytes);
        Poll::Ready(Ok(bytes.len()))
    })
}

/// Compares the stored state with the log, and with one snapshot file after another.
struct StartAttempt<'a> {
    parts: &'a mut Parts,
    recovered: &'a Recovered,
    positions: Positions,
    id: NodeId,
    /// The position of the state that the state machine has stored.
    applied: LogId,
    is_database: bool,
}

impl StartAttempt<'_> {
    /// Returns the state with which the node continues at a snapshot or a checkpoint.
    async fn start_from(
        &mut self,
        meta: &SnapshotMeta,
        failure: &FailureSlot,
    ) -> Result<Restored, StartError> {
        let began = self.parts.runtime.now();
        let opened = self.parts.snapshots.open(meta, 0).await;
        let reader = opened.inspect_err(|error| {
            let _ = failure.set(match error {
                StorageError::Corrupt { .. } => ReadFailure::Corrupt(error.clone()),
                _ => ReadFailure::MayBeTemporary,
            });
        })?;
        let (failure, at) = (Arc::clone(failure), meta.log_id);
        let mut reader: ByteReader = Box::pin(WatchedReader { reader, failure, at });
        let head = read_head(&mut reader).await;
        let (sessions, last_change) = head.map_err(StorageError::io("reading a snapshot"))?;
        let applied = self.applied;
        match last_change {
            // The database was deleted or is an old copy. The commands up to the checkpoint may be
            // compacted, so continuing would leave a silent gap in the state.
            Some(needed) if applied.index < needed.index => {
                return Err(DatabaseMismatch::TooOld { applied, needed }.into());
            }
            None if meta.log_id.index > applied.index => self.load(meta, reader).await?,
            None if self.is_of_previous_server(meta).await? => self.load(meta, reader).await?,
            _ => {}
        }
        self.bind_owner().await?;
        // A database that is exactly at the snapshot, or at the last change of the checkpoint, is
        // valid even if that log entry was compacted.
        let is_in_log = self.applied == last_change.unwrap_or(meta.log_id)
            || self.recovered.contains(self.positions.entry_id(self.applied));
        // The database has a command that the log lacks. So the log has lost entries that this
        // server has acknowledged, and its vote could elect a leader without them.
        if !is_in_log && (self.is_database || last_change.is_some()) {
            let last = self.positions.of_id(self.recovered.last);
            return Err(DatabaseMismatch::NotInLog { applied, last }.into());
        }
        let kind = match last_change {
            Some(_) => SnapshotKind::Checkpoint,
            None if self.is_database => SnapshotKind::Copy,
            None => SnapshotKind::State,
        };
        let time = self.parts.runtime.now().saturating_duration_since(began);
        let cost = restore_cost(meta, &sessions, time);
        Ok(Restored { kind, cost, ..restored(self.applied, meta.log_id, sessions, self.positions) })
    }

    /// Returns whether this server has received `meta` from a leader or a backup, but its database
    /// still belongs to a previous id. This happens after a crash before the file was loaded. The
    /// position of such a database means nothing.
    async fn is_of_previous_server(&mut self, meta: &SnapshotMeta) -> Result<bool, StartError> {
        let base = self.positions.of_id(self.recovered.base.log_id);
        // The snapshot at index 1 is not received: each founder of a cluster writes its own.
        let is_received = meta.log_id == base && base.index > 1;
        Ok(is_received && call_machine(self.parts.state_machine.claim(self.id)).await? != self.id)
    }

    async fn load(&mut self, meta: &SnapshotMeta, state: ByteReader) -> Result<(), StartError> {
        if let Err(error) = call_machine(self.parts.state_machine.restore(meta, state)).await {
            // A database replaces its state atomically, so its position is still right. Any other
            // state may be half replaced, and the next file must be loaded in any case.
            self.applied = match self.is_database {
                true => call_machine(self.parts.state_machine.applied()).await?,
                false => LogId::default(),
            };
            return Err(error);
        }
        (self.applied, self.is_database) = (meta.log_id, is_database(self.parts).await?);
        Ok(())
    }

    /// Records this server as the owner of the database, or returns an error if another server owns
    /// it. Two servers that share a database would apply each command twice.
    async fn bind_owner(&mut self) -> Result<(), StartError> {
        let (owner, id) = (call_machine(self.parts.state_machine.claim(self.id)).await?, self.id);
        if owner == id { Ok(()) } else { Err(DatabaseMismatch::OtherOwner { owner, id }.into()) }
    }
}

async fn is_database(parts: &mut Parts) -> Result<bool, StartError> {
    Ok(call_machine(parts.state_machine.sync()).await? != LogId::default())
}

/// Awaits a call of the state machine, and turns its error or panic into a [`StartError`].
async fn call_machine<T>(call: impl Future<Output = Result<T, BoxError>>) -> Result<T, StartError> {
    call_application(call).await.map_err(StartError::state_machine)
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
    Restored { sessions, replayed, kind: SnapshotKind::State, cost: Cost::default(), orphan: None }
}

/// Why a snapshot file could not be read.
enum ReadFailure {
    Corrupt(StorageError),
    MayBeTemporary,
}

/// Receives the first failure of a file. The state machine reads the file, and its own error does
/// not show whether the file or the state machine is at fault.
type FailureSlot = Arc<OnceLock<ReadFailure>>;

/// Records a failure to read a snapshot.
struct WatchedReader {
    reader: ByteReader,
    failure: FailureSlot,
    /// The position of the snapshot.
    at: LogId,
}

impl AsyncRead for WatchedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let read = self.reader.as_mut().poll_read(cx, into);
        if let Poll::Ready(Err(error)) = &read {
            let _ = self.failure.set(classify(error, self.at));
        }
        read
    }
}

/// Classifies an error that occurred while the snapshot at `at` was read.
fn classify(error: &io::Error, at: LogId) -> ReadFailure {
    if error.kind() != io::ErrorKind::InvalidData {
        return ReadFailure::MayBeTemporary;
    }
    let of_store = error.get_ref().and_then(|inner| inner.downcast_ref::<StorageError>()).cloned();
    let (location, reason) = (format!("the snapshot of {at}"), Chain(error).to_string());
    let corrupt = of_store.unwrap_or(StorageError::Corrupt { location, offset: 0, reason });
    ReadFailure::Corrupt(corrupt)
}
