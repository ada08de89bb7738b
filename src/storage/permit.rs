//! The file with which an operator permits servers to form a new cluster, once.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::runtime::{FileOp, Files, OpenMode, Runtime};

/// The place of a permit, which need not exist.
#[derive(Clone, Debug)]
pub(crate) struct PermitFile {
    pub(crate) path: PathBuf,
    directory: Arc<dyn Files>,
    name: String,
}

impl PermitFile {
    pub(crate) fn new(runtime: &dyn Runtime, path: PathBuf) -> io::Result<Self> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let directory = open_directory(runtime, parent.unwrap_or_else(|| Path::new(".")))?;
        Ok(Self { path, directory, name })
    }

    /// Returns whether the permit exists, or an error if the server could not delete it. Such a
    /// permit would let servers without their volumes form a cluster again.
    pub(crate) async fn is_usable(&self) -> io::Result<bool> {
        if !self.exists().await? {
            return Ok(false);
        }

        let name = format!("{}.test", self.name);
        let file = self.directory.open(&name, OpenMode::Create).await?;
        self.directory.close(file);
        self.directory.run(vec![FileOp::Remove { name }]).await?;
        Ok(true)
    }

    /// Deletes the permit durably, if it exists.
    pub(crate) async fn delete(&self) -> io::Result<()> {
        if !self.exists().await? {
            return Ok(());
        }
        self.directory.run(vec![FileOp::Remove { name: self.name.clone() }, FileOp::SyncDir]).await
    }

    /// Lists the directory, because the server may not be allowed to read a file of root.
    async fn exists(&self) -> io::Result<bool> {
        match self.directory.list().await {
            Ok(files) => Ok(files.iter().any(|(name, _)| *name == self.name)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

#[cfg(feature = "storage-file")]
fn open_directory(runtime: &dyn Runtime, path: &Path) -> io::Result<Arc<dyn Files>> {
    runtime.directory(path)
}

#[cfg(not(feature = "storage-file"))]
fn open_directory(_: &dyn Runtime, _: &Path) -> io::Result<Arc<dyn Files>> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "it needs the feature `storage-file`"))
}

/// The name of the permit in a data directory.
pub(crate) const PERMIT: &str = "new-cluster";
