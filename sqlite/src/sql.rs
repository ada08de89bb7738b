//! Recognizes a few statements without SQLite.
//!
//! The results of migrations in the log depend on how their scripts are split into statements and
//! words, so that must never change.

use std::ops::Range;

/// A part of a script between two semicolons. The body of a trigger has several.
pub(crate) struct Statement {
    pub(crate) range: Range<usize>,
    /// The first words, in lower case and without quotes, and without the name `main`.
    words: Vec<String>,
}

pub(crate) fn statements(sql: &str) -> Vec<Statement> {
    let word = |token: &Range<usize>| {
        let word = sql[token.clone()].trim_matches(|c: char| !c.is_alphanumeric()).to_lowercase();
        (!word.is_empty() && word != "main").then_some(word)
    };
    let statement = |tokens: &[Range<usize>]| {
        let words = tokens.iter().filter_map(word).take(4).collect();
        Some(Statement { range: tokens.first()?.start..tokens.last()?.end, words })
    };
    tokens(sql).split(|token| &sql[token.clone()] == ";").filter_map(statement).collect()
}

/// Like [`statements`], but without the definitions of triggers, whose bodies do not run now.
pub(crate) fn executed_statements(sql: &str) -> Vec<Statement> {
    let mut is_in_trigger = false;
    let mut executed = Vec::new();
    for statement in statements(sql) {
        match statement.words()[..] {
            ["create", "trigger", ..] | ["create", "temp" | "temporary", "trigger", ..] => {
                is_in_trigger = true;
            }
            ["end"] if is_in_trigger => is_in_trigger = false,
            _ if is_in_trigger => {}
            _ => executed.push(statement),
        }
    }
    executed
}

/// Returns whether a script has nothing but comments and white space.
pub(crate) fn is_empty(sql: &str) -> bool {
    statements(sql.trim_start_matches('\u{feff}')).is_empty()
}

/// Returns whether a second run of a script could change data without an error.
pub(crate) fn may_change_data(sql: &str) -> bool {
    statements(sql).iter().any(|statement| match &statement.words()[..] {
        ["delete" | "insert" | "replace" | "update" | "with", ..] | ["drop", "table", ..] => true,
        ["alter", rest @ ..] => rest.last() != Some(&"add"),
        _ => false,
    })
}

/// Returns the SQL condition that `column` starts with `prefix`, which must end in ASCII.
///
/// `GLOB` and `LIKE` call functions. kontiki's own queries use none, because an application may
/// replace any function, and a replacement is unusable while the servers disagree about it.
pub(crate) fn starts_with(column: &str, prefix: &str) -> String {
    let (stem, last) = prefix.split_at(prefix.len() - 1);
    let after_last = char::from(last.as_bytes()[0] + 1);
    format!("({column} >= '{prefix}' AND {column} < '{stem}{after_last}')")
}

impl Statement {
    pub(crate) fn words(&self) -> Vec<&str> {
        self.words.iter().map(String::as_str).collect()
    }
}

/// Splits SQL into words, quoted texts and single characters. Drops comments and white space.
pub(crate) fn tokens(sql: &str) -> Vec<Range<usize>> {
    let is_in_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '$') || !c.is_ascii();
    let mut tokens = Vec::new();
    let mut start = 0;
    while let Some(first) = sql[start..].chars().next() {
        let rest = &sql[start..];
        // The length up to and including `end`, which is searched after `skip` opening bytes.
        let until = |skip: usize, end: &str| {
            rest[skip..].find(end).map_or(rest.len(), |at| skip + at + end.len())
        };

        let (len, is_token) = match first {
            _ if rest.starts_with("--") => (until(2, "\n"), false),
            _ if rest.starts_with("/*") => (until(2, "*/"), false),
            // An escaped (doubled) quote yields two adjacent tokens, which are both quoted texts.
            '\'' | '"' | '`' => (until(1, &rest[..1]), true),
            '[' => (until(1, "]"), true),
            _ if is_in_word(first) => (rest.find(|c| !is_in_word(c)).unwrap_or(rest.len()), true),
            _ => (1, !first.is_ascii_whitespace()),
        };
        if is_token {
            tokens.push(start..start + len);
        }
        start += len;
    }
    tokens
}
