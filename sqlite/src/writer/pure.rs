//! Finds the time functions in indexes, `CHECK` constraints and generated columns.
//!
//! SQLite refuses `'now'` in these expressions: the next evaluation would have another result, and
//! corrupt the index. The replacements in `functions.rs` cannot do the same, because SQLite does
//! not tell them where they are called. So after a command that has used the current time, the
//! writer evaluates these calls again for the changed rows, in a mode in which `'now'` fails.
//! `CURRENT_TIMESTAMP` needs no such check: SQLite itself permits it in a `CHECK` constraint, and
//! refuses it elsewhere.

use crate::sql::tokens;

/// Returns the time function calls in the index expressions, `CHECK` constraints and generated
/// columns of a `CREATE TABLE` or `CREATE INDEX` statement.
pub(super) fn time_calls(sql: &str) -> Vec<&str> {
    let tokens = tokens(sql);
    let text = |at: usize| tokens.get(at).map_or("", |range| &sql[range.clone()]);
    let is_word =
        |at, word: &str| text(at).trim_matches(['"', '`', '[', ']']).eq_ignore_ascii_case(word);
    let closing = |opening: usize| {
        let mut depth = 0;
        (opening..tokens.len()).find(|at| {
            depth += i32::from(text(*at) == "(") - i32::from(text(*at) == ")");
            depth == 0
        })
    };
    // SQLite normalizes the leading keywords in `sqlite_schema`, so this comparison is reliable.
    let is_index = !sql.starts_with("CREATE TABLE");
    let (mut calls, mut expression_ends) = (Vec::new(), 0);
    for at in 0..tokens.len() {
        let has_arguments = text(at + 1) == "(";
        // Outside an expression, `date(…)` may be the name of a table or a type.
        if at < expression_ends {
            if has_arguments && TIME_FUNCTIONS.iter().any(|name| is_word(at, name)) {
                calls.extend(closing(at + 1).map(|last| &sql[tokens[at].start..tokens[last].end]));
            }
        } else if has_arguments && is_index {
            expression_ends = tokens.len();
        } else if has_arguments
            && ["as", "check"].iter().any(|it| text(at).eq_ignore_ascii_case(it))
        {
            expression_ends = closing(at + 1).unwrap_or(at);
        }
    }
    calls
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
