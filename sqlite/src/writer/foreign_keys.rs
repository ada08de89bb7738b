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
    groups: BTreeMap<String, Vec<Option<i64>>>,
    tables: Vec<String>,
}

impl ForeignKeyViolations {
    /// Collects the rows that violate a foreign key, grouped by a description that names the child
    /// and the parent table. A malformed foreign key counts as one violation without a rowid.
    pub(super) fn count(db: &Connection) -> Result<Self> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        let tables = schema::names(db, "main", "type = 'table' AND rootpage > 0")?;
        for table in &tables {
            let mut add = |description, rowid| groups.entry(description).or_default().push(rowid);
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

        for rowids in groups.values_mut() {
            rowids.sort_unstable();
        }
        Ok(Self { groups, tables })
    }

    /// Returns an error if a group of foreign key violations is new or has grown. `self` has the
    /// groups from before the command, which are tolerated.
    ///
    /// Violations are grouped by a description that names the child and the parent table, so
    /// renaming a table makes old violations look new. `follows_renames` tolerates those, too.
    pub(super) fn check(&self, db: &Connection, follows_renames: bool) -> Result<()> {
        let current = Self::count(db)?;
        let mut vanished = VanishedGroups::between(self, &current);

        for (description, rowids) in &current.groups {
            let is_tolerated = match self.groups.get(description) {
                Some(old_rowids) => rowids.len() <= old_rowids.len(),
                None if follows_renames && current.mentions_new_table(description, self) => {
                    vanished.remove_superset_of(rowids)
                }
                None => false,
            };
            if !is_tolerated {
                return Err(violation(description));
            }
        }
        Ok(())
    }

    /// Returns whether `description` contains the name of a table that did not exist `before`.
    fn mentions_new_table(&self, description: &str, before: &Self) -> bool {
        self.tables
            .iter()
            .any(|table| description.contains(table) && !before.tables.contains(table))
    }
}

/// The groups of violations whose descriptions have vanished, perhaps because a table was renamed.
/// The smallest group comes first.
struct VanishedGroups<'a>(Vec<&'a [Option<i64>]>);

impl<'a> VanishedGroups<'a> {
    fn between(before: &'a ForeignKeyViolations, after: &ForeignKeyViolations) -> Self {
        let mut groups: Vec<_> = before
            .groups
            .iter()
            .filter(|(description, _)| !after.groups.contains_key(*description))
            .map(|(_, rowids)| rowids.as_slice())
            .collect();
        groups.sort_by_key(|rowids| rowids.len());
        Self(groups)
    }

    /// Removes a group that contains all `rowids`, and returns whether there was one. Each group
    /// explains only one rename, so this takes the smallest, and leaves larger ones for others.
    fn remove_superset_of(&mut self, rowids: &[Option<i64>]) -> bool {
        let Some(index) = self.0.iter().position(|group| is_subset(rowids, group)) else {
            return false;
        };
        self.0.remove(index);
        true
    }
}

fn is_subset(rowids: &[Option<i64>], sorted: &[Option<i64>]) -> bool {
    rowids.len() <= sorted.len() && rowids.iter().all(|rowid| sorted.binary_search(rowid).is_ok())
}

fn violation(description: &str) -> Error {
    let code = ffi::Error::new(ffi::SQLITE_CONSTRAINT_FOREIGNKEY);
    Error::SqliteFailure(code, Some(format!("FOREIGN KEY constraint failed: {description}")))
}
