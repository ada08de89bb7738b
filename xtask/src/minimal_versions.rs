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
    )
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
const RAISED_BY_TONIC: [[&str; 2]; 2] = [
    ["hyper = { version = \"1.8\"", "hyper = { version = \"1.10\""],
    ["tokio = { version = \"1.32\"", "tokio = { version = \"1.38\""],
];
