//! The results of runs. They are kept in files, because all runs together take hours.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::case::Case;

/// The values of one run by name.
#[derive(Default)]
pub(super) struct Measured(BTreeMap<String, Vec<f64>>);

impl Measured {
    /// Combines the output of a run with statistics of its latencies, if it has any.
    pub(super) fn new(output: &str, latencies: &[u8], rate: u32) -> Self {
        let mut run = Self::parse(output);
        let milliseconds = |bytes: &[u8; 4]| f64::from(u32::from_le_bytes(*bytes)) / 1e3;
        let mut all: Vec<f64> = latencies.as_chunks().0.iter().map(milliseconds).collect();
        if all.is_empty() {
            return run;
        }
        let highest = |second: &[f64]| second.iter().copied().fold(0.0, f64::max);
        run.0.insert(BY_SECOND.into(), all.chunks(rate as usize).map(highest).collect());
        all.sort_by(f64::total_cmp);
        let count = all.len() as f64;
        let permille = |permille: usize| all[(all.len() - 1) * permille / 1_000];
        let values = [
            ("p50", permille(500)),
            ("p99", permille(990)),
            ("p999", permille(999)),
            ("max", permille(1_000)),
            ("throughput", count / run.value("seconds")),
            ("cpu_us", run.value("cpu_seconds") * 1e6 / count),
        ];
        run.0.extend(values.map(|(name, value)| (name.to_owned(), vec![value])));
        run
    }

    /// Returns the stored runs of a workload, oldest first.
    pub(super) fn load(directory: &Path, case: Case) -> Vec<Self> {
        let texts = (1..).map_while(|round| fs::read_to_string(path(directory, case, round)).ok());
        texts.map(|text| Self::parse(&text)).collect()
    }

    /// Stores this run after the others of its workload.
    pub(super) fn save(&self, directory: &Path, case: Case) -> io::Result<()> {
        let line = |(name, values): (&String, &Vec<f64>)| {
            values.iter().fold(name.clone(), |line, value| format!("{line} {value}")) + "\n"
        };
        fs::create_dir_all(directory)?;
        let round = Self::load(directory, case).len() + 1;
        fs::write(path(directory, case, round), self.0.iter().map(line).collect::<String>())
    }

    /// Returns a value, or NaN if the run has not measured it.
    pub(super) fn value(&self, name: &str) -> f64 {
        self.0.get(name).and_then(|values| values.first().copied()).unwrap_or(f64::NAN)
    }

    /// Returns the highest latency in each second of an open loop.
    pub(super) fn by_second(&self) -> &[f64] {
        self.0.get(BY_SECOND).map_or(&[], Vec::as_slice)
    }

    fn parse(text: &str) -> Self {
        let line = |line: &str| {
            let (name, values) = line.split_once(' ')?;
            Some((name.to_owned(), values.split(' ').flat_map(str::parse).collect()))
        };
        Self(text.lines().filter_map(line).collect())
    }
}

fn path(directory: &Path, case: Case, round: usize) -> PathBuf {
    let name = case.to_string().replace(", ", "_").replace([' ', '/'], "-");
    directory.join(format!("{name}_{round}.txt"))
}

const BY_SECOND: &str = "max_by_second";
