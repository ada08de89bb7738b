//! Compiles the examples and the guide of each release with the current libraries.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{RELEASES, libraries_of_programs, sources};
use crate::project::{self, read, write};
use crate::steps::run;

/// Extracts the programs from git's history, and runs `cargo check` on them.
pub(crate) fn check() -> Result<(), String> {
    let project = project::target()?.join("released/programs");
    let mut manifest = dependencies(&libraries_of_programs()?);
    let mut guides = Vec::new();
    for release in RELEASES {
        let sources = sources(release)?;
        let guide = project.join(format!("guide-{release}.rs"));
        let (examples, blocks) = (examples(&sources)?, guide_blocks(&sources)?);
        if examples.is_empty() || blocks.is_empty() {
            return Err(format!("found no examples or no guide in {}", sources.display()));
        }
        println!(
            "   {release}: {} examples, {} programs of the guide",
            examples.len(),
            blocks.len()
        );
        for (number, path) in examples.iter().chain([&guide]).enumerate() {
            let (name, path) = (format!("program-{release}-{number}"), path.display());
            let _ = write!(manifest, "\n[[bin]]\nname = '{name}'\npath = '{path}'\n");
        }
        guides.push((guide, blocks.concat() + "fn main() {}\n"));
    }
    project::create(&project, &(manifest + &patch()? + SETTINGS), "fn main() {}\n")?;
    guides.iter().try_for_each(|(path, text)| write(path, text))?;
    run(&mut project::cargo(&project, "check --quiet --keep-going --bins --all-features")?)?;

    for release in RELEASES {
        check_fjall(release)?;
    }
    Ok(())
}

/// Checks the example on fjall, if the release has one. It needs a project of its own, because the
/// lock file of the workspace does not contain fjall.
fn check_fjall(release: &str) -> Result<(), String> {
    let example = sources(release)?.join("examples/fjall");
    if !example.is_dir() {
        return Ok(());
    }

    // Let the manifest of the release point to the current libraries.
    let root = std::env::current_dir().map_err(|error| error.to_string())?;
    let root = root.to_string_lossy().replace('\\', "/");
    let mut manifest = read(&example.join("Cargo.toml"))?.replace("../..", &root);
    let main = example.join("src/main.rs");
    let _ = write!(manifest, "\n[[bin]]\nname = 'fjall-{release}'\npath = '{}'\n", main.display());

    let project = project::target()?.join("released").join(release).join("fjall");
    write(&project.join("Cargo.toml"), &manifest)?;
    write(&project.join("Cargo.lock"), &read(Path::new("examples/fjall/Cargo.lock"))?)?;
    // With all targets, the dependencies have the same features as in `cargo xtask fjall`.
    run(&mut project::cargo(&project, "check --quiet --all-targets")?)
}

/// Formats dependencies in the output of `cargo metadata` as lines of a manifest.
pub(super) fn dependencies(libraries: &[Value]) -> String {
    libraries.iter().map(dependency).collect()
}

/// Returns the section of a manifest with which a build needs no `protoc`.
pub(super) fn patch() -> Result<String, String> {
    let patch = std::path::absolute("protoc/protobuf-build").map_err(|error| error.to_string())?;
    Ok(format!("\n[patch.crates-io]\nprotobuf-build.path = '{}'\n", patch.display()))
}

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

/// Returns a module for each block of Rust code in the README and in the guide.
fn guide_blocks(sources: &Path) -> Result<Vec<String>, String> {
    let mut pages = vec![sources.join("README.md")];
    for directory in ["docs/guide", "docs/guide/tasks"].map(|name| sources.join(name)) {
        if directory.is_dir() {
            pages.extend(list(&directory)?.into_iter().filter(|page| has_extension(page, "md")));
        }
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

fn list(directory: &Path) -> Result<Vec<PathBuf>, String> {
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
# Old names are deprecated, and keep working.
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
