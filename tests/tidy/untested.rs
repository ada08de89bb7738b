//! Finds public functions and CLI options that no test mentions.
//!
//! The rules compare names. They cannot tell apart two methods with the same name, and do not know
//! whether a test checks the effect.

use std::collections::BTreeSet;

use crate::{each, is_test, rust, sources, with_slashes};

#[test]
fn tests_call_every_public_function() {
    let files = rust();
    let mut called = BTreeSet::new();
    for (path, text) in &files {
        let tests = if is_test(path) { text } else { split_off_tests(text).1 };
        called.extend(called_names(tests));
    }
    called.extend(TESTED_THROUGH_CALLERS);

    each(sources(&["sqlite/src", "src", "transports"], ".rs"), |path, text| {
        if is_test(path) || HIDDEN_MODULES.contains(&with_slashes(path).as_str()) {
            return Vec::new();
        }
        let untested = public_functions(text).into_iter().filter(|name| !called.contains(name));
        untested.map(|name| format!("no test calls `{name}`")).collect()
    });

    let example = "#[doc(hidden)]\npub fn a() {}\npub async fn b<T>() {}\npub(crate) fn c() {}";
    assert_eq!(public_functions(example), ["b"]);
    assert_eq!(called_names("// a()\nlet b = c.d(E::f);"), ["d", "f"]);
}

#[test]
fn tests_pass_every_cli_option() {
    let tests = sources(&["cli/tests"], ".rs");
    let words = tests.iter().flat_map(|(_, text)| text.split(|c| ends_name(c) && c != '-'));
    let options = words.filter(|word| word.starts_with('-'));
    let passed: BTreeSet<&str> = options.map(|word| word.trim_start_matches('-')).collect();

    each(sources(&["cli/src"], ".rs"), |_, text| {
        let untested = cli_options(text).into_iter().filter(|name| !passed.contains(&**name));
        untested.map(|name| format!("no test in cli/tests passes --{name}")).collect()
    });

    let example = "#[arg(long)]\npub(crate) a_b: u8,\nc: u8,\n#[arg(long = \"d\")]\ne: u8,";
    assert_eq!(cli_options(example), ["a-b", "d"]);
}

/// Returns the code of a file before its unit tests, and these tests.
fn split_off_tests(text: &str) -> (&str, &str) {
    text.split_once("\nmod tests {").unwrap_or((text, ""))
}

/// Returns the names of the public functions that the documentation shows.
fn public_functions(text: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let mut is_hidden = false;
    for line in split_off_tests(text).0.lines().map(str::trim) {
        let prefixes = ["pub fn ", "pub async fn ", "pub const fn "];
        if let Some(rest) = prefixes.iter().find_map(|prefix| line.strip_prefix(prefix))
            && !is_hidden
        {
            names.extend(rest.split(ends_name).next());
        }
        is_hidden = line == "#[doc(hidden)]" || (is_hidden && line.starts_with("#["));
    }
    names
}

/// Returns the names that precede arguments or are part of a path.
fn called_names(text: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for line in text.lines().filter(|line| !line.trim_start().starts_with("//")) {
        for (at, _) in line.match_indices('(').chain(line.match_indices("::<")) {
            names.extend(line[..at].rsplit(ends_name).next());
        }
        for rest in line.split("::").skip(1) {
            names.extend(rest.split(ends_name).next());
        }
    }
    names
}

/// Returns the long options that a file declares with clap.
fn cli_options(text: &str) -> Vec<String> {
    let name = |rest: &str| {
        if let Some(explicit) = rest.strip_prefix(" = \"") {
            return explicit.split('"').next().map(str::to_owned);
        }
        let field = rest.lines().skip(1).find(|line| line.ends_with(','))?;
        let name = field.split(':').next()?.rsplit(' ').next()?;
        Some(name.replace('_', "-"))
    };
    text.split("#[arg(long").skip(1).filter_map(name).collect()
}

fn ends_name(c: char) -> bool {
    !c.is_alphanumeric() && c != '_'
}

/// Files whose items are not part of the API.
const HIDDEN_MODULES: &[&str] = &["src/common/limits.rs", "src/fuzzing.rs"];

/// Functions that tests reach only through other code.
const TESTED_THROUGH_CALLERS: &[&str] = &[
    // The CLI.
    "ensure_majority_lost",
    "needs_witness",
    "set_identity",
    "set_server_name",
    "trusting",
    "trusting_file",
    // The operator API.
    "autopilot_index",
    // `kontiki-sqlite`.
    "backup_state",
    "delay_first_commands",
    "set_migration_error",
    "set_restore_notice",
    // The transports and `ServerOptions`.
    "frame_head",
    "invalid_option",
    "message_stream",
    "witness_with",
];
