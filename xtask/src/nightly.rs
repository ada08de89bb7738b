//! The long test suite: hours of simulated time, hundreds of crashes and simulated power cuts of
//! real servers, and millions of fuzz inputs.

use std::path::Path;
use std::time::Instant;

use serde_json::{Value, json};

type Part = fn() -> Result<(), String>;

const PARTS: [(&str, Part); 27] = [
    ("sim", crate::sim::nightly),
    ("mutants", || crate::patches::find(&["--fresh"])),
    ("porcupine", || crate::porcupine::run_command(&["1000"])),
    ("witness", || crate::porcupine::witness(&[])),
    ("formation", crate::steps::formation),
    ("fuzz", || {
        let seed = crate::sim::first_seed_of_today();
        crate::fuzz::run_command(&["--inputs", "5000000", "--seed", &seed])
    }),
    ("deny", crate::steps::deny),
    ("features", crate::steps::features),
    ("peers", crate::steps::peers),
    ("systems", || crate::systems::check(&[])),
    ("minimal-versions", crate::minimal_versions::check),
    ("clone", crate::first_program::with_clone),
    ("image", crate::steps::image),
    ("console", crate::steps::console),
    ("frameworks", crate::steps::frameworks),
    ("monitoring", crate::steps::monitoring),
    ("nginx", crate::steps::nginx),
    ("nomad-clients", || crate::steps::nomad_clients(&[])),
    ("crash", || crate::steps::crash(&["--cycles", "150"])),
    ("crash-groups", || crate::steps::crash(&["--cycles", "50", "--groups", "100"])),
    ("databases", || crate::steps::databases(&["faults"])),
    ("replace", || crate::steps::replace(&["--rounds", "4"])),
    ("semver", crate::released::semver),
    ("upgrade", crate::released::upgrade),
    ("weak-tests", || crate::weak_tests::search(&["--count", "40"])),
    ("chaos", || crate::steps::chaos_in_ci(&["--kills", "20", "--power-cuts", "200"])),
    ("chaos-groups", || crate::steps::chaos_in_ci(&["--groups", "100"])),
];

/// Runs all parts, or the named ones, even if some fail. Writes the results to
/// `target/nightly/report.json`.
#[expect(clippy::disallowed_methods, reason = "measures real time for its user")]
pub(crate) fn run(names: &[&str]) -> Result<(), String> {
    let folder = Path::new("target/nightly");
    // Remove the results of earlier runs.
    let _ = std::fs::remove_dir_all(folder);
    std::fs::create_dir_all(folder).map_err(|error| error.to_string())?;
    if let Some(name) = names.iter().find(|name| PARTS.iter().all(|(known, _)| known != *name)) {
        return Err(format!("no part has the name {name}"));
    }
    let mut parts = Vec::new();
    for (name, part) in PARTS {
        if !names.is_empty() && !names.contains(&name) {
            continue;
        }
        println!("== {name}");
        let began = Instant::now();
        let done = part();
        let seconds = began.elapsed().as_secs();
        println!("== {name}: {done:?} after {seconds} s");
        let figures = figures(name);
        parts.push(json!({
            "part": name, "seconds": seconds, "failed": done.err(), "figures": figures,
        }));
    }
    let failed = parts.iter().filter(|part| !part["failed"].is_null()).count();
    let text = serde_json::to_string_pretty(&parts).map_err(|error| error.to_string())?;
    std::fs::write(folder.join("report.json"), text).map_err(|error| error.to_string())?;
    if failed == 0 { Ok(()) } else { Err(format!("{failed} parts failed")) }
}

/// Returns the reports that a part has written.
fn figures(name: &str) -> Vec<Value> {
    let paths: &[&str] = match name {
        "sim" => &[
            "nightly/sim.json",
            "nightly/sim-objects.json",
            "nightly/sim-bytes.json",
            "nightly/sim-groups.json",
            "nightly/sim-lost-disks.json",
            "nightly/sim-hidden-disks.json",
            "nightly/sim-witness.json",
        ],
        "chaos" | "chaos-groups" => &["chaos/report.json"],
        _ => &[],
    };
    let read = |path: &&str| std::fs::read_to_string(Path::new("target").join(path)).ok();
    let texts = paths.iter().filter_map(read);
    texts.filter_map(|text| serde_json::from_str(&text).ok()).collect()
}
