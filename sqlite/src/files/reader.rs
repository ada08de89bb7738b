//! A read transaction on a connection of the pool.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use rusqlite::{Connection, ffi};

use super::readers::ReaderKind;
use super::{DatabaseFiles, integrity};
use crate::cancel::CancelToken;
use crate::error::has_code;
use crate::{Error, connect, position};

/// A connection with a read transaction.
pub(crate) struct Reader {
    files: Arc<DatabaseFiles>,
    id: u64,
    kind: ReaderKind,
    connection: Option<Connection>,
    pub(crate) cancel_token: Arc<CancelToken>,
}

impl Reader {
    /// Begins a read transaction on the current state. `cancel_token` interrupts its queries.
    pub(crate) fn new(
        files: &Arc<DatabaseFiles>,
        kind: ReaderKind,
        cancel_token: Arc<CancelToken>,
    ) -> Result<Self, Error> {
        let readers = &files.readers;
        let server = &files.server;
        let (id, idle) = readers.register(kind, &cancel_token)?;
        // Create the reader first, so that its `Drop` unregisters it if a later step fails.
        let mut reader =
            Self { files: Arc::clone(files), id, kind, connection: None, cancel_token };
        let connection = match idle {
            Some(connection) => connection,
            None => connect::open_read_only(files.path(), &server.options)?,
        };
        let connection = reader.connection.insert(connection);

        let cancel_token = AssertUnwindSafe(Arc::clone(&reader.cancel_token));
        let is_cancelled = move || cancel_token.check_cancelled().is_err();
        connection.progress_handler(STEPS_PER_CANCEL_CHECK, Some(is_cancelled))?;

        connection.execute_batch("BEGIN")?;
        // `BEGIN` is deferred: the transaction gets its view of the database with its first read.
        // Without this query, a snapshot or hash could include later commands.
        position::get(connection)?;
        Ok(reader)
    }

    /// Calls `read`. Reports corruption to the operator, and maps a cancellation to
    /// [`Error::Interrupted`].
    pub(crate) fn run<T>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, Error> {
        read(self.connection()).map_err(|error| {
            if integrity::is_corruption(&error) {
                self.files.server.report_corruption(&error.to_string());
            }
            let is_cancelled =
                has_code(&error, ffi::SQLITE_INTERRUPT) && self.cancel_token.is_cancelled();
            if is_cancelled { Error::Interrupted } else { error.into() }
        })
    }

    pub(crate) fn connection(&self) -> &Connection {
        self.connection.as_ref().expect("a parked reader makes no queries")
    }

    /// Hands the connection to the pool, which keeps its transaction open until this reader is
    /// cancelled or dropped. The reader must not run queries afterwards.
    pub(super) fn park(&mut self) {
        self.files.readers.park(self.id, self.connection.take());
    }

    /// Ends the transaction. Returns the connection if another read can use it, or else closes it.
    fn recycle(&self, connection: Connection) -> Option<Connection> {
        connection.progress_handler(0, None::<fn() -> bool>).ok()?;
        if self.kind != ReaderKind::Read {
            return None;
        }
        if !connection.is_autocommit() {
            connection.execute_batch("COMMIT").ok()?;
        }
        Some(connection)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let connection = self.connection.take().and_then(|connection| self.recycle(connection));
        self.files.readers.release(self.id, connection);
    }
}

/// The steps of SQLite's virtual machine after which a query notices that it was cancelled.
const STEPS_PER_CANCEL_CHECK: i32 = 1_000;
