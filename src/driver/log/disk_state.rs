//! How fast the disk of the log is.

use std::time::Duration;

/// How fast the disk of the log is. The times exclude an allowance for the size of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskState {
    pub(crate) last_sync: Duration,
    /// The age of the oldest write or read that has not ended.
    pub(crate) pending: Option<Duration>,
    pub(crate) is_writing: bool,
}

impl DiskState {
    pub(crate) fn time(self) -> Duration {
        self.last_sync.max(self.pending.unwrap_or_default())
    }
}
