//! The files of unfinished snapshots. Their space is freed as soon as a write fails, or when the
//! log needs it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, Weak};

use super::directory::{OpenFile, remove_file};
use crate::common::lock::lock;
use crate::runtime::{FileId, FileOp, Files, OpenMode};

/// The unfinished snapshots whose space a log may use. Clones share the same list.
#[derive(Clone, Default)]
pub(crate) struct UnfinishedSnapshots(Arc<Mutex<Vec<Weak<Unfinished>>>>);

impl UnfinishedSnapshots {
    pub(super) fn add(&self, unfinished: &Arc<Unfinished>) {
        let mut stores = lock(&self.0);
        stores.retain(|store| store.strong_count() > 0);
        stores.push(Arc::downgrade(unfinished));
    }

    pub(super) fn is_any_written(&self) -> bool {
        let is_written = |stage: &Stage| matches!(stage, Stage::Writing(_));
        self.stores().iter().any(|store| lock(&store.stages).values().any(is_written))
    }

    /// Returns the directory of the snapshots. The groups of a `Host` share one.
    pub(super) fn directory(&self) -> Option<Arc<dyn Files>> {
        let store = lock(&self.0).iter().find_map(Weak::upgrade)?;
        Some(Arc::clone(&store.files))
    }

    /// Frees the space of the snapshots that have failed.
    pub(super) async fn remove_abandoned(&self) {
        for store in self.stores() {
            // The next snapshot reports the error.
            let _ = store.remove_abandoned().await;
        }
    }

    /// Frees the space of all unfinished snapshots. Returns `false` if there are none.
    pub(super) async fn discard(&self) -> bool {
        let mut has_freed = false;
        for store in self.stores() {
            if store.discard().await {
                has_freed = true;
            }
        }
        has_freed
    }

    fn stores(&self) -> Vec<Arc<Unfinished>> {
        lock(&self.0).iter().filter_map(Weak::upgrade).collect()
    }
}

/// The temporary files of a snapshot store by name, until they are renamed or removed.
pub(super) struct Unfinished {
    files: Arc<dyn Files>,
    stages: Mutex<BTreeMap<String, Stage>>,
}

enum Stage {
    /// The sink was dropped. The next operation removes the file, because `drop` cannot wait for
    /// I/O.
    Abandoned,
    /// The file is complete and is being renamed.
    Committing,
    /// The content was removed, because the log needs the space.
    Discarded,
    /// An abandoned file could not be removed, but has no content any more.
    Emptied,
    Writing(FileId),
}

impl Unfinished {
    pub(super) fn new(files: Arc<dyn Files>) -> Arc<Self> {
        Arc::new(Self { files, stages: Mutex::default() })
    }

    pub(super) fn add(self: &Arc<Self>, name: String, file: FileId) -> Arc<UnfinishedFile> {
        lock(&self.stages).insert(name.clone(), Stage::Writing(file));
        Arc::new(UnfinishedFile { store: Arc::clone(self), name })
    }

    /// Adds a file that an earlier process has not finished, or that could not be deleted.
    pub(super) fn add_abandoned(&self, name: String) {
        lock(&self.stages).insert(name, Stage::Abandoned);
    }

    /// Removes the files of failed snapshots that still exist. A file that cannot be removed is
    /// emptied if possible, and kept for the next call.
    ///
    /// Returns an error if too many stay, so that further failed snapshots do not fill the disk.
    pub(super) async fn remove_abandoned(&self) -> io::Result<()> {
        let mut errors = Vec::new();
        for name in self.abandoned() {
            // The file does not exist if the sink was dropped during its commit, after the rename.
            match remove_file(&*self.files, name.clone()).await {
                Ok(()) => {
                    lock(&self.stages).remove(&name);
                }
                Err(error) => {
                    errors.push(error);
                    self.empty(&name).await;
                }
            }
        }

        if errors.len() > MAX_ABANDONED {
            return Err(errors.swap_remove(MAX_ABANDONED));
        }
        Ok(())
    }

    /// Frees the space of all unfinished snapshots, because the log needs it on a full disk.
    /// Snapshots that are still being written will fail. Returns whether anything was freed.
    pub(super) async fn discard(&self) -> bool {
        // Remove the files whose writers are gone. If this fails, the next snapshot reports it.
        let before = self.count_abandoned_with_content();
        let _ = self.remove_abandoned().await;
        let has_removed = self.count_abandoned_with_content() < before;

        // Truncate the files that are being written. Removing an open file would not free its
        // space.
        let mut truncations = Vec::new();
        for stage in lock(&self.stages).values_mut() {
            if let Stage::Writing(file) = *stage {
                truncations.push(FileOp::SetLen { file, len: 0 });
                *stage = Stage::Discarded;
            }
        }
        let has_discarded = !truncations.is_empty();
        for truncation in truncations {
            // This fails if the snapshot has been dropped in the meantime. The next attempt removes
            // its file.
            let _ = self.files.run(vec![truncation]).await;
        }

        has_removed || has_discarded
    }

    /// Frees the space of a file, if possible.
    async fn empty(&self, name: &str) {
        let Ok(file) = OpenFile::new(&self.files, name, OpenMode::Write).await else { return };

        let truncated = self.files.run(vec![FileOp::SetLen { file: file.id, len: 0 }]).await;
        if truncated.is_ok()
            && let Some(stage) = lock(&self.stages).get_mut(name)
        {
            *stage = Stage::Emptied;
        }
    }

    fn count_abandoned_with_content(&self) -> usize {
        lock(&self.stages).values().filter(|stage| matches!(stage, Stage::Abandoned)).count()
    }

    fn abandoned(&self) -> Vec<String> {
        let stages = lock(&self.stages);
        let abandoned =
            stages.iter().filter(|(_, stage)| matches!(stage, Stage::Abandoned | Stage::Emptied));
        abandoned.map(|(name, _)| name.clone()).collect()
    }
}

/// The temporary file of one snapshot. It is abandoned if this value is dropped before the commit.
pub(super) struct UnfinishedFile {
    store: Arc<Unfinished>,
    name: String,
}

impl UnfinishedFile {
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns an error if the log needed the space of this file.
    pub(super) fn check(&self) -> io::Result<()> {
        match lock(&self.store.stages).get(&self.name) {
            Some(Stage::Discarded) => {
                let reason = "the disk is full, and the log needs the space of this snapshot";
                Err(io::Error::new(io::ErrorKind::StorageFull, reason))
            }
            _ => Ok(()),
        }
    }

    /// Keeps the space of this file from now on. Returns an error if it was freed already.
    pub(super) fn begin_commit(&self) -> io::Result<()> {
        let mut stages = lock(&self.store.stages);
        if let Some(stage @ Stage::Writing(_)) = stages.get_mut(&self.name) {
            *stage = Stage::Committing;
        }
        drop(stages);
        self.check()
    }

    /// Records that the file has become a snapshot.
    pub(super) fn committed(&self) {
        lock(&self.store.stages).remove(&self.name);
    }
}

impl Drop for UnfinishedFile {
    fn drop(&mut self) {
        if let Some(stage) = lock(&self.store.stages).get_mut(&self.name) {
            *stage = Stage::Abandoned;
        }
    }
}

/// The maximum number of files of failed snapshots that may stay while another one is written.
const MAX_ABANDONED: usize = 4;
