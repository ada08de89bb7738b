//! Limits the size of the write-ahead log (WAL).
//!
//! SQLite can reset the WAL only while no reader uses it. With overlapping reads, that never
//! happens, so the writer pauses new reads.

use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rusqlite::{Connection, Result};

use super::DatabaseFiles;
use super::paths::WAL_SUFFIX;
use super::readers::ReaderKind;
use crate::connect::WAL_TRUNCATE_BYTES;
use crate::connect::unsigned_pragma;

impl DatabaseFiles {
    /// Empties SQLite's WAL if it has become large. Call this with the writer's connection.
    ///
    /// Open read transactions prevent the truncation. Reads are cancelled for it only if the WAL
    /// exceeds `max_wal_bytes`.
    pub(crate) fn limit_wal(&self, connection: &Connection) -> Result<()> {
        let max_bytes = self.server.options.max_wal_bytes;
        let bytes = self.wal_bytes();

        // An attempt is due each time the WAL has grown by a fixed step, which is at most half of
        // `max_bytes`.
        let is_due = self.schedule_truncation(bytes);
        if !is_due {
            return Ok(());
        }

        // A scan reads the whole database, for example for a snapshot. As long as it makes
        // progress, it may finish, however large the WAL becomes.
        self.readers.cancel_stalled(bytes, max_bytes);
        if self.readers.has_scans() {
            return Ok(());
        }
        let is_empty = self.try_truncate_wal(connection)?;
        if is_empty || bytes <= max_bytes {
            return Ok(());
        }

        // The WAL is above its limit, so cancel the reads that prevent the truncation.
        self.readers.cancel(ReaderKind::Read);
        if !self.try_truncate_wal(connection)? {
            tracing::warn!(
                database = %self.path().display(),
                wal_bytes = bytes,
                "the WAL exceeds `max_wal_bytes`, because another program keeps a transaction \
                 open, or a read of this application waits between its queries"
            );
        }
        Ok(())
    }

    /// Reports the disk space after a change, and empties the WAL if commands lack its space. Call
    /// this with the writer's connection.
    pub(crate) fn manage_space(&self, connection: &Connection) -> Result<()> {
        self.server.disk.count_pages(connection)?;
        let usage = self.server.measure_disk();

        // After a failure, only the background task tries again: each attempt can take long.
        let is_due = usage.is_some_and(|usage| usage.should_truncate_wal());
        if is_due && !self.is_wal_held.load(Ordering::Relaxed) {
            self.free_wal(connection)?;
        }
        Ok(())
    }

    /// Empties the WAL between two commands. A reader may have let it grow until the disk was full,
    /// and then no command arrives that would empty it.
    pub(crate) fn free_wal_if_idle(&self) {
        let Ok(writer) = self.writer.try_lock() else { return };
        if let Some(writer) = &*writer {
            // The next command reports a lasting error.
            let _ = self.free_wal(&writer.connection);
        }
    }

    fn free_wal(&self, connection: &Connection) -> Result<()> {
        let is_empty = !self.readers.has_scans() && self.try_truncate_wal(connection)?;
        self.is_wal_held.store(!is_empty, Ordering::Relaxed);
        self.server.measure_disk();
        Ok(())
    }

    /// Returns whether an attempt to truncate a WAL of `bytes` is due, and updates the size at
    /// which the next one is.
    fn schedule_truncation(&self, bytes: u64) -> bool {
        let threshold = WAL_TRUNCATE_BYTES.min(self.server.options.max_wal_bytes / 2);
        if bytes <= threshold {
            self.next_truncation_bytes.store(0, Ordering::Relaxed);
            return false;
        }

        // After an attempt, let the WAL grow by another `threshold` before the next one.
        if bytes < self.next_truncation_bytes.load(Ordering::Relaxed) {
            return false;
        }
        self.next_truncation_bytes.store(bytes + threshold, Ordering::Relaxed);
        true
    }

    pub(crate) fn wal_bytes(&self) -> u64 {
        fs::metadata(self.path_with_suffix(WAL_SUFFIX)).map_or(0, |metadata| metadata.len())
    }

    /// Pauses new reads, and tries to checkpoint and truncate the WAL. Returns whether it is empty
    /// now.
    pub(crate) fn try_truncate_wal(&self, connection: &Connection) -> Result<bool> {
        let Some(_pause) = self.readers.pause(READER_DRAIN_TIMEOUT) else { return Ok(false) };
        // Wait only briefly for other processes. Litestream, for example, always keeps a read
        // transaction open, and runs its own WAL checkpoints.
        let previous_timeout = unsigned_pragma(connection, "busy_timeout")?;
        connection.busy_timeout(WAL_CHECKPOINT_BUSY_TIMEOUT)?;
        let is_empty = checkpoint_and_truncate(connection);
        connection.busy_timeout(Duration::from_millis(previous_timeout))?;
        is_empty
    }
}

/// Checkpoints the whole WAL, fsyncs the database, and truncates the WAL. Returns `false` if
/// another connection prevents that.
pub(crate) fn checkpoint_and_truncate(connection: &Connection) -> Result<bool> {
    let is_busy =
        connection.query_row("PRAGMA main.wal_checkpoint(TRUNCATE)", [], |row| row.get(0));
    is_busy.map(|is_busy: bool| !is_busy)
}

/// The time for which commands and new reads wait for running reads.
pub(super) const READER_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const WAL_CHECKPOINT_BUSY_TIMEOUT: Duration = Duration::from_millis(100);
