//! Renames the segments that [replace the end of a log](super::replacement), also after a crash.

use super::segment;
use crate::runtime::{FileOp, Files};
use crate::storage::StorageError;

/// Completes the renaming of new segments, if a crash has interrupted it. Returns whether it did.
///
/// Segments are removed from the first one on, so only this renaming leaves a gap that spare
/// segments fill exactly.
pub(super) async fn complete(
    files: &dyn Files,
    listed: &[(String, u64)],
) -> Result<bool, StorageError> {
    let names = || listed.iter().map(|(name, _)| name.as_str());
    let mut segments: Vec<u64> = names().filter_map(segment::parse_name).collect();
    segments.sort_unstable();
    let (Some(&first), Some(&last)) = (segments.first(), segments.last()) else {
        return Ok(false);
    };
    let is_missing =
        |number: &u64| (first..last).contains(number) && segments.binary_search(number).is_err();
    let mut missing: Vec<u64> =
        names().filter_map(segment::parse_spare_name).filter(is_missing).collect();
    if missing.is_empty() || last - first != (segments.len() + missing.len() - 1) as u64 {
        return Ok(false);
    }
    missing.sort_unstable();
    rename(files, missing.into_iter().rev()).await?;
    Ok(true)
}

/// Gives new segments their final names.
pub(super) async fn rename(
    files: &dyn Files,
    numbers: impl Iterator<Item = u64>,
) -> Result<(), StorageError> {
    let rename = |number| {
        let (from, to) = (segment::spare_name(number), segment::name(number));
        // Synced after each one, so that a crash cannot change the order.
        [FileOp::Rename { from, to }, FileOp::SyncDir]
    };
    let ops = numbers.flat_map(rename).collect();
    files.run(ops).await.map_err(StorageError::io("replacing the end of the log"))
}
