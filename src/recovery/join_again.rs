//! Lets a removed server join its cluster again, without giving up its old data.

use std::path::Path;
use std::sync::Arc;

use super::RecoveryError;
use crate::core::membership_at;
use crate::format_0;
use crate::membership::Cluster;
use crate::runtime::{Files, OsFiles, Runtime};
#[cfg(feature = "typed")]
use crate::storage::shared::{LogKey, SharedLog};
use crate::storage::{
    DataDir, FileLogStore, FileStoreConfig, LOG, LogStore as _, REPLACED, Recovered, StorageError,
};

/// Prepares a stopped server or `Host` that [the leader has removed](crate::Removed::by_autopilot)
/// to join its cluster again, under a new id. Then start it as usual.
///
/// The call moves the log and the snapshots to the subdirectory `replaced` of the [data
/// directory](crate::Builder::data_dir). While `replaced` exists, the server never forms a cluster,
/// and looks for its old cluster at the configured addresses and those of its old membership. It
/// deletes `replaced` when it is a voter of that cluster again, or has caught up as a permanent
/// learner. **Start it with a builder that has this data directory**:
/// [`Raft::start`](crate::Raft::start) does not look for `replaced`.
///
/// The disk must have space for both copies while `replaced` exists. A `Host` deletes it only when
/// all groups have their replicas. The call does not move custom stores, so empty them yourself.
///
/// After a crash, the next start or call completes the move. If the server is removed again before
/// it votes, another call deletes the unfinished new data. On a `Host`, the call renames the
/// earlier `replaced` to `old-N` instead, because the new replicas of its groups may have voted.
///
/// If the other servers are lost in the meantime, move `log` and `snapshots` from `replaced` to an
/// empty directory, and [recover](crate::guide::quorum_loss) the cluster from that directory.
///
/// # Example
///
/// A server that was replaced, or removed by autopilot, learns of its removal when it starts with
/// its old data and the cluster has a leader. This loop lets it rejoin as a new member:
///
/// ```no_run
/// use std::time::Duration;
///
/// use kontiki::recovery::{self, RecoveryError};
/// use kontiki::storage::StorageError;
/// use kontiki::{Error, Raft, Status};
///
/// async fn run(
///     start: impl AsyncFn() -> Result<Raft, Error>,
///     sleep: impl AsyncFn(Duration),
/// ) -> Result<(), Error> {
///     // A server that an operator has removed stays out.
///     let is_replaced = |status: &Status| status.removed.is_some_and(|it| it.by_autopilot);
///     loop {
///         let raft = start().await?;
///         raft.wait_until(Duration::MAX, is_replaced).await?;
///         raft.shutdown().await?;
///         while let Err(error) = recovery::join_again("/var/lib/flags").await {
///             // A snapshot that takes longer than the shutdown still uses the stores.
///             let RecoveryError::Storage(StorageError::Busy { .. }) = error else {
///                 return Err(error.into());
///             };
///             sleep(Duration::from_secs(1)).await;
///         }
///     }
/// }
/// ```
///
/// # With a database
///
/// The loop also works if the state is in a [database](crate::guide::sqlite), even on a different
/// disk than the log. **`replaced` contains no copy of the database**, and the database is
/// overwritten before the server becomes a voter. From then on, the old log is useless. For
/// disaster recovery, use the data directory itself, with its new log.
///
/// If only the log's disk is mounted late, the server may already have joined with a new id and
/// overwritten the database. After the restart, the log then belongs to the old id, and the
/// database to the new id. The starting node therefore asks the other servers, for at most five
/// election timeouts, whether the old id was removed. If so, the node only reports the removal: it
/// does not vote, serve requests or use the database. If no server confirms the removal, the start
/// fails, and the supervisor must retry it.
///
/// A `Host` calls `HostBuilder::on_deleted` for its old replicas before it deletes `replaced`, so
/// that you can delete their databases.
///
/// # Errors
///
/// Returns [`StorageError::Busy`] if the server is running, [`RecoveryError::Kept`] if it has
/// reported data loss, and [`RecoveryError::Uninitialized`] if the directory has no log of a
/// member. The data is unchanged in these cases, and if a log is corrupt.
///
/// A state machine that is still writing or reading a snapshot keeps the directory busy after the
/// [shutdown](crate::Raft::shutdown). Repeat the call then, as in the example.
pub async fn join_again(data_dir: impl AsRef<Path>) -> Result<(), RecoveryError> {
    let open = |path: &Path| Ok(Arc::new(OsFiles::new(path)?.keep_owner()?) as Arc<dyn Files>);
    prepare_rejoin(&DataDir::new(data_dir.as_ref(), open)?).await
}

/// Like [`join_again`], for a [directory of a runtime](Runtime::directory), such as that of a
/// simulated process.
///
/// # Errors
///
/// See [`join_again`].
pub async fn join_again_on(
    runtime: Arc<dyn Runtime>,
    data_dir: impl AsRef<Path>,
) -> Result<(), RecoveryError> {
    let directory = DataDir::new(data_dir.as_ref(), move |path| runtime.directory(path))?;
    directory.system().map_err(StorageError::io("moving the old data"))?;
    prepare_rejoin(&directory).await
}

/// Returns the cluster that the log in [`REPLACED`] belongs to, if there is such a log.
pub(crate) async fn former_cluster(directory: &DataDir) -> Result<Option<Cluster>, StorageError> {
    if !directory.has_old_data().await? {
        return Ok(None);
    }
    let stored = LogSummary::read(directory.files(Path::new(REPLACED).join(LOG))?).await?;
    Ok(stored.map(|stored| stored.cluster))
}

/// Moves the log and the snapshots of a removed server to the subdirectory [`REPLACED`], so that
/// the server starts empty and can rejoin under a new id.
async fn prepare_rejoin(directory: &DataDir) -> Result<(), RecoveryError> {
    // A server that has detected data loss may have the only copy of a committed command, and
    // rejoining would eventually delete that copy.
    if directory.is_protected().await? {
        return Err(RecoveryError::Kept);
    }

    // Complete a move that a crash has interrupted.
    directory.finish_moves().await?;

    // Having no log to move is a success only if an earlier call has moved it.
    let old_cluster = former_cluster(directory).await?;
    let nothing_to_move =
        if old_cluster.is_some() { Ok(()) } else { Err(RecoveryError::Uninitialized) };
    if !directory.has(LOG).await? {
        return nothing_to_move;
    }

    let current_log = LogSummary::read(directory.files(LOG)?).await?;
    let _locks = directory.lock_stores().await?;
    let Some(current_log) = current_log else {
        // The log belongs to no cluster. Change nothing: the snapshots may be the only data left.
        return nothing_to_move;
    };

    clear_stores(directory, &current_log, old_cluster).await
}

/// Moves the locked stores of a removed server to [`REPLACED`], or discards them, without losing
/// the last copy of a command.
///
/// If the server has rejoined before, that subdirectory may still hold the stores of its previous
/// id (the old data), which belong to `old_cluster`.
async fn clear_stores(
    directory: &DataDir,
    current_log: &LogSummary,
    old_cluster: Option<Cluster>,
) -> Result<(), RecoveryError> {
    let is_same_cluster = old_cluster.is_some_and(|cluster| cluster.id == current_log.cluster.id);
    if is_same_cluster && !current_log.is_host {
        if !current_log.has_caught_up {
            // The server was removed again before it caught up. The old data may be the last copy
            // of some commands, so keep it, and discard the current stores instead.
            directory.discard_stores().await?;
            return Ok(());
        }
        // The current log has caught up, so it supersedes the old data.
        directory.delete_old_data().await?;
    } else if directory.has(REPLACED).await? {
        // Nothing proves that the old data is superseded, so keep it under another name. It is from
        // another cluster, or this is a multi-group server (`Host`), for which `has_caught_up` does
        // not cover each group.
        directory.archive_old_data().await?;
    }

    directory.move_stores_aside().await?;
    Ok(())
}

/// What the log of a stopped server records about its cluster and its own membership.
struct LogSummary {
    /// The cluster id, and the last membership in the log, which may not be committed.
    cluster: Cluster,
    /// Whether the log contains the membership change that gave this server its final role, or
    /// removed it. The server then has all commands that were committed before that change.
    has_caught_up: bool,
    is_host: bool,
}

impl LogSummary {
    /// Reads the log in `files`. Returns `None` if the server was never part of a cluster.
    async fn read(files: Arc<dyn Files>) -> Result<Option<Self>, StorageError> {
        let listed = files.list().await.map_err(StorageError::io("listing the log"))?;
        if listed.is_empty() {
            // Opening a store in an empty directory would create a log.
            return Ok(None);
        }

        let location = format!("{files:?}");
        let RecoveredLog { mut recovered, is_host } = recover(files).await?;
        format_0::convert(&mut recovered);
        let Some(identity) = recovered.identity.filter(|stored| !stored.cluster.is_nil()) else {
            return Ok(None);
        };

        let corrupt = |reason| StorageError::Corrupt { location, offset: 0, reason };
        let membership = membership_at(&recovered, u64::MAX).map_err(corrupt)?;
        let has_caught_up =
            membership.has_final_role(identity.node) || membership.removal(identity.node).is_some();
        let cluster = Cluster { id: identity.cluster, membership };
        Ok(Some(Self { cluster, has_caught_up, is_host }))
    }
}

struct RecoveredLog {
    recovered: Recovered,
    /// Whether the log belongs to a `Host`, which runs several Raft groups.
    is_host: bool,
}

/// Reads the log of a single group or, on a `Host`, the log of the catalog group.
async fn recover(files: Arc<dyn Files>) -> Result<RecoveredLog, StorageError> {
    match FileLogStore::open(Arc::clone(&files), FileStoreConfig::default()).await {
        Ok(mut log) => Ok(RecoveredLog { recovered: log.recover().await?, is_host: false }),
        #[cfg(feature = "typed")]
        Err(StorageError::DataOfHost) => {
            let recovered = SharedLog::read(files, LogKey::CATALOG).await?;
            Ok(RecoveredLog { recovered, is_host: true })
        }
        Err(error) => Err(error),
    }
}
