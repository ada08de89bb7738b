//! Keeps a server whose state a quorum has outvoted from serving anybody.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

#[derive(Debug, Default)]
pub(crate) struct Fence {
    /// The task of the state machine sets it before it applies the next entry.
    is_closed: AtomicBool,
    /// The position at which the state machine waits for another state, or 0.
    paused_at: AtomicU64,
}

impl Fence {
    pub(in crate::driver) fn set_closed(&self, is_closed: bool) {
        self.is_closed.store(is_closed, Ordering::Release);
    }

    pub(in crate::driver) fn set_paused_at(&self, position: Option<u64>) {
        self.paused_at.store(position.unwrap_or_default(), Ordering::Release);
    }

    /// Returns whether reads, commands and backups must fail.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Returns the position after which a snapshot is useful although the log has its entries.
    pub(in crate::driver) fn paused_at(&self) -> Option<u64> {
        Some(self.paused_at.load(Ordering::Acquire)).filter(|position| *position > 0)
    }
}
