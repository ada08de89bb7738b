//! Runs the first program of the README in a project of its own, with kontiki from each source.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::ports::reserve_address;
use crate::project::{self, read, target};
use crate::steps::output;

/// Uses the archives that `cargo package` has written, as if they were in the registry.
pub(crate) fn with_packages(packages: &[Value]) -> Result<(), String> {
    let folder = target()?.join("published");
    // Remove the files of an earlier run.
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
    // No registry has the replacement of `protobuf-build`.
    let patch = std::path::absolute("protoc/protobuf-build").map_err(|error| error.to_string())?;
    let mut patches = format!("{PATCH}\nprotobuf-build = {{ path = '{}' }}\n", patch.display());
    for package in packages {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        let unpacked = format!("{}-{}", field("name"), field("version"));
        let archive = target()?.join(format!("package/{unpacked}.crate"));
        // With the current time: cargo does not compile files that are older than its last build.
        output(Command::new("tar").arg("-xmzf").arg(archive).arg("-C").arg(&folder))?;
        patches += &format!("{} = {{ path = \"../{unpacked}\" }}\n", field("name"));
    }
    let readme = read(Path::new("README.md"))?;
    let version = packages[0]["version"].as_str().unwrap_or_default();
    let dependencies = dependencies(&readme, Some(&format!("version = \"{version}\"")))?;
    let (dependencies, _) = dependencies.split_once(PATCH).ok_or("the README has no patch")?;
    run(&folder, &readme, &format!("{dependencies}{patches}"))
}

/// Uses a clone of the last commit: by its path, as the README does, and as a `git` dependency.
pub(crate) fn with_clone() -> Result<(), String> {
    let folder = target()?.join("cloned");
    let _ = fs::remove_dir_all(&folder);
    let clone = folder.join("kontiki");
    output(Command::new("git").args(["clone", "--quiet", "."]).arg(&clone))?;

    let readme = read(Path::new("README.md"))?;
    run(&folder, &readme, &dependencies(&readme, None)?)?;
    let git = format!("git = 'file://{}'", clone.display());
    run(&folder, &readme, &dependencies(&readme, Some(&git))?)
}

/// Uses the unchanged program and manifest in the README of a release, with the current sources.
pub(crate) fn of_release(readme: &str) -> Result<(), String> {
    let root = std::env::current_dir().map_err(|error| error.to_string())?;
    let root = root.to_string_lossy().replace('\\', "/");
    let dependencies = dependencies(readme, None)?.replace("../kontiki", &root);
    run(&target()?.join("released/readme"), readme, &dependencies)
}

/// Builds the program without `protoc`, and checks the output that the README promises.
fn run(folder: &Path, readme: &str, dependencies: &str) -> Result<(), String> {
    let project = folder.join("project");
    project::create(&project, dependencies, code_block(readme, "rust,no_run")?)?;
    output(project::cargo(&project, "build --quiet")?.env("PROTOC", "/nonexistent"))?;
    let addresses = [reserve_address()?, reserve_address()?, reserve_address()?];
    for expected in ["starts: 3", "starts: 6"] {
        let servers = (0..3).map(|number| Server::start(&project, number, &addresses));
        let mut servers = servers.collect::<Result<Vec<_>, _>>()?;
        let lines = servers.iter_mut().map(Server::count).collect::<Result<Vec<_>, _>>()?;
        if lines.iter().any(String::is_empty)
            || lines.iter().max().is_none_or(|max| max != expected)
        {
            return Err(format!("the README's program printed {lines:?}, not {expected:?}"));
        }
    }
    Ok(())
}

/// A process of the program, which is killed when this value is dropped.
struct Server(Child);

impl Server {
    fn start(project: &Path, number: usize, addresses: &[String]) -> Result<Self, String> {
        let program = format!("debug/user-program{}", std::env::consts::EXE_SUFFIX);
        let mut command = Command::new(target()?.join(program));
        command.current_dir(project).stdout(Stdio::piped()).arg(format!("data/{number}"));
        command.args(&addresses[number..]).args(&addresses[..number]);
        command.spawn().map(Self).map_err(|error| format!("{command:?}: {error}"))
    }

    /// Skips the log, and returns the line with the count. Returns an empty line if the program has
    /// failed. Each of its steps has a timeout.
    fn count(&mut self) -> Result<String, String> {
        let stdout = self.0.stdout.as_mut().ok_or("no output")?;
        for line in BufReader::new(stdout).lines() {
            let line = line.map_err(|error| error.to_string())?;
            if line.starts_with("starts: ") {
                return Ok(line);
            }
        }
        Ok(String::new())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Returns the dependencies that the README lists. `source` replaces their paths.
fn dependencies(readme: &str, source: Option<&str>) -> Result<String, String> {
    let replace = |line: &str| {
        let (before, rest) = line.split_once("path = \"")?;
        Some(format!("{before}{}{}", source?, rest.split_once('"')?.1))
    };
    let lines =
        code_block(readme, "toml")?.trim_start_matches("[dependencies]\n").split_inclusive('\n');
    Ok(lines.map(|line| replace(line).unwrap_or_else(|| line.to_owned())).collect())
}

/// Returns the first code block in a language.
fn code_block<'a>(page: &'a str, language: &str) -> Result<&'a str, String> {
    let rest = page.split_once(&format!("```{language}\n")).map(|(_, rest)| rest);
    let block = rest.and_then(|rest| rest.split_once("```")).map(|(block, _)| block);
    block.ok_or_else(|| format!("the README has no code block in {language}"))
}

const PATCH: &str = "[patch.crates-io]";
