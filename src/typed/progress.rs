//! What changes together with the state of a server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::changes::Changes;
use super::events::EventLog;
use super::publish;
use super::write_gate::WriteGate;
use crate::common::id::LogId;
use crate::driver::shared::skipped_positions::SkipListener;

/// The position of a state, its events, and the callers that wait for a change.
#[derive(Debug, Default)]
pub(super) struct StateProgress {
    /// Changes only while the state is locked, and its lock orders the accesses.
    position: AtomicU64,
    /// A reader has waited too long for the current command.
    pub(super) is_slow: AtomicBool,
    pub(super) gate: WriteGate,
    pub(super) changes: Arc<Changes>,
    pub(super) events: EventLog,
    /// Whether some servers may not read the default format, at the position of the state.
    pub(super) needs_old_formats: AtomicBool,
}

impl StateProgress {
    /// Records that the state contains one more command, which has just been applied. Call this
    /// while the state is locked for writing.
    pub(super) fn command_applied(&self, at: LogId) {
        self.position.store(at.index, Ordering::Relaxed);
        if let Some(published) = publish::take() {
            self.events.append(at.index, published);
        }
    }

    /// Records that another state replaces this one. Call this while the state is locked for
    /// writing.
    pub(super) fn restored(&self, at: LogId) {
        self.position.store(at.index, Ordering::Relaxed);
        self.events.restart(at.index);
    }

    /// Notifies the callers that wait for a change. Call this when they can read the new state.
    pub(super) fn notify(&self) {
        self.is_slow.store(false, Ordering::Relaxed);
        self.changes.notify();
        self.events.notify();
    }

    /// Returns the position of the last command in the state, or of the snapshot that contains it.
    /// Call this while the state is locked.
    pub(super) fn position(&self) -> u64 {
        self.position.load(Ordering::Relaxed)
    }
}

impl SkipListener for StateProgress {
    fn handle_skip(&self, last: u64) {
        self.events.invalidate_before(last);
    }
}
