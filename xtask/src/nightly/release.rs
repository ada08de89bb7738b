//! The release check: CI, and a shorter form of the long suite, on one commit.
//!
//! Its report is also its state. A second call for the same commit runs only what has not passed.

use std::path::Path;
use std::time::Instant;

use super::parts::{PARTS, Part};
use super::{Outcome, execute, tested_commit};
use crate::project::{read, target, write};

pub(crate) fn check() -> Result<(), String> {
    let commit = tested_commit()?.ok_or("commit your changes first")?;
    let report = target()?.join(format!("release-check/{commit}.md"));
    // The same seeds after an interruption, and new ones for each commit.
    let seed = u64::from_str_radix(&commit, 16).map_err(|error| error.to_string())?;
    let commands = COMMANDS.map(|command| command.replace("SEED", &seed.to_string()));
    let result = resume(&report, &commands, |command| {
        let name = |line: &str| line.split(' ').next().map(str::to_owned);
        let needs = PARTS
            .iter()
            .find(|it| name(it.command) == name(command))
            .map_or(&[][..], |it| it.needs);
        let outcome = execute(&Part { name: "", command: "", summary: "", needs }, command);
        match tested_commit()?.as_ref() == Some(&commit) {
            true => Ok(outcome),
            false => Err(format!("the files differ from {commit} now")),
        }
    });
    println!("{}\n{}", report.display(), read(&report)?);
    result
}

/// Runs the commands that have not passed according to the report, and updates it after each one.
#[expect(clippy::disallowed_methods, reason = "measures real time for its user")]
fn resume(
    report: &Path,
    commands: &[String],
    mut run: impl FnMut(&str) -> Result<Outcome, String>,
) -> Result<(), String> {
    let old = read(report).unwrap_or_default();
    let passed =
        |command| old.lines().find(|row| row.starts_with(&format!("| `{command}` | passed")));
    let row = |command| {
        passed(command).map_or_else(|| format!("| `{command}` | pending | |"), String::from)
    };
    let (mut rows, mut not_passed) = (Vec::from_iter(commands.iter().map(row)), Vec::new());
    let save = |rows: &[String]| write(report, &format!("{HEAD}{}\n", rows.join("\n")));
    save(&rows)?;
    for (at, command) in commands.iter().enumerate().filter(|(_, it)| passed(it).is_none()) {
        let began = Instant::now();
        let outcome = run(command)?;
        rows[at] = format!("| `{command}` | {outcome} | {} |", began.elapsed().as_secs());
        save(&rows)?;
        if !matches!(outcome, Outcome::Passed { .. }) {
            not_passed.push(command.as_str());
        }
    }
    if not_passed.is_empty() {
        Ok(())
    } else {
        Err(format!("not passed: {}", not_passed.join(", ")))
    }
}

const HEAD: &str = "| `cargo xtask` | result | seconds |\n|---|---|---|\n";
/// The parts that CI lacks fail more often, so the short ones come first.
const COMMANDS: [&str; 28] = [
    "book",
    "console",
    "monitoring",
    "nomad-clients",
    "nginx",
    "protoc",
    "package",
    "check",
    "test",
    "fjall",
    "mutants",
    "instructions",
    // CI simulates the copy with the mutations. These runs use the real sources.
    "sim seeds --first SEED --count 300",
    "sim seeds --first SEED --count 70 --bytes",
    "sim seeds --first SEED --count 70 --groups",
    "sim seeds --first SEED --count 1000 --quick",
    // These seeds are fixed, because others could miss a rare situation by chance.
    "sim seeds --count 1500 --quick --pairs 1",
    "sim seeds --count 400 --lost-disks Minority --must-see",
    "sim seeds --count 100 --lost-disks OnlyHidden --must-see",
    "sim seeds --count 100 --outgrown --must-see",
    "sim seeds --count 600 --witness --must-see",
    "porcupine 50",
    "chaos",
    "upgrade",
    "fuzz coverage 15",
    "image",
    "kubernetes",
    "s3",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_call_runs_only_what_has_not_passed() {
        let report = std::env::temp_dir().join(format!("release-check-{}.md", std::process::id()));
        let (commands, mut repeated) = (["a", "a b", "c", "d"].map(String::from), Vec::new());
        let first = resume(&report, &commands, |command| match command {
            "a" => Ok(Outcome::Failed),
            "a b" => Ok(Outcome::Passed { remark: None }),
            "c" => Ok(Outcome::NotRun { reason: "no tool".to_owned() }),
            _ => Err("interrupted".to_owned()),
        });
        assert!(first.is_err() && read(&report).unwrap().contains("| `c` | not run: no tool |"));
        let second = resume(&report, &commands, |command| {
            repeated.push(command.to_owned());
            Ok(Outcome::Passed { remark: None })
        });
        assert_eq!((second, repeated.join(",")), (Ok(()), "a,c,d".to_owned()));
        assert_eq!(read(&report).unwrap().matches("passed").count(), 4);
        std::fs::remove_file(report).unwrap();
    }
}
