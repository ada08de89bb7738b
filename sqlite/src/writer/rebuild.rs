//! Recognizes the statements with which a migration rebuilds a table.
//!
//! A script rebuilds a table by copying its rows to another one, and dropping the original. With
//! foreign keys on, SQLite deletes all rows of a dropped table first, and so would also delete the
//! rows that refer to them. A doubtful case counts as a rebuild, because that deletes nothing.
//!
//! The result decides what a migration in the log does, so it must never change for a script.

use std::collections::BTreeSet;

use crate::sql::{Statement, tokens};

/// A statement that may be part of a rebuild. Names are in lower case, and without quotes.
enum Step {
    /// Fills a table from a query. `sources` has all words from the first `FROM` on.
    Copy {
        target: String,
        sources: BTreeSet<String>,
    },
    Drop {
        table: String,
    },
    Rename {
        new_name: String,
    },
}

/// Returns where those `statements` of the script `sql` begin that must run with foreign keys off.
pub(super) fn statement_starts(sql: &str, statements: &[Statement]) -> BTreeSet<usize> {
    let mut starts = Vec::new();
    let mut steps = Vec::new();
    for statement in statements {
        if let Some(step) = Step::parse(&sql[statement.range.clone()]) {
            starts.push(statement.range.start);
            steps.push(step);
        }
    }

    let needs_keys_off = |index: &usize| {
        let earlier = &steps[..*index];
        let later = &steps[*index + 1..];
        match &steps[*index] {
            Step::Copy { .. } => false,
            // The rows were saved before the drop, or the table gets rows back after it. Either
            // half is sufficient, because the other one may be in another migration, or use a view.
            Step::Drop { table } => {
                earlier.iter().any(|step| step.reads(table) || step.renames_to(table))
                    || later.iter().any(|step| step.fills(table) || step.renames_to(table))
            }
            // The script moves the original aside. `PRAGMA legacy_alter_table` keeps the references
            // from following it, but only while foreign keys are off.
            Step::Rename { new_name } => later.iter().any(|step| step.drops(new_name)),
        }
    };
    (0..steps.len()).filter(needs_keys_off).map(|index| starts[index]).collect()
}

impl Step {
    fn parse(statement: &str) -> Option<Self> {
        let words = words(statement);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words[..] {
            ["drop", "table", ref rest @ ..] => Some(Self::Drop { table: table_name(rest)? }),
            ["alter", "table", .., "rename", "to", name] => {
                Some(Self::Rename { new_name: name.to_owned() })
            }
            ["create", "table", ref rest @ ..]
            | ["create", "temp" | "temporary", "table", ref rest @ ..] => Self::copy(rest, rest),
            ["insert" | "replace" | "with", ..] => Self::copy(after("into", &words)?, &words),
            _ => None,
        }
    }

    /// Returns a copy into the table with which `target` begins, if `words` contain a query.
    fn copy(target: &[&str], words: &[&str]) -> Option<Self> {
        let sources = after("from", words)?.iter().map(|word| (*word).to_owned()).collect();
        Some(Self::Copy { target: table_name(target)?, sources })
    }

    fn drops(&self, name: &str) -> bool {
        matches!(self, Self::Drop { table } if table == name)
    }

    fn fills(&self, name: &str) -> bool {
        matches!(self, Self::Copy { target, .. } if target == name)
    }

    fn reads(&self, name: &str) -> bool {
        matches!(self, Self::Copy { sources, .. } if sources.contains(name))
    }

    fn renames_to(&self, name: &str) -> bool {
        matches!(self, Self::Rename { new_name } if new_name == name)
    }
}

/// Returns the tokens of a statement in lower case, without quotes and byte order marks.
fn words(statement: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    let mut previous_end = None;
    for range in tokens(statement) {
        let token = &statement[range.clone()];
        let word = token.trim_matches(['"', '\'', '`', '[', ']', '\u{feff}']).to_ascii_lowercase();

        // An escaped quote splits a name into adjacent tokens.
        let continues_name = previous_end == Some(range.start)
            && token.starts_with(['"', '\'', '`'])
            && statement[..range.start].ends_with(&token[..1]);
        previous_end = Some(range.end);
        match words.last_mut() {
            Some(name) if continues_name => name.push_str(&word),
            _ if word.is_empty() => {}
            _ => words.push(word),
        }
    }
    words
}

/// Returns the words after the first `keyword`.
fn after<'a>(keyword: &str, words: &'a [&'a str]) -> Option<&'a [&'a str]> {
    let index = words.iter().position(|word| *word == keyword)?;
    Some(&words[index + 1..])
}

/// Returns the name with which `words` begin, without its schema.
fn table_name(words: &[&str]) -> Option<String> {
    match words {
        ["if", "exists", rest @ ..] | ["if", "not", "exists", rest @ ..] => table_name(rest),
        [_, ".", name, ..] | [name, ..] => Some((*name).to_owned()),
        [] => None,
    }
}
