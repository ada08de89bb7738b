//! Compiles the examples and the guide of the last release with the current libraries.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{LAST_RELEASE, libraries_of_programs, sources, upgrade_steps};
use crate::first_program;
use crate::project::{self, read, write};
use crate::steps::run;

/// Extracts the programs from git's history. Runs that of the README unchanged, and compiles the
/// others after the upgrade steps of the changelog.
pub(crate) fn check() -> Result<(), String> {
    let sources = sources(LAST_RELEASE)?;
    first_program::of_release(&read(&sources.join("README.md"))?)?;

    upgrade_steps::apply(&sources)?;
    check_examples_and_guide(&sources)?;
    check_fjall(&sources.join("examples/fjall"))
}

fn check_examples_and_guide(sources: &Path) -> Result<(), String> {
    let examples = examples(sources)?;
    let blocks = guide_blocks(sources)?;
    if examples.is_empty() || blocks.is_empty() {
        return Err(format!("found no examples or no guide in {}", sources.display()));
    }
    println!("   {} examples, {} programs of the guide", examples.len(), blocks.len());

    let project = project::target()?.join("released/programs");
    let guide = project.join("guide.rs");
    let mut manifest: String = libraries_of_programs()?.iter().map(dependency).collect();
    let common = sources.join("examples/common/lib.rs");
    let _ = write!(manifest, "\n[lib]\nname = 'kontiki_examples'\npath = '{}'\n", common.display());
    for (number, path) in examples.iter().chain([&guide]).enumerate() {
        let path = path.display();
        let _ = write!(manifest, "\n[[bin]]\nname = 'program-{number}'\npath = '{path}'\n");
    }

    project::create(&project, &(manifest + &patch()? + SETTINGS), "fn main() {}\n")?;
    write(&guide, &(blocks.concat() + "fn main() {}\n"))?;
    run(&mut project::cargo(&project, "check --quiet --keep-going --bins --all-features")?)
}

/// Checks the example on fjall. It needs a project of its own, because the lock file of the
/// workspace does not contain fjall.
fn check_fjall(example: &Path) -> Result<(), String> {
    // Let the manifest of the release point to the current libraries.
    let root = std::env::current_dir().map_err(|error| error.to_string())?;
    let root = root.to_string_lossy().replace('\\', "/");
    let mut manifest = read(&example.join("Cargo.toml"))?.replace("../..", &root);
    let main = example.join("src/main.rs");
    let _ = write!(manifest, "\n[[bin]]\nname = 'released-fjall'\npath = '{}'\n", main.display());

    let project = project::target()?.join("released/fjall");
    write(&project.join("Cargo.toml"), &manifest)?;
    write(&project.join("Cargo.lock"), &read(Path::new("examples/fjall/Cargo.lock"))?)?;
    // With all targets, the dependencies have the same features as in `cargo xtask fjall`.
    run(&mut project::cargo(&project, "check --quiet --all-targets")?)
}

/// Returns the section of a manifest with which a build needs no `protoc`.
fn patch() -> Result<String, String> {
    let patch = std::path::absolute("protoc/protobuf-build").map_err(|error| error.to_string())?;
    Ok(format!("\n[patch.crates-io]\nprotobuf-build.path = '{}'\n", patch.display()))
}

/// Formats a dependency in the output of `cargo metadata` as a line of a manifest.
fn dependency(library: &Value) -> String {
    let source = match &library["path"] {
        Value::Null => format!("version = {}", library["req"]),
        path => format!("path = {path}"),
    };
    let (features, default) = (&library["features"], &library["uses_default_features"]);
    let name = &library["name"];
    format!("{name} = {{ {source}, features = {features}, default-features = {default} }}\n")
}

/// Returns the root files of the examples that are no workspaces of their own. Those for other web
/// frameworks and for S3 are not checked at all, because they have hundreds of other dependencies.
fn examples(sources: &Path) -> Result<Vec<PathBuf>, String> {
    let entries = list(&sources.join("examples"))?.into_iter();
    let entries = entries.filter(|entry| !entry.join("Cargo.lock").exists());
    let roots = entries.flat_map(|entry| [entry.join("main.rs"), entry.join("src/main.rs"), entry]);
    Ok(roots.filter(|root| root.is_file() && has_extension(root, "rs")).collect())
}

/// Returns a module for each block of Rust code in the guide.
fn guide_blocks(sources: &Path) -> Result<Vec<String>, String> {
    let mut pages = Vec::new();
    for directory in ["docs/guide", "docs/guide/tasks"].map(|name| sources.join(name)) {
        pages.extend(list(&directory)?.into_iter().filter(|page| has_extension(page, "md")));
    }
    let mut modules = Vec::new();
    for page in pages {
        let name = page.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
        for block in rust_blocks(&read(&page)?) {
            modules.push(module(&format!("{}_{}", name.replace('-', "_"), modules.len()), &block));
        }
    }
    Ok(modules)
}

/// Returns the code blocks that rustdoc compiles, including their hidden lines.
fn rust_blocks(page: &str) -> Vec<String> {
    let (mut blocks, mut lines) = (Vec::new(), page.lines());
    while let Some(line) = lines.next() {
        let Some(language) = line.trim_start().strip_prefix("```") else { continue };
        let code = lines.by_ref().map(str::trim_start).take_while(|line| *line != "```");
        let shown = |line: &str| match line {
            "#" => "\n".to_owned(),
            _ => format!("{}\n", line.strip_prefix("# ").unwrap_or(line)),
        };
        let code: String = code.map(shown).collect();
        if ["", "no_run", "rust", "rust,no_run"].contains(&language) {
            blocks.push(code);
        }
    }
    blocks
}

/// Wraps a block in a module. Like rustdoc, it adds `main` if the block has none.
fn module(name: &str, block: &str) -> String {
    // Some programs of the released guides use Unix sockets or signals without a condition.
    let condition = if block.contains("::unix") { "#[cfg(unix)]\n" } else { "" };
    let content = if block.contains("fn main(") {
        block.to_owned()
    } else if block.trim_end().ends_with("(())") {
        format!("fn main() -> Result<(), impl std::fmt::Debug> {{\n{block}}}\n")
    } else {
        format!("fn main() {{\n{block}}}\n")
    };
    format!("{condition}mod {name} {{\n{content}}}\n")
}

pub(super) fn list(directory: &Path) -> Result<Vec<PathBuf>, String> {
    let listed = fs::read_dir(directory).and_then(|entries| {
        entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<PathBuf>, _>>()
    });
    let mut paths = listed.map_err(|error| format!("{}: {error}", directory.display()))?;
    paths.sort();
    Ok(paths)
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|present| present == extension)
}

/// The end of the manifest.
const SETTINGS: &str = "
[features]
# Selects code in the example `three_nodes`.
encryption = []
# Selects code in the example `kv`.
grpc = []

[lints.rust]
# The blocks of the guide declare much that they do not use.
warnings = 'allow'
";

#[cfg(test)]
mod tests {
    use super::{module, rust_blocks};

    #[test]
    fn only_rust_blocks_are_extracted_with_their_hidden_lines() {
        let page = "```sh\nls\n```\ntext\n  ```rust,no_run\n  # use a;\n  #\n  #[b]\n  ```\n";
        assert_eq!(rust_blocks(page), ["use a;\n\n#[b]\n"]);
    }

    #[test]
    fn statements_get_a_function() {
        assert_eq!(module("a", "f();\n"), "mod a {\nfn main() {\nf();\n}\n}\n");
        assert_eq!(module("a", "fn main() {}\n"), "mod a {\nfn main() {}\n}\n");
        assert!(module("a", "f()?;\nOk::<(), E>(())\n").contains("fn main() -> Result<"));
    }
}
