//! Runs the first program of the README in a project of its own, with kontiki from each source.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::project::{self, read, target};
use crate::protoc;
use crate::steps::output;

/// Uses the archives that `cargo package` has written, as if they were in the registry.
pub(crate) fn with_packages(packages: &[Value]) -> Result<(), String> {
    let folder = target()?.join("published");
    // Remove the files of an earlier run.
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
    let mut patches = "\n[patch.crates-io]\n".to_owned();
    for package in packages {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        let unpacked = format!("{}-{}", field("name"), field("version"));
        let archive = target()?.join(format!("package/{unpacked}.crate"));
        // With the current time: cargo does not compile files that are older than its last build.
        output(Command::new("tar").arg("-xmzf").arg(archive).arg("-C").arg(&folder))?;
        patches += &format!("{} = {{ path = \"../{unpacked}\" }}\n", field("name"));
    }
    run(&folder, &(dependencies(Some("version = \"0.1\""))? + &patches))
}

/// Uses a clone of the last commit: by its path, as the README does, and as a `git` dependency.
pub(crate) fn with_clone() -> Result<(), String> {
    let folder = target()?.join("cloned");
    let _ = fs::remove_dir_all(&folder);
    let clone = folder.join("kontiki");
    output(Command::new("git").args(["clone", "--quiet", "."]).arg(&clone))?;
    run(&folder, &dependencies(None)?)?;
    run(&folder, &dependencies(Some(&format!("git = 'file://{}'", clone.display())))?)
}

fn run(folder: &Path, dependencies: &str) -> Result<(), String> {
    let project = folder.join("project");
    project::create(&project, dependencies, &first_program(&read(Path::new("README.md"))?)?)?;
    let printed = output(project::cargo(&project, "run --quiet")?.env("PROTOC", protoc::tool()?))?;
    if printed == "dark mode: true\n" {
        return Ok(());
    }
    Err(format!("the first program of the README printed {printed:?}"))
}

/// Returns the dependencies that the README lists. `source` replaces their paths.
fn dependencies(source: Option<&str>) -> Result<String, String> {
    let readme = read(Path::new("README.md"))?;
    let replace = |line: &str| {
        let (before, rest) = line.split_once("path = \"")?;
        Some(format!("{before}{}{}", source?, rest.split_once('"')?.1))
    };
    let lines = code_block(&readme, "toml")?.split_inclusive('\n');
    Ok(lines.map(|line| replace(line).unwrap_or_else(|| line.to_owned())).collect())
}

/// Returns the first program of the README with another function `main`, which starts all servers
/// and ends by itself.
fn first_program(readme: &str) -> Result<String, String> {
    let program = code_block(readme, "rust,no_run")?;
    let (before, after) = program
        .split_once("#[tokio::main]\nasync fn main()")
        .ok_or("the first program of the README has no function `main`")?;
    Ok(format!("{before}#[allow(dead_code)]\nasync fn one_server(){after}{MAIN}"))
}

/// Returns the first code block in a language.
fn code_block<'a>(page: &'a str, language: &str) -> Result<&'a str, String> {
    let rest = page.split_once(&format!("```{language}\n")).map(|(_, rest)| rest);
    let block = rest.and_then(|rest| rest.split_once("```")).map(|(block, _)| block);
    block.ok_or_else(|| format!("the README has no code block in {language}"))
}

/// Starts three servers in one process. The system selects their ports.
const MAIN: &str = r#"
#[tokio::main]
async fn main() -> Result<(), kontiki::Error> {
    use kontiki::transport::Bind as _;

    let runtime = std::sync::Arc::new(Tokio::current());
    let mut transports = Vec::new();
    for _ in 0..3 {
        let tcp = Box::new(Tcp::listen("127.0.0.1:0"));
        transports.push(tcp.bind(runtime.clone(), runtime.clone()).await?);
    }
    let servers: Vec<String> = transports.iter().map(|bound| bound.address.clone()).collect();
    let mut nodes = Vec::new();
    for (number, transport) in transports.into_iter().enumerate() {
        let node = Node::builder(Tokio::current(), Flags::default())
            .data_dir(format!("data/{number}"))
            .transport(transport)
            .cluster(&servers)
            .start()
            .await?;
        nodes.push(node);
    }
    for node in &nodes {
        node.ready(Duration::from_secs(60)).await?;
    }
    nodes[0].propose(&("dark-mode".to_owned(), true)).await?;
    let dark = nodes[1].read(|flags| flags.0["dark-mode"]).await?;
    println!("dark mode: {dark}");
    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}
"#;
