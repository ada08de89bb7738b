//! Whole directories of simulated processes, which can be moved, deleted and mounted.

use std::io;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;

use super::disk::{Disk, SYNC_NANOS, killed, with_slashes};
use super::{Sim, SimProcess, SimState};
use crate::runtime::{FileSystem, Runtime as _};

impl Sim {
    /// Moves a directory of a process with all below it, and deletes what was at `to`. A running
    /// process continues to use the directories that it has open.
    ///
    /// Two moves simulate a disk that is mounted late: one hides the present directory, and the
    /// other one puts that of the disk in its place.
    pub fn move_directory(&self, process: u64, from: &str, to: &str) {
        let to = &with_slashes(to);
        let mut state = self.lock();
        state.change_paths(process, to, |_| None);
        state.change_paths(process, from, |rest| Some(format!("{to}{rest}")));
    }

    /// Copies a directory of a process with all below it, and deletes what was at `to`. Like the
    /// snapshot of a volume, the copy is atomic, durable, and includes data without an fsync.
    pub fn copy_directory(&self, process: u64, from: &str, to: &str) {
        let from = &with_slashes(from);
        let to = &with_slashes(to);

        let mut state = self.lock();
        let copy = |disk: &Disk| {
            let rest = below(disk.path.as_deref()?, from)?;
            Some((format!("{to}{rest}"), disk.image()))
        };
        let copies: Vec<(String, Disk)> = state.directories(process).filter_map(copy).collect();

        state.change_paths(process, to, |_| None);
        for (path, mut image) in copies {
            let key = state.directory_at(process, &path);
            image.path = Some(path);
            state.disks.insert(key, image);
        }
    }

    /// Deletes a directory of a process with all below it, also while the process uses it.
    pub fn remove_directory(&self, process: u64, path: &str) {
        self.lock().change_paths(process, path, |_| None);
    }

    /// Returns whether a process has a file or a directory at `path`.
    #[must_use]
    pub fn exists(&self, process: u64, path: &str) -> bool {
        let path = &with_slashes(path);
        let state = self.lock();
        state.directories(process).any(|disk| {
            let Some(directory) = &disk.path else { return false };

            let is_used = disk.is_created || !disk.names.is_empty();
            let is_directory = is_used && below(directory, path).is_some();

            let file_name = below(path, directory).and_then(|rest| rest.get(1..));
            is_directory || file_name.is_some_and(|name| disk.names.contains_key(name))
        })
    }

    /// Sets whether a path of a process is a mount point, for
    /// [`Builder::require_mount`](crate::Builder::require_mount). At first, none is.
    pub fn set_mount_point(&self, process: u64, path: &str, is_mount_point: bool) {
        let key = (process, with_slashes(path));
        let mounts = &mut self.lock().mounts;
        if is_mount_point {
            mounts.insert(key);
        } else {
            mounts.remove(&key);
        }
    }
}

impl SimState {
    /// Returns the key of the directory at `path`, which is new if there is none.
    pub(super) fn directory_at(&mut self, process: u64, path: &str) -> (u64, String) {
        let path = &*with_slashes(path);
        let existing = self
            .disks
            .range((process, String::new())..)
            .take_while(|((owner, _), _)| *owner == process)
            .find(|(_, disk)| disk.path.as_deref() == Some(path));
        if let Some((key, _)) = existing {
            return key.clone();
        }

        // A directory keeps its key when it is moved or deleted, so the plain path may be taken.
        let mut key = (process, path.to_owned());
        while self.disks.contains_key(&key) {
            key.1.push('+');
        }
        self.disks.entry(key.clone()).or_default().path = Some(path.to_owned());
        key
    }

    /// Gives new paths to a directory and all below it. `new` gets the rest after `path`.
    fn change_paths(&mut self, process: u64, path: &str, new: impl Fn(&str) -> Option<String>) {
        let path = &with_slashes(path);
        for ((owner, _), disk) in &mut self.disks {
            if *owner == process
                && let Some(old_path) = &disk.path
                && let Some(rest) = below(old_path, path)
            {
                disk.path = new(rest);
            }
        }
    }
}

#[async_trait]
impl FileSystem for SimProcess {
    async fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.sim.exists(self.id, &path.to_string_lossy()))
    }

    async fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        Ok(self.sim.lock().mounts.contains(&(self.id, with_slashes(&path.to_string_lossy()))))
    }

    async fn move_directory(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = from.to_string_lossy();
        let to = to.to_string_lossy();
        self.change_directories(|sim| {
            if !sim.exists(self.id, &from) {
                return Err(io::ErrorKind::NotFound.into());
            }
            if sim.exists(self.id, &to) {
                return Err(io::ErrorKind::DirectoryNotEmpty.into());
            }
            sim.move_directory(self.id, &from, &to);
            Ok(())
        })
        .await
    }

    async fn remove_directory(&self, path: &Path) -> io::Result<()> {
        let path = with_slashes(&path.to_string_lossy());
        let longest_path = || {
            let state = self.sim.lock();
            let paths = state.directories(self.id).filter_map(|disk| disk.path.clone());
            paths.filter(|directory| below(directory, &path).is_some()).max_by_key(String::len)
        };

        // One directory at a time, so that a crash can leave a part.
        while let Some(part) = longest_path() {
            self.change_directories(|sim| {
                sim.remove_directory(self.id, &part);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

impl SimProcess {
    /// Makes a change that takes as long as an fsync, and counts as a file operation.
    async fn change_directories(
        &self,
        change: impl FnOnce(&Sim) -> io::Result<()>,
    ) -> io::Result<()> {
        let nanos = self.sim.lock().rng.u64(SYNC_NANOS);
        self.timer(self.now() + Duration::from_nanos(nanos)).await;
        if !self.is_running() {
            return Err(killed());
        }

        let outcome = self.sim.lock().begin_file_operation(self.id);
        let result = if outcome.takes_effect { change(&self.sim) } else { Ok(()) };
        if outcome.kills_process {
            self.sim.kill(self.id);
            return Err(killed());
        }
        result
    }
}

/// Returns the rest of `path` if it is `directory` or below it.
fn below<'a>(path: &'a str, directory: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(directory)?;
    (rest.is_empty() || rest.starts_with('/')).then_some(rest)
}
