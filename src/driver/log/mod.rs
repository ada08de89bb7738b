//! Writes and reads the log store. At the end of a turn, the event loop passes the next batch of
//! the core to `writer.rs`. It takes the result at the beginning of a later turn. Each tick checks
//! the disk. A leader whose disk does not respond steps down. The others would not replace it,
//! because it still sends heartbeats, but its own callers would wait.

pub(super) mod writer;

use super::Driver;
use super::jobs::spawn_job;
use super::messages::JobDone;
use crate::core::Fetch;
use crate::results::event::EventKind;
use crate::storage::{Entry, StorageError};

impl Driver {
    pub(super) fn write_log(&mut self) {
        if !self.log.is_idle() {
            return;
        }
        let Some(job) = self.core.take_write() else { return };
        self.log.write(job, self.now);
        self.shared.count(|counters| counters.log_writes += 1);
    }

    /// Starts to read the log entries that the core needs for lagging followers.
    pub(super) fn fetch_entries(&mut self) {
        for fetch in std::mem::take(&mut self.core.output().fetches) {
            let reader = self.log.reader();
            spawn_job(&*self.env.runtime, &self.shared, async move {
                let entries = reader.read(fetch.range.clone(), fetch.max_bytes).await;
                JobDone::Fetched(fetch, entries)
            });
        }
    }

    pub(super) fn entries_fetched(&mut self, fetch: Fetch, read: Result<Vec<Entry>, StorageError>) {
        match read {
            Ok(entries) => self.core.handle_fetched(fetch, entries),
            // The core sends a snapshot instead of entries that were compacted.
            Err(StorageError::Compacted { .. }) => self.core.handle_fetched(fetch, Vec::new()),
            Err(error) if error.is_out_of_files() => {
                self.shared.warn_out_of_files(&error);
                self.core.handle_fetch_failed();
            }
            Err(error) => self.shutdown.fail(error.into()),
        }
    }

    /// Steps down if the disk does not respond, but the others can elect a new leader.
    pub(super) fn watch_disk(&mut self) {
        self.log.check_space(self.now);
        let timeout = self.env.config.election_timeout;
        let stalled_since = self.log.stalled_since(self.now, timeout);
        if self.shared.status.get(|status| status.disk_stalled_since) != stalled_since {
            self.shared.publish(|status| {
                status.disk_stalled_since = stalled_since;
                true
            });
            self.shared.record(match stalled_since {
                Some(_) => EventKind::DiskStalled,
                None => EventKind::DiskResponds,
            });
        }
        if stalled_since.is_some() && self.core.is_leader() && self.core.should_be_replaced() {
            self.reporter.disk_stalled();
            self.core.hand_over();
        }
    }
}
