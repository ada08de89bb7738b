//! Compares the public API of the libraries with that of the releases, with cargo-semver-checks.
//!
//! That program would compile kontiki twice for each library, and all dependencies once more. It
//! therefore receives rustdoc's JSON from projects that share their crates with the other steps.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{libraries_of_programs, programs, selected, sources};
use crate::project::{self, target};
use crate::steps::{cargo_command, metadata, run};

/// Checks against all releases, or only against the newest one.
pub(crate) fn check(options: &[&str]) -> Result<(), String> {
    let releases = selected(options)?;
    install()?;
    let (workspace, dependencies) = (metadata(Path::new("."))?, libraries_of_programs()?);
    let current = document("current", &dependencies)?;
    let mut failures = Vec::new();
    for release in releases {
        let old = metadata(&sources(release)?)?;
        let dependencies = dependencies.iter().filter_map(|one| in_release(one, &old));
        let dependencies: Vec<Value> = dependencies.collect();
        let baseline = document(release, &dependencies)?;
        for name in library_names(&dependencies) {
            let file = format!("{}.json", name.replace('-', "_"));
            let mut broken = failed_lints(&baseline.join(&file), &current.join(&file))?;
            let package = find(&workspace, name).unwrap_or(&Value::Null);
            let is_allowed = |lint: &String, scope: &Value| {
                scope["metadata"]["cargo-semver-checks"]["lints"][lint] == "allow"
            };
            broken.retain(|lint, _| !is_allowed(lint, &workspace) && !is_allowed(lint, package));
            // rustdoc's JSON does not list features.
            let features = find(&old, name).and_then(|old| old["features"].as_object());
            let features = features.into_iter().flat_map(|features| features.keys());
            let removed = features.filter(|feature| package["features"][feature].is_null());
            let removed = removed.map(|feature| format!("the feature {feature} is missing"));
            let reasons = broken.into_values().chain(removed);
            failures.extend(reasons.map(|reason| format!("{name} since {release}: {reason}")));
        }
        println!("   {release}: {} libraries", library_names(&dependencies).count());
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Runs rustdoc with JSON as its output, if Cargo has started this program in place of rustdoc.
///
/// The format needs `RUSTC_BOOTSTRAP`. If Cargo saw that variable, it would rebuild all crates.
pub(crate) fn act_as_rustdoc() -> Option<Result<(), String>> {
    let directory = std::env::var_os(JSON_DIRECTORY)?;
    let mut arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    if let Some(option) = arguments.iter().position(|argument| argument == "-o") {
        arguments[option + 1] = directory;
    }
    let flags = "-Zunstable-options --output-format=json --document-private-items \
                 --document-hidden-items";
    let mut rustdoc = Command::new("rustdoc");
    Some(run(rustdoc.env("RUSTC_BOOTSTRAP", "1").args(arguments).args(flags.split(' '))))
}

fn install() -> Result<(), String> {
    if run(&mut cargo_command("semver-checks --version")).is_ok() {
        return Ok(());
    }
    // Its own profiles optimize all dependencies, which takes longer than many checks.
    let mut install = cargo_command("install --locked --debug cargo-semver-checks");
    let profile = ["profile.dev.debug=false", "profile.dev.package.\"*\".opt-level=0"];
    run(install.args(profile.into_iter().flat_map(|setting| ["--config", setting])))
}

/// Documents the libraries among these dependencies, and returns the directory with the files.
fn document(name: &str, dependencies: &[Value]) -> Result<PathBuf, String> {
    let folder = target()?.join("semver").join(name);
    let (project, json) = (folder.join("project"), folder.join("json"));
    let manifest = programs::dependencies(dependencies) + &programs::patch()?;
    project::create(&project, &manifest, "fn main() {}\n")?;
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut doc = project::cargo(&project, "doc --quiet --no-deps")?;
    doc.args(library_names(dependencies).flat_map(|name| ["--package", name]));
    // Without the root package, Cargo would select other features of the dependencies.
    doc.args(["--package", "user-program"]).env("RUSTDOCFLAGS", "--cap-lints=allow");
    run(doc.env("RUSTDOC", program).env(JSON_DIRECTORY, &json))?;
    Ok(json)
}

/// Returns the reports of the lints that fail, by their names.
fn failed_lints(baseline: &Path, current: &Path) -> Result<BTreeMap<String, String>, String> {
    // Additions and deprecated names are allowed in a minor release.
    let mut check = cargo_command("semver-checks --release-type minor --color never");
    check.arg("--baseline-rustdoc").arg(baseline).arg("--current-rustdoc").arg(current);
    let output = check.output().map_err(|error| error.to_string())?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let reports = stdout.split("--- failure ").skip(1);
    let named = reports.filter_map(|text| Some((text.split_once(':')?.0.into(), text.into())));
    let failed: BTreeMap<_, _> = named.collect();
    if failed.is_empty() && !output.status.success() {
        return Err(format!("{check:?}: {stdout}{}", String::from_utf8_lossy(&output.stderr)));
    }
    Ok(failed)
}

/// Returns a dependency with the path and the features that it has in a release, if any.
fn in_release(dependency: &Value, release: &Value) -> Option<Value> {
    let mut dependency = dependency.clone();
    if dependency["path"].is_string() {
        let package = find(release, dependency["name"].as_str()?)?;
        dependency["path"] =
            Path::new(package["manifest_path"].as_str()?).parent()?.to_str().into();
        let exists =
            |name: &Value| name.as_str().is_some_and(|it| package["features"][it].is_array());
        dependency["features"].as_array_mut()?.retain(exists);
    }
    Some(dependency)
}

fn library_names(dependencies: &[Value]) -> impl Iterator<Item = &str> {
    dependencies.iter().filter(|one| one["path"].is_string()).filter_map(|one| one["name"].as_str())
}

fn find<'a>(workspace: &'a Value, name: &str) -> Option<&'a Value> {
    workspace["packages"].as_array()?.iter().find(|package| package["name"] == name)
}

/// The variable with the directory for the output of rustdoc.
const JSON_DIRECTORY: &str = "XTASK_RUSTDOC_JSON";
