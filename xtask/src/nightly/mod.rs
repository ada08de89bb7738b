//! The long test suite: hours of simulation, hundreds of crashes and simulated power cuts of real
//! servers, and millions of fuzz inputs. Each part records its result in `target/nightly`.

mod parts;
pub(crate) mod release;

use std::fmt;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use self::parts::{PARTS, Part};
use crate::commands::run_step;
use crate::project::{read, target, write};
use crate::steps::output;

/// Runs all parts, or the named ones, even if some fail. Returns an error unless all have passed.
pub(crate) fn run(names: &[&str]) -> Result<(), String> {
    let find = |name: &&str| {
        let part = PARTS.iter().find(|part| part.name == *name);
        part.ok_or_else(|| format!("no part has the name {name}; `--list` prints the parts"))
    };
    let parts: Vec<&Part> = match names {
        [] => PARTS.iter().collect(),
        ["--list"] => {
            PARTS.iter().for_each(|part| println!("{:18}{}", part.name, part.summary));
            return Ok(());
        }
        names => names.iter().map(find).collect::<Result<_, _>>()?,
    };
    let (seed, mut not_passed) = (crate::sim::first_seed_of_today(), Vec::new());
    for part in parts {
        let (command, commit) = (part.command.replace("SEED", &seed), tested_commit()?);
        let outcome = execute(part, &command);
        println!("== part {}: {outcome}", part.name);
        if !matches!(outcome, Outcome::Passed { .. }) {
            not_passed.push(part.name);
        }
        // A result must not name a commit whose code was not the tested one.
        let is_same = tested_commit()? == commit;
        let code = commit.as_deref().filter(|_| is_same).unwrap_or("uncommitted");
        let file = target()?.join(format!("nightly/{code}/{}.txt", part.name));
        write(&file, &format!("{} (`cargo xtask {command}`): {outcome}\n", part.name))?;
    }
    if not_passed.is_empty() {
        Ok(())
    } else {
        Err(format!("not passed: {}", not_passed.join(", ")))
    }
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Failed,
    NotRun { reason: String },
    Passed { remark: Option<String> },
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed => f.write_str("failed"),
            Self::NotRun { reason } => write!(f, "not run: {reason}"),
            Self::Passed { remark: None } => f.write_str("passed"),
            Self::Passed { remark: Some(remark) } => write!(f, "passed; {remark}"),
        }
    }
}

fn execute(part: &Part, command: &str) -> Outcome {
    if let Some(missing) = part.needs.iter().find(|need| !succeeds(need.check)) {
        return Outcome::NotRun { reason: missing.advice.to_owned() };
    }
    match run_step(command).and_then(|()| limits_of_run(command)) {
        Ok(remark) => Outcome::Passed { remark },
        Err(error) => {
            eprintln!("{error}");
            match error
                .split_once("not run: ")
                .filter(|_| error.lines().all(|it| it.contains("not run:")))
            {
                Some((_, reason)) => Outcome::NotRun { reason: reason.replace('\n', "; ") },
                None => Outcome::Failed,
            }
        }
    }
}

/// Returns what a successful run has left out or has found, according to its report.
fn limits_of_run(command: &str) -> Result<Option<String>, String> {
    match command.split(' ').next() {
        Some("chaos") => {
            let report = read(Path::new("target/chaos/report.json"))?;
            let report: Value = serde_json::from_str(&report).map_err(|error| error.to_string())?;
            let skipped =
                report["skipped"].as_object().ok_or("the report lists no skipped faults")?;
            let kinds = Vec::from_iter(skipped.keys().map(String::as_str)).join(", ");
            Ok((!kinds.is_empty()).then(|| format!("the machine could not inject {kinds}")))
        }
        Some("weak-tests") => {
            let missed = read(Path::new("target/mutants.out/missed.txt"))?.lines().count();
            Ok(Some(format!("{missed} mutations were not noticed")))
        }
        _ => Ok(None),
    }
}

/// Returns the current commit, unless a file differs from it.
fn tested_commit() -> Result<Option<String>, String> {
    let git = |line: &str| output(Command::new("git").args(line.split(' ')));
    let changes = git("status --porcelain")?;
    let commit = git("rev-parse --short=8 HEAD")?;
    Ok(changes.is_empty().then(|| commit.trim().to_owned()))
}

fn succeeds(line: &str) -> bool {
    let mut words = line.split(' ');
    words.next().is_some_and(|program| output(Command::new(program).args(words)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::parts::Requirement;
    use super::*;

    #[test]
    fn missing_program_is_not_run_and_an_error_fails() {
        let needs = &[Requirement { check: "no-such-program --version", advice: "install it" }];
        let part = Part { name: "a", command: "no-such-command", summary: "", needs };
        assert_eq!(
            execute(&part, part.command),
            Outcome::NotRun { reason: "install it".to_owned() }
        );
        assert_eq!(execute(&Part { needs: &[], ..part }, part.command), Outcome::Failed);
    }

    #[test]
    fn each_part_has_a_command_and_a_job_in_the_workflow() {
        let (help, workflow) =
            (crate::commands::table(), include_str!("../../../.github/workflows/nightly.yml"));
        for name in PARTS.iter().filter_map(|part| part.command.split(' ').next()) {
            assert!(help.contains(&format!("\n  {name} ")), "{name}");
        }
        let list = workflow.lines().skip_while(|line| line.trim() != "part:").skip(1);
        let jobs: Vec<&str> = list.map_while(|line| line.trim().strip_prefix("- ")).collect();
        assert_eq!(jobs, Vec::from_iter(PARTS.iter().map(|part| part.name)));
    }
}
