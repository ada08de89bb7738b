//! Runs many seeds and summarizes the results.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kontiki_sim::{
    Case, Combination, Counts, DiskKind, Kind, LossLimit, NetworkKind, Options, Pair, Plan, Report,
    Sometimes, Violation, run,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::leniency::LeniencyTotals;
use crate::{Failed, failures, processor};

/// Options that override those of a seed.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct Overrides {
    /// Use simulated files, connections and HTTP.
    #[arg(long)]
    bytes: bool,
    /// Use in-memory objects and whole messages.
    #[arg(long, conflicts_with = "bytes")]
    objects: bool,
    /// Run ten groups on each server.
    #[arg(long, conflicts_with_all = ["bytes", "objects"])]
    groups: bool,
    /// Make the run short: it begins directly before faults of this kind, for example `Crash`.
    #[arg(long, value_name = "KIND", value_parser = variant::<Kind>, conflicts_with = "groups")]
    short: Option<Kind>,
    /// Make the run short, with all features and kinds of faults.
    #[arg(long, conflicts_with_all = ["groups", "lost_disks", "short", "witness"])]
    quick: bool,
    /// Let servers lose their disks, without an operator: `Minority` or `OnlyHidden`.
    #[arg(long, value_name = "LIMIT", value_parser = variant::<LossLimit>)]
    #[arg(conflicts_with_all = ["bytes", "groups", "objects", "short"])]
    lost_disks: Option<LossLimit>,
    /// Let the state outgrow the disks, after a few faults.
    #[arg(long, conflicts_with_all = ["groups", "lost_disks", "objects", "quick", "short"])]
    #[arg(conflicts_with = "witness")]
    outgrown: bool,
    /// Run two servers with a witness.
    #[arg(long, conflicts_with = "voters")]
    #[arg(conflicts_with_all = ["bytes", "groups", "lost_disks", "objects", "short"])]
    witness: bool,
    /// The number of voters.
    #[arg(long)]
    voters: Option<u64>,
    /// Set one option of the run, for example `burst=20` or `kinds=["Crash"]`. `show` prints the
    /// names. Can be repeated.
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = setting)]
    settings: Vec<Setting>,
}

/// The name and the new value of an option.
type Setting = (String, Value);

impl Overrides {
    pub(crate) const BYTES: Self = Self {
        bytes: true,
        objects: false,
        groups: false,
        short: None,
        quick: false,
        lost_disks: None,
        outgrown: false,
        witness: false,
        voters: None,
        settings: Vec::new(),
    };

    /// Returns the run of a seed.
    pub(crate) fn case(&self, seed: u64) -> Case {
        let mut options = match (self.short, self.lost_disks) {
            (Some(kind), _) => Options::short(seed, kind),
            (_, Some(limit)) => Options::for_lost_disks(seed, limit),
            _ if self.groups => Options::for_groups(seed),
            _ if self.outgrown => Options::outgrown(seed),
            _ if self.quick => Options::quick(seed),
            _ if self.witness => Options::for_witness(seed),
            _ => Options::from_seed(seed),
        };
        self.change(&mut options);
        let plan = Plan::from_options(&options);
        Case { options, plan }
    }

    /// Applies the options from the command line.
    pub(crate) fn change(&self, options: &mut Options) {
        options.voters = self.voters.unwrap_or(options.voters);
        if self.bytes {
            options.disk = DiskKind::Bytes;
            options.network = NetworkKind::Streams;
            options.http = true;
        } else if self.objects {
            options.disk = DiskKind::Objects;
            options.network = NetworkKind::Messages;
            options.http = false;
        }

        for setting in &self.settings {
            *options = set(options, setting).expect("each setting was checked when it was parsed");
            let (name, _) = setting;
            // A new list of fault kinds also resets the options of all kinds that it omits.
            if name == "kinds" {
                let mut unlisted = Kind::ALL.to_vec();
                unlisted.retain(|kind| !options.kinds.contains(kind));
                options.switch_off(&unlisted);
                // An overloaded run checks that all servers get a fair share of the throughput.
                // Faults would distort these shares.
                if !options.kinds.is_empty() {
                    options.is_overloaded = false;
                }
            }
        }
        options.drop_impossible_features();
    }

    /// Returns the situations that are expected in such runs.
    fn situations(&self) -> Vec<Sometimes> {
        match self.lost_disks {
            Some(limit) => Sometimes::of_lost_disks(limit),
            None if self.groups => Sometimes::of_groups(),
            None if self.outgrown => Sometimes::of_outgrowth(),
            None if self.witness => Sometimes::of_witness(),
            None => Sometimes::all(),
        }
    }

    pub(crate) fn hash(&self, seed: u64) -> u64 {
        let case = self.case(seed);
        run(&case.options, &case.plan).trace
    }
}

fn variant<T: DeserializeOwned>(name: &str) -> Result<T, String> {
    serde_json::from_value(name.into()).map_err(|error| error.to_string())
}

/// Parses `NAME=VALUE`. A value that is not JSON is a string.
fn setting(text: &str) -> Result<Setting, String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    let value = serde_json::from_str(value).unwrap_or_else(|_| Value::from(value));
    let setting = (name.to_owned(), value);
    set(&Options::default(), &setting)?;
    Ok(setting)
}

fn set(options: &Options, (name, value): &Setting) -> Result<Options, String> {
    let mut fields = serde_json::to_value(options).map_err(|error| error.to_string())?;
    let slot = fields.get_mut(name).ok_or_else(|| format!("there is no option {name}"))?;
    *slot = value.clone();
    serde_json::from_value(fields).map_err(|error| format!("{name}: {error}"))
}

#[derive(clap::Args)]
pub(crate) struct Seeds {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// The number of seeds.
    #[arg(long, default_value_t = 100)]
    count: u64,
    /// Start no new seed after this many seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// The number of seeds that run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    #[command(flatten)]
    overrides: Overrides,
    /// Fail unless every known situation occurs, apart from the rare ones.
    #[arg(long)]
    must_see: bool,
    /// Fail unless each supported pair of features occurs in this many runs, and each feature with
    /// each kind of faults in one.
    #[arg(long, value_name = "RUNS")]
    pairs: Option<u64>,
    /// Continue after a violation.
    #[arg(long)]
    all: bool,
    /// Make one seed in a hundred fail on purpose.
    #[arg(long)]
    canary: bool,
    /// Write all results to this file, as JSON.
    #[arg(long)]
    report: Option<PathBuf>,
    /// The folder for failing cases and the end of their traces.
    #[arg(long, default_value = "target/sim-failures")]
    failures: PathBuf,
}

/// The results of many runs.
#[derive(Default, serde::Serialize)]
struct Totals {
    seeds: u64,
    virtual_seconds: f64,
    processor_seconds: f64,
    times_real: f64,
    counts: Counts,
    leniency: LeniencyTotals,
    sometimes: BTreeMap<&'static str, u64>,
    /// The number of runs with each pair of a feature and a dangerous fault.
    pairs: BTreeMap<String, u64>,
    /// The number of runs in which two features, or a feature and a kind of faults, have occurred.
    combinations: BTreeMap<String, u64>,
    /// The hash of every hundredth seed, for comparison with another process.
    hashes: BTreeMap<u64, String>,
    violations: Vec<FoundViolation>,
}

/// A violation and its seed.
#[derive(serde::Serialize)]
struct FoundViolation {
    seed: u64,
    violation: Violation,
}

impl Seeds {
    #[expect(clippy::disallowed_methods, reason = "the runs are in virtual time, the tool is not")]
    pub(crate) fn run(&self) -> Result<(), Failed> {
        let next = AtomicU64::new(self.first);
        let totals = Mutex::new(Totals::default());
        let began = Instant::now();
        std::thread::scope(|scope| {
            for _ in 0..self.jobs {
                scope.spawn(|| self.work(&next, began, &totals));
            }
        });

        let mut totals = totals.into_inner().map_err(|error| error.to_string())?;
        totals.times_real = totals.virtual_seconds / totals.processor_seconds.max(0.001);
        self.print_report(&totals)
    }

    /// Runs seeds on this thread until none is left, the time is up, or a violation ends the
    /// search.
    fn work(&self, next_seed: &AtomicU64, began: Instant, totals: &Mutex<Totals>) {
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            let timed_out = self.seconds.is_some_and(|s| began.elapsed() >= Duration::from_secs(s));
            let stops_at_violation =
                !self.all && totals.lock().is_ok_and(|totals| !totals.violations.is_empty());
            if seed >= self.first.saturating_add(self.count) || timed_out || stops_at_violation {
                return;
            }

            let mut case = self.overrides.case(seed);
            case.options.canary = self.canary;
            let cpu_time_before = processor::time();
            let report = run(&case.options, &case.plan);
            let cpu_time = processor::time().saturating_sub(cpu_time_before);

            if report.violation.is_some() {
                failures::save(&self.failures, &case.options.seed.to_string(), &case);
            }
            if let Ok(mut totals) = totals.lock() {
                totals.add(&report, cpu_time);
                totals.add_combinations(&case.options, &report);
            }
        }
    }

    /// Prints and saves the results. Fails after a violation, or if the runs cover too little.
    fn print_report(&self, totals: &Totals) -> Result<(), Failed> {
        totals.print();

        // Situations are the coverage counters. List those that no run has reached.
        let known = self.overrides.situations();
        let mut missing = known.clone();
        missing.retain(|situation| !totals.sometimes.contains_key(situation.name));
        println!("{} of {} known situations occurred", known.len() - missing.len(), known.len());
        if !missing.is_empty() {
            let names: Vec<&str> = missing.iter().map(|situation| situation.name).collect();
            println!("missing: {}", names.join(", "));
        }

        if let Some(path) = &self.report {
            let text = serde_json::to_string_pretty(totals).map_err(|error| error.to_string())?;
            std::fs::write(path, text).map_err(|error| error.to_string())?;
        }

        totals.check_violations()?;
        if let Some(min_runs) = self.pairs {
            totals.check_combinations(min_runs)?;
        }
        if self.must_see {
            self.check_coverage(totals, &missing)?;
        }
        Ok(())
    }

    /// Fails if a dangerous pair has not occurred, or a situation that is not rare.
    fn check_coverage(&self, totals: &Totals, missing: &[Sometimes]) -> Result<(), Failed> {
        let Overrides { groups, lost_disks, outgrown, witness, .. } = self.overrides;
        let needs_all_pairs = !groups && !outgrown && !witness && lost_disks.is_none();
        if needs_all_pairs
            && let Some((pair, _)) = totals.pairs.iter().find(|(_, runs)| **runs == 0)
        {
            return Err(Failed::Coverage(format!("no run has {pair}")));
        }

        let required = missing.iter().filter(|situation| !situation.is_rare()).count();
        if required > 0 {
            return Err(Failed::Coverage(format!("{required} situations did not occur")));
        }
        Ok(())
    }
}

impl Totals {
    fn print(&self) {
        let Self { seeds, virtual_seconds, times_real, counts, .. } = self;
        println!(
            "{seeds} seeds, {:.2} cluster-hours, {times_real:.0} times as fast as real time, \
             {:.3} s of processor time for each seed",
            virtual_seconds / 3600.0,
            self.processor_seconds / (*seeds).max(1) as f64,
        );
        println!(
            "{} checks, {} crashes, {} partitions, {} disk faults, {} elections, \
             {} membership changes",
            counts.checks,
            counts.crashes,
            counts.partitions,
            counts.disk_faults,
            counts.elections,
            counts.membership_changes,
        );
        println!(
            "{} operations ({:.1} a virtual second), {} of unknown outcome, {} commands applied, \
             {} messages",
            counts.operations,
            counts.operations as f64 / virtual_seconds.max(1.0),
            counts.unknown,
            counts.applied,
            counts.messages
        );
        self.leniency.print(*seeds);
    }

    fn check_violations(&self) -> Result<(), Failed> {
        if self.violations.is_empty() {
            return Ok(());
        }
        let lines: Vec<String> = self
            .violations
            .iter()
            .map(|FoundViolation { seed, violation }| format!("seed {seed}: {violation}"))
            .collect();
        Err(Failed::Violation(lines.join("\n")))
    }

    /// Prints the number of runs with each combination, and fails if one has too few.
    fn check_combinations(&self, min_runs: u64) -> Result<(), Failed> {
        let runs = |combination: &Combination| {
            self.combinations.get(&combination.to_string()).copied().unwrap_or(0)
        };
        let describe = |combination: Combination| format!("{combination}: {}", runs(&combination));
        println!("runs with {}", Combination::all().map(describe).collect::<Vec<_>>().join(", "));

        let is_rare = |combination: &Combination| match combination {
            Combination::Features(..) => runs(combination) < min_runs,
            _ => runs(combination) == 0,
        };
        let rare: Vec<String> = Combination::all().filter(is_rare).map(describe).collect();
        if rare.is_empty() {
            Ok(())
        } else {
            Err(Failed::Coverage(format!("too few runs with {}", rare.join(", "))))
        }
    }

    fn add_combinations(&mut self, options: &Options, report: &Report) {
        for combination in Combination::of_run(options, report) {
            *self.combinations.entry(combination.to_string()).or_default() += 1;
        }
        for pair in Pair::all() {
            let runs = self.pairs.entry(pair.to_string()).or_default();
            if pair.is_in(options) {
                *runs += 1;
            }
        }
    }

    fn add(&mut self, report: &Report, took: Duration) {
        self.seeds += 1;
        self.virtual_seconds += report.virtual_time.as_secs_f64();
        self.processor_seconds += took.as_secs_f64();
        self.counts.add(&report.counts);
        self.leniency.add(&report.leniency);

        if report.seed.is_multiple_of(100) {
            self.hashes.insert(report.seed, format!("{:016x}", report.trace));
        }
        for (name, count) in &report.sometimes {
            *self.sometimes.entry(name).or_default() += count;
        }
        if let Some(violation) = &report.violation {
            self.violations
                .push(FoundViolation { seed: report.seed, violation: violation.clone() });
        }
    }
}
