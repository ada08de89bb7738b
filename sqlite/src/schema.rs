//! The tables of the application, as far as their rows are equal on all servers.

use std::collections::BTreeMap;

use rusqlite::{Connection, Result};

use crate::error::lacks_extension;
use crate::hash::hash_rows;

/// The schema without the tables of kontiki and Litestream.
#[derive(Debug, Default)]
pub(crate) struct Schema {
    /// The ordinary tables. Full-text indexes are missing: their pages depend on when each server
    /// has committed.
    pub(crate) tables: BTreeMap<String, Table>,
    pub(crate) virtual_tables: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct Table {
    /// The quoted name, with its database.
    pub(crate) name: String,
    /// The quoted columns that identify a row: a name of the rowid, or the primary key. It is empty
    /// if columns hide all names of the rowid.
    pub(crate) key: Vec<String>,
    pub(crate) has_rowid: bool,
    /// The rowid and the stored columns. A virtual column may need a function that is missing.
    pub(crate) columns: String,
    /// The statements that have created the table and its indexes.
    pub(crate) definitions: Vec<String>,
}

impl Schema {
    pub(crate) fn load(connection: &Connection) -> Result<Self> {
        let select = format!(
            "SELECT tbl_name, type = 'table' AND coalesce(rootpage, 0) = 0, sql FROM main.sqlite_schema
             WHERE type IN ('table', 'index') AND sql NOT NULL AND {IS_OWN}"
        );
        let mut definitions = BTreeMap::<String, Vec<String>>::new();
        let (mut select, mut modules) = (connection.prepare(&select)?, Vec::new());
        for row in select.query_map([], |row| row.try_into())? {
            match row? {
                (name, true, _) => modules.push(name),
                (name, false, sql) => definitions.entry(name).or_default().push(sql),
            }
        }
        for name in &modules {
            INDEX_SUFFIXES.iter().for_each(|it| drop(definitions.remove(&format!("{name}_{it}"))));
        }
        let mut tables = BTreeMap::new();
        for (name, definitions) in definitions {
            let table = Table::load(connection, &name, definitions)?;
            tables.insert(name, table);
        }
        Ok(Self { tables, virtual_tables: modules })
    }

    /// Returns whether this table holds the configuration of a virtual table.
    pub(crate) fn is_shadow(&self, name: &str) -> bool {
        name.strip_suffix("_config")
            .is_some_and(|it| self.virtual_tables.iter().any(|own| own == it))
    }
}

impl Table {
    fn load(connection: &Connection, name: &str, definitions: Vec<String>) -> Result<Self> {
        let mut all: Vec<(String, u8)> = Vec::new();
        let mut columns =
            connection.prepare(&format!("PRAGMA main.table_xinfo({})", quote(name)))?;
        for column in columns.query_map([], |row| Ok((row.get("name")?, row.get("hidden")?)))? {
            all.push(column?);
        }
        // For the name of a table, this pragma returns the key of a table without a rowid.
        let mut key = connection.prepare(&format!("PRAGMA main.index_info({})", quote(name)))?;
        let key = key.query_map([], |row| row.get("name").map(|name: String| quote(&name)))?;
        let mut key: Vec<String> = key.collect::<Result<_>>()?;
        let (has_rowid, mut columns) = (key.is_empty(), Vec::new());
        if has_rowid {
            let is_free = |alias: &&str| !all.iter().any(|(it, _)| it.eq_ignore_ascii_case(alias));
            key.extend(["rowid", "_rowid_", "oid"].into_iter().find(is_free).map(String::from));
            columns.clone_from(&key);
        }
        let stored = all.iter().filter(|(_, hidden)| *hidden != VIRTUAL_COLUMN);
        columns.extend(stored.map(|(name, _)| quote(name)));
        if columns.len() > MAX_COLUMNS {
            columns.remove(0);
        }
        let (name, columns) = (format!("main.{}", quote(name)), columns.join(", "));
        Ok(Self { name, key, has_rowid, columns, definitions })
    }
}

/// Returns whether the database has a table or a view of the application.
pub(crate) fn has_tables(connection: &Connection) -> Result<bool> {
    let select = format!(
        "SELECT 1 FROM main.sqlite_schema WHERE tbl_name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND {IS_OWN}"
    );
    connection.prepare(&select)?.exists([])
}

/// Returns the hash of the statements that have created the schema.
pub(crate) fn hash(connection: &Connection) -> Result<u64> {
    let select = format!("SELECT type, name, sql FROM main.sqlite_schema WHERE {IS_OWN}");
    hash_rows(&mut connection.prepare(&select)?, [])
}

/// Returns the number of the last migration.
pub(crate) fn user_version(connection: &Connection) -> Result<u32> {
    let mut select = connection.prepare_cached("PRAGMA main.user_version")?;
    select.query_row([], |row| row.get(0)).map(i32::cast_unsigned)
}

/// Returns the first function, collation or module that the schema needs and the connection lacks.
/// SQLite looks for them only when it prepares a statement that uses them.
pub(crate) fn missing_extension(connection: &Connection) -> Result<Option<String>> {
    let select =
        format!("SELECT name FROM main.sqlite_schema WHERE type IN ('table', 'view') AND {IS_OWN}");
    let mut select = connection.prepare(&select)?;
    let names: Vec<String> = select.query_map([], |row| row.get(0))?.collect::<Result<_>>()?;
    for name in names {
        let table = quote(&name);
        // A trigger may watch any column. These statements are never executed.
        let mut assignments = Vec::new();
        let _ = connection.pragma(None, "table_info", &name, |column| {
            assignments.push(format!("{0} = {0}", quote(&column.get::<_, String>("name")?)));
            Ok(())
        });
        let statements = [
            format!("SELECT * FROM {table}"),
            format!("INSERT INTO {table} DEFAULT VALUES"),
            format!("UPDATE {table} SET {}", assignments.join(", ")),
            format!("DELETE FROM {table}"),
        ];
        let mut errors = statements.iter().filter_map(|sql| connection.prepare(sql).err());
        if let Some(error) = errors.find(lacks_extension) {
            let advice = "register it with `Options::on_connect`";
            return Ok(Some(format!("the schema of {table} cannot be used: {error}; {advice}")));
        }
    }
    Ok(None)
}

pub(crate) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Excludes what only some servers have. Litestream adds two tables to the file that it copies.
const IS_OWN: &str = "tbl_name NOT IN ('_kontiki', '_litestream_lock', '_litestream_seq')";
/// The tables in which FTS3, FTS4 and FTS5 keep an index.
const INDEX_SUFFIXES: [&str; 6] = ["data", "docsize", "idx", "segdir", "segments", "stat"];
/// The value of `hidden` for a generated column that is not stored.
const VIRTUAL_COLUMN: u8 = 2;
/// SQLite's limit for the columns of a table, and of a result.
const MAX_COLUMNS: usize = 2_000;
