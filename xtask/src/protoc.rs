//! Checks that the code of `raft-proto` is the same with its own `protoc`, with `kontiki-protoc`,
//! and with the replacement of `protobuf-build` that a clone uses.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::project::{self, read, target};
use crate::steps::{cargo_command, output};

/// Builds `raft-proto` with `kontiki-protoc`, and compares the generated code.
pub(crate) fn check() -> Result<(), String> {
    let project = target()?.join("protoc");
    let tool = tool()?;
    project::create(&project, "raft-proto = \"0.7\"\n", "fn main() {}\n")?;
    let mut build = project::cargo(&project, "build --message-format json")?;
    let script = message(build.env("PROTOC", &tool), "compiler-artifact", "raft-proto")?;
    let generate = |name: &str, protoc: Option<&Path>| {
        // Cargo does not run the script again when `PROTOC` changes.
        let mut command = Command::new(path(&script["filenames"][0])?);
        let sources = path(&script["manifest_path"])?.with_file_name("");
        command.env("CARGO_MANIFEST_DIR", sources).env("OUT_DIR", project.join(name));
        command.env_remove("PROTOC").envs(protoc.map(|protoc| ("PROTOC", protoc)));
        output(&mut command)?;
        code(&project.join(name))
    };
    let with_tool = generate("tool", Some(&tool))?;
    let mut in_clone = cargo_command("check --package raft-proto --message-format json");
    let in_clone = message(&mut in_clone, "build-script-executed", "raft-proto")?;
    compare("a clone", &code(&path(&in_clone["out_dir"])?)?, &with_tool)?;
    match generate("bundled", None) {
        Ok(bundled) => compare("protoc", &bundled, &with_tool),
        Err(_) if !cfg!(all(target_os = "linux", target_arch = "x86_64")) => {
            Err("not run: `raft-proto` has no protoc for this system".to_owned())
        }
        Err(error) => Err(error),
    }
}

/// Builds `kontiki-protoc`, and returns its path.
fn tool() -> Result<PathBuf, String> {
    output(&mut cargo_command("build --package kontiki-protoc"))?;
    Ok(target()?.join(format!("debug/kontiki-protoc{}", std::env::consts::EXE_SUFFIX)))
}

/// Returns the first message of Cargo with this reason for a package. The first artifact is the
/// build script.
fn message(command: &mut Command, reason: &str, package: &str) -> Result<Value, String> {
    let printed = output(command)?;
    let mut messages = printed.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let name = format!("#{package}@");
    let is_wanted = |message: &Value| {
        message["reason"] == reason
            && message["package_id"].as_str().is_some_and(|id| id.contains(&name))
    };
    messages.find(is_wanted).ok_or_else(|| format!("no {reason} for {package}"))
}

fn path(value: &Value) -> Result<PathBuf, String> {
    value.as_str().map(PathBuf::from).ok_or_else(|| format!("{value} is not a path"))
}

/// Returns the generated code without the embedded descriptor, in which the compilers describe the
/// positions in the source differently. Only reflection reads the descriptor.
fn code(out_dir: &Path) -> Result<String, String> {
    let text = read(&out_dir.join("protos/eraftpb.rs"))?;
    let parts = text
        .split_once("static file_descriptor_proto_data")
        .and_then(|(before, rest)| Some(format!("{before}{}", rest.split_once("\n\";\n")?.1)));
    parts.ok_or_else(|| format!("{} contains no descriptor", out_dir.display()))
}

fn compare(name: &str, code: &str, with_tool: &str) -> Result<(), String> {
    if code == with_tool {
        println!("   {name} and kontiki-protoc generate the same {} lines", code.lines().count());
        return Ok(());
    }
    let first = code.lines().zip(with_tool.lines()).find(|(one, other)| one != other);
    Err(format!("{name} and kontiki-protoc generate different code: {first:?}"))
}
