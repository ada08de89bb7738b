//! Writes and reads the log store. At the end of a turn, the event loop passes the next batch of
//! the core to `writer.rs`. It takes the result at the beginning of a later turn. Each tick checks
//! the disk. A leader whose disk does not respond steps down. The others would not replace it,
//! because it still sends heartbeats, but its own callers would wait.

pub(super) mod writer;

use self::writer::LogWriter;
use super::context::NodeContext;
use super::jobs::spawn_job;
use super::messages::JobDone;
use crate::core::{Fetch, WriteJob};
use crate::results::event::EventKind;
use crate::storage::{Entry, StorageError};

impl LogWriter {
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
            Err(error) => node.shutdown.fail(error.into()),
        }
    }

    /// Returns whether this node shares a full disk with other groups.
    pub(super) fn is_full_host(&self, node: &NodeContext) -> bool {
        node.env.host.is_some() && self.is_full()
    }

    /// Steps down if the disk does not respond, but the others can elect a new leader.
    pub(super) fn tick(&mut self, node: &mut NodeContext) {
        self.check_space(node.now);
        let timeout = node.env.config.election_timeout;
        let stalled_since = self.stalled_since(node.now, timeout);
        if std::mem::replace(&mut self.reported_stall, stalled_since) != stalled_since {
            node.shared.show(|status| status.disk_stalled_since = stalled_since);
            node.shared.record(match stalled_since {
                Some(_) => EventKind::DiskStalled,
                None => EventKind::DiskResponds,
            });
        }
        if stalled_since.is_some()
            && node.core.is_leader()
            && node.core.should_be_replaced(node.witness_vote)
        {
            node.reporter.disk_stalled();
            node.core.hand_over();
        }
    }
}
