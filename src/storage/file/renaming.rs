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
    let names = listed.iter().map(|(name, _)| name.as_str());
    let mut segments: Vec<u64> = names.clone().filter_map(segment::parse_name).collect();
    segments.sort_unstable();
    let (Some(&first), Some(&last)) = (segments.first(), segments.last()) else {
        return Ok(false);
    };

    // Find the spare segments whose numbers are missing in the log.
    let mut spares: Vec<u64> = names
        .filter_map(segment::parse_spare_name)
        .filter(|number| (first..last).contains(number) && segments.binary_search(number).is_err())
        .collect();
    let fills_all_gaps = (segments.len() + spares.len()) as u64 == last - first + 1;
    if spares.is_empty() || !fills_all_gaps {
        return Ok(false);
    }

    spares.sort_unstable();
    rename(files, spares.into_iter().rev()).await?;
    Ok(true)
}

/// Gives new segments their final names.
pub(super) async fn rename(
    files: &dyn Files,
    numbers: impl Iterator<Item = u64>,
) -> Result<(), StorageError> {
    let mut ops = Vec::new();
    for number in numbers {
        ops.push(FileOp::Rename { from: segment::spare_name(number), to: segment::name(number) });
        // Fsync after each rename, so that a crash cannot change their order.
        ops.push(FileOp::SyncDir);
    }

    files.run(ops).await.map_err(StorageError::io("replacing the end of the log"))
}
