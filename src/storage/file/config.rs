//! The configuration of a log in files.

use std::io;

use crate::storage::StorageError;

/// Configuration of a [`FileLogStore`](crate::storage::FileLogStore).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "users set fields with the update syntax")]
pub struct FileStoreConfig {
    /// The size of a segment in bytes, from 4 KiB to 1 GiB. Defaults to 64 MiB. A larger batch gets
    /// a larger segment.
    ///
    /// The log [reserves](crate::guide::full_disk#how-the-space-is-divided) a 16th of a segment for
    /// a full disk, and at most 1 MiB. A `Host` keeps at least 16 KiB, or a quarter of a segment if
    /// that is less. With segments below 128 KiB, the reserve is too small for membership changes,
    /// and the log warns of that. Such sizes are for tests.
    pub segment_bytes: u64,
}

impl Default for FileStoreConfig {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20 }
    }
}

impl FileStoreConfig {
    /// Returns an error if a setting is out of range.
    pub(in crate::storage) fn check(&self) -> Result<(), StorageError> {
        if (4096..=1 << 30).contains(&self.segment_bytes) {
            if self.segment_bytes < MIN_SAFE_SEGMENT_BYTES {
                tracing::warn!(
                    self.segment_bytes,
                    "such small segments leave too little reserve for a full disk; use 128 KiB or \
                     more"
                );
            }
            return Ok(());
        }
        let reason = format!("segment_bytes is {}, not 4 KiB to 1 GiB", self.segment_bytes);
        let error = io::Error::new(io::ErrorKind::InvalidInput, reason);
        Err(StorageError::io("opening the log")(error))
    }
}

const MIN_SAFE_SEGMENT_BYTES: u64 = 128 << 10;
