//! Measures the disk of the database, and tells the node how much space must stay free.
//!
//! The *reserve* takes the commands that are in flight when the node begins to refuse new ones, and
//! the WAL of the command with which an operator then deletes data.

use std::fs;
use std::path::Path;
use std::sync::Mutex;

use kontiki::{DatabaseSpace, Peers};
use rusqlite::{Connection, Result};

use crate::connect::unsigned_pragma;
use crate::lock::lock;

#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// Held during a measurement, so that an older one cannot be reported after a newer one.
    measuring: Mutex<()>,
    state: Mutex<State>,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    pages: Pages,
    is_waiting: bool,
    last: Option<Usage>,
}

/// The size of the database, including the pages that are only in the WAL.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pages {
    pub(crate) total_bytes: u64,
    /// The part that deleted rows have left, and that new ones use first.
    pub(crate) free_bytes: u64,
    pub(crate) page_bytes: u64,
}

/// One measurement of the disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) available_bytes: u64,
    pub(crate) wal_bytes: u64,
    file_bytes: u64,
    pages: Pages,
}

impl Disk {
    /// Reads the size of the database from the connection of the writer.
    pub(crate) fn count_pages(&self, writer: &Connection) -> Result<()> {
        let page_bytes = unsigned_pragma(writer, "page_size")?;
        let total_bytes = page_bytes * unsigned_pragma(writer, "page_count")?;
        let free_bytes = page_bytes * unsigned_pragma(writer, "freelist_count")?;
        lock(&self.state).pages = Pages { total_bytes, free_bytes, page_bytes };
        Ok(())
    }

    /// Records whether the state machine waits for space. The disk counts as full in the meantime.
    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        lock(&self.state).is_waiting = is_waiting;
    }

    /// Measures the disk of the database at `path`, and reports it to the node. This call blocks.
    /// Returns `None` if the system does not tell the free space.
    pub(crate) fn measure(&self, path: &Path, peers: Option<&Peers>) -> Option<Usage> {
        let _measuring = lock(&self.measuring);
        let State { pages, is_waiting, .. } = *lock(&self.state);
        let usage = Usage::measure(path, pages);
        lock(&self.state).last = usage;

        let available_bytes = usage.map_or(u64::MAX, |usage| usage.available_bytes);
        let space = if is_waiting {
            DatabaseSpace { available_bytes: 0, reserved_bytes: u64::MAX }
        } else {
            let reserved_bytes = usage.map_or(0, |usage| usage.reserved_bytes());
            DatabaseSpace { available_bytes, reserved_bytes }
        };
        if let Some(peers) = peers {
            peers.raft().set_database_space(space);
        }
        usage
    }

    /// Returns the last measurement, without blocking.
    pub(crate) fn last_usage(&self) -> Option<Usage> {
        lock(&self.state).last
    }

    /// Returns how many scattered rows and index entries a command may change on full disks. Their
    /// pages must fit into the reserve, which is all that a follower may have.
    pub(crate) fn max_cleanup_rows(&self) -> u32 {
        let State { pages, last, .. } = *lock(&self.state);
        let room_bytes = last.map_or(u64::MAX, |usage| usage.room_bytes());
        let bytes = pages.wal_reserve_bytes().min(room_bytes);
        let rows = bytes / (PAGES_PER_ROW * pages.page_bytes).max(1);
        u32::try_from(rows).unwrap_or(u32::MAX)
    }

    pub(crate) fn pages(&self) -> Pages {
        lock(&self.state).pages
    }
}

impl Pages {
    /// Returns the part of the reserve that must be free on the disk.
    fn wal_reserve_bytes(self) -> u64 {
        let reserve = (self.total_bytes / 8).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES);

        // A deletion does not shrink the file, so its free pages must end the shortage. The WAL
        // cannot use them, and keeps a quarter of the reserve.
        reserve - self.free_bytes.min(reserve / 4 * 3)
    }
}

impl Usage {
    fn measure(path: &Path, pages: Pages) -> Option<Self> {
        let mut wal = path.as_os_str().to_owned();
        wal.push("-wal");
        let len = |path: &Path| fs::metadata(path).map_or(0, |metadata| metadata.len());

        // Some file systems report no size at all.
        let volume = fs4::statvfs(path).ok().filter(|volume| volume.total_space() > 0)?;
        let available_bytes = volume.available_space();
        Some(Self { available_bytes, wal_bytes: len(wal.as_ref()), file_bytes: len(path), pages })
    }

    /// Returns the space that one large transaction can use. It overwrites the present WAL.
    pub(crate) fn room_bytes(&self) -> u64 {
        (self.available_bytes + self.wal_bytes).saturating_sub(self.owed_bytes())
    }

    /// Returns whether the WAL occupies more than what is left for commands.
    pub(crate) fn should_truncate_wal(&self) -> bool {
        let spare_bytes = self.available_bytes.saturating_sub(self.reserved_bytes());
        self.wal_bytes > spare_bytes.max(MIN_TRUNCATED_BYTES)
    }

    /// Returns whether even a small write may have failed for lack of space.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.available_bytes < EXHAUSTED_BYTES
    }

    fn reserved_bytes(&self) -> u64 {
        self.owed_bytes() + self.pages.wal_reserve_bytes()
    }

    /// Returns the bytes by which the next WAL checkpoint will enlarge the file.
    fn owed_bytes(&self) -> u64 {
        self.pages.total_bytes.saturating_sub(self.file_bytes)
    }
}

/// The guide states both limits of the reserve.
pub(crate) const MIN_RESERVE_BYTES: u64 = 2 << 20;
const MAX_RESERVE_BYTES: u64 = 1 << 30;
/// The page of a row, the two neighbours with which SQLite may balance it, and its journal.
const PAGES_PER_ROW: u64 = 4;
/// A truncation needs an fsync, and pauses reads. A smaller WAL is not worth that.
const MIN_TRUNCATED_BYTES: u64 = 128 << 10;
/// File systems refuse writes before their last block is used.
const EXHAUSTED_BYTES: u64 = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_grows_with_the_database_and_counts_its_free_pages() {
        let reserved_mib = |total: u64, in_file: u64, free: u64| {
            let pages =
                Pages { total_bytes: total << 20, free_bytes: free << 20, page_bytes: 4096 };
            let file_bytes = in_file << 20;
            Usage { available_bytes: 0, wal_bytes: 0, file_bytes, pages }.reserved_bytes() >> 20
        };
        assert_eq!(reserved_mib(1, 1, 0), 2);
        assert_eq!(reserved_mib(800, 800, 0), 100);
        assert_eq!(reserved_mib(800, 790, 0), 110);
        assert_eq!(reserved_mib(800, 800, 30), 70);
        assert_eq!(reserved_mib(800, 800, 700), 25);
        assert_eq!(reserved_mib(100_000, 100_000, 0), 1_024);
    }
}
