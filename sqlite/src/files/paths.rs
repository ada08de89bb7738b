//! The files beside the database.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

/// Returns the path of the database with `suffix` appended to its file name.
pub(super) fn path_with_suffix(database: &Path, suffix: &str) -> PathBuf {
    let mut name = database.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Creates the parent directories, and opens the lock file. Also returns the path of the database
/// with symlinks resolved, because SQLite puts its WAL beside the target of a symlink.
pub(super) fn open_lock_file(path: &Path) -> io::Result<(PathBuf, File)> {
    let mut path = std::path::absolute(path)?;
    let missing: Vec<&Path> =
        path.ancestors().skip(1).take_while(|ancestor| !ancestor.exists()).collect();
    for directory in missing.into_iter().rev() {
        private_directory().create(directory)?;
        sync_parent(directory)?;
    }

    // `canonicalize` would fail for a target that does not exist yet. The target's directory is not
    // created: if it is missing, its disk is probably not mounted.
    for _ in 0..MAX_SYMLINKS {
        let Ok(target) = fs::read_link(&path) else { break };
        path.pop();
        path.push(target);
    }

    let lock = private_file()
        .create(true)
        .append(true)
        .read(true)
        .open(path_with_suffix(&path, "-lock"))?;
    Ok((path, lock))
}

/// Creates an empty file that only its owner can use. Fails if the file exists.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    private_file().write(true).create_new(true).open(path)
}

/// On Windows, new files and directories inherit the permissions of their parent instead.
fn private_file() -> OpenOptions {
    #[cfg_attr(not(unix), expect(unused_mut, reason = "only Unix has modes"))]
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

fn private_directory() -> DirBuilder {
    let mut builder = DirBuilder::new();
    // Another server of this process may create the same directory.
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder
}

/// The path of a temporary database, which is deleted with its journals on drop.
pub(super) struct ScratchDatabase(pub(super) PathBuf);

impl Drop for ScratchDatabase {
    fn drop(&mut self) {
        // A leftover file is removed at the next start, or before its name is used again.
        let _ = remove_database(&self.0);
    }
}

pub(super) fn remove_database(path: &Path) -> io::Result<()> {
    remove_journals(path)?;
    remove(path)
}

pub(super) fn remove_journals(path: &Path) -> io::Result<()> {
    for suffix in [WAL_SUFFIX, "-shm", "-journal"] {
        remove(&path_with_suffix(path, suffix))?;
    }
    Ok(())
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Fsyncs the parent directory, which makes a creation, rename or removal of `path` durable. Only
/// Unix supports that.
pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    if cfg!(unix)
        && let Some(parent) = path.parent()
    {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

pub(super) const WAL_SUFFIX: &str = "-wal";
/// The suffix of the file that will replace the database. Only the state machine uses it.
pub(super) const REPLACEMENT_SUFFIX: &str = "-new";
/// The suffix of the working copy of a file that is being imported.
pub(super) const IMPORT_SUFFIX: &str = "-kontiki-import";
/// The suffixes of the files that a crash may leave behind. Opening the database removes them.
pub(super) const SCRATCH_SUFFIXES: [&str; 2] = [REPLACEMENT_SUFFIX, IMPORT_SUFFIX];
/// The longest chain of symlinks that is followed, as in Linux.
const MAX_SYMLINKS: usize = 40;
