//! Checks that plain Raft imports no feature of the driver, and no feature another one. No decision
//! depends on what is only meant for display.

use std::path::{Path, PathBuf};

use super::{code, each, imported_paths, is_test, module_of, sources, with_slashes};

/// These parts create the features, or pass facts between them.
const WIRING: &[&str] = &[
    "src/driver/features/mod.rs",
    "src/driver/features/task_state.rs",
    "src/driver/features/wiring",
    "src/driver/mod.rs",
    "src/driver/start",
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

#[test]
fn only_the_wiring_imports_a_feature() {
    each(driver(), imported_features);

    for (file, line, expected) in [
        (
            "reads/mod.rs",
            "use crate::driver::features::restore::Restore;",
            &["imports restore"][..],
        ),
        ("features/health/mod.rs", "use super::witness::Witnessing;", &["imports witness"]),
        ("features/health/readiness.rs", "use super::commit_stall::CommitStall;", &[]),
    ] {
        assert_eq!(imported_features(&Path::new("src/driver").join(file), line), expected);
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
fn only_one_component_gives_up_the_leadership() {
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

/// Returns the features that a file imports, apart from its own. All files may use the structs
/// with the state of all features, and the calls and results in `events`.
fn imported_features(path: &Path, text: &str) -> Vec<String> {
    if WIRING.iter().any(|wiring| path.starts_with(wiring)) {
        return Vec::new();
    }

    let module = module_of(path);
    let mut found = Vec::new();
    for import in imported_paths(&module, &product_code(text)) {
        if let [_, parent, feature, ..] = &import[..]
            && parent == "features"
            && !matches!(feature.as_str(), "Features" | "events" | "task_state")
            && !module.starts_with(&import[..3])
        {
            found.push(format!("imports {feature}"));
        }
    }
    found
}
