//! Executes the script of a migration inside a transaction.
//!
//! SQLite ignores `PRAGMA foreign_keys` in a transaction, and refuses `VACUUM`. So these statements
//! are intercepted, and the text between them runs as it is.

use std::ops::Range;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Error, Result};

use super::rebuild;
use super::rules::is_off;
use crate::sql::{Statement, executed_statements, statements};

/// A script, and how far it has run. Foreign keys are off before it runs.
pub(super) struct Script<'a> {
    db: &'a Connection,
    sql: &'a str,
    executed_bytes: usize,
}

impl<'a> Script<'a> {
    pub(super) fn new(db: &'a Connection, sql: &'a str) -> Self {
        Self { db, sql, executed_bytes: 0 }
    }

    /// Runs the script by the rules of data version 11. Foreign keys begin as `has_foreign_keys`
    /// says, and follow each pragma, but are off where the script drops a table that it rebuilds.
    pub(super) fn run(mut self, mut has_foreign_keys: bool) -> Result<()> {
        let statements = executed_statements(self.sql);
        let rebuilds = rebuild::statement_starts(self.sql, &statements);

        self.set_foreign_keys(has_foreign_keys)?;
        for statement in &statements {
            if sets_foreign_keys(statement) {
                has_foreign_keys = self.follow_pragma(statement)?;
            } else if has_foreign_keys && rebuilds.contains(&statement.range.start) {
                self.execute_without_foreign_keys(statement)?;
            } else if is_vacuum(statement) {
                self.skip(statement)?;
            }
        }
        self.execute_until(self.sql.len())
    }

    /// Like [`run`](Self::run), but ignores the pragma inside the script's own transactions, and
    /// does not protect rebuilds. Only dry runs use this, for a comparison.
    pub(super) fn run_as_in_plain_sqlite(mut self, has_foreign_keys: bool) -> Result<()> {
        let mut is_in_transaction = false;
        self.set_foreign_keys(has_foreign_keys)?;
        for statement in executed_statements(self.sql) {
            match statement.words()[..] {
                ["begin", ..] => is_in_transaction = true,
                ["commit" | "end", ..] => is_in_transaction = false,
                _ if sets_foreign_keys(&statement) && !is_in_transaction => {
                    self.follow_pragma(&statement)?;
                }
                _ if is_vacuum(&statement) => self.skip(&statement)?,
                _ => {}
            }
        }
        self.execute_until(self.sql.len())
    }

    /// Runs the script by the rules of the data versions 8 and 9. Foreign keys stay off, unless
    /// this is the second run, which `follows_pragma` for all statements but `DROP TABLE`.
    pub(super) fn run_as_in_version_8(mut self, follows_pragma: bool) -> Result<()> {
        let mut has_foreign_keys = false;
        for statement in statements(self.sql) {
            match statement.words()[..] {
                ["pragma", "foreign_keys", value] if follows_pragma => {
                    self.skip(&statement)?;
                    has_foreign_keys = !is_off(value);
                    self.set_foreign_keys(has_foreign_keys)?;
                }
                ["drop", "table", ..] if has_foreign_keys => {
                    self.execute_without_foreign_keys(&statement)?;
                }
                _ if is_vacuum(&statement) => self.skip(&statement)?,
                _ => {}
            }
        }
        self.execute_until(self.sql.len())
    }

    /// Runs the script by the rules of data version 7, which intercept nothing.
    pub(super) fn run_as_in_version_7(mut self) -> Result<()> {
        self.execute_until(self.sql.len())
    }

    /// Runs the script up to a `PRAGMA foreign_keys`, and gives the pragma its effect. Returns the
    /// new setting.
    fn follow_pragma(&mut self, pragma: &Statement) -> Result<bool> {
        // The pragma has no effect in the transaction, but a syntax error gets its line number.
        self.execute_until(pragma.range.end)?;

        // Let SQLite read the value, which has many spellings, on a connection in autocommit mode.
        let scratch = Connection::open_in_memory()?;
        let flag = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
        scratch.set_db_config(flag, self.db.db_config(flag)?)?;
        scratch.execute_batch(&self.sql[pragma.range.clone()])?;
        let is_on = scratch.db_config(flag)?;

        self.set_foreign_keys(is_on)?;
        Ok(is_on)
    }

    /// Runs the script up to `statement` with foreign keys on, and `statement` without them.
    fn execute_without_foreign_keys(&mut self, statement: &Statement) -> Result<()> {
        self.execute_until(statement.range.start)?;
        self.set_foreign_keys(false)?;
        self.execute_until(statement.range.end)?;
        self.set_foreign_keys(true)
    }

    /// Runs the script up to `statement`, and leaves `statement` out.
    fn skip(&mut self, statement: &Statement) -> Result<()> {
        self.execute_until(statement.range.start)?;
        self.executed_bytes = statement.range.end;
        Ok(())
    }

    fn execute_until(&mut self, end: usize) -> Result<()> {
        let part = self.executed_bytes..end;
        self.executed_bytes = end;
        let result = self.db.execute_batch(&self.sql[part.clone()]);
        result.map_err(|error| self.with_line_number(error, &part))
    }

    /// Reports a line number, because the message would quote the whole rest of the script.
    fn with_line_number(&self, error: Error, part: &Range<usize>) -> Error {
        let Error::SqlInputError { error, msg, sql: rest, offset } = error else { return error };
        let at = part.end.saturating_sub(rest.len()) + usize::try_from(offset).unwrap_or(0);
        let line = self.sql.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1;
        Error::SqliteFailure(error, Some(format!("{msg} in line {line}")))
    }

    fn set_foreign_keys(&self, is_on: bool) -> Result<()> {
        self.db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, is_on).map(drop)
    }
}

/// Returns whether [`Script::run`] may treat the foreign keys differently than plain SQLite does.
pub(crate) fn may_differ_from_plain_sqlite(sql: &str) -> bool {
    let statements = executed_statements(sql);
    let begins = |statement: &Statement| matches!(statement.words()[..], ["begin", ..]);
    let has_pragma_after_begin =
        statements.iter().skip_while(|statement| !begins(statement)).any(sets_foreign_keys);
    has_pragma_after_begin || !rebuild::statement_starts(sql, &statements).is_empty()
}

/// Returns whether a script contains `PRAGMA foreign_keys = ON`, as data version 8 reads it.
pub(super) fn enables_foreign_keys(sql: &str) -> bool {
    statements(sql).iter().any(|statement| {
        matches!(statement.words()[..], ["pragma", "foreign_keys", value] if !is_off(value))
    })
}

/// Returns whether a statement is `PRAGMA foreign_keys`. Without a value, it keeps the setting.
fn sets_foreign_keys(statement: &Statement) -> bool {
    matches!(
        statement.words()[..],
        ["pragma", "foreign_keys", ..] | ["pragma", "temp", "foreign_keys", ..]
    )
}

/// `VACUUM` cannot run in a transaction, and would change no content.
fn is_vacuum(statement: &Statement) -> bool {
    statement.words() == ["vacuum"]
}
