//! The log of a stopped server.

use std::ops::Range;
use std::sync::Arc;

use super::RecoveryError;
use super::skip::Skipped;
#[cfg(feature = "storage-file")]
use crate::storage::FileLogStore;
use crate::storage::{Entry, LogReader, LogStore, StorageError, WriteBatch};

/// A log store. The one in files can replace an end of the log that does not fit in memory.
pub(super) enum StoppedLog {
    Custom(Box<dyn LogStore>),
    #[cfg(feature = "storage-file")]
    Files(Box<FileLogStore>),
}

impl StoppedLog {
    pub(super) fn store(&mut self) -> &mut dyn LogStore {
        match self {
            Self::Custom(log) => &mut **log,
            #[cfg(feature = "storage-file")]
            Self::Files(log) => &mut **log,
        }
    }

    /// Overwrites the log with the entries that `suffix` yields, from the index of the first one,
    /// and then writes `final_batch`. Both take effect atomically. A disaster recovery uses this to
    /// drop commands.
    pub(super) async fn replace_end(
        self,
        mut suffix: LogSuffix,
        final_batch: WriteBatch,
    ) -> Result<(), RecoveryError> {
        match self {
            Self::Custom(mut log) => {
                // A custom store guarantees atomicity only within a batch, so merge everything into
                // one.
                let mut entries = suffix.read_all(MAX_CUSTOM_BYTES).await?;
                entries.extend(final_batch.entries);
                Ok(log.write(WriteBatch { entries, ..final_batch }).await?)
            }
            #[cfg(feature = "storage-file")]
            Self::Files(log) => {
                // The batches go to new segments, which join the log only at the commit.
                let mut writer = log.replace_end();
                let write_batches = async {
                    while let Some(entries) = suffix.next().await? {
                        writer.write(&WriteBatch { entries, ..WriteBatch::default() }).await?;
                    }
                    writer.write(&final_batch).await
                };

                if let Err(error) = write_batches.await {
                    writer.discard().await;
                    return Err(error.into());
                }
                Ok(writer.commit().await?)
            }
        }
    }
}

/// Reads the end of a log without its skipped commands.
pub(super) struct LogSuffix {
    pub(super) reader: Arc<dyn LogReader>,
    /// The entries that are not read yet.
    pub(super) rest: Range<u64>,
    pub(super) skipped: Skipped,
}

impl LogSuffix {
    /// Returns the next entries, or `None` after the last one.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Entry>>, StorageError> {
        if self.rest.is_empty() {
            return Ok(None);
        }

        let entries = self.reader.read(self.rest.clone(), READ_BYTES).await?;
        let Some(last) = entries.last() else {
            let reason = format!("entry {} is missing", self.rest.start);
            return Err(StorageError::Corrupt { location: "the log".into(), offset: 0, reason });
        };

        self.rest.start = last.log_id.index + 1;
        Ok(Some(entries.into_iter().map(|entry| self.skipped.replace(entry)).collect()))
    }

    async fn read_all(&mut self, limit: u64) -> Result<Vec<Entry>, RecoveryError> {
        let mut all_entries = Vec::new();
        let mut bytes = 0;
        while let Some(entries) = self.next().await? {
            bytes += entries.iter().map(|entry| entry.encoded_len() as u64).sum::<u64>();
            if bytes > limit {
                return Err(RecoveryError::TooLarge { limit });
            }
            all_entries.extend(entries);
        }
        Ok(all_entries)
    }
}

const READ_BYTES: u64 = 4 << 20;
/// The maximum size of the entries that a custom store replaces.
const MAX_CUSTOM_BYTES: u64 = 1 << 30;
