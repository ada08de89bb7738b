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
    /// Collects the rows that violate a foreign key, grouped by a description that names the child
    /// and the parent table. A malformed foreign key counts as one violation without a rowid.
    pub(super) fn count(db: &Connection) -> Result<Self> {
        let mut rows = BTreeMap::<_, Vec<_>>::new();
        let tables = schema::names(db, "main", "type = 'table' AND rootpage > 0")?;
        for table in &tables {
            let mut add = |description, rowid| rows.entry(description).or_default().push(rowid);
            let mut check = || {
                let mut pragma =
                    db.prepare(&format!("PRAGMA main.foreign_key_check({})", quote(table)))?;
                for row in pragma.query_map([], |row| Ok((row.get(1)?, schema::text(row, 2)?)))? {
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

        for rowids in rows.values_mut() {
            rowids.sort_unstable();
        }
        Ok(Self { rows, tables })
    }

    /// Returns an error if a command has added foreign key violations. `self` has the violations
    /// from before the command, which are tolerated.
    ///
    /// Violations are grouped by a description that names the child and the parent table, so
    /// renaming a table makes old violations look new. `follows_renames` tolerates those, too.
    pub(super) fn check(&self, db: &Connection, follows_renames: bool) -> Result<()> {
        let current = Self::count(db)?;

        // Violations whose description has vanished may belong to a renamed table. Try the smallest
        // group first, so that a larger one stays for its own table.
        let mut vanished: Vec<_> = self
            .rows
            .iter()
            .filter(|(description, _)| !current.rows.contains_key(*description))
            .map(|(_, rowids)| rowids)
            .collect();
        vanished.sort_by_key(|rowids| rowids.len());

        for (description, rowids) in &current.rows {
            if let Some(old_rowids) = self.rows.get(description) {
                if rowids.len() > old_rowids.len() {
                    return Err(violation(description));
                }
                continue;
            }

            // The description is new. It is a rename only if it names a new table, and if its rows
            // were all in one vanished group. Each vanished group can explain only one new group.
            let names_new_table = current
                .tables
                .iter()
                .any(|table| description.contains(table) && !self.tables.contains(table));
            if !follows_renames || !names_new_table {
                return Err(violation(description));
            }
            let Some(renamed) = vanished.iter().position(|old| is_subset(rowids, old)) else {
                return Err(violation(description));
            };
            vanished.remove(renamed);
        }
        Ok(())
    }
}

fn is_subset(rowids: &[Option<i64>], sorted: &[Option<i64>]) -> bool {
    rowids.len() <= sorted.len() && rowids.iter().all(|rowid| sorted.binary_search(rowid).is_ok())
}

fn violation(description: &str) -> Error {
    let code = ffi::Error::new(ffi::SQLITE_CONSTRAINT_FOREIGNKEY);
    Error::SqliteFailure(code, Some(format!("FOREIGN KEY constraint failed: {description}")))
}
