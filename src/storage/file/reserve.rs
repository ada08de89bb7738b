//! Keeps the segments that one snapshot frees, until the log needs them or the next one begins.
//!
//! The log will need about as many segments again before the next snapshot. Deleting them, and
//! filling new ones with zeros, would delay commands twice. While batches are large, new segments
//! get no zeros, but then each fsync also writes the location of new data.

use std::sync::{Arc, Mutex};

use super::directory::remove_file;
use super::segment::SpareSegment;
use crate::common::lock::lock;
use crate::runtime::{FileOp, Files, OpenMode};

/// Used segments of the usual length. They are not open, and the next start removes them.
pub(super) struct Reserve {
    files: Arc<dyn Files>,
    names: Mutex<Vec<String>>,
}

impl Reserve {
    pub(super) fn new(files: Arc<dyn Files>) -> Arc<Self> {
        Arc::new(Self { files, names: Mutex::default() })
    }

    /// Takes a segment out of the log. Returns `false` if it must be removed instead.
    pub(super) async fn keep(&self, segment: &str) -> bool {
        if lock(&self.names).len() >= MAX_SEGMENTS {
            return false;
        }
        // All releases remove files with this prefix when they start.
        let name = format!("spare-{segment}");
        let rename = FileOp::Rename { from: segment.to_owned(), to: name.clone() };
        let is_kept = self.files.run(vec![rename]).await.is_ok();
        lock(&self.names).extend(is_kept.then_some(name));
        is_kept
    }

    /// Opens a segment of `len` bytes, if there is one.
    pub(super) async fn take(&self, len: u64) -> Option<SpareSegment> {
        let name = lock(&self.names).pop()?;
        let Ok(file) = self.files.open(&name, OpenMode::Write).await else {
            // A new segment needs its space.
            self.remove(name).await;
            return None;
        };
        Some(SpareSegment { name, file, filled: len })
    }

    /// Removes all segments. Returns `false` if there are none.
    pub(super) async fn discard(&self) -> bool {
        let mut found = false;
        let next = || lock(&self.names).pop();
        while let Some(name) = next() {
            self.remove(name).await;
            found = true;
        }
        found
    }

    async fn remove(&self, name: String) {
        // If this fails, the next start removes the file.
        let _ = remove_file(&*self.files, name).await;
    }
}

/// With the default length of segments, the reserve has at most 1 GiB.
const MAX_SEGMENTS: usize = 16;
