//! The watermark is the number of the last record that is known to be fsynced. Without it, a start
//! would take a corrupt last record for an incomplete write, and forget an acknowledged command.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::record;
use crate::common::flag::Flag;
use crate::runtime::{FileId, FileOp, Files, OpenMode, is_disk_full};
use crate::storage::StorageError;

pub(super) struct Watermark {
    files: Arc<dyn Files>,
    pub(super) file: FileId,
    /// Set after a write, until the next fsync is planned.
    pub(super) has_changed: Flag,
    /// Whether each record waits for the fsync of its watermark.
    is_awaited: AtomicBool,
}

impl Watermark {
    /// Opens the watermark of a log whose `last` record is durable, if it has any.
    pub(super) async fn open(files: Arc<dyn Files>, last: Option<u64>) -> io::Result<Self> {
        let file = match files.open(WATERMARK_NAME, OpenMode::Write).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = files.open(WATERMARK_NAME, OpenMode::Create).await?;
                files.run(vec![FileOp::SyncDir]).await?;
                file
            }
            opened => opened?,
        };
        let watermark =
            Self { files, file, has_changed: Flag::default(), is_awaited: false.into() };

        // The node acknowledges recovered entries without writing them again.
        if let Some(last) = last {
            watermark.store(last).await?;
        }
        Ok(watermark)
    }

    /// Lets all later records wait for their watermark.
    pub(super) fn await_from_now_on(&self) {
        self.is_awaited.store(true, Ordering::SeqCst);
    }

    /// Handles a record whose watermark was submitted without an fsync.
    pub(super) async fn advanced(&self, sequence: u64) -> Result<(), StorageError> {
        if !self.is_awaited.load(Ordering::SeqCst) {
            self.has_changed.set();
            return Ok(());
        }
        self.store(sequence).await.map_err(StorageError::io(FSYNC))
    }

    /// Fsyncs the watermark beside the writes of the log.
    pub(super) async fn sync(&self) -> Result<(), StorageError> {
        self.files.sync_concurrently(self.file).await.map_err(StorageError::io(FSYNC))
    }

    /// Fsyncs the watermark after all writes that were submitted.
    pub(super) async fn flush(&self) -> Result<(), StorageError> {
        let synced = self.files.run(vec![FileOp::SyncData { file: self.file }]).await;
        synced.map_err(StorageError::io(FSYNC))
    }

    async fn store(&self, sequence: u64) -> io::Result<()> {
        let file = self.file;
        let parts = vec![record::watermark(sequence)];
        match self.files.run(vec![FileOp::Write { file, at: 0, parts }]).await {
            // Only a new file needs space. A full disk must not prevent a start.
            Err(error) if is_disk_full(&error) => Ok(()),
            Err(error) => Err(error),
            Ok(()) => self.files.run(vec![FileOp::SyncData { file }]).await,
        }
    }
}

pub(super) const WATERMARK_NAME: &str = "watermark";
const FSYNC: &str = "fsyncing the watermark";
