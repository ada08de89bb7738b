//! Receives a snapshot. If the connection is lost, the received part is kept, and the next transfer
//! continues there.

use std::sync::atomic::Ordering;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use sha2::{Digest as _, Sha256};

use crate::common::error_chain::Chain;
use crate::common::id::NodeId;
use crate::driver::shared::SharedNode;
use crate::driver::shared::reception::ReceivedSnapshot;
use crate::runtime::ByteReader;
use crate::storage::{SnapshotMeta, StorageError};
use crate::transport::{ReceivedPart, StreamRejected};

impl SharedNode {
    /// Stores a snapshot from the leader, and resumes an interrupted transfer if possible.
    ///
    /// A first attempt has no `offset`, and `body` is the whole snapshot. If this server still has
    /// a part of it, it rejects the attempt, and offers the length and hash of that part. The
    /// sender retries with the `offset` at which `body` begins: after the part if it matches, or
    /// else 0.
    pub(crate) async fn receive_snapshot(
        &self,
        sender: NodeId,
        meta: &SnapshotMeta,
        offset: Option<u64>,
        body: ByteReader,
    ) -> Result<(), StreamRejected> {
        let earlier = self.reception.take().filter(|part| part.meta == *meta);
        let part = match earlier {
            // The sender has accepted the offer of the earlier part.
            Some(part) if offset.is_some_and(|offset| part.is_offered_to(sender, offset)) => part,
            // Offer the part, unless the sender keeps ignoring the offers.
            Some(part) if offset.is_none() && part.bytes > 0 && part.offers() < MAX_OFFERS => {
                let offer = self.offer_part(sender, part);
                return Err(StreamRejected::Partial(offer));
            }
            // The sender resumes, but this server has no matching part.
            _ if offset.is_some_and(|offset| offset > 0) => {
                return Err(StreamRejected::Failed("the beginning is missing".to_owned()));
            }
            // The sender starts over, so the earlier part must not keep its disk space.
            obsolete_part => {
                drop(obsolete_part);
                self.create_part(meta).await?
            }
        };

        // Append the body. `Receiving` keeps the part for a retry if the transfer is dropped.
        let receiving = Receiving { shared: self, part: Some(part) };
        let snapshot = receiving.copy(body).await?;
        snapshot.sink.commit().await.map_err(|error| self.store_failed(meta, &error))?;
        Ok(())
    }

    /// Keeps `part` for the next attempt of `sender`, and returns its length and digest.
    fn offer_part(&self, sender: NodeId, part: ReceivedSnapshot) -> ReceivedPart {
        let digest = part.hash.clone().finalize().into();
        let received = ReceivedPart { bytes: part.bytes, digest };

        let offered = Some((sender, part.offers() + 1));
        self.keep(ReceivedSnapshot { offered, ..part });
        received
    }

    /// Begins a new, empty snapshot in the store.
    async fn create_part(&self, meta: &SnapshotMeta) -> Result<ReceivedSnapshot, StreamRejected> {
        let store = self.snapshots().ok_or(StreamRejected::Stopped)?;
        let sink =
            store.create(meta.clone()).await.map_err(|error| self.store_failed(meta, &error))?;
        Ok(ReceivedSnapshot {
            meta: meta.clone(),
            sink,
            bytes: 0,
            hash: Sha256::new(),
            offered: None,
        })
    }

    /// Rejects a snapshot that the database could not load. The installation deletes the log, so a
    /// failure after it would stop this server until the disk is enlarged.
    fn check_database_space(&self, part: &ReceivedSnapshot) -> Result<(), StreamRejected> {
        if self.reception.fits_database(part) {
            return Ok(());
        }

        let size_bytes = part.meta.size_bytes;
        let needed_bytes = size_bytes.saturating_add(part.bytes);
        self.reception.refused_bytes.store(needed_bytes, Ordering::Relaxed);
        let reason = format!("the database has no disk space to load {size_bytes} bytes");
        Err(StreamRejected::Failed(reason))
    }

    fn store_failed(&self, meta: &SnapshotMeta, error: &StorageError) -> StreamRejected {
        self.note_snapshot_error(error);
        if error.is_disk_full() {
            self.reception.refused_bytes.store(meta.size_bytes, Ordering::Relaxed);
        }
        failed(error)
    }

    /// Keeps the received part, unless the node has stopped.
    fn keep(&self, part: ReceivedSnapshot) {
        self.reception.put(part);
        if self.snapshots().is_none() {
            drop(self.reception.take());
        }
    }
}

/// Keeps the received part if the transport drops the transfer.
struct Receiving<'a> {
    shared: &'a SharedNode,
    part: Option<ReceivedSnapshot>,
}

impl Drop for Receiving<'_> {
    fn drop(&mut self) {
        if let Some(part) = self.part.take() {
            self.shared.keep(ReceivedSnapshot { offered: None, ..part });
        }
    }
}

impl Receiving<'_> {
    /// Copies the rest of the snapshot. Fails unless the snapshot has the announced length.
    async fn copy(mut self, mut body: ByteReader) -> Result<ReceivedSnapshot, StreamRejected> {
        let limit = &self.shared.limits.max_stream_chunk_bytes;
        let mut chunk = vec![0; limit.max()];
        loop {
            // If the read fails or is cancelled, `drop` keeps the part for the next transfer.
            let read = body.read(&mut chunk).await.map_err(|error| failed(&error))?;
            limit.count_if(read == chunk.len());

            // Take the part out, so that a wrong length or an incomplete write discards it.
            let mut part = self.part.take().expect("it is taken only during a write");
            let total = part.bytes + read as u64;
            let size_bytes = part.meta.size_bytes;
            let has_ended = read == 0;
            if total > size_bytes || (has_ended && total < size_bytes) {
                let reason = format!("snapshot is {total} bytes long, expected {size_bytes}");
                return Err(StreamRejected::Failed(reason));
            }
            if has_ended {
                return Ok(part);
            }

            if let Err(error) = part.sink.write_all(&chunk[..read]).await {
                let error = StorageError::io("writing a snapshot")(error);
                return Err(self.shared.store_failed(&part.meta, &error));
            }
            part.hash.update(&chunk[..read]);
            part.bytes = total;
            self.shared.reception.bytes.fetch_add(read as u64, Ordering::Relaxed);

            self.shared.check_database_space(&part)?;
            self.part = Some(part);
        }
    }
}

fn failed(error: &(dyn std::error::Error + 'static)) -> StreamRejected {
    StreamRejected::Failed(Chain(error).to_string())
}

/// The number of offers in a row that a sender may ignore. Its transport may not know them.
const MAX_OFFERS: u32 = 3;
