//! Writes and reads the log store. At the end of a turn, the event loop passes the next batch of
//! the core to `writer.rs`. It takes the result at the beginning of a later turn. Each tick checks
//! whether the disk responds.

use std::sync::Arc;
use std::time::Duration;

pub(super) mod disk_state;
mod reader;
pub(super) mod writer;

use self::writer::{LogWriter, RunningMaintenance};
use super::call::Call;
use super::context::NodeContext;
use super::job_done::JobDone;
use super::jobs::spawn_job;
use super::leadership::obstacle::Obstacle;
use crate::common::position::EntryIndex;
use crate::core::Fetch;
use crate::results::event::EventKind;
use crate::storage::{Entry, StorageError};

impl LogWriter {
    /// Starts the background task of a file-based log. The task measures the free disk space, and
    /// fsyncs the watermark, which records how much of the log is durable.
    ///
    /// The groups of a multi-group server share one log and one such task. A group therefore only
    /// registers a callback, which wakes it when it should compact its log.
    pub(super) fn start_maintenance(&mut self, node: &NodeContext) {
        let NodeContext { env, shared, .. } = node;
        let Some(maintenance) = &env.maintenance else { return };
        if env.config.fsync_watermark {
            // From now on, each write also waits for the fsync of the watermark.
            maintenance.await_watermark();
        }

        if env.own_maintenance().is_some() {
            self.maintenance = Some(RunningMaintenance(Arc::clone(maintenance)));
            let task = maintenance.run(Arc::clone(&env.runtime));
            spawn_job(&*env.runtime, shared, async move {
                match task.await {
                    Ok(()) => JobDone::Ended,
                    Err(error) => JobDone::Failed(error.into()),
                }
            });
        } else {
            let shared = Arc::downgrade(shared);
            maintenance.on_pressure(Arc::new(move || {
                if let Some(shared) = shared.upgrade() {
                    // If the mailbox is full, the node is awake already.
                    let _ = shared.calls.push(Call::Wake);
                }
            }));
        }
    }

    pub(super) fn stop_maintenance(&mut self) {
        self.maintenance = None;
    }

    /// Starts to read the log entries that the core needs for lagging followers.
    pub(super) fn fetch_entries(&self, node: &NodeContext, fetches: Vec<Fetch>) {
        for fetch in fetches {
            let reader = self.reader();
            spawn_job(&*node.env.runtime, &node.shared, async move {
                let entries = reader.read(fetch.range.clone(), fetch.max_bytes).await;
                JobDone::Fetched(fetch, entries)
            });
        }
    }

    /// Passes the entries that were read for a lagging follower to the core.
    pub(super) fn entries_fetched(
        node: &mut NodeContext,
        fetch: Fetch,
        read: Result<Vec<Entry>, StorageError>,
    ) {
        match read {
            Ok(entries) => node.core.handle_fetched(fetch, entries),
            // The core sends a snapshot instead of entries that were compacted.
            Err(StorageError::Compacted { .. }) => node.core.handle_fetched(fetch, Vec::new()),
            Err(error) if error.is_out_of_files() => {
                node.shared.warn_out_of_files(&error);
                node.core.handle_fetch_failed(fetch);
            }
            Err(error) => Self::fetch_failed(node, fetch, error),
        }
    }

    /// Stops the node because its log is unreadable, unless a snapshot can repair the log.
    fn fetch_failed(node: &mut NodeContext, fetch: Fetch, error: StorageError) {
        // The state contains the effects of applied entries, so a snapshot can replace them.
        let first_position = node.core.positions().of(EntryIndex(fetch.range.start));
        let is_applied = first_position <= node.core.applied().index;
        if is_applied && let Some(maintenance) = &node.env.maintenance {
            let is_corruption = maintenance.note_corruption(&error);
            if is_corruption {
                node.core.handle_fetch_failed(fetch);
                return;
            }
        }

        node.shutdown.fail(error.into());
    }

    /// Measures the write that has just finished, and warns if it was slow. Returns whether it
    /// included an fsync.
    pub(super) fn finish_timing(&mut self, node: &NodeContext) -> bool {
        let Some(time) = self.take_sync_time(node.now) else { return false };

        let is_slow = !time.is_zero() && time >= node.env.config.election_timeout / SLOW_PART;
        if is_slow {
            self.report_slow_fsync(node, time);
        }
        true
    }

    /// Logs a rate-limited warning. A group informs its `Host` instead.
    fn report_slow_fsync(&mut self, node: &NodeContext, time: Duration) {
        if let Some(host) = node.env.server.host() {
            host.note_slow_disk();
        } else if self.next_warning.is_none_or(|due| due <= node.now) {
            self.next_warning = Some(node.now + WARNING_INTERVAL);
            tracing::warn!(?time, "the disk is slow: an fsync of the log delays commands");
        }
    }

    /// Detects and reports a stalled disk. Call this once per tick. During a stall, returns the
    /// reason for which a leader should consider stepping down.
    pub(super) fn tick(&mut self, node: &NodeContext) -> Option<Obstacle> {
        self.check_space(node.now);

        // The disk is stalled if a write or a read is late by an election timeout.
        let timeout = node.env.config.election_timeout;
        let stalled_since = match self.slowest_operation(node.now) {
            Some(operation) if operation.delay(node.now) >= timeout => Some(operation.began),
            _ => None,
        };
        let is_stalled = stalled_since.is_some();
        if is_stalled && let Some(host) = node.env.server.host() {
            host.note_slow_disk();
        }

        // Report the beginning and the end of each stall once.
        if self.reported_stall != stalled_since {
            self.reported_stall = stalled_since;
            node.shared.show(|status| status.disk_stalled_since = stalled_since);
            let event = if is_stalled { EventKind::DiskStalled } else { EventKind::DiskResponds };
            node.shared.record(event);
        }

        is_stalled.then(|| self.stall_obstacle(node))
    }

    /// Returns what a stalled disk means for a leader.
    fn stall_obstacle(&self, node: &NodeContext) -> Obstacle {
        let hangs = |began| began + node.env.config.hang_timeout() <= node.now;
        if self.reader.oldest_read().is_some_and(hangs) {
            Obstacle::LogUnreadable
        } else {
            Obstacle::DiskStalled
        }
    }
}

/// An fsync is slow if it takes this part of an election timeout.
const SLOW_PART: u32 = 4;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
