//! Runs migrations on a copy of a database, by the rules of the cluster.

use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use kontiki::{BoxError, Command, LogId};
use rusqlite::{Connection, OpenFlags};

use super::integrity;
use crate::envelope::{Envelope, Operation, ProposerInputs, SeedPool};
use crate::history::History;
use crate::server::Server;
use crate::writer::{ApplyContext, BatchEnd, Resolution, Writer};
use crate::{Error, Options, connect, position, schema};

pub(crate) struct ScratchCopy {
    pub(crate) writer: Writer,
    server: Arc<Server>,
}

/// Why a database was copied.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Purpose {
    DryRun,
    Import,
}

/// Copies a database that may be in use. `on_connect` must not touch the original.
pub(crate) fn copy_database(from: &Path, to: &Path) -> rusqlite::Result<()> {
    let original = Connection::open_with_flags(from, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    // Without a read transaction, each write by another process would restart the copy.
    original.execute_batch("BEGIN")?;
    schema::user_version(&original)?;
    connect::copy_pages(&original, &mut Connection::open(to)?, || Ok(()))
}

impl ScratchCopy {
    /// Checks that the copy at `path` fits the migrations, and removes its metadata.
    pub(crate) fn open(path: &Path, options: &Options, purpose: Purpose) -> Result<Self, BoxError> {
        let copy = connect::open(path, options)?;
        integrity::check(&copy)?;

        let version = schema::user_version(&copy)?;
        options.check_imported_version(version)?;
        position::create(&copy)?;
        // A cluster trusts the version of its own file. An imported one may be a dump of that file.
        if schema::has_tables(&copy)?
            && (purpose == Purpose::Import || position::get(&copy)?.index == 0)
        {
            options.check_version_not_lost(version)?;
        }
        options.check_history(&History::load(&copy)?, version)?;

        copy.execute_batch("DROP TABLE _kontiki")?;
        drop(copy);
        let server = Arc::new(Server::new(Options { path: path.to_owned(), ..options.clone() }));
        Ok(Self { writer: Writer::open(Arc::clone(&server))?, server })
    }

    pub(crate) fn schema_version(&self) -> u32 {
        self.server.progress().schema_version
    }

    /// Returns the inputs with which a server would propose a migration, in the newest format.
    pub(crate) fn inputs(&self, now: SystemTime) -> Result<ProposerInputs, BoxError> {
        Ok(ProposerInputs {
            has_foreign_keys: self.server.options.has_foreign_keys,
            is_version_8: true,
            is_version_11: true,
            time: u64::try_from(now.duration_since(UNIX_EPOCH)?.as_millis())?,
            seed: SeedPool::default().take()?,
            ..ProposerInputs::default()
        })
    }

    /// Runs the next migration on this temporary copy, through the same code that applies commands
    /// from the log. The migration must exist. Its failure is [`Error::Migration`].
    pub(crate) fn migrate(&mut self, inputs: ProposerInputs) -> Result<(), BoxError> {
        self.run_next(inputs, None)
    }

    /// Like [`migrate`](Self::migrate), but treats foreign keys as plain SQLite does.
    pub(crate) fn migrate_as_plain_sqlite(
        &mut self,
        inputs: ProposerInputs,
    ) -> Result<(), BoxError> {
        self.run_next(inputs, Some(Resolution::ImitatePlainSqlite))
    }

    fn run_next(
        &mut self,
        inputs: ProposerInputs,
        resolution: Option<Resolution>,
    ) -> Result<(), BoxError> {
        let version = self.schema_version();
        let number = version + 1;
        let sql = &self.server.options.migrations[version as usize];
        let operation = Operation::Migrate { number, failed_attempts: 0, sql };
        let command =
            Command { log_id: LogId::default(), data: Envelope { operation, inputs }.encode() };

        // A migration never calls the application's `apply`.
        let context = ApplyContext {
            apply: &|_, _, _, _| Ok(Vec::new()),
            is_typed: false,
            has_envelopes: true,
        };
        let mut responses = Vec::new();
        let batch_end = self.writer.apply(context, &[command], resolution, &mut responses)?;

        let failure_reason = match batch_end {
            // A server would ask its peers whether this error is local. The copy has no peers.
            BatchEnd::Ambiguous(error) => Some(error.reason),
            // A rejected migration completes the batch, too, but records its failure.
            BatchEnd::Complete => {
                self.server.progress().history.failure.take().map(|failure| failure.reason)
            }
        };
        match failure_reason {
            Some(reason) => Err(Error::Migration { number, reason }.into()),
            None => Ok(()),
        }
    }
}
