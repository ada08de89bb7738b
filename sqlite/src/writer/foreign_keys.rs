//! Checks the foreign keys after a migration or command that ran without their enforcement, as
//! SQLite's procedure for rebuilding a table requires.
//!
//! Plain SQLite does not enforce foreign keys by default, so an existing file often violates some.
//! Only new violations count, or no migration could run on such a file.

use std::collections::BTreeMap;

use rusqlite::{Connection, Error, Result, ffi};

use crate::error::is_deterministic;
use crate::schema::{self, quote};

pub(super) struct ForeignKeyViolations {
    /// The sorted rowids of the violating rows, by a message that names child and parent table.
    rows: BTreeMap<String, Vec<Option<i64>>>,
    tables: Vec<String>,
}

impl ForeignKeyViolations {
    pub(super) fn count(db: &Connection) -> Result<Self> {
        let mut rows = BTreeMap::<_, Vec<_>>::new();
        let tables = schema::names(db, "main", "type = 'table' AND rootpage > 0")?;
        for table in &tables {
            let mut add = |description, rowid| rows.entry(description).or_default().push(rowid);
            let mut check = || {
                let mut check =
                    db.prepare(&format!("PRAGMA main.foreign_key_check({})", quote(table)))?;
                for row in check.query_map([], |row| Ok((row.get(1)?, schema::text(row, 2)?)))? {
                    let (rowid, parent) = row?;
                    add(format!("a row of {table} has none in {parent}"), rowid);
                }
                Ok(())
            };
            match check() {
                // The foreign key refers to parent columns that are missing or not unique.
                Err(error) if is_deterministic(&error) => add(error.to_string(), None),
                checked => checked?,
            }
        }
        rows.values_mut().for_each(|rowids| rowids.sort_unstable());
        Ok(Self { rows, tables })
    }

    /// Returns an error if the database has more violations of any kind than were counted in
    /// `self`. With `follows_renames`, old violations may have moved to a table with a new name.
    pub(super) fn check(&self, db: &Connection, follows_renames: bool) -> Result<()> {
        let now = Self::count(db)?;
        let mut vanished: Vec<_> =
            self.rows.iter().filter(|(it, _)| !now.rows.contains_key(*it)).collect();
        // The smallest that fits, so that a larger one stays for its own table.
        vanished.sort_by_key(|(_, rowids)| rowids.len());
        let is_new = |&(description, rowids): &(&String, &Vec<_>)| {
            if let Some(old) = self.rows.get(description) {
                return rowids.len() > old.len();
            }
            let has_new_name =
                now.tables.iter().any(|it| description.contains(it) && !self.tables.contains(it));
            let before_rename = vanished.iter().position(|(_, old)| {
                rowids.len() <= old.len() && rowids.iter().all(|it| old.binary_search(it).is_ok())
            });
            before_rename
                .filter(|_| follows_renames && has_new_name)
                .map(|at| vanished.remove(at))
                .is_none()
        };
        let Some((description, _)) = now.rows.iter().find(is_new) else { return Ok(()) };
        let code = ffi::Error::new(ffi::SQLITE_CONSTRAINT_FOREIGNKEY);
        Err(Error::SqliteFailure(
            code,
            Some(format!("FOREIGN KEY constraint failed: {description}")),
        ))
    }
}
