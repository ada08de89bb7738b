//! Checks the foreign keys after a migration or command that ran without their enforcement, as
//! SQLite's procedure for rebuilding a table requires.
//!
//! Plain SQLite does not enforce foreign keys by default, so an existing file often violates some.
//! Only new violations count, or no migration could run on such a file.

use std::collections::BTreeMap;

use rusqlite::{Connection, Error, Result, ffi};

use crate::error::is_deterministic;
use crate::schema::{self, quote};

/// The number of foreign key violations, by a message that names the child and the parent table.
pub(super) struct ForeignKeyViolations(BTreeMap<String, u64>);

impl ForeignKeyViolations {
    pub(super) fn count(db: &Connection) -> Result<Self> {
        let mut all = BTreeMap::new();
        for table in schema::names(db, "main", "type = 'table' AND rootpage > 0")? {
            let mut add = |description| *all.entry(description).or_default() += 1;
            let mut check = || {
                let mut check =
                    db.prepare(&format!("PRAGMA main.foreign_key_check({})", quote(&table)))?;
                for parent in check.query_map([], |row| schema::text(row, 2))? {
                    add(format!("a row of {table} has none in {}", parent?));
                }
                Ok(())
            };
            match check() {
                // The foreign key refers to parent columns that are missing or not unique.
                Err(error) if is_deterministic(&error) => add(error.to_string()),
                checked => checked?,
            }
        }
        Ok(Self(all))
    }

    /// Returns an error if the database has more violations of any kind than were counted in
    /// `self`.
    pub(super) fn check(&self, db: &Connection) -> Result<()> {
        let is_new = |(it, count): &(String, u64)| self.0.get(it).is_none_or(|old| count > old);
        let Some((description, _)) = Self::count(db)?.0.into_iter().find(is_new) else {
            return Ok(());
        };
        let code = ffi::Error::new(ffi::SQLITE_CONSTRAINT_FOREIGNKEY);
        Err(Error::SqliteFailure(
            code,
            Some(format!("FOREIGN KEY constraint failed: {description}")),
        ))
    }
}
