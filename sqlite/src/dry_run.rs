//! Tries the migrations of a release before it is deployed.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use futures::io::{AllowStdIo, AsyncReadExt as _};
use kontiki::BoxError;
use kontiki::blocking::block_on;
use kontiki::runtime::ByteReader;
use rusqlite::ffi;

use crate::cluster::migrations::too_large;
use crate::compat::unsigned_pragma;
use crate::error::has_code;
use crate::files::copy;
use crate::files::scratch::{Purpose, ScratchCopy, copy_database};
use crate::{Error, Options, connect};

/// A migration that has succeeded in [`Options::check_migrations`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CheckedMigration {
    /// The number of the migration, counted from 1.
    pub number: u32,
    /// The size of its script.
    pub script_bytes: usize,
    /// The size of the database after it.
    pub database_bytes: u64,
    /// The time that it has taken here. In a cluster, commands and linearizable reads wait so long.
    pub duration: Duration,
    /// New default values that commands cannot evaluate, and a script that is too large for the
    /// default of [`max_command_bytes`](kontiki::Config::max_command_bytes).
    pub warnings: Vec<String>,
}

impl Options {
    /// Runs the pending migrations on a copy of a SQLite file or of a
    /// [backup](kontiki::Raft::backup), as a cluster would. The file may be in use, and stays
    /// unchanged. The copy is in the system's temporary directory. This call blocks.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Migration`] for the first migration that fails,
    /// [`Error::ChangedMigration`] if the list contradicts the history in the file, and
    /// [`Error::Open`] if the file cannot be copied, or does not fit the migrations.
    #[doc(alias("dry run"))]
    pub fn check_migrations(&self, file: impl AsRef<Path>) -> Result<Vec<CheckedMigration>, Error> {
        let path = file.as_ref().to_owned();
        run(self, &path).map_err(|error| match error.downcast() {
            Ok(error) => *error,
            Err(source) => Error::Open { path, source },
        })
    }
}

/// Runs and measures the pending migrations on a temporary copy of `file`.
#[expect(clippy::disallowed_methods, reason = "there is no node, and the real time is the result")]
fn run(options: &Options, file: &Path) -> Result<Vec<CheckedMigration>, BoxError> {
    let directory = private_directory()?;
    let copy_path = directory.path().join("copy.db");
    copy_file_or_backup(file, &copy_path, options)?;

    let mut copy = ScratchCopy::open(&copy_path, options, Purpose::DryRun)?;
    let mut checked = Vec::new();
    // The schema version counts the applied migrations, so it is the index of the next one.
    while let Some(sql) = options.migrations.get(copy.schema_version() as usize) {
        let old_warnings = copy.writer.default_value_warnings()?;
        let started_at = Instant::now();
        copy.migrate(SystemTime::now())?;
        let duration = started_at.elapsed();

        // Report only the warnings that this migration has added.
        let mut warnings = copy.writer.default_value_warnings()?;
        warnings.retain(|warning| !old_warnings.contains(warning));
        if sql.len() > DEFAULT_MAX_SCRIPT_BYTES {
            warnings.push(too_large(sql));
        }

        let db = &copy.writer.connection;
        checked.push(CheckedMigration {
            number: copy.schema_version(),
            script_bytes: sql.len(),
            database_bytes: connect::page_size(db)? * unsigned_pragma(db, "page_count")?,
            duration,
            warnings,
        });
    }
    Ok(checked)
}

/// Creates a temporary directory for the copy.
fn private_directory() -> io::Result<tempfile::TempDir> {
    #[cfg_attr(not(unix), expect(unused_mut, reason = "only Unix sets permissions"))]
    let mut directory = tempfile::Builder::new();
    // Other users must not read the copy.
    #[cfg(unix)]
    directory.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    directory.tempdir()
}

/// Copies the database in `from`, which is a SQLite file or a backup.
fn copy_file_or_backup(from: &Path, to: &Path, options: &Options) -> Result<(), BoxError> {
    // Let SQLite try first: closing another handle of a database would release the locks of this
    // process.
    match copy_database(from, to) {
        Err(error) if has_code(&error, ffi::SQLITE_NOTADB) => {}
        copied => return Ok(copied?),
    }

    let backup = Box::pin(AllowStdIo::new(File::open(from)?));
    let mut state = BlockingReader(block_on(kontiki::recovery::backup_state(backup))?);
    let connection = copy::load(&mut state, File::create(to)?, to, options)?;
    copy::close(connection)
}

struct BlockingReader(ByteReader);

impl Read for BlockingReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        block_on(self.0.read(into))
    }
}

/// The default of `max_command_bytes`, without room for the envelope and the id of the command.
const DEFAULT_MAX_SCRIPT_BYTES: usize = (1 << 20) - 128;
