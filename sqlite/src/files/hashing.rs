//! Computes the hash of the whole content at one position, while later commands are applied.

use std::sync::Arc;
use std::thread;

use kontiki::BoxError;
use rusqlite::{Connection, Result};

use super::DatabaseFiles;
use super::reader::Reader;
use super::readers::ReaderKind;
use crate::cancel::CancelToken;
use crate::content::TableHashes;
use crate::hash::hash_rows;
use crate::schema::{self, Schema};

/// Starts a thread that hashes all tables as of the log `index`, which was just applied, for a
/// comparison with the peers. A failure is recorded as a result without hashes.
///
/// An earlier computation is cancelled. Otherwise, a server that catches up would be busy with an
/// old comparison, and miss the one for which its peers wait.
pub(crate) fn start_hashing(files: &Arc<DatabaseFiles>, index: u64) -> Result<(), BoxError> {
    let content = &files.server.content;
    let server = Arc::clone(&files.server);
    content.cancel();

    let start = || {
        let cancel_token = Arc::<CancelToken>::default();
        let reader = Reader::new(files, ReaderKind::Scan, Arc::clone(&cancel_token))?;
        let hash = move || {
            let hashes = reader.run(hash_content);
            if let Err(error) = &hashes
                && !reader.cancel_token.is_cancelled()
            {
                server.report(format!("the content of this server cannot be compared: {error}"));
            }
            drop(reader);
            server.content.finish(index, hashes.ok());
        };

        let thread = thread::Builder::new().name("kontiki-sqlite-hash".to_owned()).spawn(hash)?;
        content.set_running(cancel_token, thread);
        Ok(())
    };
    start().inspect_err(|_| content.finish(index, None))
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
