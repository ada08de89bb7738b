//! Counts the instructions of fixed workloads with callgrind and compares them with the counts in
//! the repository. Unlike times, they do not depend on the load of the machine.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crate::steps::cargo;

/// The instructions of each workload, and the compiler that built it.
#[derive(Debug, PartialEq)]
struct Counts {
    compiler: String,
    workloads: BTreeMap<String, u64>,
}

pub(crate) fn run_command(options: &[&str]) -> Result<(), String> {
    match options {
        [] => compare(),
        ["--write"] => write(),
        _ => Err("expected instructions [--write]".to_owned()),
    }
}

/// Fails if a workload takes more than [`MAX_RATIO`] times the recorded instructions.
fn compare() -> Result<(), String> {
    let now = count()?;
    let text = std::fs::read_to_string(BASELINE).map_err(|error| format!("{BASELINE}: {error}"))?;
    let baseline = Counts::parse(&text)?;
    if baseline.compiler != now.compiler {
        return Err(format!("not run: the recorded counts are for {}", baseline.compiler));
    }
    let worse = now.worse_than(&baseline);
    if worse.is_empty() { Ok(()) } else { Err(worse.join("; ")) }
}

/// Replaces the recorded counts.
fn write() -> Result<(), String> {
    let now = count()?;
    std::fs::write(BASELINE, now.to_text()).map_err(|error| format!("{BASELINE}: {error}"))
}

fn count() -> Result<Counts, String> {
    if Command::new("valgrind").arg("--version").output().is_err() {
        return Err("not run: valgrind is not installed".to_owned());
    }
    cargo("build --quiet --profile bench --package bench-instructions")?;
    let mut workloads = BTreeMap::new();
    let start_of_groups = count_workload("groups-start")?;
    for workload in ["sequential", "concurrent", "groups", "pair", "pair-witness"] {
        let start = if workload == "groups" { start_of_groups } else { 0 };
        let count = count_workload(workload)? - start;
        println!("   {workload}: {count}");
        workloads.insert(workload.to_owned(), count);
    }
    Ok(Counts { compiler: compiler()?, workloads })
}

fn count_workload(workload: &str) -> Result<u64, String> {
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]);
    // An empty environment, because its size changes the alignment of the stack.
    let program = Path::new("target/release/bench-instructions");
    let path = std::env::var_os("PATH").unwrap_or_default();
    command.arg(program).arg(workload).env_clear().env("PATH", path);
    let output = command.output().map_err(|error| error.to_string())?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let count =
        stderr.lines().find_map(|line| line.split("Collected :").nth(1)?.trim().parse().ok());
    count.filter(|_| output.status.success()).ok_or_else(|| format!("callgrind: {stderr}"))
}

fn compiler() -> Result<String, String> {
    let output = Command::new("rustc").arg("-vV").output().map_err(|error| error.to_string())?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let field = |name: &str| stdout.lines().find_map(|line| line.strip_prefix(name));
    let (release, host) =
        field("release: ").zip(field("host: ")).ok_or("unexpected output of rustc -vV")?;
    Ok(format!("{release} {host}"))
}

impl Counts {
    fn parse(text: &str) -> Result<Self, String> {
        let mut counts = Self { compiler: String::new(), workloads: BTreeMap::new() };
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            match line.split_once(' ') {
                Some(("rustc", compiler)) => compiler.clone_into(&mut counts.compiler),
                Some((workload, count)) => {
                    let count = count.parse().map_err(|error| format!("{line}: {error}"))?;
                    counts.workloads.insert(workload.to_owned(), count);
                }
                None => return Err(format!("{BASELINE}: {line}")),
            }
        }
        Ok(counts)
    }

    fn to_text(&self) -> String {
        let mut text = format!("# `cargo xtask instructions --write`\nrustc {}\n", self.compiler);
        for (workload, count) in &self.workloads {
            text += &format!("{workload} {count}\n");
        }
        text
    }

    /// Describes the workloads that take more instructions than recorded in `baseline`.
    fn worse_than(&self, baseline: &Self) -> Vec<String> {
        let mut worse = Vec::new();
        for (workload, &now) in &self.workloads {
            let Some(&before) = baseline.workloads.get(workload) else {
                worse.push(format!("{BASELINE} has no count for {workload}"));
                continue;
            };
            let ratio = now as f64 / before as f64;
            println!("   {workload}: {ratio:.3} of the recorded count");
            if ratio > MAX_RATIO {
                worse.push(format!(
                    "{workload} takes {ratio:.3} times the recorded {before} instructions"
                ));
            }
        }
        worse
    }
}

const BASELINE: &str = "tests/tools/bench-instructions/baseline.txt";
/// Two runs of the same build differ by less than 0.0001 %. Harmless changes differ by a few
/// percent, because a different order of tasks changes the batches.
const MAX_RATIO: f64 = 1.05;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_increase_and_missing_count_are_reported() {
        let counts = |sequential, concurrent| Counts {
            compiler: "1.0.0 here".to_owned(),
            workloads: [("sequential", sequential), ("concurrent", concurrent)]
                .map(|(a, n)| (a.to_owned(), n))
                .into(),
        };
        let mut baseline = counts(1_000, 2_000);
        assert_eq!(Counts::parse(&baseline.to_text()).as_ref(), Ok(&baseline));
        assert!(counts(1_049, 1_000).worse_than(&baseline).is_empty());
        assert_eq!(counts(1_051, 2_000).worse_than(&baseline).len(), 1);
        baseline.workloads.remove("concurrent");
        assert_eq!(counts(1_000, 2_000).worse_than(&baseline).len(), 1);
    }
}
