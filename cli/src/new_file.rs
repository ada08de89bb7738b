//! Files that exist either completely or not at all.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// A private file with a random, temporary name. It is removed when it is dropped before
/// [`finish`](Self::finish).
///
/// Writes block the thread. The files of smol write in the background, and lose the reason of a
/// failure.
pub(crate) struct NewFile {
    file: NamedTempFile,
    path: PathBuf,
}

impl NewFile {
    pub(crate) fn create(path: &Path) -> Result<Self, String> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("kontiki-").suffix(".tmp");
        let file = builder.tempfile_in(directory_of(path)).map_err(failed(path))?;
        Ok(Self { file, path: path.to_owned() })
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.file.as_file().write_all(bytes).map_err(failed(&self.path))
    }

    /// Gives the file its name, and makes the content and the name durable. Fails if another file
    /// has that name, because the program that wrote it may have reported success.
    pub(crate) fn finish(self) -> Result<(), String> {
        let Self { file, path } = self;
        file.as_file().sync_all().map_err(failed(&path))?;
        file.persist_noclobber(&path).map_err(io::Error::from).map_err(failed(&path))?;

        // The operator may delete an older backup next, and a power failure could undo the rename.
        sync_name(&path).map_err(failed(&path))
    }
}

/// Fsyncs the directory that contains `path`.
pub(crate) fn sync_name(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    if cfg!(windows) {
        // Windows has no operation that fsyncs a directory.
        return Ok(());
    }

    let directory = directory_of(path);
    match File::open(directory).and_then(|directory| directory.sync_all()) {
        // Some network file systems lack the operation, and a directory may be write-only.
        Err(error) if matches!(error.kind(), InvalidInput | PermissionDenied | Unsupported) => {
            let directory = directory.display();
            eprintln!("warning: cannot fsync {directory}: {error}; run `sync` instead");
            Ok(())
        }
        synced => synced,
    }
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or_else(|| Path::new("."))
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("cannot write {}: {error}", path.display())
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn of_two_overlapping_files_only_the_first_one_gets_the_name() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup.tgz");
        let mut first = NewFile::create(&path).unwrap();
        let mut second = NewFile::create(&path).unwrap();
        first.write(b"first").unwrap();
        second.write(b"second").unwrap();

        first.finish().unwrap();
        second.finish().unwrap_err();

        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn directory_of_a_relative_path_is_fsynced() {
        assert!(sync_name(Path::new("backup.tgz")).is_ok());
        assert!(sync_name(Path::new("missing/backup.tgz")).is_err());
    }
}
