//! The stores of a node: those of the application, and files or memory for the others.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::config::ConfigError;
use crate::driver::ServerEnv;
use crate::recovery::former_cluster;
use crate::results::operations::StartError;
use crate::runtime::{Files, Runtime};
use crate::storage::{
    DataDir, FileLogStore, FileSnapshotStore, FileStoreConfig, LOG, LogStore, MemoryLogStore,
    MemorySnapshotStore, SNAPSHOTS, SnapshotStore, StorageError,
};

/// The stores that a [`Builder`](super::builder::Builder) was told to use.
#[derive(Default)]
pub(super) struct StoreOptions {
    /// The application's own log.
    pub(super) log: Option<Box<dyn LogStore>>,
    /// The application's own snapshots.
    pub(super) snapshots: Option<Arc<dyn SnapshotStore>>,
    /// Where the other stores are.
    pub(super) location: Option<Location>,
    pub(super) file_config: Option<FileStoreConfig>,
    pub(super) mount: MountChecks,
    /// Set by a `Host`, which has opened both stores.
    pub(super) server: Option<ServerEnv>,
}

/// How a start proves that the volume of the data directory is mounted.
#[derive(Default)]
pub(crate) struct MountChecks {
    pub(crate) requires_mount: bool,
    pub(crate) marker: Option<PathBuf>,
}

impl MountChecks {
    /// Returns an error if a check is requested although there is no data directory.
    pub(crate) fn check_unused(&self) -> Result<(), ConfigError> {
        let rule = match self {
            Self { requires_mount: true, .. } => "must be set for require_mount",
            Self { marker: Some(_), .. } => "must be set for require_marker_file",
            _ => return Ok(()),
        };
        Err(ConfigError { field: "data_dir", rule })
    }
}

/// Where a server stores its data.
pub(crate) enum Location {
    Directory(PathBuf),
    Memory,
}

impl StoreOptions {
    /// Returns a warning for each setting without an effect.
    pub(super) fn ignored(&self) -> Vec<String> {
        let mut ignored = Vec::new();
        let has_both_stores = self.log.is_some() && self.snapshots.is_some();
        if has_both_stores && let Some(location) = &self.location {
            let method = match location {
                Location::Directory(_) => "data_dir",
                Location::Memory => "in_memory",
            };
            let used = "log_store and snapshot_store contain all data";
            ignored.push(format!("Builder::{method} is ignored: {used}"));
        }

        let log_without_files = match (&self.log, &self.location) {
            (Some(_), _) => Some("log_store"),
            (None, Some(Location::Memory)) => Some("memory"),
            _ => None,
        };
        if self.file_config.is_some()
            && let Some(log) = log_without_files
        {
            ignored.push(format!("Builder::store_config is ignored: the log is in {log}"));
        }
        ignored
    }

    /// Examines the data directory, before the stores are opened.
    pub(super) async fn server_env(
        &mut self,
        runtime: &Arc<dyn Runtime>,
    ) -> Result<ServerEnv, StartError> {
        let Some(Location::Directory(path)) = &self.location else {
            self.mount.check_unused()?;
            return Ok(self.server.take().unwrap_or_default());
        };

        let has_store = self.log.is_none() || self.snapshots.is_none();
        // Inspect the directory in any case, because the application's own stores may be in it.
        let server = inspect_data_dir(runtime, path, &self.mount).await?;
        Ok(ServerEnv { path: has_store.then(|| path.clone()), ..server })
    }

    /// Opens the stores that the application does not provide, and returns both. If they are in
    /// use, waits for a node that may be stopping.
    pub(super) async fn open(
        mut self,
        runtime: &dyn Runtime,
    ) -> Result<(Box<dyn LogStore>, Arc<dyn SnapshotStore>), StartError> {
        match self.location.take() {
            Some(Location::Directory(path)) => self.open_files(runtime, &path).await?,
            Some(Location::Memory) => {
                self.log.get_or_insert_with(|| Box::new(MemoryLogStore::new()));
                self.snapshots.get_or_insert_with(|| Arc::new(MemorySnapshotStore::new()));
            }
            None => {}
        }

        match (self.log, self.snapshots) {
            (Some(log), Some(snapshots)) => Ok((log, snapshots)),
            _ => Err(ConfigError { field: "data_dir", rule: "must be set" }.into()),
        }
    }

    /// Opens the missing stores in a directory.
    async fn open_files(&mut self, runtime: &dyn Runtime, path: &Path) -> Result<(), StartError> {
        let config = self.file_config.unwrap_or_default();
        let has_log = self.log.is_some();
        let has_snapshots = self.snapshots.is_some();

        let files = |name| subdirectory(runtime, path, name);
        let open = || async move {
            let log = match has_log {
                true => None,
                false => Some(FileLogStore::open(files(LOG)?, config).await?),
            };
            let snapshots = match has_snapshots {
                true => None,
                false => Some(FileSnapshotStore::open(files(SNAPSHOTS)?).await?),
            };
            Ok((log, snapshots))
        };
        let (log, snapshots) = retry_while_busy(runtime, path, open).await?;

        if let Some(log) = log {
            self.log = Some(match &snapshots {
                Some(snapshots) => Box::new(log.with_snapshots(snapshots)),
                None => Box::new(log),
            });
        }
        if let Some(snapshots) = snapshots {
            self.snapshots = Some(Arc::new(snapshots));
        }
        Ok(())
    }
}

/// Opens the stores in the data directory `path` with `open`. If they are in use, waits for a node
/// or a `Host` that may be stopping.
pub(crate) async fn retry_while_busy<T, F: Future<Output = Result<T, StorageError>>>(
    runtime: &dyn Runtime,
    path: &Path,
    open: impl Fn() -> F,
) -> Result<T, StartError> {
    let deadline = runtime.now() + STOP_TIMEOUT;
    loop {
        match open().await {
            Ok(stores) => return Ok(stores),
            Err(StorageError::Busy { .. }) if runtime.now() < deadline => {}
            Err(source) => {
                return Err(StartError::DataDir { path: path.into(), source }.with_advice());
            }
        }
        runtime.timer(runtime.now() + STOP_CHECK_INTERVAL).await;
    }
}

/// Opens the subdirectory `name` of the data directory `path`.
pub(crate) fn subdirectory(
    runtime: &dyn Runtime,
    path: &Path,
    name: &str,
) -> Result<Arc<dyn Files>, StorageError> {
    runtime.directory(&path.join(name)).map_err(StorageError::io("opening the data directory"))
}

/// Checks the mount, completes an interrupted move, and reads the cluster of the old data.
pub(crate) async fn inspect_data_dir(
    runtime: &Arc<dyn Runtime>,
    path: &Path,
    mount: &MountChecks,
) -> Result<ServerEnv, StartError> {
    if let Some(marker) = &mount.marker
        && !DataDir::may_be_marker(path, marker)
    {
        let rule =
            "must name a file that is not `keep` or `new-cluster`, and not in `log` or `snapshots`";
        return Err(ConfigError { field: "require_marker_file", rule }.into());
    }

    let server = read_server_env(Arc::clone(runtime), path, mount).await;
    server.map_err(|source| StartError::DataDir { path: path.to_owned(), source })
}

/// Checks the data directory before the stores are opened, and returns what the node must know
/// about it. This is the I/O of [`inspect_data_dir`].
async fn read_server_env(
    runtime: Arc<dyn Runtime>,
    path: &Path,
    mount: &MountChecks,
) -> Result<ServerEnv, StorageError> {
    // Check that the volume is mounted before anything is written to it.
    let directory = DataDir::new(path, move |dir_path| runtime.directory(dir_path))?;
    if mount.requires_mount {
        directory.check_mount().await?;
    }
    if let Some(marker) = &mount.marker {
        directory.check_marker(marker).await?;
    }

    // A crash may have interrupted moving old data aside or deleting it, so complete that.
    directory.finish_moves().await?;

    // A server that rejoins under a new id has moved its old data aside, and may join only the
    // cluster of that data. If the data is unreadable, pass the error on to the node.
    let had_old_data = directory.has_old_data().await?;
    let (old_cluster, old_data_error) = match former_cluster(&directory).await {
        Ok(old_cluster) => (old_cluster.map(Box::new), None),
        Err(error) => (None, Some(error)),
    };

    Ok(ServerEnv {
        path: Some(directory.path().to_owned()),
        data_dir: Some(Arc::new(directory)),
        old_cluster,
        old_data_error,
        had_old_data: Some(had_old_data),
        ..ServerEnv::default()
    })
}

/// The time that a node or a `Host` may need to stop. The documentation of
/// [`Builder::start`](super::builder::Builder::start) contains it.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_name_the_stores_that_are_used() {
        let mut options = StoreOptions {
            location: Some(Location::Directory("data".into())),
            file_config: Some(FileStoreConfig::default()),
            ..StoreOptions::default()
        };
        assert_eq!(options.ignored(), [""; 0]);
        options.snapshots = Some(Arc::new(MemorySnapshotStore::new()));
        assert_eq!(options.ignored(), [""; 0]);
        options.log = Some(Box::new(MemoryLogStore::new()));
        let expected = [
            "Builder::data_dir is ignored: log_store and snapshot_store contain all data",
            "Builder::store_config is ignored: the log is in log_store",
        ];
        assert_eq!(options.ignored(), expected);
    }
}
