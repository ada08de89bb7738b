//! Writes and reads the log store. At the end of a turn, the event loop passes the next batch of
//! the core to `writer.rs`. It takes the result at the beginning of a later turn. Each tick checks
//! whether the disk responds.

use std::sync::Arc;
use std::time::Duration;

mod reader;
pub(super) mod writer;

use self::writer::{LogWriter, RunningMaintenance};
use super::context::NodeContext;
use super::jobs::spawn_job;
use super::messages::{Call, JobDone, Obstacle};
use crate::common::position::EntryIndex;
use crate::core::{Fetch, WriteJob};
use crate::results::event::EventKind;
use crate::storage::{Entry, StorageError};

impl LogWriter {
    /// Starts the background task of a log in files, or lets that of its host wake this node.
    pub(super) fn start_maintenance(&mut self, NodeContext { env, shared, .. }: &NodeContext) {
        if let Some(maintenance) = env.maintenance.as_ref().filter(|_| env.config.fsync_watermark) {
            maintenance.await_watermark();
        }
        if let Some(maintenance) = env.own_maintenance() {
            self.maintenance = Some(RunningMaintenance(Arc::clone(maintenance)));
            let task = maintenance.run(Arc::clone(&env.runtime));
            spawn_job(&*env.runtime, shared, async move {
                task.await.map_or_else(|error| JobDone::Failed(error.into()), |()| JobDone::Ended)
            });
        } else if let Some(maintenance) = &env.maintenance {
            let shared = Arc::downgrade(shared);
            // A node whose queue is full is awake.
            maintenance.on_pressure(Arc::new(move || {
                let _ = shared.upgrade().map(|shared| shared.calls.push(Call::Wake).is_ok());
            }));
        }
    }

    pub(super) fn stop_maintenance(&mut self) {
        self.maintenance = None;
    }

    /// Starts to write a job of the core. The writer must be idle.
    pub(super) fn start_write(&mut self, node: &NodeContext, job: WriteJob) {
        self.write(job, node.now);
        node.shared.count(|counters| counters.log_writes += 1);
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
                node.core.handle_fetch_failed();
            }
            // The state contains applied entries, so a snapshot can replace them.
            Err(error)
                if node.core.positions().of(EntryIndex(fetch.range.start))
                    <= node.core.applied().index
                    && node
                        .env
                        .maintenance
                        .as_ref()
                        .is_some_and(|log| log.note_corruption(&error)) =>
            {
                node.core.handle_fetch_failed();
            }
            Err(error) => node.shutdown.fail(error.into()),
        }
    }

    /// Measures the write that has just finished, and warns if it was slow. Returns whether it
    /// included an fsync.
    pub(super) fn finish_timing(&mut self, node: &NodeContext) -> bool {
        let Some(time) = self.take_sync_time(node.now) else { return false };
        if time.is_zero() || time < node.env.config.election_timeout / SLOW_PART {
            return true;
        }
        if let Some(host) = &node.env.host {
            host.note_slow_disk();
        } else if self.next_warning.is_none_or(|at| at <= node.now) {
            self.next_warning = Some(node.now + WARNING_INTERVAL);
            tracing::warn!(?time, "the disk is slow: an fsync of the log delays commands");
        }
        true
    }

    /// Checks the disk. Returns an obstacle if the disk does not respond.
    pub(super) fn tick(&mut self, node: &NodeContext) -> Option<Obstacle> {
        self.check_space(node.now);
        let timeout = node.env.config.election_timeout;
        let stalled = self.slowest_operation(node.now).filter(|(_, delay)| *delay >= timeout);
        let stalled_since = stalled.map(|(began, _)| began);
        if let Some(host) = node.env.host.as_ref().filter(|_| stalled.is_some()) {
            host.note_slow_disk();
        }
        if std::mem::replace(&mut self.reported_stall, stalled_since) != stalled_since {
            node.shared.show(|status| status.disk_stalled_since = stalled_since);
            node.shared.record(match stalled_since {
                Some(_) => EventKind::DiskStalled,
                None => EventKind::DiskResponds,
            });
        }

        stalled_since.map(|_| self.stall_obstacle(node))
    }

    /// Returns what a stalled disk means for a leader.
    fn stall_obstacle(&self, node: &NodeContext) -> Obstacle {
        let hangs = |began| began + node.env.config.hang_timeout() <= node.now;
        if self.oldest_read().is_some_and(hangs) {
            Obstacle::LogUnreadable
        } else {
            Obstacle::DiskStalled
        }
    }
}

/// An fsync is slow if it takes this part of an election timeout.
const SLOW_PART: u32 = 4;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
