//! Checks that no feature of the driver uses another one. Only `src/driver/dispatch.rs` and the
//! event loop connect them. No decision depends on what is only meant for display.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{
    code, each, fail_with, has_word, imported_paths, is_test, module_of, sources, with_slashes,
};

/// All features may use these parts, which use no feature themselves.
const SERVICES: &[&str] = &["peers", "report", "shared"];
/// These parts create, connect and stop the features. All other single files are services.
const WIRING: &[&str] = &["dispatch", "shutdown", "start", "task"];

/// These features cannot change the core or send messages. They return what they want.
const READ_ONLY: &[&str] = &[
    "src/driver/directory",
    "src/driver/leadership/preferred_leader.rs",
    "src/driver/features/log_time",
    "src/driver/features/autopilot/mod.rs",
    "src/driver/members/own_entry.rs",
    "src/driver/features/lost_disks/replacements.rs",
];

/// The files that read the status, in order to pass it to the application or to its metrics.
const STATUS_OUTPUTS: &[&str] = &[
    "src/driver/report/metrics.rs",
    "src/driver/report/stalled.rs",
    "src/driver/shared/status_cell.rs",
    "src/handle/comparison.rs",
    "src/handle/mod.rs",
    // `ready` and `wait_until` are defined by the status, and errors take advice from it.
    "src/handle/waiting.rs",
    "src/host/gauges.rs",
    "src/host/status.rs",
    "src/typed/node.rs",
];

/// What crosses a wall, and why a wall there would make the code harder to read.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("internal_entry uses sessions::table", "an uploaded state begins with the table"),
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

#[cfg(feature = "slow-tests")]
#[test]
fn added_import_or_call_is_found() {
    let cases = [
        ("reads/mod.rs", "use super::members::{Members};", "reads uses members::Members"),
        ("reads/mod.rs", "use super::Members;", "reads uses Members"),
        ("log/writer.rs", "use crate::driver::Driver;", "log uses Driver"),
        ("log/mod.rs", "fn f() { super::dispatch::pass(); }", "log uses dispatch::pass"),
        ("log/mod.rs", "fn f() { crate::driver::reads::f(); }", "log uses reads::f"),
        ("log/mod.rs", "impl NodeContext {}", "log extends NodeContext"),
        ("sleep/mod.rs", "fn f(&self) { self.reads.abandon(1); }", "sleep uses reads"),
        ("sleep/mod.rs", "fn f(&self) { self.start_apply(); }", "sleep calls start_apply"),
        ("context.rs", "use super::reads::Reads;", "context uses reads::Reads"),
        ("snapshots/mod.rs", "impl SharedNode {}", "snapshots extends SharedNode"),
        ("shared/mod.rs", "use super::commands::own::OwnCommands;", "shared uses commands::own"),
        (
            "witness/mod.rs",
            "node.core.set_witness_shared(true);",
            "witness stores a value in the core",
        ),
        ("dispatch.rs", "self.machine.queue.permit = Some(permit);", "dispatch assigns machine"),
        ("dispatch.rs", "reads.rounds += 1;", "dispatch assigns reads"),
    ];
    for (file, line, expected) in cases {
        let mut files = driver();
        let path = Path::new("src/driver").join(file);
        let (_, text) = files.iter_mut().find(|(one, _)| *one == path).unwrap();
        text.insert_str(0, &format!("{line}\n"));
        assert_eq!(Vec::from_iter(crossings(&files).difference(&permitted())), [expected]);
    }
}

#[test]
fn no_decision_reads_the_status_or_a_display_name() {
    let files =
        sources(&["src/driver", "src/handle", "src/host", "src/recovery", "src/typed"], ".rs");
    each(files, |path, text| if is_test(path) { Vec::new() } else { uses_of_output(path, text) });
    let reads = "reads the status instead of `NodeState`";
    for (file, line, expected) in [
        ("driver/commands/mod.rs", "node.shared.status().stalled_at.is_some()", reads),
        ("driver/report/mod.rs", "shared.status.with_status(Status::useless_witness)", reads),
        ("host/settle.rs", "let status = watch.changed().await;", reads),
        (
            "host/lost_disks.rs",
            "members.find(|one| one.label() == name)",
            "compares a display name",
        ),
        ("host/lost_disks.rs", "members.all(|one| name != one.label())", "compares a display name"),
    ] {
        assert_eq!(uses_of_output(&Path::new("src").join(file), line), [expected]);
    }
}

#[test]
fn small_features_only_read_the_node() {
    each(sources(READ_ONLY, ".rs"), |_, text| {
        text.lines().filter(|line| line.contains("mut NodeContext")).map(str::to_owned).collect()
    });
}

#[test]
fn only_one_feature_gives_up_the_leadership() {
    each(driver(), |path, text| {
        if path.starts_with("src/driver/leadership") {
            return Vec::new();
        }
        let calls = ["core.hand_over(", "core.handle_transfer("].into_iter();
        calls.filter(|call| text.contains(call)).map(str::to_owned).collect()
    });
}

/// Returns how a file uses what is only meant for display.
fn uses_of_output(path: &Path, text: &str) -> Vec<String> {
    let (product, mut found) = (product_code(text), Vec::new());
    let reads = [".status()", "with_status(", "watch.changed()"];
    if reads.iter().any(|call| product.contains(call))
        && !STATUS_OUTPUTS.contains(&&*with_slashes(path))
    {
        found.push("reads the status instead of `NodeState`".to_owned());
    }
    let words: Vec<&str> = product.split_whitespace().collect();
    let compares = |pair: &[&str]| {
        pair.iter().any(|word| matches!(*word, "==" | "!="))
            && pair.iter().any(|word| word.contains(".label()"))
    };
    if words.windows(2).any(compares) {
        found.push("compares a display name".to_owned());
    }
    found
}

/// Returns a file without its tests, comments and string literals.
fn product_code(text: &str) -> String {
    let product = text.split("\nmod tests {").next().unwrap_or_default();
    product.lines().map(code).collect::<Vec<_>>().join("\n")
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
        let (own, product) =
            (module.get(1).map_or("the event loop", String::as_str), product_code(text));
        let is_other = |name: &str| name != own && walled.contains(name);
        if module.len() == 1 || WIRING.contains(&own) {
            let assigned = assigned_fields(&product).filter(|name| is_other(name));
            found.extend(assigned.map(|name| format!("{own} assigns {name}")));
            continue;
        }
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
        for shared in ["SharedNode", "NodeContext"] {
            if product.contains(&format!("impl {shared} ")) && walled.contains(own) {
                found.insert(format!("{own} extends {shared}"));
            }
        }
        // The inputs of the core are events. A setter would make it a mailbox between features.
        if product.contains("core.set_") {
            found.insert(format!("{own} stores a value in the core"));
        }
        // A method of the driver reaches everything without an import.
        for (name, is_call) in members_of_self(&product).filter(|_| has_word(&product, "Driver")) {
            if is_other(name) && !is_call {
                found.insert(format!("{own} uses {name}"));
            } else if is_call && !product.contains(&format!("fn {name}(")) {
                found.insert(format!("{own} calls {name}"));
            }
        }
    }
    found
}

/// Returns the first name in each assignment to a field, such as `a` in `self.a.b = 1`.
fn assigned_fields(code: &str) -> impl Iterator<Item = &str> {
    let pairs = code.split_whitespace().zip(code.split_whitespace().skip(1));
    let targets = pairs.filter(|(_, sign)| matches!(*sign, "=" | "+=" | "-=" | "|=" | "&="));
    targets.filter_map(|(target, _)| Some(target.trim_start_matches("self.").split_once('.')?.0))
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
