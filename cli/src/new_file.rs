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

    /// Makes the content durable, and gives the file its name.
    pub(crate) fn finish(mut self) -> Result<(), String> {
        self.file.sync_all().map_err(failed(&self.path))?;
        fs::rename(temporary(&self.path), &self.path).map_err(failed(&self.path))?;
        self.unfinished.0 = None;
        Ok(())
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

fn temporary(path: &Path) -> PathBuf {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    temporary.into()
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("cannot write {}: {error}", path.display())
}
