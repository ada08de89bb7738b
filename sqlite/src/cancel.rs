//! The cancellation of a read.

use std::sync::atomic::{AtomicBool, Ordering};

use rusqlite::ffi;

/// Lets other threads cancel a reader, and see whether it makes progress.
#[derive(Debug, Default)]
pub(crate) struct CancelToken {
    is_cancelled: AtomicBool,
    pub(crate) has_progressed: AtomicBool,
}

impl CancelToken {
    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::SeqCst);
    }

    /// Records progress. Returns an error if the reader must stop.
    pub(crate) fn check_cancelled(&self) -> rusqlite::Result<()> {
        self.has_progressed.store(true, Ordering::Relaxed);
        if self.is_cancelled() {
            return Err(rusqlite::Error::SqliteFailure(
                ffi::Error::new(ffi::SQLITE_INTERRUPT),
                None,
            ));
        }
        Ok(())
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::SeqCst)
    }
}
