//! Data directories of stopped servers.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{RecoveryError, StoppedLog, StoppedServer};
use crate::runtime::{FileOp, Files, OsFiles};
use crate::storage::{DataDir, LOG, PERMIT, SNAPSHOTS, StorageError, open_for_tool};

/// Opens the [data directory](crate::Builder::data_dir) of a server that is not running. Repairs an
/// incomplete last write, as a start of the server would. If an administrator calls this, new files
/// belong to the owner of the directory.
///
/// # Errors
///
/// Returns [`StorageError::Busy`] if the server is running, and [`RecoveryError::SeveralGroups`] if
/// it is a `Host`. See [`RecoveryError`] for the other errors.
pub async fn open(data_dir: impl AsRef<Path>) -> Result<StoppedServer, RecoveryError> {
    let data_dir = data_dir.as_ref();
    if !data_dir.join(LOG).is_dir() {
        // Opening the directory would create it.
        return Err(RecoveryError::Uninitialized);
    }
    // All groups of a `Host` share one log, which the functions for a single group must not change.
    if has_groups(data_dir)? {
        return Err(RecoveryError::SeveralGroups);
    }

    let (log, snapshots) = open_for_tool(data_dir).await?;
    StoppedServer::read(StoppedLog::Files(Box::new(log)), Arc::new(snapshots)).await
}

/// Returns whether this is the data directory of a `Host`. All groups share its log, which
/// therefore has another format version. Changes nothing.
pub(crate) fn has_groups(data_dir: &Path) -> Result<bool, StorageError> {
    let log = data_dir.join(LOG);
    if !log.is_dir() {
        return Ok(false);
    }
    has_shared_segment(&log).map_err(StorageError::io("reading the version of the log"))
}

/// Returns whether a segment in the directory `log` has the header of a shared log.
fn has_shared_segment(log: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(log)? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "seg") {
            continue;
        }

        // A segment that is shorter than its header has never held an entry.
        let mut header = [0; SHARED_LOG_HEADER.len()];
        let read = File::open(path)?.read_exact(&mut header);
        if read.is_ok() && header == *SHARED_LOG_HEADER {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Moves the data of a stopped server to a new directory inside the data directory, and returns
/// that directory. The server can then join any cluster under a new id, or form one. The old data
/// that [`join_again`](super::join_again()) has kept moves, too. A
/// [permit](crate::guide::new_cluster#the-permit) is deleted.
///
/// After a crash, the next call or the next start of the server completes the move.
///
/// # Errors
///
/// Returns [`StorageError::Busy`] if the server is running. See [`RecoveryError`] for the other
/// errors.
pub async fn move_aside(data_dir: impl AsRef<Path>) -> Result<PathBuf, RecoveryError> {
    let open = |path: &Path| Ok(Arc::new(OsFiles::new(path)?.keep_owner()?) as Arc<dyn Files>);
    archive(&DataDir::new(data_dir.as_ref(), open)?).await
}

async fn archive(directory: &DataDir) -> Result<PathBuf, RecoveryError> {
    let is_interrupted = directory.is_archiving().await?;
    // `archive_all` below completes an interrupted call, and returns its directory. If
    // `finish_moves` did that, this call would find no data, and fail.
    if !is_interrupted {
        directory.finish_moves().await?;
    }

    let has_stores = directory.has(LOG).await? || directory.has(SNAPSHOTS).await?;
    if !is_interrupted && !has_stores && !directory.has_old_data().await? {
        return Err(RecoveryError::Uninitialized);
    }

    let _locks = directory.lock_stores().await?;
    // A forgotten permit would let the empty server form a cluster.
    if directory.has(PERMIT).await? {
        let remove = vec![FileOp::Remove { name: PERMIT.to_owned() }, FileOp::SyncDir];
        directory.files("")?.run(remove).await.map_err(StorageError::io("deleting the permit"))?;
    }
    Ok(directory.archive_all().await?)
}

/// The magic bytes and the format version that begin each segment of a `Host`'s shared log.
const SHARED_LOG_HEADER: &[u8; 12] = b"kontiki\0\x02\0\0\0";

#[cfg(test)]
#[cfg(all(unix, feature = "backup"))]
mod tests {
    use std::future::poll_fn;
    use std::os::unix::fs::{MetadataExt as _, chown};
    use std::pin::pin;
    use std::sync::Mutex;
    use std::time::SystemTime;

    use futures::io::Cursor;

    use super::*;
    use crate::backup::{RestoreError, archive};
    use crate::common::id::{ClusterId, LogId};
    use crate::common::lock::lock;
    use crate::membership::{Member, Membership};
    use crate::recovery::{open_stores, restore};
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

    /// The CLI runs as root, and the server as another user. Without the rights of root, this test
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
            let (log, snapshots) = open_stores(data).await.unwrap();
            restore(backup, &*runtime, log, snapshots).await.unwrap();
            check(8, "restore");
            let server = open(data).await.unwrap();
            server.recover(ClusterId::from_random(1, 2)).await.unwrap();
            check(8, "recover");
            move_aside(data).await.unwrap();
            check(9, "move_aside");
        });
    }

    /// A crash has happened after the snapshots moved to the staging directory, but before the log
    /// did.
    #[test]
    fn interrupted_move_is_completed_in_one_folder() {
        for is_start in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let data = directory.path();
            fs::create_dir_all(data.join("old.moving").join(SNAPSHOTS)).unwrap();
            fs::create_dir(data.join(LOG)).unwrap();
            futures::executor::block_on(async {
                match is_start {
                    true => data_dir(data, |_| {}).finish_moves().await.unwrap(),
                    false => assert_eq!(move_aside(data).await.unwrap(), data.join("old-1")),
                }
            });
            assert_eq!(fs::read_dir(data).unwrap().count(), 1);
            assert!([LOG, SNAPSHOTS].iter().all(|name| data.join("old-1").join(name).is_dir()));
        }
    }

    /// Another process has moved the snapshots, and is about to move the log.
    #[test]
    fn move_of_a_running_process_is_not_completed() {
        for staging in ["old.moving", "replaced.discarding", "replaced.moving"] {
            let directory = tempfile::tempdir().unwrap();
            let data = directory.path();
            fs::create_dir(data.join(LOG)).unwrap();
            futures::executor::block_on(async {
                let other = OsFiles::new(data.join(staging).join(SNAPSHOTS)).unwrap();
                other.lock().await.unwrap();
                let errors = [
                    data_dir(data, |_| {}).finish_moves().await.unwrap_err().into(),
                    move_aside(data).await.unwrap_err(),
                    crate::recovery::join_again(data).await.unwrap_err(),
                ];
                for error in errors {
                    assert!(matches!(error, RecoveryError::Storage(StorageError::Busy { .. })));
                }
            });
            assert!(data.join(LOG).is_dir());
        }
    }

    fn data_dir(path: &Path, opened: impl Fn(&Arc<dyn Files>) + Send + Sync + 'static) -> DataDir {
        let open = move |path: &Path| {
            let files = Arc::new(OsFiles::new(path)?) as Arc<dyn Files>;
            opened(&files);
            Ok(files)
        };
        DataDir::new(path, open).unwrap()
    }

    /// A supervisor may start the server at any moment.
    #[test]
    fn stores_stay_locked_until_they_have_moved() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        [LOG, SNAPSHOTS].iter().for_each(|name| fs::create_dir(data.join(name)).unwrap());
        let handles = Arc::new(Mutex::new(Vec::new()));
        let opened = Arc::clone(&handles);
        let directory = data_dir(data, move |files| lock(&opened).push(Arc::downgrade(files)));
        let mut moving = pin!(archive(&directory));
        let watched = poll_fn(|cx| {
            if data.join("old.moving").exists() || data.join("old-1").exists() {
                let open = lock(&handles).iter().filter(|files| files.strong_count() > 0).count();
                assert_eq!(open, 2, "a lock ends with its handle");
            }
            moving.as_mut().poll(cx)
        });
        futures::executor::block_on(watched).unwrap();
    }

    /// The functions for a single group must not change the log that the groups of a `Host` share.
    #[test]
    fn data_of_a_host_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        fs::create_dir(data.join(LOG)).unwrap();
        let segment = data.join(LOG).join("log-00000000000000000001.seg");
        fs::write(&segment, [&SHARED_LOG_HEADER[..], &[7; 100]].concat()).unwrap();
        futures::executor::block_on(async {
            assert!(matches!(open(data).await.err(), Some(RecoveryError::SeveralGroups)));
            assert!(matches!(open_stores(data).await.err(), Some(RestoreError::NotEmpty)));
        });
        let files: Vec<_> = fs::read_dir(data.join(LOG)).unwrap().collect();
        assert_eq!((files.len(), fs::read(segment).unwrap().len()), (1, 112));
        assert!(!data.join(SNAPSHOTS).exists());
    }
}
