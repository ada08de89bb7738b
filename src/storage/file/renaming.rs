//! Renames the segments that [replace the end of a log](super::new_end), also after a crash.

use super::segment;
use crate::runtime::{FileOp, Files};
use crate::storage::StorageError;

/// Completes a replacement of the end of the log that a crash has interrupted. Returns whether any
/// file was renamed.
///
/// A replacement writes its segments under temporary (spare) names, and then renames them, the last
/// one first. A crash in between leaves a gap in the segment numbers that spare files fill exactly.
/// Compaction leaves no such gap, because it removes the oldest segment first.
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
