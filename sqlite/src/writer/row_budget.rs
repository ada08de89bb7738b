//! Limits the rows that one command changes during a cleanup of full disks.
//!
//! Each scattered row puts whole pages into the WAL. A committed command whose pages do not fit
//! would block all servers, and only more disk space could end that. Pages differ between servers,
//! but rows do not. So the leader logs a number of rows, and all servers reject a larger command.

use std::collections::BTreeMap;

use rusqlite::{Connection, Result};

use crate::schema::{Schema, text};

/// The rows that the running command may still change. A row counts once for its table, and once
/// for each index of that table.
#[derive(Debug)]
pub(super) struct RowBudget {
    max_rows: u32,
    used_rows: u64,
    weights: BTreeMap<String, u32>,
}

impl RowBudget {
    pub(super) fn new(db: &Connection, schema: &Schema, max_rows: u32) -> Result<Self> {
        let mut trees = db.prepare(
            "SELECT tbl_name, count(*) FROM main.sqlite_schema
             WHERE type IN ('table', 'index') GROUP BY tbl_name",
        )?;
        let mut weights: BTreeMap<String, u32> =
            trees.query_map([], |row| Ok((text(row, 0)?, row.get(1)?)))?.collect::<Result<_>>()?;

        // The rows of full-text indexes and of statistics differ between servers.
        weights.retain(|name, _| schema.tables.contains_key(name) && !name.starts_with("sqlite_"));
        Ok(Self { max_rows, used_rows: 0, weights })
    }

    pub(super) fn count_row(&mut self, table: &str) {
        self.used_rows += u64::from(self.weights.get(table).copied().unwrap_or(0));
    }

    /// Returns the limit, if the command has exceeded it.
    pub(super) fn exceeded_limit(&self) -> Option<u32> {
        (self.used_rows > self.max_rows.into()).then_some(self.max_rows)
    }
}
