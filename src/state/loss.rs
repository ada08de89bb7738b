//! Stored data that the state of this server lacks, because its release ignores a field.
//!
//! A server that does not serve yet stops, while the previous release still has all data. One that
//! serves continues, because a single command could otherwise stop a quorum. It takes no further
//! snapshots, so that its last snapshot and its log keep the data.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::lock::lock;

#[derive(Debug, Default)]
pub(crate) struct Loss {
    is_serving: AtomicBool,
    /// Describes the first loss since the state was last replaced.
    reason: Mutex<Option<String>>,
}

impl Loss {
    pub(crate) fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_serving(&self) {
        self.is_serving.store(true, Ordering::Relaxed);
    }

    /// Records a loss, and returns `true`. Returns `false` if the server must stop instead.
    #[cfg(feature = "typed")]
    pub(crate) fn accept(&self, reason: &str) -> bool {
        let is_serving = self.is_serving();
        if is_serving {
            lock(&self.reason).get_or_insert_with(|| reason.to_owned());
        }
        is_serving
    }

    /// Forgets the loss, because another state replaces the incomplete one.
    pub(crate) fn clear(&self) {
        *lock(&self.reason) = None;
    }

    /// Returns why the state must not be saved.
    pub(crate) fn reason(&self) -> Option<String> {
        lock(&self.reason).clone()
    }
}
