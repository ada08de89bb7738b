//! Finds the time functions in indexes, `CHECK` constraints and generated columns.
//!
//! SQLite refuses `'now'` in these expressions: the next evaluation would have another result, and
//! corrupt the index. The replacements in `functions.rs` cannot do the same, because SQLite does
//! not tell them where they are called. So after a command that has used the current time, the
//! writer evaluates these calls again for the changed rows, in a mode in which `'now'` fails.
//! `CURRENT_TIMESTAMP` needs no such check: SQLite itself permits it in a `CHECK` constraint, and
//! refuses it elsewhere.

use std::ops::Range;

use crate::sql::tokens;

/// Returns the time function calls in the index expressions, `CHECK` constraints and generated
/// columns of a `CREATE TABLE` or `CREATE INDEX` statement.
pub(super) fn time_calls(sql: &str) -> Vec<&str> {
    let tokens = tokens(sql);
    let text = |position: usize| tokens.get(position).map_or("", |range| &sql[range.clone()]);

    // SQLite normalizes the leading keywords in `sqlite_schema`, so this comparison is reliable.
    let is_create_index = !sql.starts_with("CREATE TABLE");
    let mut calls = Vec::new();
    // The tokens from the current position up to this one are inside an expression.
    let mut expression_end = 0;

    for position in 0..tokens.len() {
        // Only a word before an opening parenthesis begins a call or an expression.
        if text(position + 1) != "(" {
            continue;
        }
        let word = text(position);

        // Outside an expression, `date(…)` may be the name of a table or a type.
        if position < expression_end {
            if is_time_function(word)
                && let Some(call_end) = closing_parenthesis(sql, &tokens, position + 1)
            {
                calls.push(&sql[tokens[position].start..tokens[call_end].end]);
            }
        } else if is_create_index {
            // In an index, everything after `ON table (` may contain expressions.
            expression_end = tokens.len();
        } else if word.eq_ignore_ascii_case("as") || word.eq_ignore_ascii_case("check") {
            // In a table, only `AS (…)` and `CHECK (…)` count. An unclosed one counts as empty.
            expression_end = closing_parenthesis(sql, &tokens, position + 1).unwrap_or(position);
        }
    }
    calls
}

fn is_time_function(word: &str) -> bool {
    let unquoted = word.trim_matches(['"', '`', '[', ']']);
    TIME_FUNCTIONS.iter().any(|name| unquoted.eq_ignore_ascii_case(name))
}

/// Returns the index of the token that closes the parenthesis at the index `opening`.
fn closing_parenthesis(sql: &str, tokens: &[Range<usize>], opening: usize) -> Option<usize> {
    let mut depth = 0;
    for (index, token) in tokens.iter().enumerate().skip(opening) {
        match &sql[token.clone()] {
            "(" => depth += 1,
            ")" => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return Some(index);
        }
    }
    None
}

/// The text by which the error of a refused non-deterministic function is recognized.
pub(super) const NONDETERMINISTIC_MESSAGE: &str = "differs between servers";
pub(super) const TIME_FUNCTIONS: [&str; 7] =
    ["date", "datetime", "julianday", "strftime", "time", "timediff", "unixepoch"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_found_only_in_constraints_columns_and_indexes() {
        let table = "CREATE TABLE date(a TIME(6) DEFAULT (date('now')) REFERENCES time(b),
            -- AS (date(
            ü CHECK (ü < Date /* ) */ (a, ')')), c AS (\"time\"(date(a))),
            CHECK (a < current_date))";
        let expected = ["Date /* ) */ (a, ')')", "\"time\"(date(a))", "date(a)"];
        assert_eq!(time_calls(table), expected);
        let index = "CREATE UNIQUE INDEX i ON date(date(a) DESC, time) WHERE unixepoch() > a";
        assert_eq!(time_calls(index), ["date(a)", "unixepoch()"]);
    }
}
