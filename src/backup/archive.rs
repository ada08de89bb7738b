//! Reads and writes archives piece by piece, with little memory.
//!
//! An archive is a compressed tar file with `meta.json`, `state.bin` and `SHA256SUMS`. In
//! `state.bin`, the state is a sequence of `MessagePack` values, so that Nomad's tools can inspect
//! it.

use std::io::{self, Write as _};
use std::time::SystemTime;

use bytes::BytesMut;
use flate2::Compression;
use flate2::write::{GzDecoder, GzEncoder};
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use sha2::{Digest as _, Sha256};

use super::ArchiveError;
use super::format::Description;
use crate::common::id::{LogId, NodeId};
use crate::common::skip_ahead;
use crate::common::version::Version;
use crate::membership::Membership;
use crate::runtime::{ByteReader, yield_now};
use crate::storage::SnapshotMeta;

/// Writes the snapshot `meta`, whose state is read from `from`, as a backup archive: a gzipped tar
/// file with a description, the state, and their SHA-256 hashes.
pub(crate) async fn write(
    meta: &SnapshotMeta,
    mut from: ByteReader,
    now: SystemTime,
    to: &mut (dyn AsyncWrite + Send + Unpin),
) -> io::Result<()> {
    // The description comes first. It has the format of Nomad's `meta.json`.
    let membership = Membership::decode(meta.system.clone()).map_err(io::Error::other)?;
    let description =
        Description::new(meta.log_id, &membership, state_file_len(meta.size_bytes), now);
    let mut json = serde_json::to_vec(&description)?;
    json.push(b'\n');

    // The last file lists the hashes of the other two.
    let gzip = GzEncoder::new(Vec::new(), Compression::fast());
    let mut writer = ArchiveWriter { gzip, to, now };
    let meta_sum = writer.file(META, &json).await?;
    let state_sum = writer.state_file(&mut from, meta.size_bytes).await?;
    let sums = meta_sum + &state_sum;
    writer.file(SUMS, sums.as_bytes()).await?;

    // A tar file ends with two empty blocks.
    writer.write(&[0; 2 * BLOCK]).await?;
    let ArchiveWriter { gzip, to, .. } = writer;
    to.write_all(&gzip.finish()?).await?;
    to.flush().await
}

struct ArchiveWriter<'a> {
    gzip: GzEncoder<Vec<u8>>,
    to: &'a mut (dyn AsyncWrite + Send + Unpin),
    now: SystemTime,
}

impl ArchiveWriter<'_> {
    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.gzip.write_all(bytes)?;
        let compressed = std::mem::take(self.gzip.get_mut());
        self.to.write_all(&compressed).await
    }

    async fn header(&mut self, name: &str, len: u64) -> io::Result<()> {
        let mut header = tar::Header::new_ustar();
        header.set_path(name)?;
        header.set_mode(0o600);
        let since = self.now.duration_since(SystemTime::UNIX_EPOCH);
        header.set_mtime(since.unwrap_or_default().as_secs());
        header.set_size(len);
        header.set_cksum();
        self.write(header.as_bytes()).await
    }

    /// Fills the last block of a file with zeros.
    async fn pad(&mut self, len: u64) -> io::Result<()> {
        self.write(&[0; BLOCK][..padding(len)]).await
    }

    /// Adds the file `state.bin` with `state_len` bytes of `state` to the archive. Returns the line
    /// for this file in the archive's list of hashes.
    async fn state_file(&mut self, state: &mut ByteReader, state_len: u64) -> io::Result<String> {
        let file_len = state_file_len(state_len);
        self.header(STATE, file_len).await?;

        // So that Nomad's tools can inspect the file, it consists of `MessagePack` values: an empty
        // map, and then a byte string for each chunk of the state.
        let mut hash = Sha256::new_with_prefix([EMPTY_MAP]);
        self.write(&[EMPTY_MAP]).await?;

        let mut remaining = state_len;
        while remaining > 0 {
            let len = remaining.min(CHUNK_BYTES as u64);
            remaining -= len;
            let chunk = read_chunk(state, len).await?;
            hash.update(&chunk);

            // Compression takes a while, so let other tasks run between the parts of a chunk.
            for part in chunk.chunks(COMPRESSED_AT_ONCE) {
                self.write(part).await?;
                yield_now().await;
            }
        }

        self.pad(file_len).await?;
        Ok(sum_line(hash, STATE))
    }

    /// Writes a short file, and returns the line with its hash.
    async fn file(&mut self, name: &str, content: &[u8]) -> io::Result<String> {
        self.header(name, content.len() as u64).await?;
        self.write(content).await?;
        self.pad(content.len() as u64).await?;
        Ok(sum_line(Sha256::new_with_prefix(content), name))
    }
}

/// Reads `len` bytes of the state, and returns them as a record of `state.bin`.
async fn read_chunk(state: &mut ByteReader, len: u64) -> io::Result<Vec<u8>> {
    let len = u32::try_from(len).expect("a chunk is short");
    let mut chunk = vec![RECORD_TYPE, BINARY];
    chunk.extend(len.to_be_bytes());

    chunk.resize(CHUNK_HEAD + len as usize, 0);
    state.read_exact(&mut chunk[CHUNK_HEAD..]).await?;
    Ok(chunk)
}

/// Returns the length of `state.bin`: one byte for the empty map, and the state in chunks.
fn state_file_len(state_len: u64) -> u64 {
    let chunks = state_len.div_ceil(CHUNK_BYTES as u64);
    1 + chunks * CHUNK_HEAD as u64 + state_len
}

/// A backup that is being read.
pub(crate) struct ArchiveReader {
    input: Decompressor,
    description: Description,
    /// The line of `SHA256SUMS` for `meta.json`.
    meta_sum: String,
    /// The hash of `state.bin`.
    hash: Sha256,
    /// The number of bytes of `state.bin` that were not read yet.
    rest: u64,
}

impl ArchiveReader {
    /// Reads the beginning of a backup.
    pub(crate) async fn new(from: ByteReader) -> Result<Self, ArchiveError> {
        let gzip = GzDecoder::new(Vec::new());
        let mut input = Decompressor { from, gzip, bytes: BytesMut::new() };
        let text = input.file(META).await?;
        let meta_sum = sum_line(Sha256::new_with_prefix(&text), META);
        let description: Description = serde_json::from_slice(&text)
            .map_err(|error| ArchiveError::invalid(format!("{META}: {error}")))?;

        // The state must have the length that the description states, and begin with an empty map.
        let rest = input.header(STATE).await?;
        let mut reader = Self { input, description, meta_sum, hash: Sha256::new(), rest };
        if rest != reader.description.size || reader.state(1).await? != [EMPTY_MAP] {
            return Err(ArchiveError::invalid(format!("{STATE} has an unexpected content")));
        }
        Ok(reader)
    }

    /// Returns the last log entry that the backup includes.
    pub(crate) fn log_id(&self) -> LogId {
        self.description.log_id()
    }

    /// Returns the size of the state without compression, including a few bytes for its format.
    pub(crate) fn state_bytes(&self) -> u64 {
        self.description.size
    }

    /// Returns the position at which a cluster begins that is created from the backup `now`.
    pub(crate) fn start_of_new_cluster(&self, now: SystemTime) -> LogId {
        skip_ahead::after_backup(self.log_id(), self.description.age(now))
    }

    /// Returns the members that the cluster had when the backup was taken.
    pub(crate) fn servers(&self) -> Vec<NodeId> {
        self.description.servers()
    }

    pub(crate) fn version(&self) -> Result<Version, ArchiveError> {
        let version = self.description.active_version();
        version.ok_or_else(|| ArchiveError::invalid("it is not a backup of a kontiki cluster"))
    }

    /// Returns the next part of the state, or `None` at its end. The state is valid only if no
    /// later call returns an error.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, ArchiveError> {
        if self.rest == 0 {
            self.check_sums().await?;
            return Ok(None);
        }

        let head = self.state(CHUNK_HEAD).await?;
        let len = u32::from_be_bytes([head[2], head[3], head[4], head[5]]) as usize;
        if head[..2] != [RECORD_TYPE, BINARY] || !(1..=CHUNK_BYTES).contains(&len) {
            return Err(ArchiveError::invalid(format!("{STATE} has an unknown record")));
        }
        self.state(len).await.map(Some)
    }

    /// Reads a part of `state.bin`.
    async fn state(&mut self, len: usize) -> Result<Vec<u8>, ArchiveError> {
        let rest = self.rest.checked_sub(len as u64);
        self.rest = rest.ok_or_else(|| ArchiveError::invalid(format!("{STATE} is truncated")))?;
        let bytes = self.input.take(len).await?;
        self.hash.update(&bytes);
        Ok(bytes)
    }

    /// Reads the rest of the archive after the state, and verifies the hashes of both files.
    async fn check_sums(&mut self) -> Result<(), ArchiveError> {
        self.input.take(padding(self.description.size)).await?;
        let state_sum = sum_line(std::mem::take(&mut self.hash), STATE);
        let sums = self.input.file(SUMS).await?;

        // Nomad writes the lines in any order.
        let mut stored: Vec<&[u8]> = sums.split_inclusive(|byte| *byte == b'\n').collect();
        let mut expected = [self.meta_sum.as_bytes(), state_sum.as_bytes()];
        stored.sort_unstable();
        expected.sort_unstable();
        if stored != expected {
            return Err(ArchiveError::invalid("a checksum does not match"));
        }

        self.input.finish().await
    }
}

/// Decompresses an archive.
struct Decompressor {
    from: ByteReader,
    gzip: GzDecoder<Vec<u8>>,
    /// Decompressed bytes that were not used yet.
    bytes: BytesMut,
}

impl Decompressor {
    /// Reads a short file.
    async fn file(&mut self, name: &str) -> Result<Vec<u8>, ArchiveError> {
        let len = self.header(name).await?;
        let short = usize::try_from(len).ok().filter(|len| *len <= MAX_SHORT_FILE_BYTES);
        let len = short.ok_or_else(|| ArchiveError::invalid(format!("{name} is too long")))?;
        let content = self.take(len).await?;
        self.take(padding(len as u64)).await?;
        Ok(content)
    }

    /// Reads the header of the next file, which must have this name. Returns its length.
    async fn header(&mut self, name: &str) -> Result<u64, ArchiveError> {
        let bytes = self.take(BLOCK).await?;
        let header = tar::Header::from_byte_slice(&bytes);
        if header.path_bytes()[..] != *name.as_bytes() {
            return Err(ArchiveError::invalid(format!("{name} is missing")));
        }
        header.entry_size().map_err(corrupt)
    }

    /// Reads the end of the archive, which contains only zeros.
    async fn finish(&mut self) -> Result<(), ArchiveError> {
        loop {
            if self.bytes.iter().any(|byte| *byte != 0) {
                return Err(ArchiveError::invalid("there is data after the last file"));
            }
            self.bytes.clear();
            if !self.read_more().await? {
                return self.gzip.try_finish().map_err(corrupt);
            }
        }
    }

    /// Reads decompressed bytes.
    async fn take(&mut self, len: usize) -> Result<Vec<u8>, ArchiveError> {
        while self.bytes.len() < len {
            if !self.read_more().await? {
                return Err(ArchiveError::invalid("the file is truncated"));
            }
        }
        Ok(self.bytes.split_to(len).to_vec())
    }

    /// Decompresses the next bytes of the file. Returns `false` at its end.
    async fn read_more(&mut self) -> Result<bool, ArchiveError> {
        // A short input limits the memory for data with a high compression ratio.
        let mut compressed = vec![0; READ_BYTES];
        let read = self.from.read(&mut compressed).await?;

        self.gzip.write_all(&compressed[..read]).map_err(|error| match error.kind() {
            // The decoder accepts no bytes after the end of its stream.
            io::ErrorKind::WriteZero => ArchiveError::invalid("there is data after its end"),
            _ => corrupt(error),
        })?;
        self.gzip.flush().map_err(corrupt)?;
        self.bytes.extend_from_slice(self.gzip.get_ref());
        self.gzip.get_mut().clear();
        yield_now().await;
        Ok(read > 0)
    }
}

fn corrupt(error: io::Error) -> ArchiveError {
    ArchiveError::invalid(error.to_string())
}

/// Returns a line of `SHA256SUMS`.
fn sum_line(hash: Sha256, name: &str) -> String {
    let digits: String = hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{digits}  {name}\n")
}

/// Returns the number of zeros after a file of this length.
fn padding(len: u64) -> usize {
    let used = usize::try_from(len % BLOCK as u64).expect("a block is short");
    (BLOCK - used) % BLOCK
}

const META: &str = "meta.json";
const STATE: &str = "state.bin";
const SUMS: &str = "SHA256SUMS";
/// The length of a tar header, and the unit of the length of files.
const BLOCK: usize = 512;
/// The first value in `state.bin`: an empty map in `MessagePack`.
const EMPTY_MAP: u8 = 0x80;
/// Precedes each part of the state. Nomad does not use this type of record.
const RECORD_TYPE: u8 = 200;
/// The `MessagePack` type of a byte string whose length has 32 bits.
const BINARY: u8 = 0xc6;
/// The length of the record type, the `MessagePack` type and the length of a part.
const CHUNK_HEAD: usize = 6;
const CHUNK_BYTES: usize = 512 << 10;
const COMPRESSED_AT_ONCE: usize = 64 << 10;
const READ_BYTES: usize = 8 << 10;
const MAX_SHORT_FILE_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use futures::executor::block_on;
    use futures::io::Cursor;

    use super::*;
    use crate::membership::Member;

    fn archive() -> Vec<u8> {
        let system = Membership::first([Member::voter(1.into(), "a1")]).encode();
        let state = vec![7; 100_000];
        let log_id = LogId { term: 2, index: 9 };
        let meta = SnapshotMeta { log_id, system, size_bytes: state.len() as u64 };
        let mut archive = Cursor::new(Vec::new());
        let now = SystemTime::UNIX_EPOCH;
        block_on(write(&meta, Box::pin(Cursor::new(state)), now, &mut archive)).unwrap();
        archive.into_inner()
    }

    fn error_of(archive: Vec<u8>) -> String {
        let read = async {
            let mut reader = ArchiveReader::new(Box::pin(Cursor::new(archive))).await?;
            while reader.next().await?.is_some() {}
            Ok::<_, ArchiveError>(())
        };
        block_on(read).unwrap_err().to_string()
    }

    #[test]
    fn data_after_the_end_is_named() {
        let error = error_of([archive(), b"\n".to_vec()].concat());
        assert!(error.contains("there is data after its end"), "{error}");
    }

    #[test]
    fn empty_record_is_refused() {
        let mut tar = Vec::new();
        flate2::read::GzDecoder::new(&archive()[..]).read_to_end(&mut tar).unwrap();
        let is_first_record = |bytes: &[u8]| bytes == [EMPTY_MAP, RECORD_TYPE, BINARY];
        let length_at = tar.windows(3).position(is_first_record).unwrap() + 3;
        tar[length_at..length_at + 4].fill(0);

        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        gzip.write_all(&tar).unwrap();
        let mut reader =
            block_on(ArchiveReader::new(Box::pin(Cursor::new(gzip.finish().unwrap())))).unwrap();
        block_on(reader.next()).unwrap_err();
    }

    /// Other tools can read the archive.
    #[test]
    fn archive_is_a_compressed_tar_file() {
        let bytes = archive();
        let mut tar = tar::Archive::new(flate2::read::GzDecoder::new(&bytes[..]));
        let mut files = Vec::new();
        for entry in tar.entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut content = Vec::new();
            entry.read_to_end(&mut content).unwrap();
            files.push((entry.path().unwrap().display().to_string(), content));
        }
        let [(_, meta), (_, state), (_, sums)] = &files[..] else { panic!("{files:?}") };
        let text = String::from_utf8(meta.clone()).unwrap();
        assert!(text.contains(r#""Version":1,"ID":"2-9-0","Index":9,"Term":2"#), "{text}");
        assert!(text.contains(&format!(r#""Size":{}"#, state.len())), "{text}");
        let hash = |content: &[u8], name| sum_line(Sha256::new_with_prefix(content), name);
        let expected = hash(meta, "meta.json") + &hash(state, "state.bin");
        assert_eq!(String::from_utf8(sums.clone()).unwrap(), expected);
    }
}
