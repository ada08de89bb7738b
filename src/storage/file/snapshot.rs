//! Snapshots in files. A snapshot is written to a temporary file, which is then renamed. Each chunk
//! has a checksum.

use std::fmt;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::TryStreamExt as _;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, Cursor};
use futures::stream::{self, Stream};

use super::directory::{OpenFile, lock_directory};
use super::recycled::RecycledSegments;
use super::unfinished::{Unfinished, UnfinishedFile, UnfinishedSnapshots};
use crate::common::codec::{self, Encoder};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::lock::lock;
use crate::runtime::{BoxFuture, ByteReader, FileId, FileOp, Files, OpenMode};
use crate::storage::{SnapshotMeta, SnapshotSink, SnapshotStore, StorageError};

/// A snapshot store that uses a separate directory.
pub struct FileSnapshotStore {
    files: Arc<dyn Files>,
    /// The number of the next temporary file. Two snapshots of the same log entry may be written at
    /// the same time.
    next_number: AtomicU64,
    unfinished: Arc<Unfinished>,
    /// The unused segments of a log on the same disk.
    pub(super) recycled_segments: Mutex<Weak<RecycledSegments>>,
    /// The directory of that log.
    log_directory: Mutex<Option<Weak<dyn Files>>>,
}

impl FileSnapshotStore {
    /// Opens the snapshots in a directory, locks the directory for this process, and removes
    /// unfinished snapshots.
    ///
    /// # Errors
    ///
    /// Returns [`StorageError::Busy`] if another process uses the directory.
    pub async fn open(files: Arc<dyn Files>) -> Result<Self, StorageError> {
        lock_directory(&*files, "opening the snapshots' directory").await?;
        let listed = files.list().await.map_err(StorageError::io("listing snapshots"))?;

        // Remove the temporary files of earlier processes, named `tmp-<number>-<name>`.
        let unfinished = Unfinished::new(Arc::clone(&files));
        let mut next_number = 0;
        for (name, _) in listed {
            let Some(rest) = name.strip_prefix("tmp-") else { continue };
            // The removal may fail, so new temporary files must get higher numbers.
            if let Some(digits) = rest.split('-').next()
                && let Ok(number) = digits.parse::<u32>()
            {
                next_number = next_number.max(u64::from(number) + 1);
            }
            unfinished.add_abandoned(name);
        }
        // If this fails, the next snapshot retries and reports the error.
        let _ = unfinished.remove_abandoned().await;

        // Make the removals durable, and also the names of finished snapshots: the previous process
        // may have ended before its fsync of the directory.
        let synced = files.run(vec![FileOp::SyncDir]).await;
        synced.map_err(StorageError::io("removing unfinished snapshots"))?;

        Ok(Self {
            files,
            next_number: AtomicU64::new(next_number),
            unfinished,
            recycled_segments: Mutex::default(),
            log_directory: Mutex::default(),
        })
    }

    /// Deletes failed snapshots, and the old segment files that the log keeps for reuse, because a
    /// new snapshot may need their disk space. The compaction after that snapshot gives the log
    /// other files to reuse.
    async fn free_space_for_snapshot(&self) -> Result<(), StorageError> {
        let recycled = lock(&self.recycled_segments).upgrade();
        if let Some(recycled) = recycled {
            recycled.discard().await;
        }
        let removed = self.unfinished.remove_abandoned().await;
        removed.map_err(StorageError::io("removing an unfinished snapshot"))
    }

    /// Creates the file `name`, and also the directory if another program has deleted it.
    async fn create_file(&self, name: &str) -> Result<FileId, StorageError> {
        let mut opened = self.files.open(name, OpenMode::Create).await;
        if opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            self.create_directory_again().await?;
            opened = self.files.open(name, OpenMode::Create).await;
        }
        opened.map_err(StorageError::io("creating a snapshot"))
    }

    /// Records the `directory` of the log that owns `list`, and lets that log discard the
    /// unfinished snapshots of this store.
    pub(in crate::storage) fn attach_log(
        &self,
        directory: Weak<dyn Files>,
        list: &UnfinishedSnapshots,
    ) {
        list.add(&self.unfinished);
        *lock(&self.log_directory) = Some(directory);
    }

    /// Creates the directory again if it was deleted, for example by a program that cleans up
    /// temporary files. Otherwise, no snapshot could be written until the next start, and no server
    /// could join.
    async fn create_directory_again(&self) -> Result<(), StorageError> {
        let log = lock(&self.log_directory).as_ref().and_then(Weak::upgrade);
        if let Some(log) = log
            && log.is_replaced().await
        {
            // No node would start with a snapshot that has no log.
            return Err(StorageError::replaced(&*log));
        }

        tracing::warn!(directory = ?self.files, "the directory of the snapshots was deleted");
        let created = self.files.lock().await;
        created.map_err(StorageError::io("creating the snapshots' directory again"))
    }

    async fn list_files(&self) -> Result<Vec<(String, u64)>, StorageError> {
        match self.files.list().await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.create_directory_again().await?;
                Ok(Vec::new())
            }
            listed => listed.map_err(StorageError::io("listing snapshots")),
        }
    }

    /// Returns the file names of all snapshots, newest first.
    async fn names(&self) -> Result<Vec<String>, StorageError> {
        // Files that stay do not affect the finished snapshots.
        let _ = self.unfinished.remove_abandoned().await;
        let listed = self.list_files().await?;
        let mut names: Vec<_> = listed.into_iter().map(|(name, _)| name).collect();
        names.retain(|name| name.starts_with("snapshot-"));
        // The names sort in the order of the snapshots.
        names.sort_by(|a, b| b.cmp(a));
        Ok(names)
    }

    fn temporary_name(&self, name: &str) -> String {
        format!("tmp-{}-{name}", self.next_number.fetch_add(1, Ordering::Relaxed))
    }

    /// Removes a snapshot. Succeeds if it does not exist.
    async fn remove_file(&self, name: String) -> Result<(), StorageError> {
        match self.rename_and_discard(name).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(StorageError::io("removing a snapshot")),
        }
    }

    async fn rename_and_discard(&self, name: String) -> io::Result<()> {
        // The file may shrink in steps. A crash must then leave a name that every release deletes,
        // and no truncated snapshot.
        let tmp = self.temporary_name(&name);
        let rename = FileOp::Rename { from: name.clone(), to: tmp.clone() };
        if self.files.run(vec![rename]).await.is_err() {
            // On a full disk, even a new name may not fit.
            return self.files.run(vec![FileOp::Remove { name }, FileOp::SyncDir]).await;
        }

        let discarded = match self.files.run(vec![FileOp::SyncDir]).await {
            Ok(()) => self.files.discard(&tmp).await,
            Err(error) => Err(error),
        };
        if discarded.is_err() {
            self.unfinished.add_abandoned(tmp);
        }
        discarded
    }

    /// Returns the length of a file, or `None` if it does not exist.
    async fn len(&self, name: &str) -> Result<Option<u64>, StorageError> {
        let listed = self.list_files().await?;
        Ok(listed.into_iter().find(|(file, _)| file == name).map(|(_, len)| len))
    }

    /// Opens a snapshot and reads its metadata. Returns `None` if there is no snapshot with this
    /// name.
    async fn open_snapshot(
        &self,
        name: &str,
    ) -> Result<Option<(OpenFile, SnapshotMeta)>, StorageError> {
        while let Some(len) = self.len(name).await? {
            let file = match OpenFile::new(&self.files, name, OpenMode::Read).await {
                // The file was removed after it was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                opened => opened.map_err(StorageError::io("opening a snapshot"))?,
            };

            let error = match read_meta(&file, name, len).await {
                Ok(meta) => return Ok(Some((file, meta))),
                Err(error) => error,
            };

            // The metadata is at the end of the file, so it seems corrupt if the file was replaced
            // after `len` was read. Retry only in that case.
            let current_len = self.len(name).await?;
            if current_len == Some(len) {
                return Err(error);
            }
        }

        Ok(None)
    }
}

/// Reads and verifies the metadata of a snapshot whose file has `len` bytes.
///
/// The file consists of the chunks, a footer with the metadata, and a tail of a fixed length.
async fn read_meta(file: &OpenFile, name: &str, len: u64) -> Result<SnapshotMeta, StorageError> {
    // The tail identifies the format, and has the length and the checksum of the footer.
    let tail_offset = len.saturating_sub(TAIL_LEN as u64);
    let mut tail = read_bytes(file, tail_offset, TAIL_LEN).await?;
    if tail.len() != TAIL_LEN {
        return Err(corrupt(name, 0, "the file is too short"));
    }
    let footer_len = tail.get_u32_le();
    let footer_checksum = tail.get_u32_le();
    let (magic, version) = tail.split_at(MAGIC.len());

    if magic != MAGIC {
        return Err(corrupt(name, tail_offset, "the marker at the end of the file is missing"));
    }
    if version != [VERSION] {
        let reason = format!("unknown format version {}", version[0]);
        return Err(corrupt(name, tail_offset, &reason));
    }

    // The footer directly precedes the tail.
    let Some(footer_offset) = tail_offset.checked_sub(u64::from(footer_len)) else {
        return Err(corrupt(name, tail_offset, "the metadata is longer than the file"));
    };
    let footer = read_bytes(file, footer_offset, footer_len as usize).await?;
    if footer.len() != footer_len as usize || crc32c::crc32c(&footer) != footer_checksum {
        return Err(corrupt(name, footer_offset, "the metadata has a wrong checksum"));
    }

    // The metadata must agree with the name of the file and with the length of its chunks.
    if let Some(meta) = parse_footer(footer)
        && file_name(meta.log_id) == name
        && chunks_len(meta.size_bytes) == Some(footer_offset)
    {
        return Ok(meta);
    }
    Err(corrupt(name, footer_offset, "the metadata does not match the file"))
}

async fn read_bytes(file: &OpenFile, offset: u64, len: usize) -> Result<Bytes, StorageError> {
    file.files.read(file.id, offset, len).await.map_err(StorageError::io("reading a snapshot"))
}

fn corrupt(name: &str, offset: u64, reason: &str) -> StorageError {
    StorageError::Corrupt { location: name.to_owned(), offset, reason: reason.to_owned() }
}

/// Returns the total length of the chunks, or `None` if it overflows.
fn chunks_len(size_bytes: u64) -> Option<u64> {
    let chunks = size_bytes.div_ceil(CHUNK_BYTES as u64);
    size_bytes.checked_add(chunks.checked_mul(CHUNK_HEAD as u64)?)
}

impl fmt::Debug for FileSnapshotStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileSnapshotStore").field("files", &self.files).finish()
    }
}

#[async_trait]
impl SnapshotStore for FileSnapshotStore {
    /// Begins a snapshot in a temporary file, and returns the sink that writes and commits it.
    async fn create(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotSink>, StorageError> {
        self.free_space_for_snapshot().await?;

        let tmp = self.temporary_name(&file_name(meta.log_id));
        let id = self.create_file(&tmp).await?;

        let unfinished = self.unfinished.add(tmp, id);
        let file = Arc::new(OpenFile { files: Arc::clone(&self.files), id });
        Ok(Box::new(FileSink {
            file,
            meta,
            unfinished,
            buffer: BytesMut::with_capacity(CHUNK_BYTES),
            write_offset: 0,
            size_bytes: 0,
            writing: None,
            failed: false,
        }))
    }

    async fn list(&self) -> Result<Vec<SnapshotMeta>, StorageError> {
        let mut snapshots = Vec::new();
        let mut first_error = None;
        for name in self.names().await? {
            match self.open_snapshot(&name).await {
                Ok(Some((_, meta))) => snapshots.push(meta),
                Ok(None) => {}
                Err(error) if error.is_out_of_files() => return Err(error),
                Err(error) => {
                    tracing::warn!(error = %Chain(&error), "a snapshot cannot be read");
                    first_error.get_or_insert(error);
                }
            }
        }

        // An unreadable snapshot is an error only if there is no readable one.
        match first_error {
            Some(error) if snapshots.is_empty() => Err(error),
            _ => Ok(snapshots),
        }
    }

    async fn open(&self, meta: &SnapshotMeta, from: u64) -> Result<ByteReader, StorageError> {
        let opened = self.open_snapshot(&file_name(meta.log_id)).await?;
        // If the length differs, the snapshot was replaced.
        let Some((file, _)) = opened.filter(|(_, stored)| stored.size_bytes == meta.size_bytes)
        else {
            let missing = io::Error::from(io::ErrorKind::NotFound);
            return Err(StorageError::io("opening a snapshot")(missing));
        };

        let chunks = read_chunks(Arc::new(file), meta.log_id, from..meta.size_bytes);
        Ok(Box::pin(chunks.into_async_read()))
    }

    async fn drop_cache(&self, meta: &SnapshotMeta) {
        let name = file_name(meta.log_id);
        // The read that follows reports errors.
        if let Ok(Some(len)) = self.len(&name).await
            && let Ok(file) = OpenFile::new(&self.files, &name, OpenMode::Read).await
        {
            self.files.drop_cache(file.id, len).await;
        }
    }

    async fn remove(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        self.remove_file(file_name(meta.log_id)).await
    }

    /// Uses the file names, because a corrupt snapshot cannot be read.
    async fn remove_older(&self, newest: LogId) -> Result<(), StorageError> {
        let newest = file_name(newest);
        let mut result = Ok(());
        for name in self.names().await?.into_iter().filter(|name| *name < newest) {
            // Continue after a failure, and return the first error.
            let removed = self.remove_file(name).await;
            result = result.and(removed);
        }
        result
    }
}

/// Reads a range of the state in a file. The range must end where a chunk ends.
fn read_chunks(
    file: Arc<OpenFile>,
    log_id: LogId,
    range: Range<u64>,
) -> impl Stream<Item = io::Result<Bytes>> + Send + Unpin {
    let Range { start: from, end: size } = range;
    let chunk = from / CHUNK_BYTES as u64;
    let skip = usize::try_from(from % CHUNK_BYTES as u64).expect("less than a chunk");

    let chunks = stream::try_unfold((file, chunk, skip), move |(file, chunk, skip)| async move {
        let start = chunk * CHUNK_BYTES as u64;
        if start >= size {
            return Ok(None);
        }

        let len = (size - start).min(CHUNK_BYTES as u64);
        let bytes = read_chunk(&file, log_id, chunk, len).await?;
        let bytes = bytes.slice(skip.min(bytes.len())..);
        Ok::<_, io::Error>(Some((bytes, (file, chunk + 1, 0))))
    });
    Box::pin(chunks)
}

/// Reads and verifies the chunk with the number `chunk`, which has `len` bytes of the state.
async fn read_chunk(file: &OpenFile, log_id: LogId, chunk: u64, len: u64) -> io::Result<Bytes> {
    let offset = chunk * (CHUNK_HEAD + CHUNK_BYTES) as u64;
    let expected_len = CHUNK_HEAD + usize::try_from(len).expect("at most a chunk");
    let mut bytes = file.files.read(file.id, offset, expected_len).await?;

    if bytes.len() == expected_len {
        let stored_checksum = bytes.get_u32_le();
        if stored_checksum == checksum(log_id, chunk, &bytes) {
            return Ok(bytes);
        }
    }

    let reason = "a chunk is incomplete, or has a wrong checksum";
    Err(io::Error::new(io::ErrorKind::InvalidData, corrupt(&file_name(log_id), offset, reason)))
}

/// Returns the checksum of a chunk. It includes the position, so that a misplaced chunk is
/// detected.
fn checksum(log_id: LogId, chunk: u64, bytes: &[u8]) -> u32 {
    let numbers = [log_id.term, log_id.index, chunk];
    let sum = numbers.iter().fold(0, |sum, n| crc32c::crc32c_append(sum, &n.to_le_bytes()));
    crc32c::crc32c_append(sum, bytes)
}

struct FileSink {
    file: Arc<OpenFile>,
    meta: SnapshotMeta,
    unfinished: Arc<UnfinishedFile>,
    buffer: BytesMut,
    /// The offset of the next chunk in the file.
    write_offset: u64,
    /// The bytes of the state in all chunks so far, without `buffer`.
    size_bytes: u64,
    writing: Option<BoxFuture<'static, io::Result<()>>>,
    /// A write has failed, so the file is incomplete.
    failed: bool,
}

impl FileSink {
    /// Turns the buffer into the next checksummed chunk of the snapshot file, and stores the future
    /// that writes it. [`poll_writing`](Self::poll_writing) drives that future.
    fn start_write(&mut self) {
        let data = self.buffer.split().freeze();
        self.buffer.reserve(CHUNK_BYTES);
        let chunk_index = self.size_bytes / CHUNK_BYTES as u64;
        self.size_bytes += data.len() as u64;
        let crc = checksum(self.meta.log_id, chunk_index, &data).to_le_bytes();
        let chunk_head = Bytes::copy_from_slice(&crc);

        let file = self.file.id;
        let at = self.write_offset;
        self.write_offset += (CHUNK_HEAD + data.len()) as u64;
        let mut ops = vec![FileOp::Write { file, at, parts: vec![chunk_head, data] }];
        // Fsync in steps, so that an fsync of the log need not wait for the whole snapshot.
        if (chunk_index + 1).is_multiple_of(CHUNKS_PER_SYNC) {
            ops.push(FileOp::SyncData { file });
        }

        let files = Arc::clone(&self.file.files);
        let unfinished = Arc::clone(&self.unfinished);
        self.writing = Some(Box::pin(async move {
            // Fail if the log has discarded this snapshot to get space on a full disk.
            unfinished.check()?;
            let written = files.run(ops).await;
            if written.is_err() {
                // The disk may be full. Free the space now, because the state machine may notice
                // the error and drop this snapshot only much later.
                let _ = files.run(vec![FileOp::SetLen { file, len: 0 }]).await;
            }
            written
        }));
    }

    fn poll_writing(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.failed {
            return Poll::Ready(Err(io::Error::other("an earlier write failed")));
        }
        let Some(writing) = &mut self.writing else { return Poll::Ready(Ok(())) };

        let written = ready!(writing.as_mut().poll(cx));
        self.writing = None;
        self.failed = written.is_err();
        Poll::Ready(written)
    }
}

impl AsyncWrite for FileSink {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_writing(cx))?;
        let len = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.put_slice(&bytes[..len]);
        if self.buffer.len() == CHUNK_BYTES {
            self.start_write();
        }
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_writing(cx)
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

#[async_trait]
impl SnapshotSink for FileSink {
    async fn commit(mut self: Box<Self>) -> Result<SnapshotMeta, StorageError> {
        // `flush` only waits for the pending write. Bytes that are still in the buffer need a write
        // of their own, as the last chunk.
        self.flush().await.map_err(StorageError::io("writing a snapshot"))?;
        if !self.buffer.is_empty() {
            self.start_write();
            self.flush().await.map_err(StorageError::io("writing a snapshot"))?;
        }
        let meta = SnapshotMeta { size_bytes: self.size_bytes, ..self.meta.clone() };

        // On a full disk, the log truncates unfinished snapshots to get space. Fail if that has
        // happened to this file, and forbid it from now on.
        self.unfinished.begin_commit().map_err(StorageError::io("finishing a snapshot"))?;

        // Fsync before the rename, so that a crash cannot leave an incomplete file with the name of
        // a snapshot.
        let file = self.file.id;
        let from = self.unfinished.name().to_owned();
        let ops = vec![
            FileOp::Write { file, at: self.write_offset, parts: vec![footer(&meta)] },
            FileOp::SyncData { file },
            FileOp::Rename { from, to: file_name(meta.log_id) },
            FileOp::SyncDir,
        ];
        let files = &self.file.files;
        if let Err(error) = files.run(ops).await {
            // Does nothing if the file was renamed already.
            let name = self.unfinished.name().to_owned();
            let _ = files.run(vec![FileOp::Remove { name }]).await;
            let with_context = StorageError::io("finishing a snapshot");
            return Err(with_context(error));
        }

        self.unfinished.committed();
        Ok(meta)
    }

    async fn read_back(&mut self, from: u64) -> Result<Option<ByteReader>, StorageError> {
        self.flush().await.map_err(StorageError::io("writing a snapshot"))?;

        let file = Arc::clone(&self.file);
        let written = self.size_bytes;
        let chunks = read_chunks(file, self.meta.log_id, from.min(written)..written);
        // If the log has taken the space of this file, report that instead of a corrupt chunk.
        let unfinished = Arc::clone(&self.unfinished);
        let chunks = chunks.map_err(move |error| unfinished.check().err().unwrap_or(error));

        // The last chunk is written by the commit.
        let mut last = Cursor::new(self.buffer.to_vec());
        last.set_position(from.saturating_sub(written));
        Ok(Some(Box::pin(chunks.into_async_read().chain(last))))
    }
}

fn file_name(log_id: LogId) -> String {
    format!("snapshot-{:020}-{:020}", log_id.term, log_id.index)
}

fn footer(meta: &SnapshotMeta) -> Bytes {
    let mut out = Encoder::default();
    out.put(&VERSION).put(&meta.log_id).put(&meta.size_bytes).raw(&meta.system);

    let len = out.len();
    let checksum = crc32c::crc32c(&out.open);
    out.count(len).put(&checksum).put(MAGIC).put(&VERSION);
    out.into_bytes()
}

fn parse_footer(mut bytes: Bytes) -> Option<SnapshotMeta> {
    codec::read_version(&mut bytes, VERSION).ok()?;
    let (log_id, size_bytes) = codec::read(&mut bytes).ok()?;
    Some(SnapshotMeta { log_id, system: bytes, size_bytes })
}

const VERSION: u8 = 1;
const MAGIC: &[u8; 7] = b"kontiki";
const TAIL_LEN: usize = 16;
const CHUNK_HEAD: usize = 4;
const CHUNK_BYTES: usize = 64 << 10;
/// A snapshot is fsynced in steps. An fsync of the log on the same disk waits for the data that the
/// disk is writing, which would otherwise be the whole state.
const CHUNKS_PER_SYNC: u64 = 32;
