//! Keeps the segments that one compaction frees, until the log needs them again.
//!
//! The log does not fill new segments with zeros while its batches are large. Each sync of such a
//! segment also writes the location of new data, which a used one has already.

use super::directory::remove_file;
use super::writer::SpareSegment;
use crate::runtime::{FileOp, Files, OpenMode};

/// Used segments of the usual length. They are not open, and the next start removes them.
#[derive(Debug, Default)]
pub(super) struct Reserve {
    names: Vec<String>,
    max_segments: usize,
    /// A large batch was written since the last compaction.
    pub(super) is_needed: bool,
}

impl Reserve {
    /// Begins a compaction that frees this number of segments. The reserve keeps at most as many,
    /// so the log never takes more space than before this compaction.
    pub(super) async fn limit(&mut self, files: &dyn Files, freed: usize) {
        let is_needed = std::mem::take(&mut self.is_needed);
        self.max_segments = if is_needed { freed.min(MAX_SEGMENTS) } else { 0 };
        for name in self.names.split_off(self.max_segments.min(self.names.len())) {
            // If this fails, the next start removes it.
            let _ = remove_file(files, name).await;
        }
    }

    /// Takes a segment out of the log. Returns `false` if it must be removed instead.
    pub(super) async fn keep(&mut self, files: &dyn Files, segment: &str) -> bool {
        if self.names.len() >= self.max_segments {
            return false;
        }
        // All releases remove files with this prefix when they start.
        let name = format!("spare-{segment}");
        let rename = FileOp::Rename { from: segment.to_owned(), to: name.clone() };
        let is_kept = files.run(vec![rename]).await.is_ok();
        self.names.extend(is_kept.then_some(name));
        is_kept
    }

    /// Opens a segment of `len` bytes, if there is one.
    pub(super) async fn take(&mut self, files: &dyn Files, len: u64) -> Option<SpareSegment> {
        let name = self.names.pop()?;
        match files.open(&name, OpenMode::Write).await {
            Ok(file) => Some(SpareSegment { name, file, filled: len }),
            Err(_) => {
                // A new segment needs its space. If this fails, the next start removes it.
                let _ = remove_file(files, name).await;
                None
            }
        }
    }
}

/// With the default length of segments, the reserve has at most 1 GiB.
const MAX_SEGMENTS: usize = 16;
