//! The pool of read-only connections. During a read transaction, SQLite cannot reset the WAL, and
//! the file must not be replaced. The writer can therefore pause new reads, and cancel running
//! ones.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rusqlite::Connection;

use crate::Error;
use crate::cancel::CancelToken;
use crate::lock::lock;

#[derive(Default)]
pub(crate) struct ReaderPool {
    state: Mutex<PoolState>,
    changed: Condvar,
}

#[derive(Default)]
struct PoolState {
    idle: Vec<Connection>,
    active: BTreeMap<u64, ActiveReader>,
    next_id: u64,
    is_paused: bool,
    is_closed: bool,
    /// An active reader with a lower id has already caused a pause to time out.
    first_id_after_pause: u64,
}

struct ActiveReader {
    kind: ReaderKind,
    cancel_token: Arc<CancelToken>,
    /// The connection whose read transaction pins a snapshot. No thread uses it, so the writer can
    /// close it when it cancels the reader.
    parked: Option<Connection>,
    /// The size of the WAL when this reader had last made progress.
    wal_bytes: u64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ReaderKind {
    /// A query of the application.
    Read,
    /// A copy, integrity check or hash of the whole database. A scan may be slow but is finite, so
    /// the WAL limit cancels it only if it stalls.
    Scan,
}

/// New reads wait until this value is dropped.
pub(super) struct ReadPause<'a>(&'a ReaderPool);

impl ReaderPool {
    /// Adds a reader, and blocks while the writer has paused new reads. Returns its id, and an idle
    /// connection to reuse, if any. Only queries of the application reuse connections.
    pub(super) fn register(
        &self,
        kind: ReaderKind,
        cancel_token: &Arc<CancelToken>,
    ) -> Result<(u64, Option<Connection>), Error> {
        let state = self.changed.wait_while(lock(&self.state), |state| state.is_paused);
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        if state.is_closed {
            return Err(Error::Closed);
        }

        let id = state.next_id;
        state.next_id += 1;
        // A new reader must not count as stalled.
        cancel_token.has_progressed.store(true, Ordering::Relaxed);
        let active = ActiveReader {
            kind,
            cancel_token: Arc::clone(cancel_token),
            parked: None,
            wal_bytes: 0,
        };
        state.active.insert(id, active);

        let idle = if kind == ReaderKind::Read { state.idle.pop() } else { None };
        Ok((id, idle))
    }

    pub(super) fn park(&self, id: u64, connection: Option<Connection>) {
        let mut state = lock(&self.state);
        if let Some(active) = state.active.get_mut(&id) {
            active.parked = connection;
        }
    }

    pub(super) fn release(&self, id: u64, connection: Option<Connection>) {
        let mut state = lock(&self.state);
        // Pool or close the connection before the reader leaves `active`. Otherwise, a writer that
        // waits in `pause` could replace the file while this connection is still open.
        if state.idle.len() < MAX_IDLE_READERS {
            state.idle.extend(connection);
        } else {
            drop(connection);
        }

        state.active.remove(&id);
        if state.is_paused {
            self.changed.notify_all();
        }
    }

    pub(crate) fn has_scans(&self) -> bool {
        lock(&self.state).active.values().any(|active| active.kind == ReaderKind::Scan)
    }

    /// Cancels the readers of this kind. A query ends at its next step.
    pub(crate) fn cancel(&self, kind: ReaderKind) {
        cancel_if(lock(&self.state), |active| active.kind == kind);
    }

    /// Cancels each scan that has made no progress while the WAL grew by more than `max_bytes`.
    pub(super) fn cancel_stalled(&self, wal_bytes: u64, max_bytes: u64) {
        cancel_if(lock(&self.state), |active| {
            if active.cancel_token.has_progressed.swap(false, Ordering::Relaxed) {
                active.wal_bytes = wal_bytes;
            }
            active.kind == ReaderKind::Scan && wal_bytes > active.wal_bytes + max_bytes
        });
    }

    /// Blocks new reads, and waits for the running ones to finish. Returns `None` after `timeout`.
    pub(super) fn pause(&self, timeout: Duration) -> Option<ReadPause<'_>> {
        let mut state = lock(&self.state);
        // Do not stall commands again for a reader that has already caused a timeout.
        let mut slow_readers = state.active.range(..state.first_id_after_pause);
        if slow_readers.any(|(_, reader)| !reader.cancel_token.is_cancelled()) {
            return None;
        }

        state.is_paused = true;
        let waited =
            self.changed.wait_timeout_while(state, timeout, |state| !state.active.is_empty());
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let is_idle = state.active.is_empty();
        state.first_id_after_pause = state.next_id;
        drop(state);

        // After a timeout, the pause is dropped here, which lets new reads continue.
        let pause = ReadPause(self);
        if is_idle { Some(pause) } else { None }
    }
}

impl ReadPause<'_> {
    pub(super) fn close_connections(&self) {
        lock(&self.0.state).idle.clear();
    }

    /// Makes all later reads fail with [`Error::Closed`].
    pub(super) fn fail_future_reads(&self) {
        lock(&self.0.state).is_closed = true;
    }
}

impl Drop for ReadPause<'_> {
    fn drop(&mut self) {
        lock(&self.0.state).is_paused = false;
        self.0.changed.notify_all();
    }
}

fn cancel_if(
    mut state: MutexGuard<'_, PoolState>,
    mut is_selected: impl FnMut(&mut ActiveReader) -> bool,
) {
    state.active.retain(|_, active| {
        let is_cancelled = is_selected(active);
        if is_cancelled {
            // Set the flag before `retain` closes a parked connection. From then on, a WAL
            // checkpoint can change the pages, and a snapshot relies on the flag to discard what it
            // has read.
            active.cancel_token.cancel();
        }
        !is_cancelled || active.parked.is_none()
    });
}

const MAX_IDLE_READERS: usize = 16;
