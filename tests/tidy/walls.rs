//! Checks that no feature of the driver uses another one. Only `src/driver/dispatch.rs` and the
//! event loop connect them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{code, fail_with, has_word, imported_paths, is_test, module_of, sources};

/// All features may use these parts, which use no feature themselves.
const SERVICES: &[&str] = &["peers", "report", "turn"];

/// What crosses a wall, and why a wall there would make the code harder to read.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("machine uses sessions::table", "its task checks each command, outside of the event loop"),
    ("machine uses snapshots::checked_write", "its task writes the state to test and compare it"),
    ("machine uses snapshots::save", "its task writes and reads snapshots"),
    ("snapshots uses sessions::table", "each snapshot begins with the table"),
    ("sleep uses Driver", "it stops the clock of the event loop, and asks all features"),
    ("sleep calls free_memory", ASKS_ALL),
    ("sleep calls has_leader_duties", ASKS_ALL),
    ("sleep calls has_pending_work", ASKS_ALL),
    ("sleep calls keeps_one_snapshot", ASKS_ALL),
    ("sleep calls max_sleep", ASKS_ALL),
];
const ASKS_ALL: &str = "`dispatch` asks all features; as an argument, each tick would pay for it";

#[test]
fn features_of_the_driver_do_not_use_each_other() {
    let (found, permitted) = (crossings(&driver()), permitted());
    let new = found.difference(&permitted).cloned();
    let unused = permitted.difference(&found).map(|one| format!("unused exception: {one}"));
    fail_with(new.chain(unused).collect());
}

#[test]
fn added_import_or_call_is_found() {
    let cases = [
        ("reads/mod.rs", "use super::members::{Members};", "reads uses members::Members"),
        ("reads/mod.rs", "use super::Members;", "reads uses Members"),
        ("log/writer.rs", "use crate::driver::Driver;", "log uses Driver"),
        ("log/mod.rs", "fn f() { super::dispatch::pass(); }", "log uses dispatch::pass"),
        ("log/mod.rs", "fn f() { crate::driver::reads::f(); }", "log uses reads::f"),
        ("log/mod.rs", "impl Turn {}", "log extends Turn"),
        ("sleep/mod.rs", "fn f(&self) { self.reads.abandon(1); }", "sleep uses reads"),
        ("sleep/mod.rs", "fn f(&self) { self.start_apply(); }", "sleep calls start_apply"),
        ("turn.rs", "use super::reads::Reads;", "turn uses reads::Reads"),
    ];
    for (file, line, expected) in cases {
        let mut files = driver();
        let path = Path::new("src/driver").join(file);
        let (_, text) = files.iter_mut().find(|(one, _)| *one == path).unwrap();
        text.insert_str(0, &format!("{line}\n"));
        assert_eq!(Vec::from_iter(crossings(&files).difference(&permitted())), [expected]);
    }
}

fn driver() -> Vec<(PathBuf, String)> {
    sources(&["src/driver"], ".rs").into_iter().filter(|(path, _)| !is_test(path)).collect()
}

fn permitted() -> BTreeSet<String> {
    EXCEPTIONS.iter().map(|(crossing, _)| (*crossing).to_owned()).collect()
}

/// Returns what the features and services use of other features, and of the code above them. Each
/// new folder is a feature.
fn crossings(files: &[(PathBuf, String)]) -> BTreeSet<String> {
    let modules: Vec<Vec<String>> = files.iter().map(|(path, _)| module_of(path)).collect();
    let folders = modules.iter().filter(|module| module.len() > 2).map(|module| &*module[1]);
    let walled: BTreeSet<&str> = folders.filter(|name| !SERVICES.contains(name)).collect();
    let mut found = BTreeSet::new();
    for (module, (_, text)) in modules.iter().zip(files) {
        let Some(own) = module.get(1).map(String::as_str) else { continue };
        if own == "dispatch" || !walled.contains(own) && !SERVICES.contains(&own) {
            continue;
        }
        let is_other = |name: &str| name != own && walled.contains(name);
        let product = text.split("\nmod tests {").next().unwrap_or_default();
        let product = product.lines().map(code).collect::<Vec<_>>().join("\n");
        for path in imported_paths(module, &format!("{product}\n{}", inline_paths(&product))) {
            // The types in `src/driver/mod.rs` include the driver and all features.
            if let [top, name, rest @ ..] = &path[..]
                && top == "driver"
                && (is_other(name) || name.starts_with(char::is_uppercase))
            {
                let item = rest.first().map(|item| format!("::{item}")).unwrap_or_default();
                found.insert(format!("{own} uses {name}{item}"));
            }
        }
        if product.contains("impl Turn") && walled.contains(own) {
            found.insert(format!("{own} extends Turn"));
        }
        // A method of the driver reaches everything without an import.
        for (name, is_call) in members_of_self(&product).filter(|_| has_word(&product, "Driver")) {
            if is_other(name) {
                found.insert(format!("{own} uses {name}"));
            } else if is_call && !product.contains(&format!("fn {name}(")) {
                found.insert(format!("{own} calls {name}"));
            }
        }
    }
    found
}

/// Returns an import for each path in the code.
fn inline_paths(code: &str) -> String {
    let words = code.split(|c: char| !is_in_name(c) && c != ':');
    let paths = words.filter(|word| word.contains("::") && !word.ends_with(':'));
    paths.map(|path| format!("use {path};\n")).collect()
}

/// Returns the names after `self.`, and whether they are called.
fn members_of_self(code: &str) -> impl Iterator<Item = (&str, bool)> {
    code.split("self").filter_map(|rest| {
        let rest = rest.trim_start().strip_prefix('.')?;
        let (name, after) = rest.split_at(rest.find(|c| !is_in_name(c))?);
        Some((name, after.starts_with('(')))
    })
}

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}
