//! Packages the published crates, checks their content, and uses them as a new user does.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use serde_json::Value;

use crate::project::read;
use crate::steps::{cargo_command, output, packages, run};

/// Packages the published crates, and checks what users see of them. Then starts a cluster with a
/// program that knows only the packages.
pub(crate) fn check() -> Result<(), String> {
    let mut packages = packages()?;
    packages.retain(|package| package["publish"].is_null());
    let mut command = cargo_command("package --quiet --no-verify --allow-dirty");
    for package in &packages {
        let name = package["name"].as_str().ok_or("a package has no name")?;
        check_pages(package, name)?;
        check_content(package, name)?;
        command.args(["--package", name]);
    }
    run(&mut command)?;
    crate::first_program::with_packages(&packages)
}

/// Checks the fields that crates.io shows, and the features whose items docs.rs shows.
fn check_pages(package: &Value, name: &str) -> Result<(), String> {
    for field in ["description", "license", "keywords", "categories"] {
        let value = &package[field];
        if value.as_str().is_none_or(str::is_empty) && texts(value).next().is_none() {
            return Err(format!("{name} has no {field}"));
        }
    }
    let hidden = hidden_features(package);
    if hidden.is_empty() {
        return Ok(());
    }
    Err(format!("{name}: package.metadata.docs.rs does not enable {}", hidden.join(", ")))
}

/// Returns the features that docs.rs does not enable, although they add public items.
fn hidden_features(package: &Value) -> Vec<&str> {
    let features = &package["features"];
    let mut enabled = BTreeSet::new();
    let mut open: Vec<&str> = texts(&package["metadata"]["docs"]["rs"]["features"]).collect();
    open.push("default");
    while let Some(feature) = open.pop() {
        if enabled.insert(feature) {
            open.extend(texts(&features[feature]));
        }
    }
    let all = features.as_object().into_iter().flat_map(|all| all.keys().map(String::as_str));
    all.filter(|name| !enabled.contains(name) && !WITHOUT_ITEMS.contains(name)).collect()
}

/// Returns the texts in an array. A missing array is empty.
fn texts(array: &Value) -> impl Iterator<Item = &str> {
    array.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Checks that a package contains a readme, the licenses, and all files that its sources need.
fn check_content(package: &Value, name: &str) -> Result<(), String> {
    let manifest = Path::new(package["manifest_path"].as_str().ok_or("a package has no path")?);
    let folder = manifest.parent().ok_or("a package has no directory")?;
    let mut list = cargo_command("package --list --offline --allow-dirty --package");
    let files: BTreeSet<PathBuf> = output(list.arg(name))?.lines().map(PathBuf::from).collect();
    for required in ["README.md", "LICENSE-APACHE", "LICENSE-MIT"] {
        if !files.contains(Path::new(required)) {
            return Err(format!("{name} has no {required}"));
        }
    }
    for source in files.iter().filter(|file| file.extension().is_some_and(|end| end == "rs")) {
        if let Some(other) = missing_files(source, &read(&folder.join(source))?, &files).first() {
            let (source, other) = (source.display(), other.display());
            return Err(format!("{name}: {source} needs {other}, which is not in the package"));
        }
    }
    Ok(())
}

/// Returns the files that a source file needs and that are not in the package.
fn missing_files(source: &Path, text: &str, files: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let included = included_files(source, text).into_iter().filter(|file| !files.contains(file));
    let modules = modules(source, text).into_iter().filter(|module| {
        !files.contains(&module.with_extension("rs")) && !files.contains(&module.join("mod.rs"))
    });
    included.chain(modules).collect()
}

/// Returns the files that a source file includes, relative to the directory of the package.
fn included_files(source: &Path, text: &str) -> Vec<PathBuf> {
    let folder = source.parent().unwrap_or_else(|| Path::new(""));
    let marks = ["include_str!(\"", "include_bytes!(\"", "include!(\"", "#[path = \""];
    let after = marks.iter().flat_map(|mark| text.split(mark).skip(1));
    after.filter_map(|rest| Some(normalize(&folder.join(rest.split_once('"')?.0)))).collect()
}

/// Returns the paths of the modules that a source file declares, without their endings. Packages do
/// not contain the modules `tests`.
fn modules(source: &Path, text: &str) -> Vec<PathBuf> {
    let is_root = ["lib.rs", "main.rs", "mod.rs"].iter().any(|name| source.ends_with(name));
    let folder = if is_root { source.with_file_name("") } else { source.with_extension("") };
    let names = text.lines().filter_map(|line| {
        let starts = ["mod ", "pub mod ", "pub(crate) mod "];
        starts.into_iter().find_map(|start| line.strip_prefix(start)?.strip_suffix(';'))
    });
    names.filter(|name| *name != "tests").map(|name| folder.join(name)).collect()
}

/// Resolves `..` without reading the file system. A path outside of the package keeps it.
pub(crate) fn normalize(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |mut done, part| {
        match part {
            Component::ParentDir if done.file_name().is_some() => _ = done.pop(),
            part => done.push(part),
        }
        done
    })
}

/// Features that add no public items: docs.rs need not enable them.
const WITHOUT_ITEMS: [&str; 3] = ["fuzzing", "slow-tests", "tls-aws-lc-rs"];

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn included_files_are_relative_to_the_package() {
        let text = "#[doc = include_str!(\"../docs/a.md\")]\n#[path = \"../../cli/src/b.rs\"]\n";
        let expected = [PathBuf::from("docs/a.md"), PathBuf::from("../cli/src/b.rs")];
        assert_eq!(included_files(Path::new("src/lib.rs"), text), expected);
    }

    #[test]
    fn missing_modules_are_found() {
        let text = "mod a;\npub mod b;\npub(crate) mod c;\nmod tests;\nmod d {}\n";
        let missing = |source: &str, files: [&str; 2]| {
            let files = files.into_iter().map(PathBuf::from).collect();
            missing_files(Path::new(source), text, &files)
        };
        assert_eq!(missing("src/lib.rs", ["src/a.rs", "src/b/mod.rs"]), [Path::new("src/c")]);
        assert_eq!(missing("src/x.rs", ["src/x/a.rs", "src/x/c.rs"]), [Path::new("src/x/b")]);
    }

    #[test]
    fn features_that_docs_rs_does_not_enable_are_found() {
        let package = json!({
            "features": { "default": ["a"], "a": [], "b": ["c"], "c": [], "d": [], "fuzzing": [] },
            "metadata": { "docs": { "rs": { "features": ["b"] } } },
        });
        assert_eq!(hidden_features(&package), ["d"]);
    }
}
