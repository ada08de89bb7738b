//! The rows that a command has changed: their hash, and the checks that need them.

use std::collections::BTreeMap;

use rusqlite::types::Value;
use rusqlite::{CachedStatement, Connection, Result, params_from_iter};

use super::pure::{NONDETERMINISTIC_MESSAGE, time_calls};
use crate::error::is_deterministic;
use crate::hash::{chain, chain_value, hash_rows};
use crate::schema::{self, Schema, Table, quote};
use crate::sql;

/// The keys of the rows that the current command has changed, by table name.
#[derive(Debug, Default)]
pub(super) struct ChangedRows(Vec<(String, ChangedKeys)>);

#[derive(Debug, Default)]
struct ChangedKeys {
    /// The changed rowids, as ranges of consecutive values.
    rowids: Vec<RowidRange>,
    primary_keys: Vec<Vec<Value>>,
    has_inserts: bool,
}

/// Consecutive rowids, including both ends.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
struct RowidRange {
    first: i64,
    last: i64,
}

impl ChangedRows {
    pub(super) fn clear(&mut self) {
        // Keep the allocations, because most commands change the same tables as the previous one.
        self.0.retain(|(_, keys)| !keys.is_empty() && keys.rowids.capacity() <= MAX_REUSED_RANGES);
        for (_, keys) in &mut self.0 {
            keys.rowids.clear();
            keys.primary_keys = Vec::new();
            keys.has_inserts = false;
        }
    }

    pub(super) fn add_rowid(&mut self, table: &str, rowid: i64, is_insert: bool) {
        let keys = self.keys(table);
        keys.has_inserts |= is_insert;
        match keys.rowids.last_mut() {
            Some(RowidRange { last, .. }) if last.checked_add(1) == Some(rowid) => *last = rowid,
            _ => keys.rowids.push(RowidRange { first: rowid, last: rowid }),
        }
    }

    pub(super) fn add_key(&mut self, table: &str, key: Vec<Value>) {
        self.keys(table).primary_keys.push(key);
    }

    pub(super) fn has_inserts(&self, table: &str) -> bool {
        self.0.iter().any(|(name, keys)| name == table && keys.has_inserts)
    }

    /// Returns the hash of the changed keys and their current rows. The hash does not depend on the
    /// order of the changes, which varies with the query plan.
    pub(super) fn hash(
        &mut self,
        row_queries: &mut RowQueries<'_>,
        schema: &Schema,
    ) -> Result<u64> {
        let mut sum = 0_u64;
        for (name, keys) in &mut self.0 {
            // Skip `sqlite_stat*`, which also describes tables that differ between servers.
            if name.starts_with("sqlite_stat") || keys.is_empty() {
                continue;
            }
            let Some(table) = schema.tables.get(name) else { continue };

            keys.merge_ranges();
            let select = row_queries.for_table(name, table)?;
            let mut hash = 0_u64;
            keys.for_each(table, |key| {
                let rows = hash_rows(select, params_from_iter(key))?;
                let row = key.iter().fold(rows, |hash, value| chain_value(hash, value.into()));
                hash = hash.wrapping_add(row);
                Ok(())
            })?;
            sum = sum.wrapping_add(chain(hash, name.as_bytes()));
        }
        Ok(sum)
    }

    /// Returns the first call of a date or time function that uses `'now'` in an index, a `CHECK`
    /// constraint or a generated column. SQLite forbids that, but cannot detect it in this crate's
    /// deterministic replacements of these functions.
    ///
    /// Checks the changed rows, or all rows after a schema change, which may have added an index or
    /// a column.
    pub(super) fn find_forbidden_now(
        &self,
        connection: &Connection,
        schema: &Schema,
        has_new_schema: bool,
    ) -> Result<Option<String>> {
        // The tables to check, each with its changed keys, or with `None` for all rows.
        let tables: Vec<(&Table, Option<&ChangedKeys>)> = if has_new_schema {
            schema.tables.values().map(|table| (table, None)).collect()
        } else {
            let Self(keys_by_table) = self;
            keys_by_table
                .iter()
                .filter(|(_, keys)| !keys.is_empty())
                .filter_map(|(name, keys)| Some((schema.tables.get(name)?, Some(keys))))
                .collect()
        };

        // Evaluate each call again. No command is running now, so the replacements have no current
        // time, and fail if the call uses `'now'`.
        for (table, keys) in tables {
            for call in table.definitions.iter().flat_map(|sql| time_calls(sql)) {
                match evaluate_call(connection, call, table, keys) {
                    Ok(()) => {}
                    Err(error) if error.to_string().contains(NONDETERMINISTIC_MESSAGE) => {
                        return Ok(Some(format!("{call} in the table {}", table.name)));
                    }
                    // The call is evaluated out of context, for example without its `CASE`. Other
                    // SQL errors therefore say nothing about the command.
                    Err(error) if is_deterministic(&error) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(None)
    }

    fn keys(&mut self, table: &str) -> &mut ChangedKeys {
        let index = self.0.iter().position(|(name, _)| name == table).unwrap_or_else(|| {
            self.0.push((table.to_owned(), ChangedKeys::default()));
            self.0.len() - 1
        });
        &mut self.0[index].1
    }
}

impl ChangedKeys {
    fn merge_ranges(&mut self) {
        self.rowids.sort_unstable();
        self.rowids.dedup_by(|next, previous| {
            let continues = next.first <= previous.last.saturating_add(1);
            if continues {
                previous.last = previous.last.max(next.last);
            }
            continues
        });
    }

    /// Calls `visit` with the parameters of [`key_filter`] for each rowid range or primary key.
    fn for_each(&self, table: &Table, mut visit: impl FnMut(&[Value]) -> Result<()>) -> Result<()> {
        // The command may have replaced the table by one with another key.
        if !table.has_rowid {
            for key in self.primary_keys.iter().filter(|key| key.len() == table.key.len()) {
                visit(key)?;
            }
        } else if !table.key.is_empty() {
            for range in &self.rowids {
                visit(&[Value::Integer(range.first), Value::Integer(range.last)])?;
            }
        }
        Ok(())
    }

    fn is_empty(&self) -> bool {
        self.rowids.is_empty() && self.primary_keys.is_empty()
    }
}

/// The statements that read changed rows, for one transaction and one schema.
pub(super) struct RowQueries<'a> {
    connection: &'a Connection,
    by_table: BTreeMap<String, CachedStatement<'a>>,
}

impl<'a> RowQueries<'a> {
    pub(super) fn new(connection: &'a Connection) -> Self {
        Self { connection, by_table: BTreeMap::new() }
    }

    fn for_table(&mut self, name: &str, table: &Table) -> Result<&mut CachedStatement<'a>> {
        if !self.by_table.contains_key(name) {
            let select =
                format!("SELECT {} FROM {} {}", table.columns, table.name, key_filter(table));
            self.by_table.insert(name.to_owned(), self.connection.prepare_cached(&select)?);
        }
        Ok(self.by_table.get_mut(name).expect("it was just inserted"))
    }
}

/// Evaluates an SQL expression for the rows with these keys, or else for all rows of the table.
fn evaluate_call(
    connection: &Connection,
    call: &str,
    table: &Table,
    keys: Option<&ChangedKeys>,
) -> Result<()> {
    let filter = if keys.is_some() { key_filter(table) } else { String::new() };
    let mut select =
        connection.prepare_cached(&format!("SELECT {call} FROM {} {filter}", table.name))?;

    let mut evaluate = |key: &[Value]| hash_rows(&mut select, params_from_iter(key)).map(drop);
    match keys {
        Some(keys) => keys.for_each(table, evaluate),
        None => evaluate(&[]),
    }
}

/// Returns the `WHERE` clause that selects a range of rowids, or one primary key.
fn key_filter(table: &Table) -> String {
    match (&table.key[..], table.has_rowid) {
        ([], _) => "WHERE 0".to_owned(),
        ([rowid], true) => format!("WHERE {rowid} BETWEEN ? AND ?"),
        // With another collation than that of the key, each lookup would scan the table.
        (key, _) => {
            let equals = |(column, collation)| format!("{column} = ? COLLATE {collation}");
            let terms: Vec<String> = key.iter().zip(&table.collations).map(equals).collect();
            format!("WHERE {}", terms.join(" AND "))
        }
    }
}

/// Recreates the temporary triggers that record changes of `WITHOUT ROWID` tables, for which SQLite
/// calls no update hook. They name only the primary key, so they do not prevent `DROP COLUMN`.
pub(super) fn install_change_triggers(connection: &Connection, schema: &Schema) -> Result<()> {
    for name in schema::names(connection, "temp", &sql::starts_with("name", "_kontiki_"))? {
        connection.execute_batch(&format!("DROP TRIGGER temp.{}", quote(&name)))?;
    }

    // SQLite forbids triggers on shadow tables, such as the configuration table of FTS5.
    let is_watched = |(_, table): &(&String, &Table)| !table.has_rowid && !table.is_shadow;
    for (number, (name, table)) in schema.tables.iter().filter(is_watched).enumerate() {
        let events = [("DELETE", &["old"][..]), ("INSERT", &["new"]), ("UPDATE", &["old", "new"])];
        for (event, rows) in events {
            let calls: Vec<_> = rows.iter().map(|row| row_changed_call(name, table, row)).collect();
            let calls = calls.join(", ");
            connection.execute_batch(&format!(
                "CREATE TEMP TRIGGER _kontiki_{event}_{number} AFTER {event} ON {}
                 BEGIN SELECT {calls}; END",
                table.name
            ))?;
        }
    }
    Ok(())
}

/// Returns the SQL call that reports the key of a trigger's `row`, which is `old` or `new`. Its
/// arguments are, for example, `('users', old."id")`.
fn row_changed_call(table_name: &str, table: &Table, row: &str) -> String {
    let escaped_name = table_name.replace('\'', "''");
    // The names of the key columns are already quoted.
    let key: String = table.key.iter().map(|column| format!(", {row}.{column}")).collect();
    format!("{ROW_CHANGED_FUNCTION}('{escaped_name}'{key})")
}

pub(super) const ROW_CHANGED_FUNCTION: &str = "_kontiki_changed";
/// The largest list of rowid ranges whose allocation is reused for the next command.
const MAX_REUSED_RANGES: usize = 1_024;
