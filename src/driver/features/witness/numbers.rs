//! Remembers the highest record number of each witness across restarts.
//!
//! A server that starts before its share is mounted may find an old copy of the object below the
//! mount point. Only this number tells the copy from the original. It is in a file of its own,
//! which earlier releases ignore. No operation on the witness waits for the file, so a slow or full
//! disk does not delay a failover. A number that was lost in a crash only weakens the check.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use sha2::{Digest as _, Sha256};

use crate::common::codec::{decode, encode};
use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::runtime::{BoxFuture, FileOp, Files, OpenMode};
use crate::storage::StorageError;

/// Pairs of the id of a witness and its highest record number. The newest witness is last.
type Numbers = Vec<(RaftId, u64)>;

#[derive(Default)]
pub(crate) struct RecordNumbers {
    /// `None` if the server has no directory, so that only this process knows the numbers.
    files: Option<Arc<dyn Files>>,
    known: Numbers,
    stored: Numbers,
    /// The pending write of the file. Ticks poll it, because the shutdown waits for jobs, and the
    /// disk may hang.
    write: Option<BoxFuture<'static, io::Result<Numbers>>>,
    /// The tick at which a failed write is repeated.
    retry_at: Option<Tick>,
}

impl RecordNumbers {
    /// Reads the stored numbers. A missing file counts as empty.
    pub(crate) async fn load(files: Option<Arc<dyn Files>>) -> Result<Self, StorageError> {
        let Some(directory) = files else { return Ok(Self::default()) };
        let stored = match read(&*directory).await {
            Ok(content) => parse(&content).ok_or_else(|| StorageError::Corrupt {
                location: format!("{directory:?}/{NAME}"),
                offset: 0,
                reason: "check that the store of the witness is mounted, and delete this file"
                    .to_owned(),
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Numbers::new(),
            Err(error) => {
                return Err(StorageError::io("reading the numbers of the witness")(error));
            }
        };

        Ok(Self { files: Some(directory), known: stored.clone(), stored, ..Self::default() })
    }

    /// Records the number of a record that this server has read, or has written for certain.
    pub(super) fn note(&mut self, witness: RaftId, number: u64) {
        if let Some((_, highest)) = self.known.iter_mut().find(|(id, _)| *id == witness) {
            *highest = number.max(*highest);
        } else if number > FIRST {
            // Forget the oldest witnesses to make room.
            let excess = self.known.len().saturating_sub(MAX_WITNESSES - 1);
            self.known.drain(..excess);
            self.known.push((witness, number));
        }
    }

    /// Saves the highest record number seen for each witness to a local file, without blocking. A
    /// restarted server needs it to recognize an old copy of the witness's object. After a failure,
    /// the next write begins `pause` ticks later.
    pub(super) fn tick(&mut self, now: Tick, pause: u64) {
        let is_due =
            self.known != self.stored && self.retry_at.is_none_or(|retry_at| now >= retry_at);
        if is_due
            && self.write.is_none()
            && let Some(files) = &self.files
        {
            self.write = Some(write(Arc::clone(files), self.known.clone()).boxed());
        }

        let Some(pending_write) = &mut self.write else { return };
        let Some(written) = pending_write.now_or_never() else { return };
        self.write = None;

        match written {
            Ok(numbers) => {
                self.stored = numbers;
                self.retry_at = None;
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot store the number of the witness's record in the data directory; \
                     retrying"
                );
                self.retry_at = Some(now + pause);
            }
        }
    }

    /// Returns the last witnesses that this server has used.
    pub(super) fn witnesses(&self) -> impl Iterator<Item = RaftId> {
        self.known.iter().map(|(witness, _)| *witness)
    }

    pub(super) fn highest(&self, witness: RaftId) -> u64 {
        number_of(&self.known, witness)
    }

    /// Returns whether a number above [`FIRST`] is on disk, so that a restarted server would reject
    /// a copy of the first record. If numbers cannot be stored, one in memory is enough.
    pub(super) fn rejects_first_record(&self, witness: RaftId) -> bool {
        let can_store = self.files.is_some() && self.retry_at.is_none();
        let numbers = if can_store { &self.stored } else { &self.known };
        number_of(numbers, witness) > FIRST
    }
}

fn number_of(numbers: &Numbers, witness: RaftId) -> u64 {
    numbers.iter().find(|(id, _)| *id == witness).map_or(0, |(_, number)| *number)
}

async fn read(files: &dyn Files) -> io::Result<Bytes> {
    let file = files.open(NAME, OpenMode::Read).await?;
    let content = files.read(file, 0, MAX_FILE_BYTES).await;
    files.close(file);
    content
}

/// Decodes the content of the file. Returns `None` if it is corrupt.
fn parse(content: &Bytes) -> Option<Numbers> {
    let (list, checksum) = content.split_last_chunk::<CHECKSUM_BYTES>()?;
    if !Sha256::digest(list).starts_with(checksum) {
        return None;
    }
    decode(content.slice_ref(list)).ok()
}

/// Replaces the file atomically.
async fn write(files: Arc<dyn Files>, numbers: Numbers) -> io::Result<Numbers> {
    let list = encode(&numbers);
    let checksum = Bytes::copy_from_slice(&Sha256::digest(&list)[..CHECKSUM_BYTES]);

    let file = files.open(TEMPORARY_NAME, OpenMode::Create).await?;
    let write = FileOp::Write { file, at: 0, parts: vec![list, checksum] };
    let rename = FileOp::Rename { from: TEMPORARY_NAME.to_owned(), to: NAME.to_owned() };
    let written = files.run(vec![write, FileOp::SyncData { file }, rename, FileOp::SyncDir]).await;
    files.close(file);
    written.map(|()| numbers)
}

/// The number of the record with which an object is created.
pub(super) const FIRST: u64 = 1;
const NAME: &str = "witness";
const TEMPORARY_NAME: &str = "witness.new";
const CHECKSUM_BYTES: usize = 8;
/// The number of witnesses to remember. A restarted server may use an earlier witness until it
/// learns that a new one has replaced it.
const MAX_WITNESSES: usize = 4;
const MAX_FILE_BYTES: usize = 1 << 10;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::runtime::sim::Sim;

    #[test]
    fn file_keeps_the_newest_witnesses_and_all_damage_is_found() {
        let sim = Sim::new(1);
        let files: Arc<dyn Files> = sim.process(1).files("log");
        let test = async move {
            let mut numbers = RecordNumbers::load(Some(Arc::clone(&files))).await.unwrap();
            for (witness, number) in [(1, 9), (2, 9), (3, 9), (4, 7), (4, 6), (5, 2), (6, FIRST)] {
                numbers.note(RaftId(witness), number);
            }
            write(Arc::clone(&files), numbers.known).await.unwrap();
            let numbers = RecordNumbers::load(Some(Arc::clone(&files))).await.unwrap();
            assert_eq!(
                [1, 2, 3, 4, 5, 6].map(|id| numbers.highest(RaftId(id))),
                [0, 9, 9, 7, 2, 0]
            );
            read(&*files).await.unwrap()
        };
        let content = sim.run_until(Duration::from_secs(1), test).unwrap();
        let pairs = [2_u64, 9, 3, 9, 4, 7, 5, 2].map(u64::to_le_bytes).concat();
        let list = [&4_u32.to_le_bytes()[..], &pairs].concat();
        assert_eq!(content, [&list, &Sha256::digest(&list)[..8]].concat());
        for at in 0..content.len() {
            let mut damaged = content.to_vec();
            damaged[at] ^= 1;
            assert_eq!([parse(&damaged.into()), parse(&content.slice(..at))], [None, None]);
        }
    }
}
