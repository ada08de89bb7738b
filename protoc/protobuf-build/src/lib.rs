//! The part of the crate `protobuf-build` that the build script of `raft-proto` calls.
//!
//! The original runs `protoc`, and contains none for Apple silicon, musl and NixOS. This crate
//! needs only Cargo. A project selects it with `[patch.crates-io]`, or else uses `kontiki-protoc`.
//! `cargo xtask protoc` checks that all three generate the same code.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

use protobuf_codegen_pure::Codegen;

/// Generates Rust code from protobuf files.
#[derive(Debug, Default)]
pub struct Builder {
    directory: PathBuf,
    includes: Vec<PathBuf>,
}

impl Builder {
    /// Returns a builder without any file.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the directory whose files are compiled.
    pub fn search_dir_for_protos(&mut self, directory: &str) -> &mut Self {
        self.directory = directory.into();
        self
    }

    /// Sets the directories in which imports are found.
    pub fn includes(&mut self, directories: &[String]) -> &mut Self {
        self.includes = directories.iter().map(PathBuf::from).collect();
        self
    }

    /// Has no effect, because the files of Google and `rustproto.proto` are always found.
    pub fn include_google_protos(&mut self) -> &mut Self {
        self
    }

    /// Writes the code to `$OUT_DIR/protos`.
    ///
    /// # Panics
    ///
    /// Panics if this fails, as build scripts do.
    pub fn generate(&self) {
        if let Err(error) = self.try_generate() {
            panic!("cannot generate the code for {}: {error:?}", self.directory.display());
        }
    }

    fn try_generate(&self) -> Result<(), Box<dyn Error>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        let output = Path::new(&env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?).join("protos");
        fs::create_dir_all(&output)?;
        let inputs = names.iter().map(|name| self.directory.join(name));
        Codegen::new().includes(&self.includes).inputs(inputs).out_dir(&output).run()?;
        let mut modules = String::new();
        for name in &names {
            let module = name.trim_end_matches(".proto");
            let path = output.join(format!("{module}.rs"));
            let code: String =
                fs::read_to_string(&path)?.split_inclusive('\n').map(read_enum_strictly).collect();
            fs::write(path, code)?;
            modules += &format!("pub mod {module};\n");
        }
        Ok(fs::write(output.join("mod.rs"), modules)?)
    }
}

/// Changes a line that reads an enum so that it rejects unknown values, as in the original.
fn read_enum_strictly(line: &str) -> String {
    let lenient = "::protobuf::rt::read_proto3_enum_with_unknown_fields_into(wire_type, is, &mut ";
    let Some((indentation, rest)) = line.split_once(lenient) else { return line.to_owned() };
    let field = rest.split(',').next().unwrap_or(rest);
    let is_number = "wire_type == ::protobuf::wire_format::WireTypeVarint";
    let error = "::std::result::Result::Err(::protobuf::rt::unexpected_wire_type(wire_type))";
    format!("{indentation}if {is_number} {{{field} = is.read_enum()?;}} else {{return {error};}}\n")
}
