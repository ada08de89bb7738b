//! Reads log entries while the store writes. Keeps a few segments open.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use bytes::Bytes;

use super::directory::OpenFile;
use super::index::{EntryLocation, Index};
use super::scan::corrupt;
use super::{record, segment};
use crate::common::id::LogId;
use crate::common::lock::lock;
use crate::runtime::{Files, OpenMode};
use crate::storage::{Entry, LogReader, StorageError};

pub(crate) struct LogFileReader {
    pub(crate) segments: Arc<OpenSegments>,
    index: Mutex<Index>,
    /// The segment of the last read that the disk has failed.
    unreadable: Mutex<Option<u64>>,
}

/// The segments that are open for reading. All readers of a log share them.
pub(crate) struct OpenSegments {
    files: Arc<dyn Files>,
    state: Mutex<OpenState>,
}

#[derive(Default)]
struct OpenState {
    /// The open segments by number. The most recently read one is last.
    open: VecDeque<(u64, Arc<OpenFile>)>,
    /// The number of segments that were removed or recycled.
    released: u64,
}

#[async_trait]
impl LogReader for LogFileReader {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        // A compaction may release (remove or recycle) a segment during this read, and its file
        // must then not be cached. `segments.read` notices that by a change of this counter, so the
        // counter must be read before the locations.
        let released = self.segments.released();
        let locations = self.lock().locations(indexes, max_bytes)?;

        // Entries that are close to each other need only one read of the disk.
        let mut entries = Vec::with_capacity(locations.len());
        for run in locations.chunk_by(|(_, previous), (_, next)| can_read_together(previous, next))
        {
            let (first_index, first) = &run[0];
            let (_, last) = &run[run.len() - 1];
            let len =
                usize::try_from(last.end() - first.offset).expect("a run of entries fits memory");
            let read = self.segments.read(first, len, released).await;
            let bytes = read.map_err(|error| self.read_error(*first_index, first, error))?;

            for (index, location) in run {
                let from = usize::try_from(location.offset - first.offset).unwrap_or(usize::MAX);
                entries.push(self.decode(*index, location, &bytes, from)?);
            }
        }

        Ok(entries)
    }
}

impl LogFileReader {
    pub(crate) fn new(segments: Arc<OpenSegments>, index: Index) -> Self {
        Self { segments, index: Mutex::new(index), unreadable: Mutex::default() }
    }

    /// Returns the number of the segment that has caused an error of a read, if any.
    pub(crate) fn bad_segment(&self, error: &StorageError) -> Option<u64> {
        match error {
            StorageError::Corrupt { location, .. } => segment::parse_name(location),
            // A missing file may mean that the whole directory is gone.
            _ if error.is_out_of_files() || error.is_not_found() => None,
            StorageError::Io { .. } => *lock(&self.unreadable),
            _ => None,
        }
    }

    /// Converts the error of a failed read, and remembers the segment if the entry is still in it.
    fn read_error(&self, index: u64, location: &EntryLocation, error: io::Error) -> StorageError {
        if let Some(compacted) = self.compacted_error(index, location) {
            return compacted;
        }

        *lock(&self.unreadable) = Some(location.segment);
        StorageError::io("reading the log")(error)
    }

    /// Decodes and verifies the entry `index`, which begins at the offset `from` in `bytes`.
    fn decode(
        &self,
        index: u64,
        location: &EntryLocation,
        bytes: &Bytes,
        from: usize,
    ) -> Result<Entry, StorageError> {
        let expected = LogId { term: location.term, index };
        let end = from.saturating_add(location.len as usize);
        if end <= bytes.len()
            && let Some(entry) = record::entry(bytes.slice(from..end))
            && entry.log_id == expected
        {
            return Ok(entry);
        }

        // Unexpected bytes are corruption only if the entry should still be at this location.
        if let Some(compacted) = self.compacted_error(index, location) {
            return Err(compacted);
        }
        let reason = format!("entry {expected} fails its checksum");
        Err(corrupt(location.segment, location.offset, &reason))
    }

    /// Returns [`StorageError::Compacted`] if the entry was compacted or replaced during the read.
    /// Its segment may then be removed, or contain other data.
    fn compacted_error(&self, index: u64, location: &EntryLocation) -> Option<StorageError> {
        let current = self.lock();
        if current.location(index) == Some(location) {
            return None;
        }
        Some(StorageError::Compacted { first: current.start })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Index> {
        lock(&self.index)
    }
}

impl OpenSegments {
    pub(crate) fn new(files: Arc<dyn Files>) -> Arc<Self> {
        Arc::new(Self { files, state: Mutex::default() })
    }

    /// Reads from the segment of an entry. Opens it if necessary. `released` is the number of
    /// released segments when the entry was looked up.
    async fn read(&self, first: &EntryLocation, len: usize, released: u64) -> io::Result<Bytes> {
        let number = first.segment;
        let file = match self.take(number) {
            Some(file) => file,
            None => {
                let name = segment::name(number);
                Arc::new(OpenFile::new(&self.files, &name, OpenMode::Read).await?)
            }
        };
        self.keep(number, Arc::clone(&file), released);
        self.files.read(file.id, first.offset, len).await
    }

    fn take(&self, number: u64) -> Option<Arc<OpenFile>> {
        let mut state = lock(&self.state);
        let position = state.open.iter().position(|(segment, _)| *segment == number)?;
        state.open.remove(position).map(|(_, file)| file)
    }

    /// Keeps a segment open, and closes the least recently read one if too many are open. Does
    /// nothing if the number of released segments has changed, because this one may be among them.
    pub(super) fn keep(&self, number: u64, file: Arc<OpenFile>, released: u64) {
        let mut state = lock(&self.state);
        if state.released != released {
            return;
        }
        state.open.retain(|(segment, _)| *segment != number);
        if state.open.len() >= MAX_OPEN_SEGMENTS {
            state.open.pop_front();
        }
        state.open.push_back((number, file));
    }

    /// Closes a segment that is removed or recycled, after pending reads have ended. Called after
    /// its entries were removed from the index.
    pub(crate) fn release(&self, number: u64) {
        let mut state = lock(&self.state);
        state.released += 1;
        state.open.retain(|(segment, _)| *segment != number);
    }

    /// Returns the number of segments that were released.
    pub(crate) fn released(&self) -> u64 {
        lock(&self.state).released
    }
}

/// Reads the entries with these indexes, which need not be consecutive.
pub(crate) async fn read_each(
    reader: &dyn LogReader,
    indexes: Vec<u64>,
) -> Result<Vec<Entry>, StorageError> {
    let mut entries = Vec::with_capacity(indexes.len());
    for index in indexes {
        entries.extend(reader.read(index..index + 1, 0).await?);
    }
    Ok(entries)
}

/// Returns whether `next` closely follows `previous` in the same segment.
fn can_read_together(previous: &EntryLocation, next: &EntryLocation) -> bool {
    let gap = next.offset.checked_sub(previous.end());
    previous.segment == next.segment && gap.is_some_and(|gap| gap <= READ_GAP_BYTES)
}

/// The maximum number of bytes between entries that are read at once.
const READ_GAP_BYTES: u64 = 4 << 10;
/// The maximum number of segments that are open for reading.
const MAX_OPEN_SEGMENTS: usize = 4;
