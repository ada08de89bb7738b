//! Small disks that a test can fill. They exist only in a mount namespace of the test.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Starts the current test again in a process that may mount disks. Returns whether this is that
/// process, or `None` if the system permits none.
pub(crate) fn enter_namespace() -> Option<bool> {
    enter_namespace_with(|_| ())
}

/// Like [`enter_namespace`]. The result of `prepare` lasts until that process has ended.
pub(crate) fn enter_namespace_with<T>(prepare: impl FnOnce(&mut Command) -> T) -> Option<bool> {
    if std::env::var_os(IN_NAMESPACE).is_some() {
        return Some(true);
    }

    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount"]);
        command
    };
    let directory = tempfile::tempdir().unwrap();
    let probe = unshare().args(["mount", "-t", "tmpfs", "disk"]).arg(directory.path()).output();
    if !probe.is_ok_and(|output| output.status.success()) {
        eprintln!("skipped: small disks need `unshare` and user namespaces");
        return None;
    }

    let test = std::thread::current().name().unwrap().to_owned();
    let mut again = unshare();
    again.arg(std::env::current_exe().unwrap()).args(["--exact", &test]).env(IN_NAMESPACE, "1");
    let _prepared = prepare(&mut again);
    let output = again.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains(" 1 passed"), "{text}");
    Some(false)
}

pub(crate) struct Disk(PathBuf);

impl Disk {
    pub(crate) fn mount(path: PathBuf, mebibytes: u64) -> Self {
        fs::create_dir(&path).unwrap();
        let disk = Self(path);
        disk.call_mount(&format!("size={mebibytes}m"));
        disk
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn resize(&self, mebibytes: u64) {
        self.call_mount(&format!("remount,size={mebibytes}m"));
    }

    /// Lets another program take all free space.
    pub(crate) fn fill(&self) {
        fill(&self.0);
    }

    pub(crate) fn free(&self) {
        fs::remove_file(self.0.join(FILLER)).unwrap();
    }

    fn call_mount(&self, options: &str) {
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", options, "disk"]).arg(&self.0);
        assert!(mount.status().unwrap().success());
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Like [`Disk::fill`], for the disk at `path`.
pub(crate) fn fill(path: &Path) {
    let mut file = File::create(path.join(FILLER)).unwrap();
    while file.write_all(&[1; 1 << 16]).is_ok() {}
}

const IN_NAMESPACE: &str = "SQLITE_TEST_IN_NAMESPACE";
const FILLER: &str = "filler";
