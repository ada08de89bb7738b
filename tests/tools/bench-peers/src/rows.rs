//! The measurements of all systems.

use crate::Options;
use crate::load::{Load, Run};

/// A measured quantity, such as the rate.
pub(crate) type Quantity = fn(&Run) -> f64;

/// The median and the range of a value over all rounds. All are NaN if it was not measured.
#[derive(Clone, Copy)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    lowest: f64,
    highest: f64,
}

impl Spread {
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Self {
        let values: Vec<f64> = values.into_iter().collect();
        let lowest = values.iter().copied().fold(f64::NAN, f64::min);
        let highest = values.iter().copied().fold(f64::NAN, f64::max);
        Self { median: median(values), lowest, highest }
    }

    /// Formats the value as `2.14 (1.90–2.31)`, or without the range if there is none.
    pub(crate) fn format(self) -> String {
        let [median, lowest, highest] =
            [self.median, self.lowest, self.highest].map(|value| number(value, 2));
        if lowest == highest { median } else { format!("{median} ({lowest}–{highest})") }
    }
}

/// All measurements of one system under one load, with one run per round.
struct Row {
    system: &'static str,
    load: Load,
    runs: Vec<Run>,
}

/// The measurements of all systems.
#[derive(Default)]
pub(crate) struct Rows(Vec<Row>);

impl Rows {
    /// Measures a system under a load, if the options select this row.
    pub(crate) fn measure(
        &mut self,
        options: &Options,
        system: &'static str,
        load: Load,
        run: impl Fn() -> Option<Run>,
    ) {
        if !options.selects(system, load.clients, load.bytes) {
            return;
        }
        let run = repeat_until_complete(run);
        let is_same = |row: &&mut Row| row.is(system, load.clients, load.bytes);
        match self.0.iter_mut().find(is_same) {
            Some(row) => row.runs.push(run),
            None => self.0.push(Row { system, load, runs: vec![run] }),
        }
    }

    /// Returns a quantity of a system.
    pub(crate) fn spread(
        &self,
        system: &str,
        clients: usize,
        bytes: usize,
        quantity: Quantity,
    ) -> Spread {
        Spread::of(self.runs(system, clients, bytes).map(quantity))
    }

    /// Returns the ratio of two systems in the same rounds.
    pub(crate) fn ratio(
        &self,
        [system, other]: [&str; 2],
        clients: usize,
        bytes: usize,
        quantity: Quantity,
    ) -> Spread {
        let others = self.runs(other, clients, bytes);
        let pairs = self.runs(system, clients, bytes).zip(others);
        Spread::of(pairs.map(|(run, other)| quantity(run) / quantity(other)))
    }

    fn runs(&self, system: &str, clients: usize, bytes: usize) -> impl Iterator<Item = &Run> {
        let rows = self.0.iter().filter(move |row| row.is(system, clients, bytes));
        rows.flat_map(|row| &row.runs)
    }

    /// Prints all measurements as a table. The ranges show how much the rounds differ.
    pub(crate) fn print(&self) {
        println!("| {} |", COLUMNS.join(" | "));
        println!("|{}", "---|".repeat(COLUMNS.len()));
        for Row { system, load, runs } in &self.0 {
            let of = |quantity: Quantity| median(runs.iter().map(quantity).collect());
            let range = |quantity: Quantity, digits| {
                let Spread { lowest, highest, .. } = Spread::of(runs.iter().map(quantity));
                format!("{}–{}", number(lowest, digits), number(highest, digits))
            };
            let cells = [
                (*system).to_owned(),
                load.clients.to_string(),
                load.bytes.to_string(),
                number(of(|run| run.rate), 0),
                number(of(|run| run.p50_us), 0),
                number(of(|run| run.p99_us), 0),
                number(of(|run| run.cpu_us), 2),
                number(of(|run| run.commands_per_write), 0),
                range(|run| run.rate, 0),
                range(|run| run.cpu_us, 2),
            ];
            println!("| {} |", cells.join(" | "));
        }
    }
}

impl Row {
    fn is(&self, system: &str, clients: usize, bytes: usize) -> bool {
        (self.system, self.load.clients, self.load.bytes) == (system, clients, bytes)
    }
}

/// Repeats a run until no leader is lost. On a busy machine, leaders can be lost, and the run then
/// measures the load of the machine.
pub(crate) fn repeat_until_complete(run: impl Fn() -> Option<Run>) -> Run {
    let runs = (0..MAX_TRIES).find_map(|_| {
        let done = run();
        if done.is_none() {
            eprintln!("a leader was lost, repeating the run");
        }
        done
    });
    runs.expect("the machine is not too busy for a measurement")
}

pub(crate) fn number(value: f64, digits: usize) -> String {
    match value.is_nan() {
        true => "–".to_owned(),
        false => format!("{value:.digits$}"),
    }
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

const MAX_TRIES: usize = 10;
const COLUMNS: [&str; 10] = [
    "system",
    "clients",
    "bytes",
    "requests/s",
    "p50 µs",
    "p99 µs",
    "CPU µs",
    "commands per log write",
    "range of requests/s",
    "range of CPU µs",
];
