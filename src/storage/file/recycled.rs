//! Keeps the segments that one snapshot frees, until the log needs them or the next one begins.
//!
//! The log will need about as many segments again before the next snapshot. Deleting them, and
//! filling new ones with zeros, would delay commands twice. While batches are large, new segments
//! get no zeros, but then each fsync also writes the location of new data.

use std::sync::{Arc, Mutex};

use super::segment::SpareSegment;
use crate::common::lock::lock;
use crate::runtime::{Files, OpenMode};

/// Used segments of the usual length. They are not open, and the next start removes them.
pub(super) struct RecycledSegments {
    files: Arc<dyn Files>,
    len: u64,
    names: Mutex<Vec<String>>,
}

impl RecycledSegments {
    pub(super) fn new(files: Arc<dyn Files>, len: u64) -> Arc<Self> {
        Arc::new(Self { files, len, names: Mutex::default() })
    }

    /// Keeps a segment whose new name is durable. Returns `false` if it must be removed instead.
    pub(super) fn keep(&self, name: &str) -> bool {
        let mut names = lock(&self.names);
        if names.len() >= MAX_SEGMENTS {
            return false;
        }
        names.push(name.to_owned());
        true
    }

    pub(super) fn bytes(&self) -> u64 {
        lock(&self.names).len() as u64 * self.len
    }

    /// Opens a segment, if there is one. `sequence` is the number of the next record.
    pub(super) async fn take(&self, sequence: u64) -> Option<SpareSegment> {
        let name = self.pop_name()?;
        let Ok(file) = self.files.open(&name, OpenMode::Write).await else {
            // Free the space of this file for a new segment.
            self.remove(name).await;
            return None;
        };
        Some(SpareSegment::recycled(name, file, self.len, sequence))
    }

    /// Removes all segments. Returns `false` if there are none.
    pub(super) async fn discard(&self) -> bool {
        let mut had_segments = false;
        while let Some(name) = self.pop_name() {
            self.remove(name).await;
            had_segments = true;
        }
        had_segments
    }

    pub(super) async fn remove(&self, name: String) {
        // If this fails, the next start removes the file.
        let _ = self.files.discard(&name).await;
    }

    fn pop_name(&self) -> Option<String> {
        lock(&self.names).pop()
    }
}

/// With the default length of segments, the kept files have at most 1 GiB.
const MAX_SEGMENTS: usize = 16;
