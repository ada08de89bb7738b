//! Restores the state machine from a snapshot when a node starts, or checks that its database
//! belongs to the log.

use std::cmp::Reverse;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use futures::io::{AsyncRead, AsyncWrite};
use sha2::{Digest as _, Sha256};
use tracing::field::display;

use super::existing_data::ExistingData;
use crate::common::error_chain::Chain;
use crate::common::id::{GroupId, LogId, NodeId};
use crate::common::position::Positions;
use crate::core::{ApplyJob, membership_at};
use crate::driver::jobs::call_application;
use crate::driver::sessions::table::SessionTable;
use crate::driver::snapshots::checked_write::Inspect;
use crate::driver::snapshots::results::{Cost, SnapshotKind};
use crate::driver::snapshots::save::{read_head, restore_cost};
use crate::membership::Membership;
use crate::parts::Parts;
use crate::results::database::{DatabaseMismatch, RESET};
use crate::results::operations::StartError;
use crate::runtime::ByteReader;
use crate::state::machine::BoxError;
use crate::storage::{Recovered, SnapshotMeta, SnapshotStore, StorageError};

/// The state with which a node starts.
pub(crate) struct Restored {
    /// The snapshot or checkpoint from which the node continues. A new node has none.
    pub(crate) snapshot: Option<SnapshotMeta>,
    /// The sessions in that snapshot.
    pub(crate) sessions: SessionTable,
    /// The entries after that snapshot that the state machine has applied already.
    pub(crate) replayed: ApplyJob,
    /// The kind of that snapshot.
    pub(in crate::driver) kind: SnapshotKind,
    /// The size of the state in that snapshot, and the time to restore it.
    pub(in crate::driver) cost: Cost,
    /// The position of a database whose log is lost. It stays unused until a leader replaces it.
    pub(crate) orphan: Option<LogId>,
    pub(crate) existing_data: ExistingData,
}

/// Returns the snapshots that belong to the history of this log, newest first. A snapshot that was
/// received but never installed does not.
///
/// Returns an error if a snapshot belongs to another cluster. An operator may have copied it here
/// in an attempt to restore a backup, so it must not be ignored silently.
pub(crate) async fn usable_snapshots(
    store: &dyn SnapshotStore,
    recovered: &Recovered,
    node: NodeId,
) -> Result<Vec<SnapshotMeta>, StartError> {
    let mut usable = Vec::new();
    for meta in store.list().await? {
        let is_in_log = is_in_log_history(&meta, recovered, node)?;
        if is_in_log {
            usable.push(meta);
        }
    }
    usable.sort_by_key(|meta| Reverse(meta.log_id));

    // Only a snapshot can replace the entries that were compacted.
    let base = recovered.base.log_id;
    if usable.is_empty() && base.index > 0 {
        let reason =
            format!("the log begins at {base}, but there is no snapshot from there on; {RESET}");
        return Err(StartError::Inconsistent(reason));
    }
    Ok(usable)
}

/// Returns whether a snapshot belongs to the history of the log of the server `node`, or an error
/// if it comes from another cluster.
fn is_in_log_history(
    meta: &SnapshotMeta,
    recovered: &Recovered,
    node: NodeId,
) -> Result<bool, StartError> {
    // A snapshot's id numbers commands, and one log entry can hold several. Convert the id to
    // that of the entry before looking it up.
    let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
    let last_entry = membership.positions().entry_id(meta.log_id);
    let is_in_log = recovered.contains(last_entry);

    // The membership in the snapshot shows which cluster it comes from.
    let is_of_this_cluster = if is_in_log {
        membership_at(recovered, last_entry.index) == Ok(membership)
    } else {
        // A leader sends snapshots only to members.
        membership.all_members().any(|member| member.id == node)
    };
    if !is_of_this_cluster {
        let reason = format!(
            "the snapshot of {} belongs to another cluster; to create a cluster from a backup, \
             use `kontiki data restore`",
            meta.log_id
        );
        return Err(StartError::Inconsistent(reason));
    }

    Ok(is_in_log)
}

/// Brings the state machine to the state with which the node starts.
///
/// `usable` lists the snapshots, newest first. `applied` is the last command in the state that the
/// state machine has stored by itself, as a database does. If that state is newer than the
/// snapshot, it stays as it is. `existing_data` says whether the state machine has data from before
/// it was replicated, which loading a snapshot would erase.
pub(crate) async fn restore(
    parts: &mut Parts,
    usable: &[SnapshotMeta],
    recovered: &Recovered,
    positions: Positions,
    existing_data: ExistingData,
    applied: LogId,
) -> Result<Restored, StartError> {
    let id = recovered.identity.expect("a node has an identity when it starts").node;
    let has_stored_state = applied != LogId::default();
    let is_database = has_stored_state && is_database(parts).await?;
    let mut attempt =
        StartAttempt { parts, recovered, positions, id, applied, is_database, existing_data };

    if usable.is_empty() {
        return Ok(attempt.start_without_snapshot());
    }
    if existing_data == ExistingData::Protected {
        attempt.applied = find_equal_snapshot(attempt.parts, usable).await?;
    }
    attempt.start_from_newest(usable).await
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
    let mut hash = Sha256::new();
    let state = call_machine(parts.state_machine.snapshot()).await?;
    call_machine(state.write_to(&mut hashing(&mut hash))).await?;
    let existing_digest = hash.finalize();

    // If no snapshot is equal, a failure to read one takes precedence over the mismatch.
    let mut error = DatabaseMismatch::NotEmpty.into();
    for meta in usable {
        match hash_of_state(&*parts.snapshots, meta).await.map(Sha256::finalize) {
            Ok(digest) if digest == existing_digest => return Ok(meta.log_id),
            Ok(_) => {}
            Err(read_error) => error = read_error.into(),
        }
    }
    Err(error)
}

/// Hashes the state in a snapshot, without the sessions that precede it.
async fn hash_of_state(
    store: &dyn SnapshotStore,
    meta: &SnapshotMeta,
) -> Result<Sha256, StorageError> {
    let mut reader = store.open(meta, 0).await?;
    let mut hash = Sha256::new();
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
    existing_data: ExistingData,
}

impl StartAttempt<'_> {
    /// Returns the state of a node that has no snapshot yet.
    fn start_without_snapshot(&self) -> Restored {
        // Without a log, nothing shows that a database belongs to the cluster that this server
        // joins. So its position is ignored, and the leader replaces it before any command.
        let orphan = self.is_database.then_some(self.applied);
        let applied = if self.is_database { LogId::default() } else { self.applied };

        Restored {
            snapshot: None,
            sessions: SessionTable::default(),
            replayed: replay_job(applied, applied, self.positions),
            kind: SnapshotKind::State,
            cost: Cost::default(),
            orphan,
            existing_data: self.existing_data,
        }
    }

    /// Restores the state at startup from the newest of the `usable` files that works. A file is
    /// either a snapshot, which must be readable, or a checkpoint, which only names a log id that
    /// the state machine's own database must have reached.
    ///
    /// After a success, removes the corrupt files that were skipped. `usable` must not be empty.
    async fn start_from_newest(&mut self, usable: &[SnapshotMeta]) -> Result<Restored, StartError> {
        let mut corrupt_files = Vec::new();
        let restored = self.start_with_fallback(usable, &mut corrupt_files).await?;

        for meta in corrupt_files {
            self.parts.snapshots.remove(meta).await?;
        }
        Ok(restored)
    }

    /// Tries the `usable` files from the newest to the oldest, and collects the corrupt ones that
    /// it skips.
    async fn start_with_fallback<'m>(
        &mut self,
        usable: &'m [SnapshotMeta],
        corrupt_files: &mut Vec<&'m SnapshotMeta>,
    ) -> Result<Restored, StartError> {
        let (oldest, newer) = usable.split_last().expect("there is a usable file");
        for meta in newer {
            let failure_slot = FailureSlot::default();
            let error = match self.start_from(meta, &failure_slot).await {
                Ok(restored) => return Ok(restored),
                // The database has not reached this checkpoint, but an older file may fit.
                Err(StartError::Database(DatabaseMismatch::TooOld { .. })) => continue,
                Err(error) => error,
            };

            // After any other error, an older file helps only if this file could not be read.
            let Some(read_failure) = failure_slot.get() else { return Err(error) };
            tracing::warn!(
                at = %meta.log_id,
                error = %Chain(&error),
                "a snapshot cannot be read; trying the one before"
            );

            // After a temporary failure, the file may be intact, so it must not be deleted.
            if matches!(read_failure, ReadFailure::Corrupt(_)) {
                corrupt_files.push(meta);
            }
        }

        // The oldest file has no fallback, so its error is final.
        self.start_from_oldest(oldest).await
    }

    /// Restores the state from the last file that is left to try, or returns the root cause of the
    /// failure.
    async fn start_from_oldest(&mut self, meta: &SnapshotMeta) -> Result<Restored, StartError> {
        let read_failure = FailureSlot::default();
        let error = match self.start_from(meta, &read_failure).await {
            Ok(restored) => return Ok(restored),
            Err(error) => error,
        };

        if let StartError::Database(DatabaseMismatch::TooOld { needed, .. }) = error {
            return Err(self.database_too_old(needed).await);
        }
        match read_failure.get() {
            // The state machine is not at fault if it cannot decode a corrupt file.
            Some(ReadFailure::Corrupt(corruption)) => Err(corruption.clone().into()),
            Some(ReadFailure::MayBeTemporary) | None => Err(error),
        }
    }

    /// Returns the error for a database that has not reached the position `needed`.
    async fn database_too_old(&mut self, needed: LogId) -> StartError {
        // If the database belongs to another server, that is the more helpful error. An empty
        // database gets no owner, because the next start may have another id.
        if self.applied != LogId::default() {
            let claimed = self.bind_owner().await;
            if let Err(error) = claimed {
                return error;
            }
        }
        DatabaseMismatch::TooOld { applied: self.applied, needed }.into()
    }

    /// Restores the state at startup from one file: a full snapshot, or a checkpoint for a state
    /// machine with its own database. If the file cannot be read, records the cause in `failure`.
    async fn start_from(
        &mut self,
        meta: &SnapshotMeta,
        failure: &FailureSlot,
    ) -> Result<Restored, StartError> {
        let began = self.parts.runtime.now();
        let mut reader = open_watched(&*self.parts.snapshots, meta, failure).await?;

        // Only a checkpoint has a `last_change`: the last entry that has changed the database.
        let head = read_head(&mut reader).await;
        let (sessions, last_change) = head.map_err(StorageError::io("reading a snapshot"))?;

        match last_change {
            // A checkpoint contains no state, only the position that the database must have.
            Some(needed) => self.check_reached(needed)?,
            // Load a snapshot if the state machine's own state is older, or is left over from an
            // earlier node id of this server.
            None => {
                let is_state_older = self.applied.index < meta.log_id.index;
                if is_state_older || self.is_of_previous_server(meta).await? {
                    self.load(meta, reader).await?;
                }
            }
        }

        // A database must belong to this server, and have no commands that the log lacks.
        self.bind_owner().await?;
        self.check_in_log(meta, last_change)?;

        // Describe what was restored. A full snapshot of a database is called a copy.
        let kind = match last_change {
            Some(_) => SnapshotKind::Checkpoint,
            None if self.is_database => SnapshotKind::Copy,
            None => SnapshotKind::State,
        };
        let elapsed = self.parts.runtime.now().saturating_duration_since(began);
        let cost = restore_cost(meta, &sessions, elapsed);
        Ok(Restored {
            snapshot: Some(meta.clone()),
            sessions,
            replayed: replay_job(meta.log_id, self.applied, self.positions),
            kind,
            cost,
            orphan: None,
            existing_data: self.existing_data,
        })
    }

    /// Returns an error if the database is older than a checkpoint requires.
    fn check_reached(&self, needed: LogId) -> Result<(), DatabaseMismatch> {
        // The database was deleted or is an old copy. The commands up to the checkpoint may be
        // compacted, so continuing would leave a silent gap in the state.
        if self.applied.index < needed.index {
            return Err(DatabaseMismatch::TooOld { applied: self.applied, needed });
        }
        Ok(())
    }

    /// Returns an error if the database has a command that the log lacks. The log has then lost
    /// entries that this server has acknowledged, and its vote could elect a leader without them.
    fn check_in_log(
        &self,
        meta: &SnapshotMeta,
        last_change: Option<LogId>,
    ) -> Result<(), DatabaseMismatch> {
        // A database that is exactly at the snapshot, or at the last change of the checkpoint, is
        // valid even if that log entry was compacted.
        let is_at_file = self.applied == last_change.unwrap_or(meta.log_id);
        if is_at_file || self.recovered.contains(self.positions.entry_id(self.applied)) {
            return Ok(());
        }

        let is_checkpoint = last_change.is_some();
        if self.is_database || is_checkpoint {
            let last = self.positions.of_id(self.recovered.last);
            return Err(DatabaseMismatch::NotInLog { applied: self.applied, last });
        }
        Ok(())
    }

    /// Returns whether this server has received `meta` from a leader or a backup, but its database
    /// still belongs to a previous id. This happens after a crash before the file was loaded. The
    /// position of such a database means nothing.
    async fn is_of_previous_server(&mut self, meta: &SnapshotMeta) -> Result<bool, StartError> {
        let base = self.positions.of_id(self.recovered.base.log_id);
        // The snapshot at index 1 is not received: each founder of a cluster writes its own.
        let is_received = meta.log_id == base && base.index > 1;
        if !is_received {
            return Ok(false);
        }

        let owner = call_machine(self.parts.state_machine.claim(self.id)).await?;
        Ok(owner != self.id)
    }

    /// Replaces the state by the content of a snapshot.
    async fn load(&mut self, meta: &SnapshotMeta, state: ByteReader) -> Result<(), StartError> {
        // A `Host` may open thousands of groups, so it names only those that may take a while.
        let SnapshotMeta { log_id, size_bytes, .. } = *meta;
        let group = Some(self.parts.group).filter(|group| *group != GroupId::default());
        if group.is_none() || size_bytes >= LARGE_SNAPSHOT_BYTES {
            let group = group.map(display);
            tracing::info!(
                group,
                "loading a snapshot of {size_bytes} bytes, up to position {log_id}"
            );
        }

        let loaded = call_machine(self.parts.state_machine.restore(meta, state)).await;
        if let Err(error) = loaded {
            // A database replaces its state atomically, so its position is still right. Any other
            // state may be half replaced, and the next file must be loaded in any case.
            self.applied = if self.is_database {
                call_machine(self.parts.state_machine.applied()).await?
            } else {
                LogId::default()
            };
            return Err(error);
        }

        self.is_database = is_database(self.parts).await?;
        self.applied = meta.log_id;
        Ok(())
    }

    /// Records this server as the owner of the database, or returns an error if another server owns
    /// it. Two servers that share a database would apply each command twice.
    async fn bind_owner(&mut self) -> Result<(), StartError> {
        let owner = call_machine(self.parts.state_machine.claim(self.id)).await?;
        if owner != self.id {
            return Err(DatabaseMismatch::OtherOwner { owner, id: self.id }.into());
        }
        Ok(())
    }
}

/// Lets the state machine fsync, and returns whether it has a durable state of its own.
async fn is_database(parts: &mut Parts) -> Result<bool, StartError> {
    let synced = call_machine(parts.state_machine.sync()).await?;
    Ok(synced != LogId::default())
}

/// Awaits a call of the state machine, and turns its error or panic into a [`StartError`].
async fn call_machine<T>(call: impl Future<Output = Result<T, BoxError>>) -> Result<T, StartError> {
    call_application(call).await.map_err(StartError::state_machine)
}

/// Returns the job that reads the entries after `snapshot` and up to `applied` from the log.
fn replay_job(snapshot: LogId, applied: LogId, positions: Positions) -> ApplyJob {
    let last = applied.max(snapshot);
    ApplyJob {
        missing: positions.entry(snapshot.index).next()..positions.entry(last.index).next(),
        entries: Vec::new(),
        memberships: Vec::new(),
        positions,
        first: snapshot.index + 1,
        last,
    }
}

/// Why a snapshot file could not be read.
enum ReadFailure {
    Corrupt(StorageError),
    MayBeTemporary,
}

/// Receives the first failure of a file. The state machine reads the file, and its own error does
/// not show whether the file or the state machine is at fault.
type FailureSlot = Arc<OnceLock<ReadFailure>>;

/// Opens a snapshot. The first failure to open or read it is recorded in `failure`.
async fn open_watched(
    store: &dyn SnapshotStore,
    meta: &SnapshotMeta,
    failure: &FailureSlot,
) -> Result<ByteReader, StorageError> {
    match store.open(meta, 0).await {
        Ok(reader) => {
            let failure = Arc::clone(failure);
            Ok(Box::pin(WatchedReader { reader, failure, position: meta.log_id }))
        }
        Err(error) => {
            let cause = match error {
                StorageError::Corrupt { .. } => ReadFailure::Corrupt(error.clone()),
                _ => ReadFailure::MayBeTemporary,
            };
            let _ = failure.set(cause);
            Err(error)
        }
    }
}

/// Records a failure to read a snapshot.
struct WatchedReader {
    reader: ByteReader,
    failure: FailureSlot,
    /// The position of the snapshot.
    position: LogId,
}

impl AsyncRead for WatchedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let read = self.reader.as_mut().poll_read(cx, into);
        if let Poll::Ready(Err(error)) = &read {
            let _ = self.failure.set(classify(error, self.position));
        }
        read
    }
}

/// Classifies an error that occurred while the snapshot at `position` was read.
fn classify(error: &io::Error, position: LogId) -> ReadFailure {
    if error.kind() != io::ErrorKind::InvalidData {
        return ReadFailure::MayBeTemporary;
    }

    if let Some(inner) = error.get_ref()
        && let Some(storage_error) = inner.downcast_ref::<StorageError>()
    {
        return ReadFailure::Corrupt(storage_error.clone());
    }
    ReadFailure::Corrupt(StorageError::Corrupt {
        location: format!("the snapshot of {position}"),
        offset: 0,
        reason: Chain(error).to_string(),
    })
}

/// The size from which a group of a `Host` logs that it loads a snapshot.
const LARGE_SNAPSHOT_BYTES: u64 = 1 << 20;
