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
    DataDir, FileLogStore, FileStoreConfig, LOG, LogStore as _, REPLACED, Recovered, SNAPSHOTS,
    StorageError, lock_directory,
};

/// Prepares a stopped server or host that [the leader has removed](crate::Removed::by_autopilot) to
/// join its cluster again, under a new id. Then start it as usual.
///
/// The call moves the log and the snapshots to the folder `replaced` in the
/// [data directory](crate::Builder::data_dir). While this folder exists, the server never forms a
/// cluster, and looks for its old one at the addresses of its list and of its old membership. It
/// deletes the folder when it is a voter of that cluster again, or has caught up as a permanent
/// learner. **Start it with a builder that has this directory**:
/// [`Raft::start`](crate::Raft::start) does not know the folder.
///
/// After a crash, the next start or call completes the move. If the server is removed again before
/// it votes, another call deletes the unfinished new data. On a host, it renames the earlier folder
/// to `old-N` instead, because the new replicas of its groups may have voted.
///
/// ```no_run
/// # async fn example(raft: kontiki::Raft) -> Result<(), kontiki::Error> {
/// if raft.status().removed.is_some_and(|removed| removed.by_autopilot) {
///     raft.shutdown().await?;
///     kontiki::recovery::join_again("/var/lib/flags").await?;
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// Returns [`StorageError::Busy`] if the server is running, [`RecoveryError::Kept`] if it has
/// reported a loss of data, and [`RecoveryError::Uninitialized`] if the directory has no log of a
/// member. The data is unchanged in these cases, and if a log is damaged.
///
/// A state machine that is still writing or reading a snapshot keeps the directory busy after the
/// [shutdown](crate::Raft::shutdown). Repeat the call then, as in
/// [the guide](crate::guide::lost_disks).
pub async fn join_again(data_dir: impl AsRef<Path>) -> Result<(), RecoveryError> {
    let open = |path: &Path| Ok(Arc::new(OsFiles::new(path)?.keep_owner()?) as Arc<dyn Files>);
    prepare(&DataDir::new(data_dir.as_ref(), open)?).await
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
    prepare(&directory).await
}

/// Returns the cluster of the old data, if there is any.
pub(crate) async fn former_cluster(directory: &DataDir) -> Result<Option<Cluster>, StorageError> {
    if !directory.has_old_data().await? {
        return Ok(None);
    }
    let stored = StoredLog::read(directory.files(Path::new(REPLACED).join(LOG))?).await?;
    Ok(stored.map(|stored| stored.cluster))
}

/// Locks the existing stores until the result is dropped. Otherwise, a supervisor could start the
/// server, and its stores would move while it writes to them.
pub(super) async fn lock_stores(directory: &DataDir) -> Result<Vec<Arc<dyn Files>>, StorageError> {
    let mut locks = Vec::new();
    for store in [LOG, SNAPSHOTS] {
        if directory.has(store).await? {
            let files = directory.files(store)?;
            lock_directory(&*files, "locking the old data").await?;
            locks.push(files);
        }
    }
    if cfg!(windows) {
        // A directory with an open file cannot be moved there.
        locks.clear();
    }
    Ok(locks)
}

async fn prepare(directory: &DataDir) -> Result<(), RecoveryError> {
    if directory.is_kept().await? {
        return Err(RecoveryError::Kept);
    }
    directory.finish_moves().await?;
    let former = former_cluster(directory).await?;
    if !directory.has(LOG).await? {
        return former.map(drop).ok_or(RecoveryError::Uninitialized);
    }
    let current = StoredLog::read(directory.files(LOG)?).await?;
    let _locks = lock_stores(directory).await?;
    let Some(current) = current else {
        // Snapshots without a log may be all that is left.
        return former.map(drop).ok_or(RecoveryError::Uninitialized);
    };
    let is_same_group = former.is_some_and(|old| old.id == current.cluster.id) && !current.is_host;
    match is_same_group {
        true if !current.has_caught_up => return Ok(directory.discard_stores().await?),
        true => directory.delete_old_data().await?,
        false if directory.has(REPLACED).await? => directory.archive_old_data().await?,
        false => {}
    }
    Ok(directory.replace_stores().await?)
}

/// What a log says about its server.
struct StoredLog {
    /// The membership is the last one in the log, which may not be committed.
    cluster: Cluster,
    /// Whether the log contains the last step of its server's joining, or its removal, and
    /// therefore all commands that were committed before.
    has_caught_up: bool,
    is_host: bool,
}

impl StoredLog {
    /// Returns `None` if the server was never part of a cluster.
    async fn read(files: Arc<dyn Files>) -> Result<Option<Self>, StorageError> {
        if files.list().await.map_err(StorageError::io("listing the log"))?.is_empty() {
            // Opening it would create a log.
            return Ok(None);
        }
        let location = format!("{files:?}");
        let (mut recovered, is_host) = recover(files).await?;
        format_0::convert(&mut recovered);
        let Some(identity) = recovered.identity.filter(|known| !known.cluster.is_nil()) else {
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

/// Reads the log of a single group, or that of the catalog of a host. Returns whether it is a host.
async fn recover(files: Arc<dyn Files>) -> Result<(Recovered, bool), StorageError> {
    match FileLogStore::open(Arc::clone(&files), FileStoreConfig::default()).await {
        Ok(mut log) => Ok((log.recover().await?, false)),
        #[cfg(feature = "typed")]
        Err(StorageError::DataOfHost) => Ok((SharedLog::read(files, LogKey::CATALOG).await?, true)),
        Err(error) => Err(error),
    }
}
