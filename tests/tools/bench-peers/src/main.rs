//! Measures kontiki and compares it with other libraries, with the bare engine, and with its
//! performance goals.
//!
//! `cargo xtask bench` runs the benchmark, and its `README.md` explains it. The
//! compared systems take turns for several rounds, so that load from other processes affects all of
//! them equally.

use std::process::Command;
use std::time::Duration;

mod build_cost;
#[path = "../../../../cli/src/certificates.rs"]
mod certificates;
mod charts;
mod disk;
mod durable;
mod engine;
mod failover;
mod go;
mod goals;
mod groups;
mod idle_memory;
mod in_memory;
mod key_values;
mod large_state;
mod links;
mod load;
#[path = "../../memory_cluster.rs"]
mod memory_cluster;
mod network;
mod openraft_cluster;
mod openraft_store;
#[expect(clippy::disallowed_methods, reason = "disturbs real processes at random, real times")]
mod outages;
#[expect(clippy::disallowed_methods, reason = "the load must not depend on the measured runtime")]
mod overload;
#[path = "../../../examples/ports.rs"]
mod ports;
mod process;
mod requests;
mod rows;
#[path = "../../sim/src/stateless.rs"]
mod stateless;
mod threads;

use self::rows::Rows;

/// The command-line options.
struct Options {
    rounds: usize,
    /// The duration of one run.
    time: Duration,
    /// Selects the rows whose name contains this text, for example `durable`, or `durable, kontiki
    /// on tokio, 64 clients`. `|` separates alternatives.
    row: String,
}

impl Options {
    fn parse(mut words: Vec<String>) -> Self {
        let row = words.iter().position(|word| word == "--row").map(|at| {
            assert!(at + 1 < words.len(), "--row requires a value");
            words.remove(at);
            words.remove(at)
        });
        let mut options =
            Self { rounds: 7, time: Duration::from_secs(2), row: row.unwrap_or_default() };
        if let Some(rounds) = words.first() {
            options.rounds = rounds.parse().expect("the number of rounds is an integer");
        }
        if let Some(seconds) = words.get(1) {
            options.time = Duration::from_secs_f64(
                seconds.parse().expect("the duration is a number of seconds"),
            );
        }
        options
    }

    fn selects(&self, system: &str, clients: usize, bytes: usize) -> bool {
        self.selects_name(&format!("{system}, {clients} clients, {bytes} bytes"))
    }

    fn selects_name(&self, name: &str) -> bool {
        self.row.split('|').any(|part| name.contains(part))
    }
}

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.first().map(String::as_str) {
        Some(groups::server::ARGUMENT) => return groups::server::run(&words[1..]),
        Some(idle_memory::ARGUMENT) => return idle_memory::run(),
        Some(large_state::ARGUMENT) => {
            return large_state::main(&words[1..]).expect("the benchmark completes");
        }
        Some(network::ARGUMENT) => return network::serve(&words[1..]),
        Some(outages::namespace::ARGUMENT) => {
            return outages::namespace::main(&words[1..]).expect("the run completes");
        }
        Some(outages::server::ARGUMENT) => return outages::server::run(&words[1..]),
        Some(overload::ARGUMENT) => {
            return overload::main(&words[1..]).expect("the benchmark completes");
        }
        Some("outage-chart") => return outages::draw_chart(),
        Some("charts") => return charts::draw(),
        _ => {}
    }
    let options = Options::parse(words);
    println!("{}\n", description());
    let (mut rows, mut loads) = (Rows::default(), Vec::new());
    for round in 1..=options.rounds {
        loads.push(load_average());
        eprintln!("round {round} of {}", options.rounds);
        in_memory::run(&mut rows, &options);
        durable::run(&mut rows, &options);
        network::run(&mut rows, &options);
        groups::run(&mut rows, &options);
    }
    rows.print();
    println!("\nLoad average before each round: {}", loads.join(", "));
    let mut others = Vec::new();
    if options.selects_name("failover") {
        others.extend([failover::of_failed_leader(), failover::of_transfer(options.rounds)]);
    }
    others.extend(outages::measure(&options));
    if options.selects_name("idle memory") {
        others.extend(idle_memory::measure());
    }
    if options.selects_name("idle groups") {
        others.extend(groups::idle::measure());
    }
    // Takes minutes, so it runs only on request.
    if options.row == "build" {
        others.extend(build_cost::measure());
    }
    goals::print(&rows, others);
}

/// Describes the machine, the compiler and the measured commit.
fn description() -> String {
    let processors = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let models = processors.lines().filter_map(|line| line.strip_prefix("model name"));
    let models: Vec<&str> =
        models.map(|model| model.trim_start_matches([' ', '\t', ':'])).collect();
    let output = |program: &str, arguments: &[&str]| {
        let output = Command::new(program).args(arguments).output();
        let text = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
        text.unwrap_or_default()
    };
    format!(
        "{} × {}, {}, commit {}",
        models.len(),
        models.first().unwrap_or(&"unknown processor"),
        output("rustc", &["--version"]),
        output("git", &["describe", "--always", "--dirty", "--exclude", "*"]),
    )
}

/// Returns the load average of the last minute, which includes that of this program.
fn load_average() -> String {
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    load.split(' ').next().unwrap_or_default().to_owned()
}
