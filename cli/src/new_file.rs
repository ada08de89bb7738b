//! Files that exist either completely or not at all.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// A file with a temporary name. It is removed when it is dropped before [`finish`](Self::finish).
///
/// Writes block the thread. The files of smol write in the background, and lose the reason of a
/// failure.
pub(crate) struct NewFile {
    /// Declared first, because Windows cannot remove an open file.
    file: File,
    unfinished: Unfinished,
    path: PathBuf,
}

/// The current name of a file that is not complete.
struct Unfinished(Option<PathBuf>);

impl NewFile {
    pub(crate) fn create(path: &Path) -> Result<Self, String> {
        let temporary = temporary(path);
        let file = File::create(&temporary).map_err(failed(path))?;
        Ok(Self { file, unfinished: Unfinished(Some(temporary)), path: path.to_owned() })
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.file.write_all(bytes).map_err(failed(&self.path))
    }

    /// Gives the file its name, and makes the content and the name durable.
    pub(crate) fn finish(mut self) -> Result<(), String> {
        self.file.sync_all().map_err(failed(&self.path))?;
        fs::rename(temporary(&self.path), &self.path).map_err(failed(&self.path))?;
        self.unfinished.0 = None;

        // The operator may delete an older backup next, and a power failure could undo the rename.
        sync_name(&self.path).map_err(failed(&self.path))
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(path) = &self.0
            && let Err(error) = fs::remove_file(path)
        {
            eprintln!("kontiki: cannot remove {}: {error}", path.display());
        }
    }
}

/// Fsyncs the directory that contains `path`.
pub(crate) fn sync_name(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    if cfg!(windows) {
        // Windows has no operation that fsyncs a directory.
        return Ok(());
    }

    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let directory = directory.unwrap_or_else(|| Path::new("."));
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

fn temporary(path: &Path) -> PathBuf {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    temporary.into()
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("cannot write {}: {error}", path.display())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn directory_of_a_relative_path_is_fsynced() {
        assert!(sync_name(Path::new("backup.tgz")).is_ok());
        assert!(sync_name(Path::new("missing/backup.tgz")).is_err());
    }
}
