//! The copy of the database for another server or a backup: a header, and the file itself.
//!
//! A read transaction keeps SQLite from moving later changes into the file, and from reusing the
//! WAL. Pages that were only in the WAL when it began are read from there, so a capture neither
//! waits for other readers nor needs space. <https://sqlite.org/fileformat.html> describes the WAL.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kontiki::{BoxError, LogId};

use crate::files::{Files, WAL, beside, connect, empty_wal};
use crate::{Error, position};

/// The state at one position. It can be read until it is dropped, or the database is replaced.
pub(crate) struct Captured {
    files: Arc<Files>,
    number: u64,
    at: LogId,
    page_bytes: u64,
    pages: u64,
    /// The frames of the WAL that the file lacks, counted from 0.
    frames: Range<u64>,
}

/// A stream that is no complete copy of a database.
#[derive(Debug, thiserror::Error)]
#[error("the state is no copy of a database of kontiki-sqlite: {0}")]
pub(crate) struct Invalid(String);

impl Captured {
    /// No command may be applied during this call.
    pub(crate) fn new(files: &Arc<Files>) -> Result<Self, BoxError> {
        files.with(|open| {
            let (writer, reader) = (open.writer(), open.connect_reader()?);
            // After a complete checkpoint, the WAL begins anew although this reader exists.
            let checkpoint = "PRAGMA wal_checkpoint(PASSIVE)";
            writer.connection.query_row(checkpoint, [], |_| Ok(()))?;
            reader.execute_batch("BEGIN")?;
            position::get(&reader)?;
            let number = |name| reader.pragma_query_value(None, name, |row| row.get(0));
            let (page_bytes, pages) = (number("page_size")?, number("page_count")?);
            // The numbers are negative if another program makes a checkpoint, which is an error.
            let frames =
                writer.connection.query_row(checkpoint, [], |row| Ok(row.get(2)?..row.get(1)?))?;
            let at = position::get(&writer.connection)?;
            let number = files.captures.fetch_add(1, Ordering::Relaxed);
            open.captures().insert(number, reader);
            Ok(Self { files: Arc::clone(files), number, at, page_bytes, pages, frames })
        })
    }

    pub(crate) fn size(&self) -> u64 {
        HEADER_BYTES as u64 + self.pages * self.page_bytes
    }

    pub(crate) fn write(&self, to: &mut dyn Write) -> Result<(), BoxError> {
        to.write_all(MAGIC)?;
        for number in [self.at.term, self.at.index, self.pages * self.page_bytes] {
            to.write_all(&number.to_le_bytes())?;
        }
        let mut wal = self.open_wal()?;
        let (page_bytes, mut block) = (usize::try_from(self.page_bytes)?, Vec::new());
        let mut first = 0;
        while first < self.pages {
            let pages = first..self.pages.min(first + BLOCK_BYTES / self.page_bytes);
            block.clear();
            block.resize(usize::try_from(pages.end - first)? * page_bytes, 0);
            self.with_file(|file| {
                // The file may end earlier. Windows does not permit reading the page for locks.
                let skip = if first * self.page_bytes == LOCK_PAGE { page_bytes } else { 0 };
                file.seek(SeekFrom::Start(first * self.page_bytes + skip as u64))?;
                let len = (block.len() - skip) as u64;
                io::copy(&mut file.take(len), &mut &mut block[skip..])?;
                let Some((wal, offsets)) = &mut wal else { return Ok(()) };
                for (page, offset) in offsets.range(pages.clone()) {
                    wal.seek(SeekFrom::Start(*offset))?;
                    let at = usize::try_from(page - first)? * page_bytes;
                    wal.read_exact(&mut block[at..at + page_bytes])?;
                }
                Ok(())
            })?;
            to.write_all(&block)?;
            first = pages.end;
        }
        Ok(())
    }

    /// Returns the WAL, and the offset of the newest version of each page that the file lacks.
    /// Pages are counted from 0.
    fn open_wal(&self) -> Result<Option<Wal>, BoxError> {
        if self.frames.is_empty() {
            return Ok(None);
        }
        let (mut wal, mut offsets) = (File::open(beside(self.files.path(), WAL))?, BTreeMap::new());
        for frame in self.frames.clone() {
            let offset = WAL_HEADER_BYTES + frame * (FRAME_HEADER_BYTES + self.page_bytes);
            let mut page = [0; 4];
            wal.seek(SeekFrom::Start(offset))?;
            wal.read_exact(&mut page)?;
            let page = u64::from(u32::from_be_bytes(page)).saturating_sub(1);
            offsets.insert(page, offset + FRAME_HEADER_BYTES);
        }
        Ok(Some((wal, offsets)))
    }

    fn with_file(
        &self,
        read: impl FnOnce(&mut File) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        self.files.with(|open| {
            let is_current = open.captures().contains_key(&self.number);
            match is_current {
                true => read(&mut open.file()),
                false => Err("the database was replaced while it was copied".into()),
            }
        })
    }
}

impl Drop for Captured {
    fn drop(&mut self) {
        // A closed database has no transactions.
        let _ =
            self.files.with(|open| Ok::<_, Error>(open.captures().remove(&self.number).map(drop)));
    }
}

type Wal = (File, BTreeMap<u64, u64>);

/// Creates the database `path` from a copy. It has the position `at`, and no owner.
pub(crate) fn load(from: &mut dyn Read, path: &Path, at: LogId) -> Result<(), BoxError> {
    let announced = read(from, &mut File::create(path)?)?;
    let connection = connect(path)?;
    // This finds a copy that lacks its last transactions.
    let found = position::get(&connection)?;
    if found != announced {
        return Err(Invalid(format!("its position is {found}, not {announced}")).into());
    }
    position::reset(&connection, at)?;
    empty_wal(&connection)?;
    Ok(connection.close().map_err(|(_, error)| error)?)
}

/// Writes the file in a copy to `to`. Returns the position in the header.
pub(crate) fn read(from: &mut dyn Read, to: &mut dyn Write) -> Result<LogId, BoxError> {
    let mut start = Vec::new();
    from.take((HEADER_BYTES + SQLITE_MAGIC.len()) as u64).read_to_end(&mut start)?;
    let numbers = start.strip_prefix(MAGIC).and_then(|rest| rest.strip_suffix(SQLITE_MAGIC));
    let Some((&[term, index, len], [])) = numbers.map(<[u8]>::as_chunks) else {
        return Err(Invalid("it has another header".to_owned()).into());
    };
    let [term, index, len] = [term, index, len].map(u64::from_le_bytes);
    let found = io::copy(&mut SQLITE_MAGIC.chain(from), to)?;
    if found != len {
        return Err(Invalid(format!("its file is {found} bytes long, not {len}")).into());
    }
    Ok(LogId { term, index })
}

/// The name of the format, and its version.
const MAGIC: &[u8] = b"kontiki-sqlite\0\x01";
const HEADER_BYTES: usize = MAGIC.len() + 3 * 8;
const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";
const WAL_HEADER_BYTES: u64 = 32;
const FRAME_HEADER_BYTES: u64 = 24;
/// The offset of the page that SQLite never uses. It is a multiple of [`BLOCK_BYTES`].
const LOCK_PAGE: u64 = 1 << 30;
const BLOCK_BYTES: u64 = 256 << 10;
