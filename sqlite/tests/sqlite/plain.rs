//! What other programs do with a file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::Path;

use kontiki_sqlite::Connection;
use rusqlite::types::ValueRef;

/// The schema, and the rows of each table with their rowids, as sorted texts.
pub(crate) type Dump = BTreeMap<String, Vec<String>>;

/// Leaves out the table of kontiki, the statistics, and the inner tables of modules.
pub(crate) fn dump(db: &Connection) -> Dump {
    let rows = |sql: &str| {
        let mut select = db.prepare(sql).unwrap();
        let columns = 0..select.column_count();
        let text = |row: &rusqlite::Row<'_>| {
            Ok(columns.clone().map(|at| show(row.get_ref_unwrap(at))).collect())
        };
        let mut rows: Vec<String> =
            select.query_map([], text).unwrap().map(Result::unwrap).collect();
        rows.sort();
        rows
    };
    let schema = "SELECT name, sql FROM sqlite_schema WHERE tbl_name != '_kontiki'";
    let mut dump = Dump::from([("schema".to_owned(), rows(schema))]);
    let tables = "SELECT name, wr FROM pragma_table_list WHERE schema = 'main'
        AND type IN ('table', 'virtual') AND name != '_kontiki' AND name NOT GLOB 'sqlite_s[ct]*'";
    let mut tables = db.prepare(tables).unwrap();
    for table in tables.query_map([], |row| row.try_into()).unwrap() {
        let (name, lacks_rowid): (String, bool) = table.unwrap();
        let columns = if lacks_rowid { "*" } else { "rowid, *" };
        dump.insert(name.clone(), rows(&format!("SELECT {columns} FROM \"{name}\"")));
    }
    dump
}

/// Also shows text that is no UTF-8.
pub(crate) fn show(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Text(text) => format!("Text(\"{}\")", text.escape_ascii()),
        other => format!("{other:?}"),
    }
}

pub(crate) fn execute(path: &Path, sql: &str) {
    Connection::open(path).unwrap().execute_batch(sql).unwrap();
}

pub(crate) fn number(path: &Path, sql: &str) -> i64 {
    Connection::open(path).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
}

/// Overwrites the first page of a table with zeros. No connection may be open.
pub(crate) fn corrupt(path: &Path, table: &str) {
    let page = number(path, &format!("SELECT rootpage FROM sqlite_schema WHERE name = '{table}'"));
    let mut file = File::options().write(true).open(path).unwrap();
    file.seek(SeekFrom::Start((page.cast_unsigned() - 1) * 4_096)).unwrap();
    file.write_all(&[0; 4_096]).unwrap();
}

/// Returns the beginning of a statement that has the table `s` with the numbers `i` from 1.
pub(crate) fn series(count: u64) -> String {
    format!("WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {count})")
}
