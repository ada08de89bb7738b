//! Runs the script of a migration, and checks what it leaves behind.

use std::ops::Range;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Error, Result, ffi};

use super::rules::is_off;
use crate::schema::{self, Unusable};
use crate::sql::{executed_statements, starts_with, statements};

/// What `PRAGMA foreign_keys = ON` does in a migration.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Cascades {
    /// It works as in plain SQLite. Only dry runs use this, for a comparison.
    AsInPlainSqlite,
    /// Deletes cascade, except those of `DROP TABLE`.
    ExceptForDrops,
    #[default]
    Off,
}

/// A migration that is about to run, with the state before it.
pub(super) struct Migration<'a> {
    pub(super) number: u32,
    pub(super) sql: &'a str,
    pub(super) is_version_8: bool,
    temp_objects: Vec<String>,
    unusable: Vec<Unusable>,
}

impl<'a> Migration<'a> {
    pub(super) fn new(
        db: &Connection,
        number: u32,
        sql: &'a str,
        is_version_8: bool,
    ) -> Result<Self> {
        let temp_objects = schema::names(db, "temp", "1")?;
        let unusable = if is_version_8 { schema::unusable(db)? } else { Vec::new() };
        Ok(Self { number, sql, is_version_8, temp_objects, unusable })
    }

    /// Runs the migration's script in the open transaction, and stores its number as the schema
    /// version.
    ///
    /// Foreign keys are off at first, and SQLite ignores `PRAGMA foreign_keys` inside a
    /// transaction. With `cascades`, the pragma is emulated, so that the script's deletes can
    /// cascade.
    pub(super) fn run(&self, db: &Connection, cascades: Cascades) -> Result<()> {
        if cascades == Cascades::AsInPlainSqlite {
            return self.run_as_in_plain_sqlite(db);
        }
        let cascades = cascades == Cascades::ExceptForDrops;

        // Returns the new setting.
        let set_foreign_keys =
            |is_on| db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, is_on);
        let mut executed_bytes = 0;
        let mut has_foreign_keys = false;

        // Intercept a few statements, and run the text between them as is. A migration that was
        // proposed in a format before version 8 must run unchanged, as older releases run it.
        let candidates = if self.is_version_8 { statements(self.sql) } else { Vec::new() };
        for statement in candidates {
            // The part of the script before this statement that has not run yet.
            let pending_text = executed_bytes..statement.range.start;

            match statement.words()[..] {
                // Skip `VACUUM`: it cannot run in a transaction, and would change no content.
                ["vacuum"] => self.execute(db, pending_text)?,
                ["pragma", "foreign_keys", value] if cascades => {
                    self.execute(db, pending_text)?;
                    has_foreign_keys = set_foreign_keys(!is_off(value))?;
                }
                // Scripts rebuild a table by copying and dropping it. With foreign keys on, the
                // drop would cascade to all rows that refer to the table.
                ["drop", "table", ..] if has_foreign_keys => {
                    self.execute(db, pending_text)?;
                    set_foreign_keys(false)?;
                    self.execute(db, statement.range.clone())?;
                    set_foreign_keys(true)?;
                }
                // Any other statement runs later, with `pending_text` or the rest of the script.
                _ => continue,
            }
            executed_bytes = statement.range.end;
        }

        self.execute(db, executed_bytes..self.sql.len())?;
        set_foreign_keys(false)?;
        db.pragma_update(None, "user_version", self.number)
    }

    /// Drops the temporary objects of the script, and fails if it has left something unusable.
    pub(super) fn finish(&self, db: &Connection) -> Result<()> {
        drop_temp_objects(db, &self.temp_objects)?;
        if !self.is_version_8 {
            return Ok(());
        }

        // An old fault may have been renamed, or partly repaired.
        let faults = schema::unusable(db)?;
        let may_be_renamed = faults.len() <= self.unusable.len();
        let is_old = |fault: &Unusable| {
            self.unusable
                .iter()
                .any(|old| old.name == fault.name || (may_be_renamed && old.error == fault.error))
        };
        if let Some(new) = faults.iter().find(|fault| !is_old(fault)) {
            let code = ffi::Error::new(ffi::SQLITE_ERROR);
            return Err(Error::SqliteFailure(code, Some(new.to_string())));
        }
        Ok(())
    }

    pub(super) fn asks_for_cascades(&self) -> bool {
        self.is_version_8 && enables_foreign_keys(self.sql)
    }

    /// Like [`run`](Self::run), but follows `PRAGMA foreign_keys` wherever plain SQLite does:
    /// outside the script's own transactions, and also for `DROP TABLE`.
    fn run_as_in_plain_sqlite(&self, db: &Connection) -> Result<()> {
        let mut executed_bytes = 0;
        let mut is_in_transaction = false;
        for statement in executed_statements(self.sql) {
            let pending_text = executed_bytes..statement.range.start;
            match statement.words()[..] {
                ["begin", ..] => is_in_transaction = true,
                ["commit" | "end", ..] => is_in_transaction = false,
                ["vacuum"] => {
                    self.execute(db, pending_text)?;
                    executed_bytes = statement.range.end;
                }
                ["pragma", "foreign_keys", value] if !is_in_transaction => {
                    self.execute(db, pending_text)?;
                    executed_bytes = statement.range.end;
                    db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, !is_off(value))?;
                }
                _ => {}
            }
        }

        self.execute(db, executed_bytes..self.sql.len())?;
        db.pragma_update(None, "user_version", self.number)
    }

    fn execute(&self, db: &Connection, part: Range<usize>) -> Result<()> {
        db.execute_batch(&self.sql[part.clone()]).map_err(|error| match error {
            // Report a line number, because the message would quote the whole rest of the script.
            Error::SqlInputError { error, msg, sql: rest, offset } => {
                let at = part.end.saturating_sub(rest.len()) + usize::try_from(offset).unwrap_or(0);
                let line = self.sql.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1;
                Error::SqliteFailure(error, Some(format!("{msg} in line {line}")))
            }
            other => other,
        })
    }
}

/// Returns whether a script contains `PRAGMA foreign_keys = ON`.
pub(crate) fn enables_foreign_keys(sql: &str) -> bool {
    statements(sql).iter().any(|statement| {
        matches!(statement.words()[..], ["pragma", "foreign_keys", value] if !is_off(value))
    })
}

/// Drops the temporary objects that a migration has left. A restarted server would lack them.
fn drop_temp_objects(db: &Connection, except: &[String]) -> Result<()> {
    for kind in ["trigger", "view", "table"] {
        let condition = format!("type = '{kind}' AND NOT {}", starts_with("name", "sqlite_"));
        for name in
            schema::names(db, "temp", &condition)?.iter().filter(|name| !except.contains(name))
        {
            db.execute_batch(&format!("DROP {kind} IF EXISTS temp.{}", schema::quote(name)))?;
        }
    }
    Ok(())
}
