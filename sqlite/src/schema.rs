//! Describes the tables whose rows must be equal on all servers, so that they can be hashed.

use std::collections::BTreeMap;

use rusqlite::{Connection, Result, Row};

use crate::error::{WRONG_ARGUMENTS, is_deterministic, lacks_extension, message};
use crate::hash::hash_rows;
use crate::sql::starts_with;

/// The schema without the tables of kontiki and Litestream.
#[derive(Debug, Default)]
pub(crate) struct Schema {
    /// The ordinary tables, by name. Shadow tables with a full-text index are excluded, because
    /// their rows depend on how each server has batched commands into transactions.
    pub(crate) tables: BTreeMap<String, Table>,
    pub(crate) virtual_tables: Vec<String>,
    /// Whether SQLite mistakes an application table for a shadow table because of its name, as in
    /// `docs USING fts5 (body, content = docs_content)`. Defensive mode would make that table
    /// read-only.
    pub(crate) has_false_shadow_table: bool,
}

#[derive(Debug)]
pub(crate) struct Table {
    /// The quoted name, with its database.
    pub(crate) name: String,
    /// The quoted columns that identify a row: a name of the rowid, or the primary key. It is empty
    /// if columns hide all names of the rowid.
    pub(crate) key: Vec<String>,
    /// The quoted collation of each column of a primary key.
    pub(crate) collations: Vec<String>,
    pub(crate) has_rowid: bool,
    /// Whether this is a shadow table, in which a virtual table stores its data.
    pub(crate) is_shadow: bool,
    /// The `SELECT` list for hashing: the rowid and the stored columns. Virtual generated columns
    /// are excluded, because they may need a function that the connection lacks.
    pub(crate) columns: String,
    /// The statements that have created the table and its indexes.
    pub(crate) definitions: Vec<String>,
}

impl Schema {
    /// Lists the application's tables, whose rows are hashed to detect divergence. Skips a table
    /// that cannot be queried, for example because a column name is not valid UTF-8, so that
    /// commands on the other tables still work.
    pub(crate) fn load(connection: &Connection) -> Result<Self> {
        let Definitions { ordinary_definitions, virtual_definitions } =
            Definitions::load(connection)?;

        // Find the shadow tables, in which the virtual tables store their data. SQLite may also
        // report a table of the application as one, because of its name.
        let mut shadows =
            if virtual_definitions.is_empty() { Vec::new() } else { shadow_tables(connection)? };
        let reported_count = shadows.len();
        shadows.retain(|name| !is_false_shadow_table(name, &virtual_definitions));
        let has_false_shadow_table = shadows.len() < reported_count;

        // Describe each table. Skip full-text indexes, whose rows depend on how each server has
        // batched commands into transactions.
        let mut tables = BTreeMap::new();
        for (name, create_statements) in ordinary_definitions {
            let is_shadow = shadows.contains(&name);
            if is_shadow && FTS_INDEX_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
                continue;
            }
            match Table::load(connection, &name, create_statements) {
                Ok(table) => {
                    tables.insert(name, Table { is_shadow, ..table });
                }
                // No server can query this table, so all of them skip it.
                Err(error) if is_deterministic(&error) => {}
                Err(error) => return Err(error),
            }
        }

        let virtual_tables = virtual_definitions.into_keys().collect();
        Ok(Self { tables, virtual_tables, has_false_shadow_table })
    }
}

impl Table {
    /// Reads the key and the stored columns of a table, for the queries that hash its rows.
    /// `definitions` has the `CREATE` statements of the table and its indexes.
    fn load(connection: &Connection, name: &str, definitions: Vec<String>) -> Result<Self> {
        let declared = declared_columns(connection, name)?;
        if declared.is_empty() {
            // Each table has a column, so this table does not exist.
            return Err(rusqlite::Error::QueryReturnedNoRows);
        }

        // `key` is empty unless the table is declared `WITHOUT ROWID`.
        let PrimaryKey { columns: mut key, collations } = PrimaryKey::load(connection, name)?;
        let has_rowid = key.is_empty();

        // Use the rowid as the key and the first column. If declared columns hide all of SQLite's
        // names for the rowid, it cannot be queried, and the key stays empty.
        let mut columns = Vec::new();
        if has_rowid && let Some(alias) = rowid_alias(&declared) {
            key.push(alias.to_owned());
            columns.push(alias.to_owned());
        }

        let stored = declared.iter().filter(|column| column.is_stored);
        columns.extend(stored.map(|column| quote(&column.name)));
        if columns.len() > MAX_COLUMNS {
            // The rowid has pushed the list over the column limit of a `SELECT`, so drop it.
            columns.remove(0);
        }

        Ok(Self {
            name: format!("main.{}", quote(name)),
            key,
            collations,
            has_rowid,
            // The caller sets this if the table stores the data of a virtual table.
            is_shadow: false,
            columns: columns.join(", "),
            definitions,
        })
    }
}

/// The `CREATE` statements of the application's tables, by table name.
struct Definitions {
    /// The statements of each ordinary table and its indexes.
    ordinary_definitions: BTreeMap<String, Vec<String>>,
    /// The statement of each virtual table, in lower case.
    virtual_definitions: BTreeMap<String, String>,
}

impl Definitions {
    fn load(connection: &Connection) -> Result<Self> {
        // A virtual table has no root page.
        let select = format!(
            "SELECT tbl_name, type = 'table' AND (rootpage IS NULL OR rootpage = 0), sql
             FROM main.sqlite_schema WHERE type IN ('table', 'index') AND sql NOT NULL AND {IS_APP}"
        );
        let mut ordinary_definitions = BTreeMap::<_, Vec<_>>::new();
        let mut virtual_definitions = BTreeMap::new();
        let mut select = connection.prepare(&select)?;
        for row in select.query_map([], |row| Ok((text(row, 0)?, row.get(1)?, text(row, 2)?)))? {
            let (name, is_virtual, sql) = row?;
            if is_virtual {
                virtual_definitions.insert(name, sql.to_lowercase());
            } else {
                ordinary_definitions.entry(name).or_default().push(sql);
            }
        }

        Ok(Self { ordinary_definitions, virtual_definitions })
    }
}

/// The quoted columns and collations of a `WITHOUT ROWID` table's key. Empty for other tables.
struct PrimaryKey {
    columns: Vec<String>,
    collations: Vec<String>,
}

impl PrimaryKey {
    fn load(connection: &Connection, table: &str) -> Result<Self> {
        // Given a table name, this pragma returns the primary key of a `WITHOUT ROWID` table, and
        // no rows for other tables.
        let mut index_info =
            connection.prepare(&format!("PRAGMA main.index_xinfo({})", quote(table)))?;
        let mut rows = index_info.query([])?;
        let mut columns = Vec::new();
        let mut collations = Vec::new();
        while let Some(row) = rows.next()? {
            if row.get("key")? {
                columns.push(quote(&row.get::<_, String>("name")?));
                collations.push(quote(&row.get::<_, String>("coll")?));
            }
        }

        Ok(Self { columns, collations })
    }
}

/// Returns the first of SQLite's names for the rowid that no declared column hides.
fn rowid_alias(declared: &[Column]) -> Option<&'static str> {
    ["rowid", "_rowid_", "oid"]
        .into_iter()
        .find(|alias| !declared.iter().any(|column| column.name.eq_ignore_ascii_case(alias)))
}

struct Column {
    name: String,
    is_stored: bool,
}

fn declared_columns(connection: &Connection, table: &str) -> Result<Vec<Column>> {
    let mut table_info =
        connection.prepare(&format!("PRAGMA main.table_xinfo({})", quote(table)))?;
    let columns = table_info.query_map([], |row| {
        let name = row.get("name")?;
        let hidden: u8 = row.get("hidden")?;
        Ok(Column { name, is_stored: hidden != VIRTUAL_COLUMN })
    })?;
    columns.collect()
}

/// Returns whether the database has a table or a view of the application.
pub(crate) fn has_tables(connection: &Connection) -> Result<bool> {
    let is_internal = starts_with("tbl_name", "sqlite_");
    let select = format!("SELECT 1 FROM main.sqlite_schema WHERE NOT {is_internal} AND {IS_APP}");
    connection.prepare(&select)?.exists([])
}

/// Returns the hash of the statements that have created the schema.
pub(crate) fn hash(connection: &Connection) -> Result<u64> {
    let select = format!("SELECT type, name, sql FROM main.sqlite_schema WHERE {IS_APP}");
    hash_rows(&mut connection.prepare(&select)?, [])
}

/// Returns the number of the last migration.
pub(crate) fn user_version(connection: &Connection) -> Result<u32> {
    let mut select = connection.prepare_cached("PRAGMA main.user_version")?;
    select.query_row([], |row| row.get(0)).map(i32::cast_unsigned)
}

/// A table or view that needs a function, collation or module which the connection lacks.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "the schema of {} cannot be used: {error}; register it with `Options::on_connect`",
    quote(name)
)]
pub(crate) struct Unusable {
    pub(crate) name: String,
    pub(crate) error: String,
}

/// Returns the tables and views that need a missing function, collation or module. SQLite looks for
/// these only when it prepares a statement that uses them.
pub(crate) fn unusable(connection: &Connection) -> Result<Vec<Unusable>> {
    let mut faults = Vec::new();
    for name in names(connection, "main", &format!("type IN ('table', 'view') AND {IS_APP}"))? {
        let table = quote(&name);

        // A trigger may watch any column, so the `UPDATE` below sets all of them.
        let mut assignments = Vec::new();
        let _ = connection.pragma(None, "table_info", &name, |column| {
            assignments.push(format!("{0} = {0}", quote(&column.get::<_, String>("name")?)));
            Ok(())
        });

        // These statements are only prepared, and never executed.
        let statements = [
            format!("SELECT * FROM {table}"),
            format!("INSERT INTO {table} DEFAULT VALUES"),
            format!("UPDATE {table} SET {}", assignments.join(", ")),
            format!("DELETE FROM {table}"),
        ];
        for error in statements.iter().filter_map(|sql| connection.prepare(sql).err()) {
            if lacks_extension(&error) || message(&error).contains(WRONG_ARGUMENTS) {
                faults.push(Unusable { name, error: message(&error).to_owned() });
                break;
            }
        }
    }
    Ok(faults)
}

/// Returns the names in the schema of a database for which `condition` is true.
pub(crate) fn names(
    connection: &Connection,
    database: &str,
    condition: &str,
) -> Result<Vec<String>> {
    let select = format!("SELECT name FROM {database}.sqlite_schema WHERE {condition}");
    connection.prepare(&select)?.query_map([], |row| text(row, 0))?.collect()
}

fn shadow_tables(connection: &Connection) -> Result<Vec<String>> {
    let mut shadows = Vec::new();
    connection.pragma_query(None, "table_list", |row| {
        if text(row, 2)? == "shadow" {
            shadows.push(text(row, 1)?);
        }
        Ok(())
    })?;
    Ok(shadows)
}

/// Returns whether the table `name`, which SQLite reports as a shadow table, belongs to the
/// application. `virtual_definitions` has the lowercase `CREATE` statements of the virtual tables.
///
/// SQLite goes only by the name, `<virtual table>_<suffix>`. But a table that the definition
/// mentions, as in `fts5 (body, content = docs_content)`, is the application's.
fn is_false_shadow_table(name: &str, virtual_definitions: &BTreeMap<String, String>) -> bool {
    let Some((owner, _suffix)) = name.rsplit_once('_') else { return false };
    virtual_definitions.get(owner).is_some_and(|sql| sql.contains(&name.to_lowercase()))
}

/// Reads a text column, and replaces invalid UTF-8. SQLite does not check the encoding, so an old
/// schema may have a comment in Latin-1.
pub(crate) fn text(row: &Row<'_>, column: usize) -> Result<String> {
    Ok(String::from_utf8_lossy(row.get_ref(column)?.as_bytes().unwrap_or_default()).into_owned())
}

pub(crate) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// An SQL condition that excludes the tables which differ between servers: kontiki's metadata, and
/// the two tables that Litestream adds to a file that it backs up.
const IS_APP: &str = "tbl_name NOT IN ('_kontiki', '_litestream_lock', '_litestream_seq')";
/// The tables in which FTS3, FTS4 and FTS5 keep an index.
const FTS_INDEX_SUFFIXES: [&str; 6] =
    ["_data", "_docsize", "_idx", "_segdir", "_segments", "_stat"];
/// The value of `hidden` for a generated column that is not stored.
const VIRTUAL_COLUMN: u8 = 2;
/// SQLite's limit for the columns of a table, and of a result.
const MAX_COLUMNS: usize = 2_000;
