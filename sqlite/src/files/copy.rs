//! The snapshot format, for a follower or a backup: a header, followed by the database file.
//!
//! A read transaction pins the snapshot: it keeps SQLite from checkpointing later changes into the
//! file, and from overwriting the WAL frames that the snapshot needs. Pages that are only in the
//! WAL are read from there, so a snapshot neither waits for other readers nor needs a temporary
//! copy. <https://sqlite.org/fileformat.html> describes the WAL.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kontiki::{BoxError, LogId};
use rusqlite::Connection;

use super::DatabaseFiles;
use super::integrity::{self, Corrupt};
use super::paths::WAL_SUFFIX;
use super::reader::Reader;
use super::readers::ReaderKind;
use crate::cancel::CancelToken;
use crate::connect::unsigned_pragma;
use crate::lock::lock;
use crate::{Options, connect, position};

/// A snapshot of the database at one log position. It is readable until it is dropped or cancelled.
pub(crate) struct PinnedSnapshot {
    files: Arc<DatabaseFiles>,
    reader: Reader,
    at: LogId,
    page_bytes: u64,
    pages: u64,
    /// The WAL frames of this snapshot that are not checkpointed yet, counted from 0.
    frames: Range<u64>,
}

/// The error for a stream that is not a complete, intact snapshot.
#[derive(Debug, thiserror::Error)]
#[error("the state is no copy of a database of kontiki-sqlite: {0}")]
pub(crate) struct InvalidSnapshot(String);

impl PinnedSnapshot {
    /// Pins the current state. No command may be applied during this call, or the pages would not
    /// match the position.
    pub(crate) fn new(files: &Arc<DatabaseFiles>, writer: &Connection) -> Result<Self, BoxError> {
        for _ in 0..MAX_ATTEMPTS {
            if let Some(captured) = Self::try_pin(files, writer)? {
                return Ok(captured);
            }
            #[expect(
                clippy::disallowed_methods,
                reason = "SQLite waits for locks in the same way"
            )]
            thread::sleep(RETRY_DELAY);
        }
        Err("another program keeps writing to the database, or making checkpoints".into())
    }

    /// Pins the current state for a snapshot with a read transaction, and notes which of its pages
    /// are only in SQLite's WAL. Returns `None` if another process has committed or run a WAL
    /// checkpoint at the same time, so that the caller must retry.
    fn try_pin(files: &Arc<DatabaseFiles>, writer: &Connection) -> Result<Option<Self>, BoxError> {
        // SQLite changes this number whenever another connection commits.
        let data_version = unsigned_pragma(writer, "data_version")?;

        // Checkpoint first: a reader that begins on a fully checkpointed WAL does not keep SQLite
        // from resetting the WAL.
        passive_checkpoint(writer)?;
        let cancel_token = Arc::default();
        let mut reader = Reader::new(files, ReaderKind::Scan, cancel_token)?;
        let page_bytes = connect::page_size(reader.connection())?;
        let pages = unsigned_pragma(reader.connection(), "page_count")?;

        // A second WAL checkpoint tells which frames the file still lacks. SQLite returns -1 for
        // both counts while another process runs a WAL checkpoint.
        let FrameCounts { checkpointed, total } = passive_checkpoint(writer)?;
        let [Ok(checkpointed), Ok(total)] = [checkpointed, total].map(u64::try_from) else {
            return Ok(None);
        };

        // If another process has committed meanwhile, the frames could include a transaction that
        // the page count does not, and the snapshot would be corrupt.
        if unsigned_pragma(writer, "data_version")? != data_version {
            return Ok(None);
        }

        // Hand the connection to the pool, which keeps its transaction open.
        reader.park();
        let files = Arc::clone(files);
        let applied = position::get(writer)?;
        Ok(Some(Self {
            files,
            reader,
            at: applied,
            page_bytes,
            pages,
            frames: checkpointed..total,
        }))
    }

    pub(crate) fn size(&self) -> u64 {
        HEADER_BYTES as u64 + self.pages * self.page_bytes
    }

    /// Writes the snapshot, while another thread runs an integrity check. Only the last block waits
    /// for the check. So the transfer starts at once, but a file that fails the check never arrives
    /// completely.
    pub(crate) fn write(&self, to: &mut dyn Write) -> Result<(), BoxError> {
        let files = &self.files;
        let cancel_token = Arc::<CancelToken>::default();
        let check_integrity = || {
            let reader = Reader::new(files, ReaderKind::Scan, Arc::clone(&cancel_token))?;
            integrity::check(reader.connection()).inspect_err(|error| {
                if let Some(Corrupt(fault)) = error.downcast_ref() {
                    files.server.report_corruption(fault);
                    // Followers can only get a snapshot from a leader with an intact file.
                    files.server.transfer_leadership();
                }
            })
        };

        thread::scope(|scope| {
            let name = "kontiki-sqlite-check".to_owned();
            let mut pending_check =
                Some(thread::Builder::new().name(name).spawn_scoped(scope, check_integrity)?);

            // The closure runs before each block, and returns the result of the check as soon as
            // there is one. Before the last block, it waits for that result.
            let written = self.write_pages(to, |is_last_block| {
                match pending_check.take_if(|handle| is_last_block || handle.is_finished()) {
                    Some(handle) => {
                        handle.join().unwrap_or_else(|_| Err("the check has panicked".into()))
                    }
                    // The check is still running, or has passed before an earlier block.
                    None => Ok(()),
                }
            });

            // After a failed write, the check may still run, and the scope would wait for it.
            cancel_token.cancel();
            written
        })
    }

    /// Writes the header and all pages. Calls `before_block` before each block, with `true` for the
    /// last block.
    fn write_pages(
        &self,
        to: &mut dyn Write,
        mut before_block: impl FnMut(bool) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        to.write_all(&header(self.at, self.pages * self.page_bytes))?;
        let mut wal = self.unless_cancelled(self.open_wal())?;

        let page_bytes = usize::try_from(self.page_bytes)?;
        let mut block = Vec::new();
        let mut first = 0;
        while first < self.pages {
            let pages = first..self.pages.min(first + BLOCK_BYTES / self.page_bytes);
            block.clear();
            block.resize(usize::try_from(pages.end - first)? * page_bytes, 0);
            self.with_file(|file| self.read_block(file, wal.as_mut(), pages.clone(), &mut block))?;

            before_block(pages.end == self.pages)?;
            to.write_all(&block)?;
            first = pages.end;
        }
        Ok(())
    }

    /// Fills the zeroed `block` with these pages, from the database file and from the WAL.
    fn read_block(
        &self,
        file: &mut File,
        wal: Option<&mut WalPages>,
        pages: Range<u64>,
        block: &mut [u8],
    ) -> Result<(), BoxError> {
        let page_bytes = usize::try_from(self.page_bytes)?;
        let block_offset = pages.start * self.page_bytes;

        // Skip SQLite's lock-byte page, which Windows does not permit reading.
        let skip = if block_offset == LOCK_PAGE_OFFSET { page_bytes } else { 0 };
        file.seek(SeekFrom::Start(block_offset + skip as u64))?;

        // A short read is fine: pages beyond the end of the file are in the WAL.
        let mut target = &mut block[skip..];
        io::copy(&mut file.take(target.len() as u64), &mut target)?;

        // Without the newer pages from the WAL, the snapshot would lack the last commits.
        let Some(WalPages { wal, offsets }) = wal else { return Ok(()) };
        for (page, offset) in offsets.range(pages.clone()) {
            wal.seek(SeekFrom::Start(*offset))?;
            let start = usize::try_from(page - pages.start)? * page_bytes;
            wal.read_exact(&mut block[start..start + page_bytes])?;
        }
        Ok(())
    }

    /// Returns the WAL, and the offset of the newest version of each page that the file lacks.
    /// Pages are counted from 0.
    fn open_wal(&self) -> Result<Option<WalPages>, BoxError> {
        if self.frames.is_empty() {
            return Ok(None);
        }

        let mut wal = File::open(self.files.path_with_suffix(WAL_SUFFIX))?;
        let mut offsets = BTreeMap::new();
        for frame in self.frames.clone() {
            // A frame begins with its page number, which SQLite counts from 1.
            let offset = WAL_HEADER_BYTES + frame * (FRAME_HEADER_BYTES + self.page_bytes);
            let mut page = [0; 4];
            wal.seek(SeekFrom::Start(offset))?;
            wal.read_exact(&mut page)?;
            let page = u64::from(u32::from_be_bytes(page)).saturating_sub(1);
            offsets.insert(page, offset + FRAME_HEADER_BYTES);
        }
        Ok(Some(WalPages { wal, offsets }))
    }

    fn with_file(
        &self,
        read: impl FnOnce(&mut File) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        let result = match lock(&self.files.file).as_mut() {
            Some(file) => read(file),
            None => Ok(()),
        };
        self.unless_cancelled(result)
    }

    /// Returns `read`, or an error if the snapshot was cancelled meanwhile. Cancellation ends the
    /// read transaction, so a WAL checkpoint may have put pages of a later state among those just
    /// read.
    fn unless_cancelled<T>(&self, read: Result<T, BoxError>) -> Result<T, BoxError> {
        let reason = "the database was replaced while it was copied, or the copy has stalled while \
                      the WAL grew by `max_wal_bytes`";
        self.reader.cancel_token.check_cancelled().map_err(|_| reason)?;
        read
    }
}

/// Checkpoints as many WAL frames as possible without waiting for other connections.
fn passive_checkpoint(writer: &Connection) -> rusqlite::Result<FrameCounts> {
    writer.query_row("PRAGMA main.wal_checkpoint(PASSIVE)", [], |row| {
        Ok(FrameCounts { checkpointed: row.get(2)?, total: row.get(1)? })
    })
}

/// The numbers of WAL frames that `PRAGMA wal_checkpoint` reports.
struct FrameCounts {
    checkpointed: i64,
    total: i64,
}

/// The pages of a snapshot that must be read from the WAL.
struct WalPages {
    wal: File,
    /// The offset in the WAL for each page number, counted from 0.
    offsets: BTreeMap<u64, u64>,
}

/// Returns the snapshot header for a database file of `len` bytes at the position `at`.
pub(super) fn header(at: LogId, len: u64) -> Vec<u8> {
    [MAGIC, [at.term, at.index, len].map(u64::to_le_bytes).as_flattened()].concat()
}

/// Extracts the database from a snapshot stream into the empty `file` at `path`, and opens it.
/// Fails if it is corrupt, or if the applied log position that is stored in the database differs
/// from the one that the snapshot's header announces.
pub(crate) fn load(
    from: &mut dyn Read,
    mut file: File,
    path: &Path,
    options: &Options,
) -> Result<Connection, BoxError> {
    let announced = extract_database(from, &mut file)?;
    drop(file);

    let check_and_open = || {
        let connection = connect::open(path, options)?;
        // A backup of an earlier release was not checked when it was written. A corrupt file must
        // not replace this database.
        integrity::check(&connection)?;
        connect::use_wal(&connection)?;
        // Create or repair the table that stores the applied log position, if necessary.
        position::create(&connection)?;
        Ok((position::get(&connection)?, connection))
    };
    // Report corruption as a fault of the snapshot, and pass other errors on.
    let (stored, connection) = check_and_open().map_err(|error: BoxError| {
        let is_corrupt =
            error.is::<Corrupt>() || error.downcast_ref().is_some_and(integrity::is_corruption);
        if is_corrupt { InvalidSnapshot(error.to_string()).into() } else { error }
    })?;

    // A file that lacks its last transactions passes the integrity check. The restore would give it
    // the snapshot's position, and this server would silently miss those commands.
    if stored != announced {
        return Err(InvalidSnapshot(format!("its position is {stored}, not {announced}")).into());
    }
    Ok(connection)
}

/// Checkpoints and closes a loaded snapshot. Only its main file is renamed later, so commits that
/// stayed in its WAL would be lost.
pub(crate) fn close(connection: Connection) -> Result<(), BoxError> {
    if !super::wal::checkpoint_and_truncate(&connection)? {
        return Err("another program has opened the new database".into());
    }
    Ok(connection.close().map_err(|(_, error)| error)?)
}

/// Writes the database file in a snapshot to `to`. Returns the position in the header.
fn extract_database(from: &mut dyn Read, to: &mut dyn Write) -> Result<LogId, BoxError> {
    let mut start = Vec::new();
    from.take((HEADER_BYTES + SQLITE_MAGIC.len()) as u64).read_to_end(&mut start)?;
    let numbers = start.strip_prefix(MAGIC).and_then(|rest| rest.strip_suffix(SQLITE_MAGIC));
    let Some((&[term, index, len], [])) = numbers.map(<[u8]>::as_chunks) else {
        return Err(InvalidSnapshot("it has another header".to_owned()).into());
    };
    let [term, index, len] = [term, index, len].map(u64::from_le_bytes);

    let copied = io::copy(&mut SQLITE_MAGIC.chain(from), to)?;
    // A truncated stream must not replace the database.
    if copied != len {
        return Err(InvalidSnapshot(format!("its file is {copied} bytes long, not {len}")).into());
    }
    Ok(LogId { term, index })
}

/// The name of the format, and its version.
const MAGIC: &[u8] = b"kontiki-sqlite\0\x01";
const HEADER_BYTES: usize = MAGIC.len() + 3 * 8;
const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";
const WAL_HEADER_BYTES: u64 = 32;
const FRAME_HEADER_BYTES: u64 = 24;
/// The offset of SQLite's lock-byte page, which holds no data. It is a multiple of [`BLOCK_BYTES`],
/// so the page is always the first of its block.
const LOCK_PAGE_OFFSET: u64 = 1 << 30;
const BLOCK_BYTES: u64 = 256 << 10;
const MAX_ATTEMPTS: usize = 500;
const RETRY_DELAY: Duration = Duration::from_millis(10);
