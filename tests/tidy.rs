//! Checks the project's rules for source code and documentation. Most tests also check that an
//! example of a violation is detected.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

#[path = "tidy/links.rs"]
mod links;
#[path = "tidy/troubleshooting.rs"]
mod troubleshooting;
#[cfg(feature = "slow-tests")]
#[path = "tidy/untested.rs"]
mod untested;
#[path = "tidy/walls.rs"]
mod walls;
#[path = "tidy/workflows.rs"]
mod workflows;

const LINES_PER_FILE: usize = 800;
const COLUMNS: usize = 100;

/// Returns the directory of the repository.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn sources(under: &[&str], ending: &str) -> Vec<(PathBuf, String)> {
    let root = root();
    let mut all = Vec::new();
    let mut open: Vec<PathBuf> = under.iter().map(|name| root.join(name)).collect();
    while let Some(path) = open.pop() {
        if path.ends_with("node_modules") {
            continue;
        }
        if path.is_dir() {
            open.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if with_slashes(&path).ends_with(ending) {
            let text = std::fs::read_to_string(&path).unwrap();
            all.push((path.strip_prefix(root).unwrap().to_owned(), text));
        }
    }
    all.sort();
    assert!(!all.is_empty(), "no files found in {under:?}");
    all
}

/// Returns a path as Unix writes it, on every system.
fn with_slashes(path: &Path) -> String {
    path.to_string_lossy().replace(std::path::MAIN_SEPARATOR, "/")
}

fn rust() -> Vec<(PathBuf, String)> {
    sources(&["cli", "examples", "protoc", "sqlite", "src", "tests", "transports", "xtask"], ".rs")
        .into_iter()
        .filter(|(path, _)| !with_slashes(path).contains("/target/"))
        .collect()
}

/// Returns the code of a line, without comments and string literals.
fn code(line: &str) -> String {
    let mut out = String::new();
    let mut chars = line.chars().peekable();
    let mut quoted = false;
    while let Some(c) = chars.next() {
        match c {
            '\\' if quoted => {
                chars.next();
            }
            '\'' if !quoted && chars.clone().nth(1) == Some('\'') => drop(chars.nth(1)),
            '"' => quoted = !quoted,
            '/' if !quoted && chars.peek() == Some(&'/') => break,
            c if !quoted => out.push(c),
            _ => {}
        }
    }
    out
}

fn has_word(code: &str, word: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    code.match_indices(word).any(|(at, _)| {
        let before = code[..at].chars().next_back().is_some_and(part);
        let after = code[at + word.len()..].chars().next().is_some_and(part);
        !before && !after
    })
}

fn banned_words(text: &str, words: &[&str]) -> Vec<String> {
    let lines = text.lines().take_while(|line| !line.contains("cfg(test)")).enumerate();
    let found = lines.flat_map(|(number, line)| {
        let code = code(line);
        let hits: Vec<_> = words.iter().filter(|word| has_word(&code, word)).collect();
        hits.into_iter().map(move |word| format!("line {}: {word}", number + 1)).collect::<Vec<_>>()
    });
    found.collect()
}

fn fail_with(problems: Vec<String>) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

fn each(files: Vec<(PathBuf, String)>, check: impl Fn(&Path, &str) -> Vec<String>) {
    let problems = files.iter().flat_map(|(path, text)| {
        let found = check(path, text);
        found
            .into_iter()
            .map(|problem| format!("{}: {problem}", path.display()))
            .collect::<Vec<_>>()
    });
    fail_with(problems.collect());
}

/// Split, so that this file does not contain the word.
const SKIPPED: &str = concat!("ign", "ore");

const AMBIENT: &[&str] = &[
    "async",
    "await",
    "Instant",
    "SystemTime",
    "thread",
    "fastrand",
    "rand",
    "HashMap",
    "HashSet",
    "runtime",
    "smol",
    "tokio",
    "async_std",
];

#[test]
fn core_uses_no_clock_runtime_randomness_or_async() {
    each(sources(&["src/core", "src/membership"], ".rs"), |_, text| banned_words(text, AMBIENT));
    assert_eq!(banned_words("fn f() {\n    Instant::now();\n}", AMBIENT), ["line 2: Instant"]);
    assert_eq!(banned_words("// async\nlet a = \"async\";", AMBIENT), [""; 0]);
}

/// The modules of the library. Each uses only modules above it in this list.
const LAYERS: &[&str] = &[
    "common",
    "runtime",
    "witness",
    "tls",
    "storage",
    "error",
    "membership",
    "state",
    "format_0",
    "transport",
    "config",
    "parts",
    "results",
    "backup",
    "core",
    "driver",
    "recovery",
    "handle",
    "typed",
    "host",
    "http",
    "operator",
    "service",
    "fuzzing",
    "guide",
];

/// The file that may use a later layer, and that name: a companion receives a handle of its node.
const UPWARD_IMPORT: (&str, &str) = ("src/state/companion.rs", "crate::Peers");

/// Returns the layer of each name that the root of the crate re-exports.
fn reexports() -> BTreeMap<String, String> {
    let paths = imported_paths(&[], &sources(&["src/lib.rs"], ".rs")[0].1);
    paths.into_iter().map(|path| (path[path.len() - 1].clone(), path[0].clone())).collect()
}

/// Returns the later layers that `module` uses, directly or through a re-export. Tests may import
/// everything.
fn upward_imports(module: &str, text: &str) -> Vec<String> {
    let position = |name: &str| LAYERS.iter().position(|layer| *layer == name);
    let Some(own) = position(module) else { return vec![format!("{module} has no layer")] };
    let product = text.split("\nmod tests {").next().unwrap_or_default();
    // Documentation may link to everything.
    let product: String = product.lines().map(|line| code(line) + " ").collect();
    let paths = product.split("crate::").skip(1).flat_map(|rest| match rest.strip_prefix('{') {
        Some(list) => list.split(';').next().unwrap_or_default().split(',').collect(),
        None => vec![rest],
    });
    let ends_name = |c: char| !c.is_alphanumeric() && c != '_';
    let (names, reexports) =
        (paths.filter_map(|it| it.trim().split(ends_name).next()), reexports());
    let layers = names.map(|name| reexports.get(name).map_or(name, String::as_str));
    let upward = layers.filter(|name| position(name).is_some_and(|layer| layer > own));
    upward.map(|name| format!("{module} uses {name}")).collect()
}

#[test]
fn modules_import_only_lower_layers() {
    each(sources(&["src"], ".rs"), |path, text| {
        let module = path.iter().nth(1).unwrap().to_string_lossy();
        match module.trim_end_matches(".rs") {
            module if is_test(path) || module == "lib" => Vec::new(),
            module if path == Path::new(UPWARD_IMPORT.0) => {
                upward_imports(module, &text.replace(UPWARD_IMPORT.1, ""))
            }
            module => upward_imports(module, text),
        }
    });
    assert_eq!(upward_imports("core", "use crate::driver::Ask;"), ["core uses driver"]);
    assert_eq!(upward_imports("driver", "use crate::{Parts, Raft};"), ["driver uses handle"]);
    assert_eq!(upward_imports("driver", "use crate::core::Node;"), [""; 0]);
}

/// Returns what a file imports from this crate, as absolute paths. `module` is its own path.
/// Tests in the file may import everything.
fn imported_paths(module: &[String], text: &str) -> Vec<Vec<String>> {
    let product = text.split("\nmod tests {").next().unwrap_or_default();
    let (mut statements, mut open) = (Vec::new(), String::new());
    for line in product.lines() {
        let begins = line.starts_with("use ") || line.starts_with("pub") && line.contains(" use ");
        if begins || !open.is_empty() {
            open.push_str(line.trim());
            if open.ends_with(';') {
                statements.push(std::mem::take(&mut open));
            }
        }
    }
    let paths = statements.iter().flat_map(|statement| {
        let path = statement.split_once("use ").unwrap().1.trim_end_matches([';', '}']);
        let (prefix, names) = path.split_once('{').unwrap_or((path, ""));
        names.split(',').map(|name| format!("{prefix}{}", name.trim())).collect::<Vec<_>>()
    });
    let resolved = paths.filter_map(|path| {
        let mut parts = path.split(" as ").next()?.split("::").filter(|part| !part.is_empty());
        let mut at = match parts.next()? {
            "crate" => Vec::new(),
            "self" => module.to_vec(),
            "super" => module[..module.len() - 1].to_vec(),
            _ => return None,
        };
        for part in parts {
            match part {
                "self" => {}
                "super" => drop(at.pop()),
                name => at.push(name.to_owned()),
            }
        }
        Some(at)
    });
    resolved.collect()
}

/// Returns the path of the module in a file of `src`.
fn module_of(path: &Path) -> Vec<String> {
    let path = path.with_extension("");
    let parts = path.iter().skip(1).map(|part| part.to_string_lossy().into_owned());
    parts.filter(|part| part != "mod").collect()
}

fn is_test(path: &Path) -> bool {
    path.iter().any(|part| part == "tests" || part == "tests.rs")
}

/// Returns the files that import each other in a circle, and those that depend on one.
fn circle(files: &[(PathBuf, String)]) -> Vec<String> {
    let modules: Vec<Vec<String>> = files.iter().map(|(path, _)| module_of(path)).collect();
    let file_of = |path: &[String]| {
        let mut prefixes = (0..=path.len()).rev().map(|len| &path[..len]);
        prefixes.find_map(|prefix| modules.iter().position(|module| module == prefix))
    };
    let mut rest = BTreeMap::new();
    for (at, (_, text)) in files.iter().enumerate() {
        let imports = imported_paths(&modules[at], text);
        let imports = imports.iter().filter_map(|path| file_of(path)).filter(|other| *other != at);
        rest.insert(at, imports.collect::<BTreeSet<usize>>());
    }
    loop {
        let is_free = |imports: &BTreeSet<usize>| !imports.iter().any(|at| rest.contains_key(at));
        let free = rest.iter().find(|(_, imports)| is_free(imports)).map(|(at, _)| *at);
        let Some(free) = free else { break };
        rest.remove(&free);
    }
    rest.keys().map(|at| with_slashes(&files[*at].0)).collect()
}

#[test]
fn imports_in_the_driver_the_commands_the_stores_and_sqlite_have_no_circle() {
    let directories =
        ["src/driver", "src/handle/commands", "src/storage/file", "src/storage/shared"];
    let files = sources(&directories, ".rs").into_iter();
    fail_with(circle(&files.filter(|(path, _)| !is_test(path)).collect::<Vec<_>>()));
    // The root only re-exports.
    let files =
        sources(&["sqlite/src"], ".rs").into_iter().filter(|(it, _)| !it.ends_with("lib.rs"));
    let files = files.map(|(path, text)| (path.strip_prefix("sqlite").unwrap().to_owned(), text));
    fail_with(circle(&files.collect::<Vec<_>>()));
    let file = |path: &str, text: &str| (PathBuf::from(path), text.to_owned());
    let a = file("src/a.rs", "pub(crate) use super::b::{\n    C, D,\n};");
    let b = file("src/b/mod.rs", "use crate::a::A;");
    assert_eq!(circle(&[a.clone(), b]), ["src/a.rs", "src/b/mod.rs"]);
    assert_eq!(circle(&[a, file("src/b/mod.rs", "use crate::c::C;")]), [""; 0]);
}

fn names_the_engine(text: &str) -> Vec<String> {
    let lines = text.lines().enumerate();
    let engine = |line: &str| {
        let code = code(line);
        let path = code.match_indices("raft::").any(|(at, _)| {
            let before = code[..at].chars().next_back();
            !before.is_some_and(|c| c == ':' || c == '_' || c.is_alphanumeric())
        });
        path || ["eraftpb", "protobuf", "slog"].iter().any(|name| has_word(&code, name))
    };
    lines
        .filter(|(_, line)| engine(line))
        .map(|(n, line)| format!("line {}: {line}", n + 1))
        .collect()
}

#[test]
fn only_one_folder_uses_the_engine() {
    each(sources(&["src", "transports", "examples"], ".rs"), |path, text| {
        if path.starts_with("src/core/engine") { Vec::new() } else { names_the_engine(text) }
    });
    assert_eq!(names_the_engine("use raft::RawNode;").len(), 1);
    assert_eq!(names_the_engine("use crate::raft::Raft;").len(), 0);
}

#[test]
fn files_and_lines_are_short() {
    each(rust(), |_, text| {
        let mut problems = Vec::new();
        let lines = text.lines().count();
        if lines > LINES_PER_FILE {
            problems.push(format!("{lines} lines"));
        }
        let wide = text.lines().enumerate().filter(|(_, line)| line.chars().count() > COLUMNS);
        problems.extend(wide.map(|(number, _)| format!("line {} is too long", number + 1)));
        problems
    });
}

#[test]
fn no_unfinished_code_or_skipped_examples() {
    let marks = [concat!("to", "do!("), concat!("unim", "plemented!("), concat!("#[ig", "nore")];
    each(rust(), |path, text| {
        // `carrier_tests!` marks the tests that do not apply to a user's transport.
        let is_kit = path == Path::new("tests/tools/conformance/src/lib.rs");
        let marks = if is_kit { &marks[..2] } else { &marks[..] };
        let found = marks.iter().filter(|mark| text.contains(**mark));
        let mut problems: Vec<String> = found.map(|mark| format!("contains {mark}")).collect();
        let skipped = text.lines().filter(|line| line.contains("```") && has_word(line, SKIPPED));
        problems.extend(skipped.map(|line| format!("has a skipped example: {line}")));
        problems
    });
}

/// Blocks with the language `rs` are no doctests, because they need crates that the first command
/// of the README must not compile. An example that is tested must contain each of them.
#[test]
fn code_that_is_no_doctest_comes_from_an_example() {
    let examples = rust().into_iter().filter(|(path, _)| path.starts_with("examples"));
    let examples: Vec<String> = examples.map(|(_, text)| text).collect();
    each(sources(&["docs"], ".md"), |_, text| {
        let blocks = text.split("```rs\n").skip(1).filter_map(|rest| rest.split("```").next());
        let missing = blocks.filter(|code| !examples.iter().any(|example| example.contains(code)));
        missing.map(|code| format!("no example contains {:?}", code.lines().next())).collect()
    });
}

#[test]
fn every_feature_is_documented() {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let features = manifest.split("[features]").nth(1).unwrap().split("\n[").next().unwrap();
    let names = features.lines().filter_map(|line| line.split_once(" = ").map(|(name, _)| name));
    let (_, docs) = &sources(&["src/lib.rs"], ".rs")[0];
    let missing =
        names.filter(|name| *name != "default" && !docs.contains(&format!("//! - `{name}`")));
    fail_with(missing.map(str::to_owned).collect());
}

/// The separate workspaces are built with `--locked`, or only late in the release check.
#[test]
fn lock_files_have_the_current_version_of_the_library() {
    let manifest = include_str!("../Cargo.toml");
    let version = manifest.lines().find(|line| line.starts_with("version = ")).unwrap();
    let package = format!("name = \"kontiki\"\n{version}\n");
    each(sources(&["examples", "tests/tools"], "/Cargo.lock"), |path, text| {
        let is_current = text.contains(&package) || with_slashes(path).contains("/target/");
        if is_current { Vec::new() } else { vec!["run `cargo update --workspace`".to_owned()] }
    });
}

/// Returns the paths in backquotes that do not exist.
fn missing_paths(text: &str, exists: impl Fn(&str) -> bool) -> Vec<String> {
    let quoted = text.split('`').skip(1).step_by(2);
    let roots = ["src/", "docs/", "tests/", "examples/", "transports/", "tests/tools/", "xtask/"];
    let is_path = |word: &str| word.ends_with(".rs") || roots.iter().any(|at| word.starts_with(at));
    let paths = quoted.filter(|word| is_path(word));
    paths.filter(|path| !path.contains(' ') && !exists(path)).map(str::to_owned).collect()
}

#[test]
fn paths_in_docs_and_comments_exist() {
    let root = root();
    let exists_in = |folder: &Path, path: &str| root.join(folder).join(path).exists();
    let exists = |path: &str| exists_in(Path::new(""), path);
    // The tutorial and its sequels name the files of the reader's project.
    let tutorial = ["runtimes_and_http.md", "transports.md", "tutorial.md"];
    let project = ["examples/tutorial", "examples/tutorial/src"].map(Path::new);
    let is_in_project = |path: &str| project.iter().any(|folder| exists_in(folder, path));
    each(sources(&["docs", "README.md", "tests/tools/README.md"], ".md"), |page, text| {
        let is_tutorial = tutorial.iter().any(|name| page.ends_with(name));
        missing_paths(text, |path| exists(path) || (is_tutorial && is_in_project(path)))
    });
    each(sources(&["src"], ".rs"), |path, text| {
        let comments = text.lines().filter(|line| line.trim_start().starts_with("//"));
        // A path may begin in each folder around the file.
        let is_near = |name: &str| path.ancestors().any(|folder| exists_in(folder, name));
        missing_paths(&comments.collect::<Vec<_>>().join("\n"), is_near)
    });
    assert_eq!(missing_paths("see `src/nowhere.rs` and `src/lib.rs`", exists), ["src/nowhere.rs"]);
}

/// Returns the numbers of the pitfalls that doc comments or comments of a script name.
fn named_pitfalls(text: &str) -> BTreeSet<usize> {
    let docs =
        text.lines().filter(|line| line.trim_start().starts_with("///") || line.starts_with("# "));
    let words = docs.flat_map(|line| line.split(|c: char| !c.is_alphanumeric()));
    words.filter_map(|word| word.strip_prefix('P')?.parse().ok()).collect()
}

/// Returns the errors in the tables of pitfalls. Each pitfall has one row, and a test names it,
/// unless a third column contains the reason why there is no test.
fn bad_pitfalls(page: &str, tested: &BTreeSet<usize>) -> Vec<String> {
    let (mut problems, mut listed) = (Vec::new(), BTreeSet::new());
    for row in page.lines().filter_map(|line| line.strip_prefix("| P")) {
        let cells: Vec<&str> = row.split(" |").filter(|cell| !cell.is_empty()).collect();
        let number: usize = cells[0].parse().unwrap_or_default();
        if !listed.insert(number) {
            problems.push(format!("P{number} has two rows"));
        }
        let has_reason = cells.len() > 2;
        if has_reason == tested.contains(&number) {
            problems.push(format!("P{number} needs a test, or a reason for having none"));
        }
    }
    problems.extend(tested.difference(&listed).map(|number| format!("P{number} has no row")));
    problems
}

#[test]
fn each_pitfall_has_a_test_or_a_reason() {
    let mut code = sources(&["cli", "sqlite", "src", "tests", "transports"], ".rs");
    code.extend(sources(&["src/core/tests"], ".txt"));
    let tested: BTreeSet<usize> = code.iter().flat_map(|(_, text)| named_pitfalls(text)).collect();
    each(sources(&["tests"], "tests/pitfalls.md"), |_, text| bad_pitfalls(text, &tested));
    let named = named_pitfalls("/// P2, P3: a reason.\n#[test]\nfn good() {}\n// P1\n");
    assert_eq!(named, BTreeSet::from([2, 3]));
    let page = "| P1 | x |\n| P2 | x |\n| P2 | x | y |\n";
    let expected = [
        "P1 needs a test, or a reason for having none",
        "P2 has two rows",
        "P2 needs a test, or a reason for having none",
        "P3 has no row",
    ];
    assert_eq!(bad_pitfalls(page, &named), expected);
}

#[test]
fn repository_contains_no_machine_paths() {
    let machine_paths = [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/tmp", "/kw")];
    let mut files = rust();
    files.extend(links::pages());
    files.extend(sources(&["Cargo.toml", "deny.toml", "clippy.toml"], ".toml"));
    each(files, |_, text| {
        let found = machine_paths.iter().filter(|path| text.contains(**path));
        found.map(|path| format!("contains {path}")).collect()
    });
}
