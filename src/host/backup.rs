//! Backups of all groups.

use std::path::Path;
use std::sync::Arc;

use futures::{StreamExt as _, stream};

use super::Host;
use crate::Error;
use crate::backup::BackupError;
use crate::backup::directory::{GroupBackups, remove_unfinished};
use crate::common::id::GroupId;
use crate::common::oneshot;
use crate::runtime::{Files, Runtime};
use crate::state::machine::BoxError;
use crate::storage::{StorageError, lock_directory};

/// What [`Host::backup`] or [`Host::restore`] has done with each group.
#[derive(Clone, Debug)]
#[must_use = "some groups may be missing"]
#[non_exhaustive]
pub struct GroupResults {
    /// The groups that were saved or restored. For a backup, also those that the directory already
    /// contained.
    pub done: Vec<GroupId>,
    /// The other groups, with the reasons.
    pub missing: Vec<(GroupId, Error)>,
}

impl Host {
    /// Writes a backup of each group that has a replica on this server to a directory, which is
    /// created if it does not exist. Use a new one for each backup.
    ///
    /// Groups that the directory already contains are skipped, so repeat the call if it was
    /// interrupted. If some groups are only on other servers, [`GroupResults::missing`] contains
    /// them. Call this method there, too. Either use the same directory, or copy the files of all
    /// servers into one. A call that is dropped removes its unfinished files in the background.
    ///
    /// The backup of a group contains every command that was acknowledged before it began. **The
    /// backups of different groups are from different moments.** Each file is an ordinary backup,
    /// which [`Raft::restore`](crate::Raft::restore) also accepts.
    ///
    /// # Errors
    ///
    /// Returns an error if the list of groups cannot be read, if the directory cannot be written,
    /// or if another backup uses it. A problem with one group does not stop the others.
    pub async fn backup(&self, directory: impl AsRef<Path>) -> Result<GroupResults, BackupError> {
        // Other servers may just have created groups.
        self.raft().catch_up().await?;

        let files = self.raft().runtime().directory(directory.as_ref()).map_err(Arc::new)?;
        self.lock_backups(&*files).await?;

        // The cleanup runs only if the caller drops this future.
        let mut cleanup = Cleanup::new(&*self.shared().runtime, Arc::clone(&files));
        let results = self.save_all(files).await;
        cleanup.disarm();
        results
    }

    /// Locks a directory. Retries for an election timeout, because the [`Cleanup`] of a dropped
    /// call may still hold the lock.
    async fn lock_backups(&self, files: &dyn Files) -> Result<(), StorageError> {
        let deadline = self.raft().runtime().now() + self.raft().election_timeout();
        loop {
            let locked = lock_directory(files, "opening the directory for the backup").await;
            if !matches!(locked, Err(StorageError::Busy { .. })) {
                return locked;
            }

            let may_retry = self.raft().pause_before_check(deadline).await;
            if !may_retry {
                return locked;
            }
        }
    }

    /// Writes the list of all groups, and then a backup of each group.
    async fn save_all(&self, files: Arc<dyn Files>) -> Result<GroupResults, BackupError> {
        let backups = &GroupBackups::open(files).await.map_err(Arc::new)?;
        let groups = self.groups();
        let list = groups.iter().map(|group| (group.id, group.kind.clone())).collect();
        backups.write_list(self.raft().id(), list).await.map_err(Arc::new)?;

        let save = |id| async move { (id, self.save(id, backups).await) };
        let jobs = groups.iter().map(|group| save(group.id)).collect();
        Ok(GroupResults::of(jobs).await)
    }

    /// Saves a group, unless the directory already contains it.
    async fn save(&self, id: GroupId, to: &GroupBackups) -> Result<(), Error> {
        if to.contains(id) {
            return Ok(());
        }
        let group = self.group(id).map_err(BoxError::from)?;
        let mut file = to.create(id).await?;
        let written = group.backup(&mut file).await;
        file.finish(written.map(drop).map_err(Error::from)).await
    }
}

impl GroupResults {
    /// Runs one job for each group, a few at a time, and collects the results.
    pub(super) async fn of(jobs: Vec<impl Future<Output = (GroupId, Result<(), Error>)>>) -> Self {
        let results = stream::iter(jobs).buffer_unordered(MAX_CONCURRENT);
        let mut results: Vec<_> = results.collect().await;
        results.sort_by_key(|(id, _)| *id);

        let mut done = Vec::new();
        let mut missing = Vec::new();
        for (id, result) in results {
            match result {
                Ok(()) => done.push(id),
                Err(error) => missing.push((id, error)),
            }
        }
        Self { done, missing }
    }
}

/// Removes the unfinished files of a backup when it is dropped. The directory stays locked until
/// then, so that the files of the next backup are safe.
struct Cleanup(Option<(oneshot::Sender<Directory>, Directory)>);

type Directory = Arc<dyn Files>;

impl Cleanup {
    fn new(runtime: &dyn Runtime, files: Directory) -> Self {
        let (sender, dropped) = oneshot::channel::<Directory>();
        // The task begins now, because the drop may be part of the runtime's shutdown.
        runtime.spawn(Box::pin(async move {
            let Ok(files) = dropped.await else { return };
            if let Err(error) = remove_unfinished(&*files).await {
                tracing::warn!(%error, "cannot remove the unfinished files of a backup");
            }
        }));
        Self(Some((sender, files)))
    }

    /// Ends the task without removing any file.
    fn disarm(&mut self) {
        self.0 = None;
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        if let Some((sender, files)) = self.0.take() {
            sender.send(files);
        }
    }
}

/// The number of groups that are saved or restored at the same time.
const MAX_CONCURRENT: usize = 4;
