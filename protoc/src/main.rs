//! A replacement for `protoc`, as far as the build script of the crate `raft-proto` uses it.

use std::error::Error;
use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use lexopt::Arg::{Long, Short, Value};

fn main() -> ExitCode {
    match parse(std::env::args_os().skip(1)).and_then(run) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kontiki-protoc: {error}");
            ExitCode::FAILURE
        }
    }
}

enum Request {
    Compile(Compilation),
    Print(&'static str),
}

#[derive(Default)]
struct Compilation {
    files: Vec<PathBuf>,
    include_imports: bool,
    include_source_info: bool,
    includes: Vec<PathBuf>,
    output: Option<PathBuf>,
}

fn parse(arguments: impl Iterator<Item = OsString>) -> Result<Request, Box<dyn Error>> {
    let mut parser = lexopt::Parser::from_args(arguments);
    let mut compilation = Compilation::default();
    while let Some(argument) = parser.next()? {
        match argument {
            Long("help") | Short('h') => return Ok(Request::Print(USAGE)),
            Long("version") => return Ok(Request::Print(VERSION)),
            Long("descriptor_set_out") | Short('o') => {
                compilation.output = Some(parser.value()?.into());
            }
            // Many build scripts pass this for `protoc` before 3.15. Optional fields always work.
            Long("experimental_allow_proto3_optional") => {}
            Long("include_imports") => compilation.include_imports = true,
            Long("include_source_info") => compilation.include_source_info = true,
            Long("proto_path") | Short('I') => compilation.includes.push(parser.value()?.into()),
            Value(file) => compilation.files.push(file.into()),
            other => return Err(format!("{}\n{USAGE}", other.unexpected()).into()),
        }
    }
    Ok(Request::Compile(compilation))
}

fn run(request: Request) -> Result<(), Box<dyn Error>> {
    match request {
        Request::Compile(compilation) => compile(compilation),
        Request::Print(text) => {
            println!("{text}");
            Ok(())
        }
    }
}

fn compile(mut compilation: Compilation) -> Result<(), Box<dyn Error>> {
    let output = match compilation.output {
        Some(output) if !compilation.files.is_empty() => output,
        _ => return Err(format!("the output or the input is missing\n{USAGE}").into()),
    };
    if compilation.includes.is_empty() {
        compilation.includes.push(PathBuf::from("."));
    }

    // Unlike `Display`, `Debug` of this error contains the file and the line.
    let located = |error: protox::Error| format!("{error:?}");
    let mut compiler = protox::Compiler::new(compilation.includes).map_err(located)?;
    compiler.include_imports(compilation.include_imports);
    compiler.include_source_info(compilation.include_source_info);
    compiler.open_files(compilation.files).map_err(located)?;

    let written = fs::write(&output, compiler.encode_file_descriptor_set());
    Ok(written.map_err(|error| format!("cannot write {}: {error}", output.display()))?)
}

const USAGE: &str = "\
usage: kontiki-protoc [-I DIR]... [--include_imports] [--include_source_info] -o FILE PROTO...

Writes the descriptors of protobuf files, as protoc does. It runs no plugins.";

/// The build script takes the first number for the version of `protoc`, and accepts only 3.x.
const VERSION: &str = concat!("libprotoc 3.21.12 (kontiki-protoc ", env!("CARGO_PKG_VERSION"), ")");
