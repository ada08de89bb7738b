//! Writes and reads the log store. At the end of a turn, the event loop passes the next batch of
//! the core to `writer.rs`. It takes the result at the beginning of a later turn. Each tick checks
//! the disk. A leader whose disk does not respond steps down. The others would not replace it,
//! because it still sends heartbeats, but its own callers would wait.

pub(super) mod writer;

use self::writer::LogWriter;
use super::jobs::spawn_job;
use super::messages::JobDone;
use super::turn::Turn;
use crate::core::{Fetch, WriteJob};
use crate::results::event::EventKind;
use crate::storage::{Entry, StorageError};

impl LogWriter {
    /// Starts to write a job of the core. The writer must be idle.
    pub(super) fn start_write(&mut self, turn: &Turn, job: WriteJob) {
        self.write(job, turn.now);
        turn.shared.count(|counters| counters.log_writes += 1);
    }

    /// Starts to read the log entries that the core needs for lagging followers.
    pub(super) fn fetch_entries(&self, turn: &Turn, fetches: Vec<Fetch>) {
        for fetch in fetches {
            let reader = self.reader();
            spawn_job(&*turn.env.runtime, &turn.shared, async move {
                let entries = reader.read(fetch.range.clone(), fetch.max_bytes).await;
                JobDone::Fetched(fetch, entries)
            });
        }
    }

    pub(super) fn entries_fetched(
        turn: &mut Turn,
        fetch: Fetch,
        read: Result<Vec<Entry>, StorageError>,
    ) {
        match read {
            Ok(entries) => turn.core.handle_fetched(fetch, entries),
            // The core sends a snapshot instead of entries that were compacted.
            Err(StorageError::Compacted { .. }) => turn.core.handle_fetched(fetch, Vec::new()),
            Err(error) if error.is_out_of_files() => {
                turn.shared.warn_out_of_files(&error);
                turn.core.handle_fetch_failed();
            }
            Err(error) => turn.shutdown.fail(error.into()),
        }
    }

    /// Returns whether this node shares a full disk with other groups.
    pub(super) fn is_full_host(&self, turn: &Turn) -> bool {
        turn.env.host.is_some() && self.is_full()
    }

    /// Steps down if the disk does not respond, but the others can elect a new leader.
    pub(super) fn tick(&mut self, turn: &mut Turn) {
        self.check_space(turn.now);
        let timeout = turn.env.config.election_timeout;
        let stalled_since = self.stalled_since(turn.now, timeout);
        if std::mem::replace(&mut self.reported_stall, stalled_since) != stalled_since {
            turn.shared.show(|status| status.disk_stalled_since = stalled_since);
            turn.shared.record(match stalled_since {
                Some(_) => EventKind::DiskStalled,
                None => EventKind::DiskResponds,
            });
        }
        if stalled_since.is_some()
            && turn.core.is_leader()
            && turn.core.should_be_replaced(turn.witness_vote)
        {
            turn.reporter.disk_stalled();
            turn.core.hand_over();
        }
    }
}
