//! Directories in the file system of the operating system: creation, owner, permissions and
//! durability.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
#[cfg(unix)]
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown,
};
use std::path::Path;

/// The user and the group that own new files. By default, these are those of the process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Owner(#[cfg(unix)] Option<(u32, u32)>);

#[cfg(unix)]
impl Owner {
    /// Returns the owner of a directory. If it does not exist yet, returns the owner of the nearest
    /// parent that does.
    pub(crate) fn of(directory: &Path) -> io::Result<Self> {
        let existing = directory.ancestors().find(|path| path.exists());
        let metadata = std::fs::metadata(existing.unwrap_or_else(|| Path::new(".")))?;
        Ok(Self(Some((metadata.uid(), metadata.gid()))))
    }

    /// Gives a new file or directory to this owner. Only the administrator can do this, so the file
    /// of another user stays as it is.
    pub(crate) fn give(self, path: &Path) -> io::Result<()> {
        let Some((user, group)) = self.0 else { return Ok(()) };
        if std::fs::metadata(path)?.uid() == user {
            return Ok(());
        }
        match chown(path, Some(user), Some(group)) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            given => given.map_err(failed("changing the owner of", path)),
        }
    }
}

/// On Windows, new files inherit the permissions of their directory.
#[cfg(windows)]
impl Owner {
    pub(crate) fn of(_: &Path) -> io::Result<Self> {
        Ok(Self::default())
    }

    pub(crate) fn give(self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}

/// Opens a file for writing, and makes it private to its owner.
#[cfg(unix)]
pub(super) fn open_private(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let file = options.mode(PRIVATE_FILE_MODE).open(path)?;

    // A log reuses its segments, so new commands would be as readable as an old file. A failure is
    // no reason to stop: the file may have another owner, or the file system may have no modes.
    let is_shared = file.metadata().is_ok_and(|metadata| metadata.mode() & 0o077 != 0);
    if is_shared {
        let _ = file.set_permissions(std::fs::Permissions::from_mode(PRIVATE_FILE_MODE));
    }
    Ok(file)
}

#[cfg(windows)]
pub(super) fn open_private(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    options.open(path)
}

/// Creates a private directory and its missing parents, and makes their names durable. Otherwise a
/// power loss could remove the directory with its fsynced files.
///
/// The existing parents are fsynced too, because they may have been created by a process that ended
/// before its fsync. Errors are ignored for them, because they may belong to other users.
pub(super) fn create(
    directory: &Path,
    owner: Owner,
    mut sync: impl FnMut(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let existing = directory.ancestors().find(|path| path.exists()).map(Path::to_owned);
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(PRIVATE_DIRECTORY_MODE);
    builder.recursive(true).create(directory).map_err(failed("creating", directory))?;

    // Walk upwards. All directories below the first one that already existed are new.
    let mut is_new = true;
    for path in directory.ancestors() {
        if Some(path) == existing.as_deref() {
            is_new = false;
        }
        let parent = match path.parent() {
            None => break,
            Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
            Some(parent) => parent,
        };

        if is_new {
            owner.give(path)?;
            sync(parent)?;
        } else {
            let _ = sync(parent);
        }
    }
    Ok(())
}

/// Opens a directory for [`sync`] and [`is_replaced`]. Returns `None` on Windows.
pub(super) fn open(directory: &Path) -> io::Result<Option<File>> {
    if cfg!(windows) {
        return Ok(None);
    }
    File::open(directory).map(Some).map_err(failed("opening", directory))
}

/// Returns whether `path` is gone, or leads to another directory than `opened`. Other errors prove
/// nothing.
#[cfg(unix)]
pub(super) fn is_replaced(path: &Path, opened: &File) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound};
    match (std::fs::metadata(path), opened.metadata()) {
        (Ok(current), Ok(opened)) => (current.dev(), current.ino()) != (opened.dev(), opened.ino()),
        (Ok(_), Err(_)) => false,
        (Err(error), _) => matches!(error.kind(), NotADirectory | NotFound),
    }
}

#[cfg(windows)]
pub(super) fn is_replaced(_: &Path, _: &File) -> bool {
    false
}

/// Makes the names in a directory durable. `opened` avoids that the directory is opened again.
pub(super) fn sync(directory: &Path, opened: Option<&File>) -> io::Result<()> {
    // Windows has no operation that fsyncs a directory. The store relies on the journal of NTFS,
    // which keeps the order of changes.
    if cfg!(windows) {
        return Ok(());
    }

    let synced = match opened {
        Some(opened) => opened.sync_all(),
        None => File::open(directory)?.sync_all(),
    };
    synced.map_err(|error| sync_failed(directory, &error))
}

/// Explains the error of a file system that cannot fsync directories, such as some network file
/// systems. A power loss could remove the name of a file with acknowledged commands there.
fn sync_failed(directory: &Path, error: &io::Error) -> io::Error {
    use io::ErrorKind::{InvalidInput, Unsupported};
    let advice = match error.kind() {
        InvalidInput | Unsupported => {
            "; this file system cannot make file names durable, so use a local one for the data"
        }
        _ => "",
    };
    let text = format!("fsyncing the directory {} failed: {error}{advice}", directory.display());
    io::Error::new(error.kind(), text)
}

/// Returns a function that adds the operation to its error.
pub(super) fn failed<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| {
        let text = format!("{action} {} failed: {error}", path.display());
        io::Error::new(error.kind(), text)
    }
}

#[cfg(unix)]
const PRIVATE_DIRECTORY_MODE: u32 = 0o700;
#[cfg(unix)]
const PRIVATE_FILE_MODE: u32 = 0o600;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_directory_and_its_parents_are_synced() {
        let outside = tempfile::tempdir().unwrap();
        let mut synced = Vec::new();
        let directory = outside.path().join("a/b/log");
        create(&directory, Owner::default(), |path| {
            assert!(directory.is_dir());
            synced.push(path.to_owned());
            sync(path, None)
        })
        .unwrap();
        let new_parents = [outside.path().join("a/b"), outside.path().join("a")];
        assert_eq!(synced[..2], new_parents);
        assert_eq!(synced[2], outside.path());
    }

    #[test]
    fn sync_errors_of_existing_parents_are_ignored() {
        let outside = tempfile::tempdir().unwrap();
        let directory = outside.path().join("log");
        let create = |at: &Path| {
            create(&directory, Owner::default(), |path| {
                if path == at { Err(io::Error::other("injected")) } else { Ok(()) }
            })
        };
        create(outside.path().parent().unwrap()).unwrap();
        std::fs::remove_dir(&directory).unwrap();
        create(outside.path()).unwrap_err();
        create(outside.path()).unwrap();
    }

    #[cfg(unix)]
    #[test]
    fn file_system_without_directory_syncs_is_explained() {
        let directory = Path::new("/mnt/share/log");
        let explained =
            |number| sync_failed(directory, &io::Error::from_raw_os_error(number)).to_string();
        let invalid = explained(22);
        assert!(invalid.starts_with("fsyncing the directory /mnt/share/log failed: Invalid arg"));
        assert!(invalid.ends_with("use a local one for the data"), "{invalid}");
        assert!(!explained(5).contains("local"), "an I/O error has another cause");
    }

    /// Only the administrator can give files to others, so other users test only the first part.
    #[cfg(unix)]
    #[test]
    fn new_directories_belong_to_the_owner_of_their_parent() {
        let outside = tempfile::tempdir().unwrap();
        let user = match chown(outside.path(), Some(12_345), Some(12_346)) {
            Ok(()) => 12_345,
            Err(_) => outside.path().metadata().unwrap().uid(),
        };
        let directory = outside.path().join("a/log");
        let owner = Owner::of(&directory).unwrap();
        create(&directory, owner, |path| sync(path, None)).unwrap();
        for path in [outside.path().join("a"), directory] {
            assert_eq!(path.metadata().unwrap().uid(), user, "{}", path.display());
        }
    }
}
