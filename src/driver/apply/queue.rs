//! Passes work to the task that owns the state machine.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::task::{AppliedEntries, ApplyTask};
use crate::common::id::LogId;
use crate::driver::context::NodeContext;
use crate::driver::peers::inbound::ReceivePermit;
use crate::driver::shared::mailbox::Mailbox;
use crate::storage::{SnapshotMeta, StorageError};

/// Passes one piece of work at a time to the state machine's task. Entries that are committed in
/// the meantime are applied together.
#[derive(Debug)]
pub(crate) struct ApplyQueue {
    tasks: Arc<Mailbox<ApplyTask>>,
    busy: bool,
    /// The beginning of the current work if it applies entries.
    applying_since: Option<Instant>,
    /// The last entries took long.
    is_slow: bool,
    /// An installed snapshot that the state machine has not restored yet.
    pending_restore: Option<SnapshotMeta>,
    /// Kept while a snapshot of the leader is installed and restored.
    receive_permit: Option<ReceivePermit>,
}

impl ApplyQueue {
    pub(crate) fn new() -> Self {
        let tasks = Arc::new(Mailbox::new(MAX_TASKS));
        Self {
            tasks,
            busy: false,
            applying_since: None,
            is_slow: false,
            pending_restore: None,
            receive_permit: None,
        }
    }

    pub(crate) fn start(&mut self, task: ApplyTask) {
        self.busy = self.tasks.push(task).is_ok();
    }

    /// Like [`start`](Self::start), for entries.
    pub(crate) fn start_entries(&mut self, task: ApplyTask, now: Instant) {
        self.applying_since = Some(now);
        self.start(task);
    }

    /// Rejects further snapshots of the leader until the received snapshot is restored.
    pub(crate) fn keep_until_restored(&mut self, permit: ReceivePermit) {
        self.receive_permit = Some(permit);
    }

    /// Records an installed snapshot, which the state machine must restore before any other work.
    pub(crate) fn request_restore(&mut self, meta: SnapshotMeta) {
        self.pending_restore = Some(meta);
    }

    pub(crate) fn take_restore(&mut self) -> Option<SnapshotMeta> {
        self.pending_restore.take()
    }

    /// Marks the task as free.
    pub(crate) fn finished(&mut self) {
        self.busy = false;
        self.applying_since = None;
    }

    /// Records that the task has applied entries, and informs the core.
    pub(crate) fn entries_applied(&mut self, node: &mut NodeContext, entries: &AppliedEntries) {
        let elapsed = self.applying_since.map(|began| node.now.saturating_duration_since(began));
        self.is_slow = elapsed.is_some_and(|elapsed| elapsed > MAX_SHORT);
        self.finished();

        let previous_position = node.core.applied().index;
        node.core.count_commands(previous_position, entries.last.index, entries.count);
        node.core.handle_applied(entries.last);
        node.shared.count(|counters| counters.entries_applied += entries.count);
    }

    /// Handles entries that were compacted before the state machine could read them. This is an
    /// error unless a snapshot of the leader replaces them.
    pub(crate) fn entries_compacted(&mut self, node: &mut NodeContext, error: StorageError) {
        self.finished();
        if !node.core.is_installing() && !self.has_restore() {
            node.shutdown.fail(error.into());
        }
    }

    pub(crate) fn restored(&mut self, node: &mut NodeContext, log_id: LogId) {
        self.finished();
        self.receive_permit = None;
        node.core.handle_applied(log_id);
    }

    /// Keeps a snapshot that could not be opened for the next attempt.
    pub(crate) fn restore_failed(&mut self, meta: SnapshotMeta) {
        self.finished();
        // A newer snapshot may have been installed since.
        self.pending_restore.get_or_insert(meta);
    }

    /// Stops the task after its current work.
    pub(crate) fn stop(&self) {
        // The task may have ended already.
        let _ = self.tasks.push_last(ApplyTask::Stop);
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.busy
    }

    /// Returns whether the task or a job has work, or will get some without a further entry.
    pub(crate) fn has_pending_work(&self, node: &NodeContext) -> bool {
        self.busy
            || self.has_restore()
            || self.receive_permit.is_some()
            || node.shared.store_users.load(Ordering::Relaxed) > IDLE_TASKS
    }

    /// Returns whether the task is free, or will probably be free soon.
    pub(crate) fn is_free_soon(&self) -> bool {
        let is_applying_quickly = self.applying_since.is_some() && !self.is_slow;
        !self.busy || is_applying_quickly
    }

    pub(crate) fn has_restore(&self) -> bool {
        self.pending_restore.is_some()
    }

    pub(crate) fn mailbox(&self) -> Arc<Mailbox<ApplyTask>> {
        Arc::clone(&self.tasks)
    }
}

/// The queue contains at most one piece of work, and the request to stop.
const MAX_TASKS: usize = 4;
/// The maximum duration of work that other servers may wait for.
const MAX_SHORT: Duration = Duration::from_millis(1);
/// The event loop, and the task of the state machine.
const IDLE_TASKS: usize = 2;
