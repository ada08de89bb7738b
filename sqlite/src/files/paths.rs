//! The files beside the database.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Returns the path of a file that belongs to the database.
pub(super) fn beside(database: &Path, suffix: &str) -> PathBuf {
    let mut name = database.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Creates the directory. Returns the path without links, beside which SQLite puts its WAL, and the
/// file that is locked.
pub(super) fn prepare(path: &Path) -> io::Result<(PathBuf, File)> {
    let mut path = std::path::absolute(path)?;
    let missing: Vec<&Path> = path.ancestors().skip(1).take_while(|one| !one.exists()).collect();
    for directory in missing.into_iter().rev() {
        fs::create_dir_all(directory)?;
        sync_parent(directory)?;
    }
    // The target of a link may not exist yet. Its directory must, or a disk is not mounted.
    for _ in 0..MAX_LINKS {
        let Ok(target) = fs::read_link(&path) else { break };
        path.pop();
        path.push(target);
    }
    let lock = File::options().create(true).append(true).read(true).open(beside(&path, "-lock"))?;
    Ok((path, lock))
}

/// Removes a database that this crate has created for a moment when it is dropped.
pub(super) struct Scratch(pub(super) PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // The next start tries again.
        let _ = remove_database(&self.0);
    }
}

pub(super) fn remove_database(path: &Path) -> io::Result<()> {
    remove_journals(path)?;
    remove(path)
}

pub(super) fn remove_journals(path: &Path) -> io::Result<()> {
    [WAL, "-shm", "-journal"].into_iter().try_for_each(|suffix| remove(&beside(path, suffix)))
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Other systems cannot sync a directory.
pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().filter(|_| cfg!(unix)).map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

pub(super) const WAL: &str = "-wal";
/// The database that will replace the current one. Only the state machine uses this name.
pub(super) const NEW: &str = "-new";
/// The copy of a file that is being imported.
pub(super) const IMPORT: &str = "-kontiki-import";
/// What a crash may have left.
pub(super) const SCRATCH_FILES: [&str; 2] = [NEW, IMPORT];
/// The same limit as in Linux.
const MAX_LINKS: usize = 40;
