//! Data directories of stopped servers.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{RecoveryError, StoppedLog, StoppedServer};
use crate::runtime::{OsFiles, Owner};
use crate::storage::{
    DataDir, LOG, REPLACED, SNAPSHOTS, StorageError, lock_directory, open_for_tool,
};

/// Opens the [data directory](crate::Builder::data_dir) of a server that is not running. Repairs an
/// incomplete last write, as a start of the server would. If an administrator calls this, new files
/// belong to the owner of the directory.
///
/// # Errors
///
/// Returns [`StorageError::Busy`] if the server is running, and [`RecoveryError::SeveralGroups`] if
/// it is a host. See [`RecoveryError`] for the other errors.
pub async fn open(data_dir: impl AsRef<Path>) -> Result<StoppedServer, RecoveryError> {
    let data_dir = data_dir.as_ref();
    if !data_dir.join(LOG).is_dir() {
        // Opening the directory would create it.
        return Err(RecoveryError::Uninitialized);
    }
    if has_groups(data_dir)? {
        return Err(RecoveryError::SeveralGroups);
    }
    let (log, snapshots) = open_for_tool(data_dir).await?;
    StoppedServer::read(StoppedLog::Files(Box::new(log)), Arc::new(snapshots)).await
}

/// Returns whether this is the data directory of a host. All groups share its log, which therefore
/// has another format version. Changes nothing.
pub(crate) fn has_groups(data_dir: &Path) -> Result<bool, StorageError> {
    let log = data_dir.join(LOG);
    if !log.is_dir() {
        return Ok(false);
    }
    let is_shared = |path: PathBuf| {
        let mut start = [0; SHARED.len()];
        // A file that is too short was never used.
        File::open(path).map(|mut file| file.read_exact(&mut start).is_ok() && start == *SHARED)
    };
    let search = || {
        for entry in fs::read_dir(log)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "seg") && is_shared(path)? {
                return Ok(true);
            }
        }
        Ok(false)
    };
    search().map_err(StorageError::io("reading the version of the log"))
}

/// Moves the data of a stopped server to a new directory inside the data directory, and returns
/// that directory. The server can then join any cluster under a new id, or form one. The old data
/// that [`join_again`](super::join_again()) has kept moves, too.
///
/// # Errors
///
/// Returns [`StorageError::Busy`] if the server is running. See [`RecoveryError`] for the other
/// errors.
pub async fn move_aside(data_dir: impl AsRef<Path>) -> Result<PathBuf, RecoveryError> {
    let data_dir = data_dir.as_ref();
    let directory = DataDir::new(data_dir, |path| Ok(Arc::new(OsFiles::new(path)?) as _))?;
    directory.finish_moves().await?;
    let stores: Vec<&str> =
        [LOG, SNAPSHOTS].into_iter().filter(|name| data_dir.join(name).is_dir()).collect();
    let mut existing = stores.clone();
    existing.extend(directory.has_old_data().await?.then_some(REPLACED));
    if existing.is_empty() {
        return Err(RecoveryError::Uninitialized);
    }
    for name in stores {
        let files = OsFiles::new(data_dir.join(name)).and_then(OsFiles::keep_owner);
        let files = files.map_err(StorageError::io("opening the old data"))?;
        lock_directory(&files, "locking the old data").await?;
    }
    let mut all = (1..).map(|number| data_dir.join(format!("old-{number}")));
    let old = all.find(|old| !old.exists()).expect("there is always a free number");
    let move_all = || {
        fs::create_dir(&old)?;
        Owner::of(data_dir)?.give(&old)?;
        existing.iter().try_for_each(|name| fs::rename(data_dir.join(name), old.join(name)))
    };
    move_all().map_err(StorageError::io("moving the old data"))?;
    Ok(old)
}

/// The beginning of each segment of a log that several groups share: the marker and the version.
const SHARED: &[u8; 12] = b"kontiki\0\x02\0\0\0";

#[cfg(test)]
#[cfg(all(unix, feature = "backup"))]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, chown};
    use std::time::SystemTime;

    use futures::io::Cursor;

    use super::*;
    use crate::backup::{RestoreError, archive};
    use crate::common::id::{ClusterId, LogId};
    use crate::membership::{Member, Membership};
    use crate::recovery::restore_directory;
    use crate::runtime::sim::Sim;
    use crate::storage::SnapshotMeta;

    /// Returns the owners of a directory and of everything in it.
    fn owners(path: &Path) -> Vec<u32> {
        let mut all = vec![path.metadata().unwrap().uid()];
        if path.is_dir() {
            let entries = fs::read_dir(path).unwrap();
            all.extend(entries.flat_map(|entry| owners(&entry.unwrap().path())));
        }
        all
    }

    async fn backup() -> Vec<u8> {
        let system = Membership::first([Member::voter(1.into(), "a1")]).encode();
        let log_id = LogId { term: 2, index: 9 };
        let meta = SnapshotMeta { log_id, system, size_bytes: 8 };
        let mut backup = Cursor::new(Vec::new());
        let state = Box::pin(Cursor::new([0; 8]));
        archive::write(&meta, state, SystemTime::UNIX_EPOCH, &mut backup).await.unwrap();
        backup.into_inner()
    }

    /// The tool runs as root, and the server as another user. Without the rights of root, this test
    /// only checks that the operations succeed.
    #[test]
    fn new_files_belong_to_the_owner_of_the_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let _ = chown(data, Some(12_345), Some(12_345));
        let owner = data.metadata().unwrap().uid();
        let check = |count, operation| {
            let owners = owners(data);
            assert!(owners.len() >= count, "{operation}: {owners:?}");
            assert!(owners.iter().all(|found| *found == owner), "{operation}: {owners:?}");
        };
        futures::executor::block_on(async {
            let runtime = Sim::new(1).process(1);
            let backup = Box::pin(Cursor::new(backup().await));
            restore_directory(backup, &*runtime, data).await.unwrap();
            check(8, "restore");
            let server = open(data).await.unwrap();
            server.recover(ClusterId::from_random(1, 2)).await.unwrap();
            check(8, "recover");
            move_aside(data).await.unwrap();
            check(9, "move_aside");
        });
    }
    /// The tools for a single group must not change the data of many.
    #[test]
    fn data_of_a_host_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        fs::create_dir(data.join(LOG)).unwrap();
        let segment = data.join(LOG).join("log-00000000000000000001.seg");
        fs::write(&segment, [&SHARED[..], &[7; 100]].concat()).unwrap();
        futures::executor::block_on(async {
            assert!(matches!(open(data).await.err(), Some(RecoveryError::SeveralGroups)));
            let backup = Box::pin(Cursor::new(backup().await));
            let restored = restore_directory(backup, &*Sim::new(1).process(1), data).await;
            assert!(matches!(restored, Err(RestoreError::NotEmpty)), "{restored:?}");
        });
        let files: Vec<_> = fs::read_dir(data.join(LOG)).unwrap().collect();
        assert_eq!((files.len(), fs::read(segment).unwrap().len()), (1, 112));
        assert!(!data.join(SNAPSHOTS).exists());
    }
}
