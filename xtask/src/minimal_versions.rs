//! Checks the published packages with the lowest version that they declare for each dependency.
//! Cargo keeps the versions in the lock file of a user, so a minimum that is too low breaks builds.

use std::path::Path;

use crate::patches::Copy;
use crate::project::{self, read, write};
use crate::steps::{packages, run};

pub(crate) fn check() -> Result<(), String> {
    compile(|name| name != GRPC, |manifest| manifest)?;
    // tonic needs newer versions, which must not raise the minimums of the other packages.
    compile(
        |_| true,
        |manifest| RAISED_BY_TONIC.iter().fold(manifest, |it, [old, new]| it.replace(old, new)),
    )?;
    test_range_of_rusqlite()
}

/// Each version of rusqlite has another SQLite, so compiling is not enough. CI uses the default.
fn test_range_of_rusqlite() -> Result<(), String> {
    let Copy(copy) = Copy::of_sources()?;
    let manifest = read(&copy.join("sqlite/Cargo.toml"))?;
    let range = manifest.split_once("rusqlite = { version = \">=");
    let (oldest, _) = range.and_then(|(_, it)| it.split_once(',')).ok_or("no range of rusqlite")?;
    // The released programs need the version that they were written for.
    let released = copy.join("tests/tools/released/Cargo.toml");
    let sections = ["dependencies]", "dev-dependencies]", "features]"];
    write(&released, &without_sections(&read(&released)?, &sections))?;
    let test = |version: &str| {
        run(&mut project::cargo(&copy, &format!("update rusqlite --precise {version}"))?)?;
        let test = "test --package kontiki-sqlite --features slow-tests --target-dir";
        run(project::cargo(&copy, test)?.arg(project::target()?.join("minimal-versions")))
    };
    test(oldest)?;
    // In a workspace, an optional dependency limits the versions even without its feature.
    write(&copy.join("sqlite/Cargo.toml"), &manifest.replace(", <0.36", ""))?;
    test(NEWEST_RUSQLITE)
}

/// Checks the published packages that `is_selected` accepts, after `change` has edited each
/// manifest.
fn compile(is_selected: fn(&str) -> bool, change: fn(String) -> String) -> Result<(), String> {
    let Copy(copy) = Copy::of_sources()?;
    let root = std::env::current_dir().map_err(|error| error.to_string())?;
    let mut check = project::cargo(&copy, "check --all-features --target-dir")?;
    check.arg(project::target()?.join("minimal-versions"));
    for package in packages()? {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        let manifest = Path::new(field("manifest_path")).strip_prefix(&root);
        let manifest = copy.join(manifest.map_err(|error| error.to_string())?);
        // Tests and examples must not raise the versions, and the build of `raft` needs its own.
        let is_published = package["publish"].is_null() && is_selected(field("name"));
        let dropped = match is_published || field("name") == "protobuf-build" {
            true => &["dev-dependencies]"][..],
            false => &["dependencies]", "dev-dependencies]", "features]", "target."],
        };
        write(&manifest, &change(without_sections(&read(&manifest)?, dropped)))?;
        if is_published {
            check.args(["--package", field("name")]);
        }
    }
    let mut resolve = project::cargo(&copy, "generate-lockfile -Z direct-minimal-versions")?;
    // The variable lets a stable Cargo accept the option.
    run(resolve.env("RUSTC_BOOTSTRAP", "1"))?;
    run(&mut check)
}

fn without_sections(manifest: &str, starts: &[&str]) -> String {
    let is_kept = |section: &&str| !starts.iter().any(|start| section.starts_with(start));
    manifest.split("\n[").filter(is_kept).collect::<Vec<_>>().join("\n[")
}

const GRPC: &str = "kontiki-transport-grpc";
const NEWEST_RUSQLITE: &str = "0.39.0";
const RAISED_BY_TONIC: [[&str; 2]; 2] = [
    ["hyper = { version = \"1.8\"", "hyper = { version = \"1.10\""],
    ["tokio = { version = \"1.32\"", "tokio = { version = \"1.38\""],
];
