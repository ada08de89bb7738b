//! Reads a stored snapshot from the disk, to find corruption.

use std::sync::Arc;

use futures::io::AsyncReadExt as _;

use crate::driver::context::NodeContext;
use crate::storage::{Pace, SnapshotMeta, SnapshotStore, StorageError};

pub(crate) enum Verdict {
    Corrupt(StorageError),
    Intact,
    /// The snapshot was removed, the node stops, or the process cannot open files now.
    Unknown,
}

/// Returns a limit for reads, which end when the node stops.
pub(crate) fn pace(node: &NodeContext, bytes_per_second: u64) -> Pace {
    let runtime = Arc::clone(&node.env.runtime);
    let shared = Arc::clone(&node.shared);
    let is_cancelled = Box::new(move || shared.stop_reason().is_some());
    Pace { runtime, bytes_per_second, is_cancelled }
}

/// Reads a whole snapshot, and decides whether it is corrupt.
pub(crate) async fn verify(store: &dyn SnapshotStore, meta: &SnapshotMeta, pace: &Pace) -> Verdict {
    // One failed read does not prove that the data is lost.
    let result = match read(store, meta, pace).await {
        Err(_) => read(store, meta, pace).await,
        result => result,
    };
    let error = match result {
        Ok(verdict) => return verdict,
        Err(error) if error.is_out_of_files() => return Verdict::Unknown,
        Err(error @ StorageError::Corrupt { .. }) => return Verdict::Corrupt(error),
        Err(error) => error,
    };

    // The read also fails if a newer snapshot has replaced this one in the meantime.
    match store.list().await {
        Ok(stored) if is_replaced(meta, &stored) => Verdict::Unknown,
        Err(list_error) if list_error.is_out_of_files() => Verdict::Unknown,
        _ => Verdict::Corrupt(error),
    }
}

fn is_replaced(meta: &SnapshotMeta, stored: &[SnapshotMeta]) -> bool {
    !stored.contains(meta) && stored.iter().any(|newer| newer.log_id >= meta.log_id)
}

/// Reads a snapshot from the disk instead of the cache, until it ends or the node stops.
async fn read(
    store: &dyn SnapshotStore,
    meta: &SnapshotMeta,
    pace: &Pace,
) -> Result<Verdict, StorageError> {
    store.drop_cache(meta).await;
    let mut reader = store.open(meta, 0).await?;
    let buffer_bytes = meta.size_bytes.clamp(1, Pace::STEP_BYTES as u64);
    let mut buffer = vec![0; buffer_bytes as usize];

    loop {
        let len = reader.read(&mut buffer).await.map_err(StorageError::io("reading a snapshot"))?;
        if len == 0 {
            return Ok(Verdict::Intact);
        }

        let may_continue = pace.continues_after(len).await;
        if !may_continue {
            return Ok(Verdict::Unknown);
        }
    }
}
