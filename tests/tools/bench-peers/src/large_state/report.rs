//! Prints the results of all stored runs, and compares them with the goals.

use std::path::Path;

use super::case::{Case, Load, MILLION, StateKind, System};
use super::results::Measured;
use crate::rows::Spread;

pub(super) fn print(directory: &Path) {
    let latencies = ["p50", "p99", "p999", "max", "throughput", "cpu_us"];
    let others = ["seconds", "snapshots", "elections", "peak_kib", "steal_percent"];
    print_table(directory, &[&latencies[..], &others].concat());
    print_table(directory, &["load_seconds", "restart_seconds", "join_seconds", "log_commands"]);
    println!("| ratio | median (range) | goal |\n|---|---|---|");
    for system in [System::Tokio, System::Smol] {
        for (measured, base, goal) in ratios(system) {
            let values = |(case, name): Value| -> Vec<f64> {
                Measured::load(directory, case).iter().map(|run| run.value(name)).collect()
            };
            let ratios = divide(&values(measured), &values(base));
            if !ratios.is_empty() {
                let name = format!("{} of {} ÷ {} of {}", measured.1, measured.0, base.1, base.0);
                println!("| {name} | {} | {goal} |", Spread::of(ratios).format());
            }
        }
    }
}

/// Divides the runs of the same round, between which the speed of the machine changes least. If a
/// long workload has fewer rounds, divides each value by each base.
fn divide(values: &[f64], bases: &[f64]) -> Vec<f64> {
    if values.len() == bases.len() {
        return values.iter().zip(bases).map(|(value, base)| value / base).collect();
    }
    values.iter().flat_map(|value| bases.iter().map(move |base| value / base)).collect()
}

/// Prints the workloads that have the first of these values. Latencies are in milliseconds.
fn print_table(directory: &Path, names: &[&str]) {
    println!("| workload | runs | {} |\n|{}", names.join(" | "), "---|".repeat(names.len() + 2));
    for case in Case::all() {
        let runs = Measured::load(directory, case);
        if runs.first().is_some_and(|run| !run.value(names[0]).is_nan()) {
            let cell = |name: &&str| range(&Vec::from_iter(runs.iter().map(|it| it.value(name))));
            let cells: Vec<String> = names.iter().map(cell).collect();
            println!("| {case} | {} | {} |", runs.len(), cells.join(" | "));
        }
    }
    println!();
}

/// A workload, and the name of one of its values.
type Value = (Case, &'static str);

/// Returns the numerator, the denominator and the goal of each ratio.
fn ratios(system: System) -> Vec<(Value, Value, &'static str)> {
    let case = |load, keys| Case { load, system, state: StateKind::Copied, keys };
    let open = |keys| case(Load::OpenLoop, keys);
    let peer = |load| Case { system: System::Hashicorp, ..case(load, MILLION) };
    let persistent = Case { state: StateKind::Persistent, ..open(MILLION) };
    let both = |name, measured, base, goal| ((measured, name), (base, name), goal);
    let restart = |keys| {
        let case = case(Load::Restart, keys);
        ((case, "restart_seconds"), (case, "load_seconds"), "≤ 4")
    };
    let at_most_once = case(Load::ClosedLoopAtMostOnce, 1_000);
    vec![
        both("p99", open(MILLION), open(1_000), "≤ 3"),
        both("p99", open(5 * MILLION), open(1_000), "≤ 3"),
        both("p99", open(MILLION), peer(Load::OpenLoop), "≤ 0.25"),
        both("p999", persistent, peer(Load::OpenLoop), "≤ 0.25"),
        both("max", persistent, peer(Load::OpenLoop), "≤ 0.25"),
        both("throughput", case(Load::ClosedLoop, MILLION), peer(Load::ClosedLoop), "≥ 4"),
        both("cpu_us", case(Load::ClosedLoop, 1_000), at_most_once, "≤ 1.15"),
        restart(MILLION),
        restart(5 * MILLION),
    ]
}

fn range(values: &[f64]) -> String {
    let text = |value: f64| match value {
        _ if value >= 100.0 || value.fract() == 0.0 => format!("{value:.0}"),
        _ if value >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    };
    let lowest = text(values.iter().copied().fold(f64::NAN, f64::min));
    let highest = text(values.iter().copied().fold(f64::NAN, f64::max));
    if lowest == highest { lowest } else { format!("{lowest} to {highest}") }
}
