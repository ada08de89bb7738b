//! Hides the differences between the supported versions of rusqlite.

use rusqlite::{Connection, Result, Row};

/// Ignores the result of installing a hook. Since 0.38, that can fail, but only for a connection
/// that rusqlite has not opened.
pub(crate) fn assume_installed<T>(_result: &T) {}

/// Reads a `u64`, for which rusqlite needs a feature since 0.38.
pub(crate) fn unsigned(row: &Row<'_>, column: usize) -> Result<u64> {
    row.get(column).map(i64::cast_unsigned)
}

pub(crate) fn unsigned_pragma(connection: &Connection, name: &str) -> Result<u64> {
    connection.pragma_query_value(None, name, |row| unsigned(row, 0))
}
