//! Runs the program as a build script does. `cargo xtask protoc` builds `raft-proto` with it.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::Path;
use std::process::Command;

/// Returns the output, or the error message if the program fails.
fn run(directory: &Path, arguments: &[&str]) -> Result<String, String> {
    let mut program = Command::new(env!("CARGO_BIN_EXE_kontiki-protoc"));
    let output = program.current_dir(directory).args(arguments).output().unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout).unwrap()),
        false => Err(String::from_utf8(output.stderr).unwrap()),
    }
}

#[test]
fn version_begins_with_3() {
    let printed = run(Path::new("."), &["--version"]).unwrap();
    assert!(printed.starts_with("libprotoc 3."), "{printed}");
}

#[test]
fn imports_are_included_on_request() {
    let directory = tempfile::tempdir().unwrap();
    let protos = directory.path().join("with space");
    fs::create_dir(&protos).unwrap();
    fs::write(protos.join("a.proto"), "syntax = \"proto3\"; import \"b.proto\";").unwrap();
    fs::write(protos.join("b.proto"), "syntax = \"proto3\"; message Imported {}").unwrap();
    let has_import = |options: &[&str]| {
        // The build script also names a directory that does not exist.
        let arguments = ["-Imissing", "-Iwith space", "-o", "out", "with space/a.proto"];
        run(directory.path(), &[options, &arguments].concat()).unwrap();
        let written = fs::read(directory.path().join("out")).unwrap();
        String::from_utf8_lossy(&written).contains("Imported")
    };
    assert!(has_import(&["--include_imports"]));
    assert!(!has_import(&[]));
}

#[test]
fn option_for_optional_fields_is_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let proto = "syntax = \"proto3\"; message A { optional int32 a = 1; }";
    fs::write(directory.path().join("a.proto"), proto).unwrap();
    let arguments = ["--experimental_allow_proto3_optional", "-o", "out", "a.proto"];
    run(directory.path(), &arguments).unwrap();
    assert!(directory.path().join("out").exists());
}

#[test]
fn bad_input_is_reported_and_writes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("bad.proto"), "syntax = \"proto3\";\nmessage {").unwrap();
    for (arguments, expected) in [
        (&["-o", "out", "bad.proto"][..], "bad.proto:2:"),
        (&["-o", "out", "absent.proto"], "absent.proto"),
        (&["-o", "out"], "the output or the input is missing"),
        (&["bad.proto"], "the output or the input is missing"),
        (&["--go_out=.", "bad.proto"], "invalid option '--go_out'"),
    ] {
        let message = run(directory.path(), arguments).unwrap_err();
        assert!(message.contains(expected), "{arguments:?}: {message}");
        assert!(!directory.path().join("out").exists());
    }
}
