//! Finds a Rust toolchain among the installed ones, or gets it from conda-forge.
//!
//! Programs are started by their paths and not through the proxies of rustup, so rustup never
//! downloads anything.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use super::{WINDOWS, directory};
use crate::project::write;
use crate::steps::{output, run};

pub(super) struct Toolchain {
    /// The directory that contains `bin` and `lib`.
    root: PathBuf,
    /// For example `1.100.1`.
    version: String,
}

impl Toolchain {
    /// Returns a toolchain that has the standard library for `target`.
    pub(super) fn for_target(target: &str) -> Result<Self, String> {
        let is_wanted = |found: &Self| found.has(target) && minor(&found.version) >= MIN_MINOR;
        let found = match installed().into_iter().find(is_wanted) {
            Some(found) => Ok(found),
            // conda-forge has no standard library for MinGW.
            None if target == WINDOWS => Self::from_conda(CONDA_VERSION, Some("rust-src"))
                .and_then(|toolchain| toolchain.build_std_for_windows().map(|()| toolchain)),
            None => Self::from_conda(CONDA_VERSION, Some(&format!("rust-std-{target}"))),
        };
        found.map_err(|reason| {
            format!(
                "not run: no Rust 1.{MIN_MINOR} or newer has the target {target}, and {reason}; \
                 run `rustup target add {target}`"
            )
        })
    }

    /// Returns a command of Cargo that builds as little as possible, in its own target directory.
    pub(super) fn cargo(&self, line: &str) -> Result<Command, String> {
        let bin = self.root.join("bin");
        let mut cargo = Command::new(bin.join("cargo"));
        cargo.args(line.split(' '));
        cargo.env("RUSTC", bin.join("rustc")).env("RUSTDOC", bin.join("rustdoc"));
        cargo.env("CARGO_TARGET_DIR", directory()?.join(format!("build-{}", self.version)));
        cargo.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_DEBUG", "false");
        Ok(cargo)
    }

    fn at(root: PathBuf) -> Option<Self> {
        let printed = output(Command::new(root.join("bin/rustc")).arg("--version")).ok()?;
        Some(Self { root, version: printed.split(' ').nth(1)?.to_owned() })
    }

    /// Installs the compiler and one more package, unless an earlier run has done so.
    fn from_conda(version: &str, extra: Option<&str>) -> Result<Self, String> {
        let root = directory()?.join(format!("rust-{version}"));
        let host = output(rustc().args(["--print", "host-tuple"]))?;
        let std = format!("rust-std-{}", host.trim());
        let packages = ["rust", &std].into_iter().chain(extra);
        let missing: Vec<_> = packages.filter(|name| !has_package(&root, name, version)).collect();
        if !missing.is_empty() {
            let mut micromamba = Command::new("micromamba");
            micromamba.arg(if root.join("conda-meta").exists() { "install" } else { "create" });
            // The dependencies are a C compiler and its libraries, which the system has.
            micromamba.args(["--yes", "--quiet", "--no-deps", "--override-channels"]);
            micromamba.args(["--channel", "conda-forge", "--prefix"]).arg(&root);
            micromamba.args(missing.iter().map(|name| format!("{name}={version}")));
            println!("   installing {} {version} from conda-forge", missing.join(", "));
            run(&mut micromamba)
                .map_err(|error| format!("micromamba could not install it ({error})"))?;
        }
        Self::at(root.clone()).ok_or_else(|| format!("rustc in {} does not start", root.display()))
    }

    /// Compiles the standard library from its sources, and adds it to this toolchain.
    fn build_std_for_windows(&self) -> Result<(), String> {
        if self.has(WINDOWS) {
            return Ok(());
        }
        let project = directory()?.join("std");
        let manifest = "[package]\nname = \"empty\"\nedition = \"2024\"\n\n[workspace]\n";
        write(&project.join("Cargo.toml"), manifest)?;
        write(&project.join("src/lib.rs"), "")?;
        let crates = "-Zbuild-std=std,panic_unwind,panic_abort,proc_macro,test";
        let mut build = self.cargo(&format!("build --release {crates} --target {WINDOWS}"))?;
        build.current_dir(&project).env("CARGO_TARGET_DIR", project.join("target"));
        // The variable lets a stable toolchain accept unstable options.
        run(build.env("RUSTC_BOOTSTRAP", "1"))?;
        let built = project.join("library");
        collect_outputs(&project.join("target").join(WINDOWS).join("release/build"), &built)
            .map_err(|error| format!("collecting the standard library failed ({error})"))?;
        for name in ["rsbegin", "rsend"] {
            let source = format!("lib/rustlib/src/rust/library/rtstartup/{name}.rs");
            let mut rustc = Command::new(self.root.join("bin/rustc"));
            rustc.args(["--target", WINDOWS, "--emit=obj", "-o"]);
            rustc.arg(built.join(format!("{name}.o"))).arg(self.root.join(source));
            run(rustc.env("RUSTC_BOOTSTRAP", "1"))?;
        }
        // One rename, so that an interrupted run leaves no incomplete library.
        let library = self.library(WINDOWS);
        let moved = fs::create_dir_all(library.with_file_name(""))
            .and_then(|()| fs::rename(built, library))
            .and_then(|()| fs::remove_dir_all(project));
        moved.map_err(|error| format!("installing the standard library failed ({error})"))
    }

    fn has(&self, target: &str) -> bool {
        self.library(target).is_dir()
    }

    fn library(&self, target: &str) -> PathBuf {
        self.root.join("lib/rustlib").join(target).join("lib")
    }
}

/// Returns the current toolchain, followed by all those of rustup.
fn installed() -> Vec<Toolchain> {
    let path = |command: &mut Command| output(command).ok().map(|text| PathBuf::from(text.trim()));
    let current = path(rustc().args(["--print", "sysroot"]));
    let home = path(Command::new("rustup").args(["show", "home"]).env(NO_DOWNLOADS, "0"));
    let entries = home.and_then(|home| fs::read_dir(home.join("toolchains")).ok());
    let mut others: Vec<_> = entries.into_iter().flatten().flatten().map(|e| e.path()).collect();
    // Prefer `stable` to `nightly`, which has additional warnings.
    others.sort_by(|a, b| b.cmp(a));
    current.into_iter().chain(others).filter_map(Toolchain::at).collect()
}

/// Returns the compiler that has built this program.
fn rustc() -> Command {
    let mut rustc = Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc.env(NO_DOWNLOADS, "0");
    rustc
}

fn has_package(root: &Path, name: &str, version: &str) -> bool {
    let mut records = fs::read_dir(root.join("conda-meta")).into_iter().flatten().flatten();
    let prefix = format!("{name}-{version}-");
    records.any(|record| record.file_name().to_string_lossy().starts_with(&prefix))
}

/// Copies the files that Cargo has compiled below `builds` to one directory.
fn collect_outputs(builds: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(builds)? {
        let entry = entry?;
        let path = entry.path();
        if path.is_dir() {
            collect_outputs(&path, to)?;
        } else if path.extension().is_some_and(|ending| ending == "rlib" || ending == "rmeta") {
            fs::copy(path, to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Returns 100 for `1.100.1`.
fn minor(version: &str) -> u32 {
    version.split('.').nth(1).and_then(|minor| minor.parse().ok()).unwrap_or_default()
}

/// The `rust-version` of the workspace.
const MIN_MINOR: u32 = 100;
/// The version that is installed from conda-forge for other targets.
const CONDA_VERSION: &str = "1.100.1";
const NO_DOWNLOADS: &str = "RUSTUP_AUTO_INSTALL";
