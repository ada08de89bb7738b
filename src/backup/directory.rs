//! A directory with the backups of many groups.
//!
//! Each group has a file of its own, which is an ordinary backup. Each server that writes to the
//! directory also adds a list of all groups that it knows. The names of the lists differ, so the
//! directories of several servers can be copied into one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use futures::stream;
use serde::{Deserialize, Serialize};

use crate::common::id::{GroupId, NodeId};
use crate::runtime::{BoxFuture, ByteReader, FileOp, Files, OpenMode};
use crate::storage::OpenFile;

#[derive(Debug)]
pub(crate) struct GroupBackups {
    files: Arc<dyn Files>,
    /// The groups whose backups were complete when the directory was opened.
    saved: BTreeSet<u64>,
    lists: Vec<String>,
}

/// An entry in a list of groups.
#[derive(Deserialize, Serialize)]
struct Listed {
    group: u64,
    kind: String,
}

impl GroupBackups {
    pub(crate) async fn open(files: Arc<dyn Files>) -> io::Result<Self> {
        let names = files.list().await?.into_iter().map(|(name, _)| name);
        let (lists, others): (Vec<_>, Vec<_>) = names.partition(|name| is_list(name));
        let saved = others.iter().filter_map(|name| parse_file_name(name)).collect();
        Ok(Self { files, saved, lists })
    }

    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.saved.contains(&group.0)
    }

    /// Adds the list of the server `from`, or replaces it.
    pub(crate) async fn write_list(
        &self,
        from: NodeId,
        groups: Vec<(GroupId, String)>,
    ) -> io::Result<()> {
        let groups = groups.into_iter().map(|(group, kind)| Listed { group: group.0, kind });
        let listed: Vec<Listed> = groups.collect();

        let mut file = self.create_file(format!("groups-{from}.json")).await?;
        let written = file.write_all(&serde_json::to_vec_pretty(&listed)?).await;
        file.finish(written).await
    }

    /// Returns the groups in all lists, with their kinds.
    pub(crate) async fn groups(&self) -> io::Result<BTreeMap<GroupId, String>> {
        if self.lists.is_empty() {
            let reason = "the directory contains no list of groups";
            return Err(io::Error::new(io::ErrorKind::NotFound, reason));
        }

        let mut groups = BTreeMap::new();
        for name in &self.lists {
            let mut text = Vec::new();
            self.read_file(name).await?.read_to_end(&mut text).await?;
            let listed: Vec<Listed> = serde_json::from_slice(&text).map_err(|error| {
                io::Error::new(io::ErrorKind::InvalidData, format!("{name}: {error}"))
            })?;
            groups.extend(listed.into_iter().map(|listed| (GroupId(listed.group), listed.kind)));
        }
        Ok(groups)
    }

    /// Creates the backup of a group.
    pub(crate) async fn create(&self, group: GroupId) -> io::Result<NewFile> {
        self.create_file(file_name(group)).await
    }

    /// Opens the backup of a group.
    pub(crate) async fn read(&self, group: GroupId) -> io::Result<ByteReader> {
        self.read_file(&file_name(group)).await
    }

    async fn create_file(&self, name: String) -> io::Result<NewFile> {
        let file = OpenFile::new(&self.files, &unfinished(&name), OpenMode::Create).await?;
        Ok(NewFile { file: Arc::new(file), name, at: 0, writing: None })
    }

    async fn read_file(&self, name: &str) -> io::Result<ByteReader> {
        let file = OpenFile::new(&self.files, name, OpenMode::Read).await?;

        let parts = stream::try_unfold((file, 0), |(file, at)| async move {
            let bytes = file.files.read(file.id, at, READ_BYTES).await?;
            if bytes.is_empty() {
                return Ok(None);
            }
            let next = at + bytes.len() as u64;
            Ok::<_, io::Error>(Some((bytes, (file, next))))
        });
        Ok(Box::pin(Box::pin(parts).into_async_read()))
    }
}

/// A file that gets its name when it is complete. If it is dropped before, the next attempt
/// replaces it.
pub(crate) struct NewFile {
    file: Arc<OpenFile>,
    name: String,
    /// The length of everything that was written.
    at: u64,
    writing: Option<BoxFuture<'static, io::Result<()>>>,
}

impl NewFile {
    /// Commits the file if its content was `written`. After an error, removes it, because it may
    /// have filled the disk.
    pub(crate) async fn finish<E: From<io::Error>>(self, written: Result<(), E>) -> Result<(), E> {
        let files = Arc::clone(&self.file.files);
        let name = unfinished(&self.name);

        // Both cases close the file before it may be removed.
        let result = match written {
            Ok(()) => self.commit().await.map_err(E::from),
            Err(error) => {
                drop(self);
                Err(error)
            }
        };

        if result.is_err() {
            // If this fails too, the next attempt replaces the file.
            let _ = files.run(vec![FileOp::Remove { name }]).await;
        }
        result
    }

    /// Makes the file durable, and gives it its name.
    async fn commit(mut self) -> io::Result<()> {
        self.flush().await?;

        let file = self.file.id;
        let rename = FileOp::Rename { from: unfinished(&self.name), to: self.name };
        self.file.files.run(vec![FileOp::SyncData { file }, rename, FileOp::SyncDir]).await
    }
}

impl AsyncWrite for NewFile {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(cx))?;

        let file = Arc::clone(&self.file);
        let at = self.at;
        let parts = vec![Bytes::copy_from_slice(bytes)];
        self.at += bytes.len() as u64;
        self.writing = Some(Box::pin(async move {
            file.files.run(vec![FileOp::Write { file: file.id, at, parts }]).await
        }));
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(writing) = &mut self.writing else { return Poll::Ready(Ok(())) };
        let written = ready!(writing.as_mut().poll(cx));
        self.writing = None;
        Poll::Ready(written)
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

/// Removes all unfinished files. The caller must hold the lock of the directory.
pub(crate) async fn remove_unfinished(files: &dyn Files) -> io::Result<()> {
    // Waits for the operations of a dropped backup, which may still create or rename a file.
    files.run(Vec::new()).await?;
    let names = files.list().await?.into_iter().map(|(name, _)| name);
    let names = names.filter(|name| name.starts_with(&unfinished("group")));
    files.run(names.map(|name| FileOp::Remove { name }).collect()).await
}

fn file_name(group: GroupId) -> String {
    format!("group-{group}.tgz")
}

/// Returns the number of the group whose backup has this [`file_name`].
fn parse_file_name(name: &str) -> Option<u64> {
    let number = name.strip_prefix("group-")?.strip_suffix(".tgz")?.parse().ok()?;
    (file_name(GroupId(number)) == name).then_some(number)
}

fn is_list(name: &str) -> bool {
    name.starts_with("groups-") && name.ends_with(".json")
}

fn unfinished(name: &str) -> String {
    format!("unfinished-{name}")
}

const READ_BYTES: usize = 64 << 10;

#[cfg(all(test, feature = "runtime-sim"))]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use super::*;
    use crate::runtime::Runtime as _;
    use crate::runtime::sim::Sim;

    /// Two servers have written their parts to directories that were copied into one.
    #[test]
    fn directory_contains_complete_backups_and_all_lists() {
        let sim = Sim::new(1);
        let process = sim.process(1);
        let test = async move {
            let files = process.directory(Path::new("backups")).unwrap();
            let backups = GroupBackups::open(Arc::clone(&files)).await.unwrap();
            let list = |groups: [u64; 2]| groups.map(|id| (GroupId(id), "a".to_owned())).into();
            backups.write_list(1.into(), list([7, 8])).await.unwrap();
            backups.write_list(2.into(), list([8, 9])).await.unwrap();
            let content: Vec<u8> = (0..=255).cycle().take(200_000).collect();
            let mut file = backups.create(GroupId(7)).await.unwrap();
            for part in content.chunks(70_000) {
                file.write_all(part).await.unwrap();
            }
            file.commit().await.unwrap();
            // As if the process ended.
            backups.create(GroupId(8)).await.unwrap().write_all(b"part").await.unwrap();

            let backups = GroupBackups::open(files).await.unwrap();
            let contained = [7, 8, 9].map(|id| backups.contains(GroupId(id)));
            assert_eq!(contained, [true, false, false]);
            let listed: Vec<u64> = backups.groups().await.unwrap().keys().map(|id| id.0).collect();
            assert_eq!(listed, [7, 8, 9]);
            let mut read = Vec::new();
            backups.read(GroupId(7)).await.unwrap().read_to_end(&mut read).await.unwrap();
            assert!(read == content);
        };
        sim.run_until(Duration::from_secs(10), test).unwrap();
    }
}
