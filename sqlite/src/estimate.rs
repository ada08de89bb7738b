//! Estimates the disk space that a migration needs, from the tables that its script names.
//!
//! A transaction keeps each page that it changes in the WAL, and a statement may also keep the old
//! page in its journal. After the commit, the new pages enlarge the file. So a copy of a table
//! needs its size twice, and so does a deletion. An update needs it four times, because it may
//! double the size of each row, as when it fills a new column.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::{Connection, Result};

use crate::disk::Pages;
use crate::schema::text;
use crate::sql::{executed_statements, tokens};

/// What those statements of a script name that can write much.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    /// All words of these statements. Some are the names of tables.
    by_word: BTreeMap<String, Write>,
    /// Whether a statement rebuilds indexes, and so reads tables that it does not name.
    rebuilds_indexes: bool,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Write {
    /// Adds rows or an index, which may be as large as the table that it reads.
    Copy,
    /// Rewrites the pages of a table, which does not grow.
    Change,
    /// Changes the rows of a table, which may grow.
    Update,
}

impl Writes {
    pub(crate) fn of(sql: &str) -> Self {
        let mut writes = Self::default();
        // The words that each new name stands for. The database does not have that name yet.
        let mut aliases = BTreeMap::<String, Vec<String>>::new();

        for statement in executed_statements(sql) {
            let mut words = words(&sql[statement.range]);
            let write = classify(&words);
            let new_name = new_name(&words).cloned();
            writes.rebuilds_indexes |= write.is_some() && rebuilds_indexes(&words);

            let hidden_words = words.iter().filter_map(|word| aliases.get(word)).flatten();
            words.extend(BTreeSet::from_iter(hidden_words.cloned()));
            if let Some(write) = write {
                writes.add(words, write);
            } else if let Some(name) = new_name {
                aliases.insert(name, words);
            }
        }
        writes
    }

    fn add(&mut self, words: Vec<String>, write: Write) {
        for word in words {
            let largest = self.by_word.entry(word).or_insert(write);
            *largest = write.max(*largest);
        }
    }

    /// Returns the estimate for the case that the script names all tables.
    pub(crate) fn max_bytes(&self, pages: Pages) -> u64 {
        let used_bytes = pages.total_bytes.saturating_sub(pages.free_bytes);
        self.by_word.values().max().map_or(0, |write| peak_bytes([(*write, used_bytes)], pages))
    }

    /// Returns the estimate. Reads all pages of the tables that the script names.
    pub(crate) fn estimate_bytes(&self, db: &Connection, pages: Pages) -> Result<u64> {
        if self.rebuilds_indexes {
            return Ok(self.max_bytes(pages));
        }
        // A build of SQLite may lack this table.
        let Ok(mut page_sizes) = db.prepare("SELECT pgsize FROM dbstat WHERE name = ?1") else {
            return Ok(self.max_bytes(pages));
        };

        let mut written = Vec::new();
        let mut objects = db.prepare(
            "SELECT name, tbl_name, type = 'view' OR type = 'table' AND rootpage = 0
             FROM main.sqlite_schema",
        )?;
        for object in
            objects.query_map([], |row| Ok((text(row, 0)?, text(row, 1)?, row.get(2)?)))?
        {
            let (name, table, is_view_or_virtual) = object?;
            let Some(write) = self.by_word.get(&table.to_lowercase()) else { continue };
            if is_view_or_virtual {
                // Its rows may be in any table.
                return Ok(self.max_bytes(pages));
            }

            let sizes = page_sizes.query_map([name], |row| row.get::<_, u32>(0).map(u64::from))?;
            written.push((*write, sizes.sum::<Result<u64>>()?));
        }
        Ok(peak_bytes(written, pages))
    }
}

/// Returns the space for these writes to tables and indexes of these sizes.
fn peak_bytes(written: impl IntoIterator<Item = (Write, u64)>, pages: Pages) -> u64 {
    let mut wal_and_journal_bytes = 0;
    let mut added_bytes = 0;
    for (write, bytes) in written {
        let (logged_copies, added_copies) = match write {
            Write::Copy => (1, 1),
            Write::Change => (2, 0),
            Write::Update => (3, 1),
        };
        wal_and_journal_bytes += logged_copies * bytes;
        added_bytes += added_copies * bytes;
    }
    wal_and_journal_bytes + added_bytes.saturating_sub(pages.free_bytes)
}

/// Returns the tokens of a statement in lower case, and without quotes.
fn words(statement: &str) -> Vec<String> {
    let unquoted = |token: &str| token.trim_matches(['"', '\'', '`', '[', ']']).to_lowercase();
    tokens(statement).into_iter().map(|token| unquoted(&statement[token])).collect()
}

/// Returns `None` for a statement that writes hardly more than its own text.
fn classify(words: &[String]) -> Option<Write> {
    let words: Vec<&str> = words.iter().map(|word| word.trim_start_matches('\u{feff}')).collect();
    let has_query = words.contains(&"select");
    match words[..] {
        ["update", ..] => Some(Write::Update),
        // An upsert, or an update after a common table expression.
        ["insert" | "with", ..] if has_query && words.contains(&"update") => Some(Write::Update),
        ["create", "table", ..] | ["insert" | "replace" | "with", ..] if has_query => {
            Some(Write::Copy)
        }
        ["create", "index", ..] | ["create", "unique", "index", ..] => Some(Write::Copy),
        ["insert", ..] if words.contains(&"rebuild") => Some(Write::Copy),
        ["delete" | "reindex", ..] => Some(Write::Change),
        ["alter", ..] if words.contains(&"drop") => Some(Write::Change),
        _ => None,
    }
}

/// Recognizes `REINDEX`, and the command `'rebuild'` of a full-text index.
fn rebuilds_indexes(words: &[String]) -> bool {
    words.iter().any(|word| word == "rebuild" || word == "reindex")
}

/// Returns the name of a new view, or the new name of a table.
fn new_name(words: &[String]) -> Option<&String> {
    let after =
        |keyword: &'static str| words.iter().skip_while(move |word| *word != keyword).skip(1);
    match words.first()?.as_str() {
        "alter" => after("rename").last(),
        "create" => after("view").find(|word| !["if", "not", "exists"].contains(&word.as_str())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_tables_of_statements_that_write_much_count() {
        let db = Connection::open_in_memory().unwrap();
        db.execute_batch(
            "CREATE TABLE Large (n); CREATE TABLE small (n); CREATE VIEW v AS SELECT 1;
             INSERT INTO large VALUES (zeroblob(1050000))",
        )
        .unwrap();
        let pages = Pages { total_bytes: 5_000_000, free_bytes: 0, page_bytes: 4096 };

        let cases = [
            ("ALTER TABLE large ADD m; INSERT INTO large VALUES (1, 2); DROP TABLE large", 0),
            ("CREATE TRIGGER t AFTER INSERT ON small BEGIN SELECT 1; DELETE FROM large; END", 0),
            ("UPDATE small SET n = 1 -- large", 0),
            ("UPDATE main.\"LARGE\" SET n = 1", 4),
            ("CREATE UNIQUE INDEX i ON large (n)", 2),
            ("ALTER TABLE large RENAME TO old; INSERT INTO small SELECT * FROM old", 2),
            ("CREATE VIEW w AS SELECT * FROM large; CREATE TABLE t AS SELECT * FROM w", 2),
            ("ALTER TABLE small RENAME TO old; CREATE TABLE small AS SELECT * FROM old", 0),
            ("REINDEX", 10),
            ("INSERT INTO search (search) VALUES ('rebuild')", 10),
            ("\u{feff}DELETE FROM large; ALTER TABLE [large] DROP COLUMN n", 2),
            ("DELETE FROM large WHERE n; CREATE TABLE new AS SELECT * FROM large", 2),
            ("INSERT INTO small SELECT * FROM v", 10),
        ];
        for (sql, megabytes) in cases {
            let bytes = Writes::of(sql).estimate_bytes(&db, pages).unwrap();
            assert_eq!(bytes / 1_000_000, megabytes, "{sql}");
        }

        // A copy uses the free pages first.
        let pages = Pages { free_bytes: 3_000_000, ..pages };
        assert_eq!(Writes::of("INSERT INTO a SELECT * FROM b").max_bytes(pages), 2_000_000);
    }
}
