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
        let stores: Vec<_> = lock(&self.0).iter().filter_map(Weak::upgrade).collect();
        stores.iter().any(|store| lock(&store.stages).values().any(is_written))
    }

    /// Frees the space of those that have failed.
    pub(super) async fn remove_abandoned(&self) {
        let stores: Vec<_> = lock(&self.0).iter().filter_map(Weak::upgrade).collect();
        for store in stores {
            // The next snapshot reports the error.
            let _ = store.remove_abandoned().await;
        }
    }

    /// Frees their space. Returns `false` if there are none.
    pub(super) async fn discard(&self) -> bool {
        let stores: Vec<_> = lock(&self.0).iter().filter_map(Weak::upgrade).collect();
        let mut found = false;
        for store in stores {
            found |= store.discard().await;
        }
        found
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
        Arc::new(UnfinishedFile { all: Arc::clone(self), name })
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
            // It does not exist if the sink was dropped during its commit, after the rename.
            match remove_file(&*self.files, name.clone()).await {
                Ok(()) => drop(lock(&self.stages).remove(&name)),
                Err(error) => {
                    errors.push(error);
                    self.empty(&name).await;
                }
            }
        }
        errors.into_iter().nth(MAX_ABANDONED).map_or(Ok(()), Err)
    }

    /// Frees the space of all unfinished snapshots. Those that are being written fail then. Returns
    /// `false` if there are none.
    pub(super) async fn discard(&self) -> bool {
        let with_content = || {
            lock(&self.stages).values().filter(|stage| matches!(stage, Stage::Abandoned)).count()
        };
        let before = with_content();
        // The next snapshot reports the error.
        let _ = self.remove_abandoned().await;
        let has_removed = with_content() < before;
        let mut truncations = Vec::new();
        for stage in lock(&self.stages).values_mut() {
            if let Stage::Writing(file) = *stage {
                truncations.push(FileOp::SetLen { file, len: 0 });
                *stage = Stage::Discarded;
            }
        }
        let found = has_removed || !truncations.is_empty();
        for truncation in truncations {
            // Removing an open file would not free its space. This fails if the snapshot has been
            // dropped in the meantime. The next attempt removes its file.
            let _ = self.files.run(vec![truncation]).await;
        }
        found
    }

    /// Frees the space of a file, if possible.
    async fn empty(&self, name: &str) {
        let Ok(id) = self.files.open(name, OpenMode::Write).await else { return };
        let file = OpenFile { files: Arc::clone(&self.files), id };
        if self.files.run(vec![FileOp::SetLen { file: file.id, len: 0 }]).await.is_ok()
            && let Some(stage) = lock(&self.stages).get_mut(name)
        {
            *stage = Stage::Emptied;
        }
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
    all: Arc<Unfinished>,
    name: String,
}

impl UnfinishedFile {
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns an error if the log needed the space of this file.
    pub(super) fn check(&self) -> io::Result<()> {
        match lock(&self.all.stages).get(&self.name) {
            Some(Stage::Discarded) => {
                let reason = "the disk is full, and the log needs the space of this snapshot";
                Err(io::Error::new(io::ErrorKind::StorageFull, reason))
            }
            _ => Ok(()),
        }
    }

    /// Keeps the space of this file from now on. Returns an error if it was freed already.
    pub(super) fn begin_commit(&self) -> io::Result<()> {
        let mut stages = lock(&self.all.stages);
        if let Some(stage @ Stage::Writing(_)) = stages.get_mut(&self.name) {
            *stage = Stage::Committing;
        }
        drop(stages);
        self.check()
    }

    /// Records that the file has become a snapshot.
    pub(super) fn committed(&self) {
        lock(&self.all.stages).remove(&self.name);
    }
}

impl Drop for UnfinishedFile {
    fn drop(&mut self) {
        if let Some(stage) = lock(&self.all.stages).get_mut(&self.name) {
            *stage = Stage::Abandoned;
        }
    }
}

/// The maximum number of files of failed snapshots that may stay while another one is written.
const MAX_ABANDONED: usize = 4;
