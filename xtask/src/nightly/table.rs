//! The table with the newest result of each part.

use std::fmt;

use super::parts::{PARTS, Part};

pub(super) struct Row<'a> {
    pub(super) part: &'a Part,
    /// The command with its seed.
    pub(super) command: String,
    pub(super) outcome: Outcome,
    pub(super) commit: String,
}

#[derive(Debug, PartialEq)]
pub(super) enum Outcome {
    Failed,
    NotRun { reason: &'static str },
    Passed { remark: Option<String> },
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed => f.write_str("**failed**"),
            Self::NotRun { reason } => write!(f, "not run: {reason}"),
            Self::Passed { remark: None } => f.write_str("passed"),
            Self::Passed { remark: Some(remark) } => write!(f, "passed; {remark}"),
        }
    }
}

/// Replaces the previous row of a part in a page. A part without a row gets one that says so.
pub(super) fn with_row(page: &str, new: &Row<'_>) -> Result<String, String> {
    let (before, rest) = page.split_once(HEADER).ok_or("the page has no table of results")?;
    let old: Vec<&str> =
        rest.split_inclusive('\n').take_while(|line| line.starts_with('|')).collect();
    let after = &rest[old.concat().len()..];
    let mut table = String::new();
    for part in PARTS {
        let previous = old.iter().find(|line| line.starts_with(&format!("| {} |", part.name)));
        table += &match previous {
            _ if part.name == new.part.name => line(part, &new.command, &new.outcome, &new.commit),
            Some(previous) => (*previous).to_owned(),
            None => line(part, part.command, &"not run", "–"),
        };
    }
    Ok(format!("{before}{HEADER}{table}{after}"))
}

fn line(part: &Part, command: &str, result: &dyn fmt::Display, commit: &str) -> String {
    format!("| {} | {}: `{command}` | {result} | {commit} |\n", part.name, part.summary)
}

const HEADER: &str =
    "| part | what it did (`cargo xtask …`) | result | commit |\n|---|---|---|---|\n";

#[cfg(test)]
mod tests {
    use super::*;

    fn row(at: usize, outcome: Outcome, commit: &str) -> Row<'static> {
        Row { part: &PARTS[at], command: "x".into(), outcome, commit: commit.into() }
    }

    #[test]
    fn result_replaces_only_the_row_of_its_part() -> Result<(), String> {
        let mut page = format!("before\n{HEADER}\nafter\n");
        let passed = || Outcome::Passed { remark: None };
        for new in
            [row(0, passed(), "aaa"), row(1, passed(), "bbb"), row(0, Outcome::Failed, "ccc")]
        {
            page = with_row(&page, &new)?;
        }
        let lines: Vec<&str> = page.lines().collect();
        assert_eq!(lines.len(), PARTS.len() + 5);
        assert!(lines[3].ends_with("`x` | **failed** | ccc |"), "{page}");
        assert!(lines[4].ends_with("`x` | passed | bbb |"), "{page}");
        assert!(lines[5].ends_with("| not run | – |"), "{page}");
        assert!(page.starts_with("before\n") && page.ends_with("|\n\nafter\n"));
        assert!(with_row("no table", &row(0, passed(), "aaa")).is_err());
        Ok(())
    }

    #[test]
    fn page_has_a_row_for_each_part() {
        let table =
            include_str!("../../../docs/testing.md").split(HEADER).nth(1).unwrap_or_default();
        let names = table.lines().map_while(|line| Some(line.split('|').nth(1)?.trim()));
        assert_eq!(Vec::from_iter(names), Vec::from_iter(PARTS.iter().map(|part| part.name)));
    }
}
