//! Computes the hash of the whole content at one position, while later commands are applied.

use std::fmt;
use std::sync::{Arc, Mutex, Weak};

use async_trait::async_trait;
use futures::io::{AsyncWrite, AsyncWriteExt as _};
use kontiki::{BoxError, Fingerprinter, LogId, Snapshot};
use rusqlite::{Connection, Result};

use super::DatabaseFiles;
use super::reader::Reader;
use super::readers::ReaderKind;
use crate::background::run_blocking;
use crate::cancel::CancelToken;
use crate::content::TableHashes;
use crate::hash::{chain, hash_rows};
use crate::lock::lock;
use crate::schema::{self, Schema};
use crate::server::Server;
use crate::{Error, position};

/// Lets the node compare the rows. The bytes of equal databases differ, for example in free pages.
pub(crate) struct RowHasher {
    files: Weak<DatabaseFiles>,
    /// The read transaction of the last capture, and the token that interrupts it.
    last: Mutex<Option<(Weak<PinnedRows>, Arc<CancelToken>)>>,
}

/// A read transaction. Its lock is held while the rows are read.
type PinnedRows = Mutex<Option<Reader>>;

struct CapturedRows {
    server: Arc<Server>,
    at: u64,
    rows: Arc<PinnedRows>,
}

impl RowHasher {
    pub(crate) fn new(files: &Arc<DatabaseFiles>) -> Self {
        Self { files: Arc::downgrade(files), last: Mutex::default() }
    }

    /// Interrupts the last computation, and waits until it has released the database.
    pub(crate) fn cancel(&self) {
        let Some((rows, cancel_token)) = lock(&self.last).take() else { return };
        cancel_token.cancel();
        if let Some(rows) = rows.upgrade() {
            lock(&rows).take();
        }
    }
}

#[async_trait]
impl Fingerprinter for RowHasher {
    async fn capture(&self, at: LogId) -> Result<Box<dyn Snapshot>, BoxError> {
        let files = self.files.upgrade().ok_or(Error::Closed)?;
        let server = Arc::clone(&files.server);

        let cancel_token = Arc::<CancelToken>::default();
        let reader_token = Arc::clone(&cancel_token);
        let begin = move |_| Reader::new(&files, ReaderKind::Scan, reader_token);
        let rows = Arc::new(Mutex::new(Some(run_blocking(&*server.runtime()?, begin).await?)));

        *lock(&self.last) = Some((Arc::downgrade(&rows), cancel_token));
        Ok(Box::new(CapturedRows { server, at: at.index, rows }))
    }
}

#[async_trait]
impl Snapshot for CapturedRows {
    /// Writes one hash of all tables and of the running hash. Servers whose running hashes differ
    /// have given different responses, and would keep requesting comparisons.
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        let Self { server, at, rows } = *self;
        let hash = move |_| {
            let mut rows = lock(&rows);
            let reader = rows.take().ok_or(Error::Interrupted)?;
            reader.run(|connection| Ok((hash_content(connection)?, position::hash(connection)?)))
        };
        let (tables, running_hash) = run_blocking(&*server.runtime()?, hash).await?;

        let hash = tables.iter().fold(running_hash, |before, (name, rows)| {
            chain(chain(before, name.as_bytes()), &rows.to_le_bytes())
        });
        server.content.add(at, tables);
        Ok(sink.write_all(&hash.to_le_bytes()).await?)
    }
}

impl fmt::Debug for RowHasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RowHasher").finish_non_exhaustive()
    }
}

pub(crate) fn hash_content(connection: &Connection) -> Result<TableHashes> {
    let hash = |select: &str| hash_rows(&mut connection.prepare(select)?, []);
    let mut hashes = TableHashes::new();
    let tables = Schema::load(connection)?.tables;
    for (name, table) in &tables {
        let select = if name.starts_with("sqlite_stat") {
            // `ANALYZE` also stores statistics for tables that differ between servers, such as
            // `_kontiki`. Hashing those rows would report a false divergence.
            let names = tables.keys().map(|name| format!("'{}'", name.replace('\'', "''")));
            let names = names.collect::<Vec<_>>().join(", ");
            format!("SELECT * FROM {} WHERE tbl IN ({names})", table.name)
        } else {
            format!("SELECT {} FROM {}", table.columns, table.name)
        };
        hashes.insert(name.clone(), hash(&select)?);
    }

    let header = hash("SELECT * FROM pragma_user_version, pragma_application_id")?;
    hashes.insert("sqlite_schema".to_owned(), schema::hash(connection)?.wrapping_add(header));
    Ok(hashes)
}
