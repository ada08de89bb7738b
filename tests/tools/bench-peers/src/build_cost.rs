//! The processor time and the crates of a build, compared with openraft.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::goals::{Goal, Limit};
use crate::process::children_seconds;
use crate::rows::Spread;

/// Builds the library with tokio, TCP and files, and openraft with its default features. Returns
/// nothing if that fails, for example without a network.
pub(crate) fn measure() -> Vec<Goal> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let root = root.canonicalize().expect("the workspace exists");
    let root = root.display();
    let kontiki = format!(
        "kontiki = {{ path = \"{root}\", default-features = false, \
         features = [\"runtime-tokio\", \"storage-file\"] }}\n\
         kontiki-transport-tcp = {{ path = \"{root}/transports/tcp\" }}"
    );
    let costs = [&kontiki, "openraft = \"=0.10.2\""].map(build);
    let [Some(kontiki), Some(openraft)] = costs else {
        eprintln!("the cost of a build is not measured, because a build failed");
        return Vec::new();
    };
    let goal = |name: &str, measured| Goal {
        name: name.to_owned(),
        values: [Vec::new(), vec![(Spread::of([measured]), Limit::AtMost(1.0))]],
    };
    vec![
        goal(
            "build with tokio, TCP and files (`--row build`): CPU time ÷ openraft",
            kontiki.seconds / openraft.seconds,
        ),
        goal("the same build: number of crates ÷ openraft", kontiki.crates / openraft.crates),
    ]
}

struct Cost {
    seconds: f64,
    crates: f64,
}

/// Builds an empty program with `dependencies`.
fn build(dependencies: &str) -> Option<Cost> {
    let directory = tempfile::tempdir().ok()?;
    let manifest = format!(
        "[package]\nname = \"build-cost\"\nedition = \"2024\"\n\n[dependencies]\n{dependencies}\n"
    );
    fs::write(directory.path().join("Cargo.toml"), manifest).ok()?;
    fs::create_dir(directory.path().join("src")).ok()?;
    fs::write(directory.path().join("src/lib.rs"), "").ok()?;
    let cargo = |arguments: &[&str]| {
        let mut command = Command::new("cargo");
        command.args(arguments).current_dir(&directory);
        let output = command.env("CARGO_TARGET_DIR", directory.path().join("target")).output();
        let output = output.ok()?;
        if !output.status.success() {
            eprintln!("{}", String::from_utf8_lossy(&output.stderr));
            return None;
        }
        Some(output.stdout)
    };
    cargo(&["fetch"])?;
    let began = children_seconds()?;
    cargo(&["build", "--release"])?;
    let seconds = children_seconds()? - began;
    let tree = cargo(&["tree", "--edges", "normal,build", "--prefix", "none", "--no-dedupe"])?;
    let tree = String::from_utf8(tree).ok()?;
    let mut crates: Vec<&str> = tree.lines().filter_map(|line| line.split(" (").next()).collect();
    crates.sort_unstable();
    crates.dedup();
    Some(Cost { seconds, crates: crates.len() as f64 })
}
