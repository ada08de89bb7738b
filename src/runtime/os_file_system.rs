//! Moves, deletes and examines whole directories of the operating system.

use std::fs;
use std::io;
use std::path::Path;

use async_trait::async_trait;
use futures::channel::oneshot;

use super::files::FileSystem;
use super::os_directory::{self, Owner, failed};

/// Each operation gets its own thread. They are rare, and a deletion may take minutes.
#[derive(Debug)]
pub(super) struct OsFileSystem;

#[async_trait]
impl FileSystem for OsFileSystem {
    async fn exists(&self, path: &Path) -> io::Result<bool> {
        let path = path.to_owned();
        in_thread(move || match path.try_exists() {
            // Opening the directory reports this error later.
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(false),
            exists => exists.map_err(failed("examining", &path)),
        })
        .await
    }

    async fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        let path = path.to_owned();
        in_thread(move || match is_mount_point(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map_err(failed("examining", &path)),
        })
        .await
    }

    async fn move_directory(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = from.to_owned();
        let to = to.to_owned();
        in_thread(move || {
            let sync = |path: &Path| os_directory::sync(path, None);
            fs::metadata(&from).map_err(failed("moving", &from))?;

            let owner = Owner::of(parent(&to))?;
            os_directory::create(parent(&to), owner, sync)?;
            fs::rename(&from, &to).map_err(failed("moving", &from))?;

            // The move changes both parent directories, so both need an fsync.
            sync(parent(&to))?;
            sync(parent(&from))
        })
        .await
    }

    async fn remove_directory(&self, path: &Path) -> io::Result<()> {
        let path = path.to_owned();
        in_thread(move || match fs::remove_dir_all(&path) {
            Ok(()) => os_directory::sync(parent(&path), None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(failed("deleting", &path)(error)),
        })
        .await
    }
}

async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    // The caller may have been dropped.
    let run = move || drop(sender.send(work()));
    std::thread::Builder::new().name("kontiki-directories".to_owned()).spawn(run)?;
    result.await.unwrap_or_else(|_| Err(io::Error::other("a file operation has panicked")))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

#[cfg(unix)]
fn is_mount_point(path: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt as _;
    // The system follows symbolic links before it takes the parent.
    Ok(fs::metadata(path)?.dev() != fs::metadata(path.join(".."))?.dev())
}

#[cfg(windows)]
fn is_mount_point(_: &Path) -> io::Result<bool> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "mounts cannot be detected on Windows"))
}
