//! Imports and exports plain SQLite files.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use kontiki::{BoxError, LogId};
use rusqlite::Connection;

use super::paths::{
    IMPORT_SUFFIX, ScratchDatabase, create_private, path_with_suffix, remove_database, sync_parent,
};
use super::reader::Reader;
use super::readers::ReaderKind;
use super::scratch::{Purpose, ScratchCopy, copy_database};
use super::{DatabaseFiles, copy, integrity};
use crate::cancel::CancelToken;
use crate::history::History;
use crate::options::VERSION_ADVICE;
use crate::{connect, schema};

/// Writes the current content to a new file, without the table `_kontiki`.
pub(crate) fn export(
    files: &Arc<DatabaseFiles>,
    path: &Path,
    cancel_token: Arc<CancelToken>,
) -> Result<(), BoxError> {
    let path = std::path::absolute(path)?;
    // Reserve the name first, so that the final rename never overwrites an existing file.
    drop(create_private(&path)?);
    let written = write_export(files, &path, cancel_token);
    if written.is_err() {
        let _ = fs::remove_file(&path);
    }
    written
}

/// Copies the database to a temporary file, removes kontiki's metadata, and renames it to `path`.
fn write_export(
    files: &Arc<DatabaseFiles>,
    path: &Path,
    cancel_token: Arc<CancelToken>,
) -> Result<(), BoxError> {
    // After a crash, an incomplete export must not have the final name.
    let partial = ScratchDatabase(path_with_suffix(path, "-kontiki-export"));
    remove_database(&partial.0)?;
    drop(create_private(&partial.0)?);

    let reader = Reader::new(files, ReaderKind::Scan, cancel_token)?;
    // Open the copy without the application's `on_connect` hook. The hook may enable WAL mode, in
    // which the copy could not take over the page size.
    let mut copy = Connection::open(&partial.0)?;
    reader
        .run(|db| connect::copy_pages(db, &mut copy, || reader.cancel_token.check_cancelled()))?;
    drop((reader, copy));

    // Turn the copy into a plain file.
    let copy = connect::open(&partial.0, &files.server.options)?;
    integrity::check(&copy)?;
    copy.execute_batch("PRAGMA journal_mode = delete; DROP TABLE _kontiki")?;
    copy.close().map_err(|(_, error)| error)?;

    File::options().write(true).open(&partial.0)?.sync_all()?;
    fs::rename(&partial.0, path)?;
    Ok(sync_parent(path)?)
}

/// A validated copy of a plain SQLite file. Reading it yields the snapshot format of `copy.rs`.
pub(crate) struct Import {
    content: io::Chain<io::Cursor<Vec<u8>>, File>,
    _file: ScratchDatabase,
}

impl Import {
    /// Turns the plain SQLite file at `path` into a snapshot that can replace the cluster's
    /// content. Works on a copy, so the file stays unchanged, and may be in use.
    pub(crate) fn new(files: &DatabaseFiles, path: &Path) -> Result<Self, BoxError> {
        let options = &files.server.options;
        let copy_path = files.path_with_suffix(IMPORT_SUFFIX);

        // The working copy has a fixed name, so only one import can run at a time.
        match create_private(&copy_path) {
            Ok(file) => drop(file),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err("another import is running".into());
            }
            Err(error) => return Err(error.into()),
        }
        let scratch_file = ScratchDatabase(copy_path);
        let ScratchDatabase(scratch_path) = &scratch_file;
        copy_database(path, scratch_path)?;
        let mut working_copy = ScratchCopy::open(scratch_path, options, Purpose::Import)?;

        // SQLite treats an empty file, such as a failed download, as a valid database. Importing it
        // would erase the content on all servers.
        if !schema::has_tables(&working_copy.writer.connection)? {
            return Err("it has no tables".into());
        }

        // Migrate the copy to the cluster's schema now, as far as this release has the scripts. If
        // a migration failed after the import, the old content would be gone, and the application
        // could not use the new schema.
        let target_version = files.server.progress().schema_version.min(options.schema_version());
        while working_copy.schema_version() < target_version {
            let inputs = working_copy.inputs(files.server.runtime()?.wall_clock())?;
            working_copy.migrate(inputs).map_err(|error| format!("{error}; {VERSION_ADVICE}"))?;
        }

        // The schema must work with the functions that the cluster may use.
        let connection = working_copy.writer.connection;
        files.server.progress().restrict_functions(&connection)?;
        if let Some(fault) = schema::unusable(&connection)?.into_iter().next() {
            return Err(fault.into());
        }

        // Remove the checksums that these migrations have recorded, because the cluster may still
        // use a data format without them. With a newer format, the members record them again.
        History::default().store(&connection)?;
        copy::close(connection)?;

        let content = File::open(scratch_path)?;
        let nothing_applied = LogId::default();
        let header = copy::header(nothing_applied, content.metadata()?.len());
        Ok(Self { content: io::Cursor::new(header).chain(content), _file: scratch_file })
    }
}

impl Read for Import {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.content.read(into)
    }
}
