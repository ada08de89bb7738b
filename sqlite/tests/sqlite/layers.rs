//! Layers in C that replace system calls below SQLite and kontiki-sqlite (`LD_PRELOAD`).

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

pub(crate) struct Layer(TempDir);

impl Layer {
    /// Compiles a file of this folder. Containers do not execute files in `/dev/shm`.
    pub(crate) fn compile(name: &str) -> Self {
        let layer = Self(tempfile::tempdir().unwrap());
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/sqlite").join(name);
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC"]).arg(source).arg("-o").arg(layer.path());
        assert!(cc.status().unwrap().success());
        layer
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().join("layer.so")
    }
}
