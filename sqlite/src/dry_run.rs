//! Tries the migrations of a release before it is deployed.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use futures::io::{AllowStdIo, AsyncReadExt as _};
use kontiki::BoxError;
use kontiki::blocking::block_on;
use kontiki::runtime::ByteReader;
use rusqlite::ffi;

use crate::cluster::migrations::too_large;
use crate::connect::unsigned_pragma;
use crate::content::TableHashes;
use crate::envelope::ProposerInputs;
use crate::error::has_code;
use crate::files::copy;
use crate::files::hashing::hash_content;
use crate::files::scratch::{Purpose, ScratchCopy, copy_database};
use crate::files::wal::checkpoint_and_truncate;
use crate::writer::may_differ_from_plain_sqlite;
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
    /// The largest size of the database together with its WAL, during the migration. Each server
    /// needs that much disk space for these files. Temporary files are not included: add the size
    /// of the largest table that the script updates, deletes from or sorts.
    pub peak_bytes: u64,
    /// The time that it has taken here. In a cluster, commands and linearizable reads wait so long.
    pub duration: Duration,
    /// New default values that commands cannot evaluate, a script that is too large for the default
    /// of [`max_command_bytes`](kontiki::Config::max_command_bytes), and a script that has another
    /// result in plain SQLite, where a rebuild with foreign keys on deletes the dependent rows, and
    /// `PRAGMA foreign_keys` has no effect after `BEGIN`.
    pub warnings: Vec<String>,
}

impl Options {
    /// Runs the pending migrations on a copy of a SQLite file or of a
    /// [backup](kontiki::Raft::backup), as a cluster would. The file may be in use, and stays
    /// unchanged. The copy is in the system's temporary directory. A script that may have another
    /// result in plain SQLite also runs on a second copy. This call blocks.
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
fn run(options: &Options, file: &Path) -> Result<Vec<CheckedMigration>, BoxError> {
    let directory = private_directory()?;
    let copy_path = directory.path().join("copy.db");
    copy_file_or_backup(file, &copy_path, options)?;

    let mut copy = ScratchCopy::open(&copy_path, options, Purpose::DryRun)?;
    let mut checked = Vec::new();
    // The schema version counts the applied migrations, so it is the index of the next one.
    while let Some(sql) = options.migrations.get(copy.schema_version() as usize) {
        checked.push(check_next(&mut copy, &copy_path, options, sql)?);
    }
    Ok(checked)
}

/// Runs the next migration, whose script is `sql`, on the `copy` at `path`.
#[expect(clippy::disallowed_methods, reason = "there is no node, and the real time is the result")]
fn check_next(
    copy: &mut ScratchCopy,
    path: &Path,
    options: &Options,
    sql: &str,
) -> Result<CheckedMigration, BoxError> {
    // With the same time and seed, only the foreign keys can make two runs differ.
    let inputs = copy.inputs(SystemTime::now())?;
    let plain_result = if may_differ_from_plain_sqlite(sql) {
        Some(run_as_plain_sqlite(path, options, inputs)?)
    } else {
        None
    };
    let old_warnings = copy.writer.default_value_warnings()?;

    let started_at = Instant::now();
    let peak_bytes = migrate_and_measure(copy, path, inputs)?;
    let duration = started_at.elapsed();

    // Report only the warnings that this migration has added.
    let mut warnings = copy.writer.default_value_warnings()?;
    warnings.retain(|warning| !old_warnings.contains(warning));
    if sql.len() > DEFAULT_MAX_SCRIPT_BYTES {
        warnings.push(too_large(sql));
    }
    let db = &copy.writer.connection;
    if let Some(plain_result) = plain_result {
        warnings.extend(difference_warning(&hash_content(db)?, plain_result));
    }

    Ok(CheckedMigration {
        number: copy.schema_version(),
        script_bytes: sql.len(),
        database_bytes: connect::page_size(db)? * unsigned_pragma(db, "page_count")?,
        peak_bytes,
        duration,
        warnings,
    })
}

/// Runs the next migration, and returns the largest size of the database with its WAL. That is
/// reached at the end of the WAL checkpoint, when both files have all new pages.
fn migrate_and_measure(
    copy: &mut ScratchCopy,
    path: &Path,
    inputs: ProposerInputs,
) -> Result<u64, BoxError> {
    let len = |path: &Path| fs::metadata(path).map(|metadata| metadata.len());
    checkpoint_and_truncate(&copy.writer.connection)?;
    let old_file_bytes = len(path)?;

    copy.migrate(inputs)?;
    let wal_bytes = len(&path.with_extension("db-wal"))?;
    checkpoint_and_truncate(&copy.writer.connection)?;
    Ok(wal_bytes + len(path)?.max(old_file_bytes))
}

/// The content after a migration, or the reason why it has failed.
type PlainResult = Result<TableHashes, String>;

/// Runs the next migration on another copy of the database at `path`, as plain SQLite would.
fn run_as_plain_sqlite(
    path: &Path,
    options: &Options,
    inputs: ProposerInputs,
) -> Result<PlainResult, BoxError> {
    let directory = private_directory()?;
    let copy_path = directory.path().join("plain.db");
    copy_database(path, &copy_path)?;

    // The version of the first copy has been checked already.
    let options = options.clone().migrate_unversioned_files();
    let mut copy = ScratchCopy::open(&copy_path, &options, Purpose::DryRun)?;
    match copy.migrate_as_plain_sqlite(inputs) {
        Ok(()) => Ok(Ok(hash_content(&copy.writer.connection)?)),
        Err(error) => match error.downcast_ref() {
            Some(Error::Migration { reason, .. }) => Ok(Err(reason.clone())),
            _ => Err(error),
        },
    }
}

fn difference_warning(content: &TableHashes, plain_result: PlainResult) -> Option<String> {
    let difference = match plain_result {
        Ok(plain) => {
            let differing = content.iter().filter(|(name, hash)| plain.get(*name) != Some(hash));
            let names: Vec<&str> = differing.map(|(name, _)| name.as_str()).collect();
            if names.is_empty() {
                return None;
            }
            format!("leaves other rows in {}", names.join(", "))
        }
        Err(reason) => format!("fails: {reason}"),
    };
    Some(format!(
        "in plain SQLite, this script {difference}; for the same result in both, put \
         `PRAGMA foreign_keys = OFF` before the rebuild of a table, and keep that pragma outside \
         of `BEGIN` and `COMMIT`"
    ))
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
